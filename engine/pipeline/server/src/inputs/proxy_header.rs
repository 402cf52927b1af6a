//! Parses the header of the PROXY protocol, versions 1 and 2, as specified in HAProxy's `doc/proxy-protocol.txt`.
//!
//! The `ppp` crate would refuse headers that are accepted here: a version 1 line with addresses of both families, and
//! a version 2 health check that has an address family but no addresses.

use std::net::{IpAddr, SocketAddr};

const V1_SIGNATURE: &[u8] = b"PROXY ";
/// Maximum length of a version 1 header, including the CRLF.
const V1_BYTES_MAX: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Length of the signature, the command, the address family and the length field.
const V2_FIXED_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Header {
    /// The header is incomplete. Contains the minimum number of additional bytes needed.
    Incomplete(usize),
    /// The header is complete. Holds the sender's address, or `None` if the proxy did not supply one or opened the
    /// connection itself for a health check.
    Complete(Option<SocketAddr>),
    Invalid,
}

/// Parses the first bytes of a connection. The caller reads no more than [`Header::Incomplete`] allows, so that the data after the
/// header stays in the socket.
pub(super) fn parse(bytes: &[u8]) -> Header {
    if bytes.starts_with(V1_SIGNATURE) {
        match bytes.strip_suffix(b"\r\n") {
            Some(line) => version_1(&line[V1_SIGNATURE.len()..]).map_or(Header::Invalid, Header::Complete),
            None if bytes.len() < V1_BYTES_MAX && !bytes.ends_with(b"\n") => Header::Incomplete(1),
            None => Header::Invalid,
        }
    } else if bytes.starts_with(V2_SIGNATURE) {
        version_2(bytes)
    } else if V1_SIGNATURE.starts_with(bytes) || V2_SIGNATURE.starts_with(bytes) {
        Header::Incomplete(V2_SIGNATURE.len() - bytes.len())
    } else {
        Header::Invalid
    }
}

fn version_1(line: &[u8]) -> Option<Option<SocketAddr>> {
    if line.starts_with(b"UNKNOWN") {
        return Some(None);
    }
    let fields: Vec<&str> = str::from_utf8(line).ok()?.split(' ').collect();
    let ["TCP4" | "TCP6", source, destination, source_port, destination_port] = fields[..] else { return None };
    destination.parse::<IpAddr>().ok().zip(destination_port.parse::<u16>().ok())?;
    Some(Some(SocketAddr::new(source.parse().ok()?, source_port.parse().ok()?)))
}

fn version_2(bytes: &[u8]) -> Header {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    let Some((&[.., command, family, high, low], body)) = bytes.split_first_chunk::<V2_FIXED_BYTES>() else {
        return Header::Incomplete(V2_FIXED_BYTES - bytes.len());
    };
    let missing = usize::from(u16::from_be_bytes([high, low])).saturating_sub(body.len());
    let source = match (command, family >> 4) {
        (LOCAL | PROXY, _) if missing > 0 => return Header::Incomplete(missing),
        // The unspecified family and Unix sockets have no IP address.
        (LOCAL, _) | (PROXY, 0 | 3) => return Header::Complete(None),
        (PROXY, 1) => source::<4>(body),
        (PROXY, 2) => source::<16>(body),
        _ => None,
    };
    source.map_or(Header::Invalid, |source| Header::Complete(Some(source)))
}

/// Reads the source address from a body that holds two `N`-byte addresses and two ports. Ignores any extensions (TLVs)
/// after them.
fn source<const N: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let [high, low, _, _] = *body.get(2 * N..)?.first_chunk()?;
    Some(SocketAddr::new(IpAddr::from(*body.first_chunk()?), u16::from_be_bytes([high, low])))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a header as the real caller does, at most `step` bytes at a time. Returns the header and the unread bytes.
    fn read(stream: &[u8], step: usize) -> (Header, &[u8]) {
        let mut length = 0;
        loop {
            match parse(&stream[..length]) {
                Header::Incomplete(more) if length < stream.len() => length = stream.len().min(length + more.min(step)),
                header => return (header, &stream[length..]),
            }
        }
    }

    fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        [V2_SIGNATURE, &[command, family], &(body.len() as u16).to_be_bytes(), body].concat()
    }

    fn valid_headers() -> Vec<(Vec<u8>, Option<&'static str>)> {
        let ipv4 = [198, 18, 0, 7, 198, 18, 0, 1, 0x9c, 0x40, 2, 89];
        let ipv6 = [&[0xfd][..], &[0; 14], &[7], &[1; 16], &[0x9c, 0x40, 2, 89]].concat();
        vec![
            (b"PROXY TCP4 198.18.0.7 198.18.0.1 40000 601\r\n".to_vec(), Some("198.18.0.7:40000")),
            (b"PROXY TCP6 fd00::7 fd00::1 40000 601\r\n".to_vec(), Some("[fd00::7]:40000")),
            (b"PROXY TCP6 fd00::7 198.18.0.1 40000 601\r\n".to_vec(), Some("[fd00::7]:40000")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (v2(0x21, 0x11, &ipv4), Some("198.18.0.7:40000")),
            (v2(0x21, 0x11, &[&ipv4[..], &[4, 1, 0], &[0; 256]].concat()), Some("198.18.0.7:40000")),
            (v2(0x21, 0x21, &ipv6), Some("[fd00::7]:40000")),
            (v2(0x21, 0x31, &[0; 216]), None),
            (v2(0x20, 0x00, &[]), None),
            (v2(0x20, 0x11, &[]), None),
            (v2(0x20, 0x11, &ipv4), None),
        ]
    }

    #[test]
    fn a_header_is_read_to_its_end_and_no_further() {
        for (header, source) in valid_headers() {
            let stream = [&header[..], b"<13>data\r\n"].concat();
            let expected = Header::Complete(source.map(|source| source.parse().unwrap()));
            for step in [1, 5, 1_000] {
                assert_eq!(read(&stream, step), (expected, &b"<13>data\r\n"[..]), "{header:?}");
            }
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        for header in [
            b"<13>message\n".to_vec(),
            b"PROXY TCP4 198.18.0.7 198.18.0.1 40000 601\n".to_vec(),
            b"PROXY TCP4 198.18.0.7 198.18.0.1 70000 601\r\n".to_vec(),
            b"PROXY TCP4 host 198.18.0.1 40000 601\r\n".to_vec(),
            [&b"PROXY UNKNOWN"[..], &[b' '; 100], b"\r\n"].concat(),
            v2(0x21, 0x11, &[1; 11]),
            v2(0x21, 0x41, &[1; 36]),
            v2(0x31, 0x11, &[1; 12]),
        ] {
            assert_eq!(read(&header, 1_000).0, Header::Invalid, "{header:?}");
        }
    }

    #[test]
    fn fuzzed_headers_do_not_depend_on_read_sizes() {
        let samples: Vec<Vec<u8>> = valid_headers().into_iter().map(|(header, _)| header).collect();
        eventstream_support::fuzz::inputs(2_000, &samples, |bytes, _| {
            if let complete @ (Header::Complete(_), _) = read(bytes, 1) {
                assert_eq!(read(bytes, 1_000), complete);
            }
        });
    }
}
