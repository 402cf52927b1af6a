//! `eventstream decode` reads pcap and pcapng files, and closes windows by their timestamps.

use std::io::Write as _;
use std::process::{Command, Output};

use eventstream_tests::binaries;
use serde_json::{Value, json};

use super::decoding::netflow5;

/// The capture time in seconds and the destination port of each packet.
const PACKETS: [(u32, u16); 4] = [(100, 2055), (101, 53), (109, 2055), (125, 2055)];

fn ipv4_packet(port: u16) -> Vec<u8> {
    let payload = netflow5(0, 0..2);
    let ip = [0x45, 0, 0, 28 + payload.len() as u8, 0, 0, 0, 0, 64, 17, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2];
    [&ip[..], &[0, 9], &port.to_be_bytes(), &[0, 8 + payload.len() as u8, 0, 0], &payload].concat()
}

/// Builds a big-endian pcap file of Ethernet frames with a VLAN tag.
fn pcap() -> Vec<u8> {
    let frame = |port| [&[0; 12][..], &[0x81, 0, 0, 5, 8, 0], &ipv4_packet(port)].concat();
    pcap_of(1, PACKETS.map(|(seconds, port)| (seconds, frame(port))))
}

fn pcap_of(link_type: u32, frames: impl IntoIterator<Item = (u32, Vec<u8>)>) -> Vec<u8> {
    let mut file = [0xa1b2_c3d4, 0x0002_0004, 0, 0, 65_535, link_type].map(u32::to_be_bytes).concat();
    for (seconds, frame) in frames {
        file.extend([seconds, 0, frame.len() as u32, frame.len() as u32].map(u32::to_be_bytes).concat());
        file.extend(frame);
    }
    file
}

/// Builds a little-endian pcapng file of raw IP packets, with timestamps in milliseconds.
fn pcapng() -> Vec<u8> {
    let block = |block_type: u32, words: &[u32], data: &[u8]| {
        let length = (12 + 4 * words.len() + data.len()) as u32;
        let words = [&[block_type, length][..], words].concat().into_iter().flat_map(u32::to_le_bytes);
        words.chain(data.iter().copied()).chain(length.to_le_bytes()).collect::<Vec<u8>>()
    };
    let mut file = block(0x0a0d_0d0a, &[0x1a2b_3c4d, 1, u32::MAX, u32::MAX], &[]);
    file.extend(block(1, &[101, 65_535, 0x0001_0009, 3, 0], &[]));
    for (seconds, port) in PACKETS {
        let packet = ipv4_packet(port);
        file.extend(block(6, &[0, 0, seconds * 1000, packet.len() as u32, packet.len() as u32], &packet));
    }
    file
}

fn decode(capture: &[u8]) -> Output {
    decode_from("capture", capture)
}

fn decode_from(argument: &str, capture: &[u8]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let config = "inputs: [{udp_port: 2055, decode: flow, topic: 'flows/{source}', where: 'src_addr == 10.0.0.1', \
                  summaries: [{topic: total, every: 10s, spread: 0, sum: [bytes]}]}]";
    std::fs::write(dir.path().join("engine.yaml"), config).unwrap();
    std::fs::write(dir.path().join("capture"), capture).unwrap();
    let input = std::fs::File::open(dir.path().join("capture")).unwrap();
    let arguments = ["decode", argument, "--config", "engine.yaml"];
    Command::new(binaries::engine()).current_dir(dir.path()).args(arguments).stdin(input).output().unwrap()
}

#[test]
fn a_capture_is_decoded_filtered_and_summarized() {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&pcapng()).unwrap();
    for output in [decode(&pcap()), decode(&pcapng()), decode_from("-", &gzip.finish().unwrap())] {
        assert!(output.status.success(), "{output:?}");
        let events = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().map(Result::unwrap);
        let events =
            events.map(|event| json!([event["topic"], event["payload"]["bytes"], event["payload"]["partial"]]));
        let flow = json!(["flows/192.0.2.1", 100, null]);
        assert_eq!(Value::from_iter(events), json!([flow, flow, ["total", 200, null], flow, ["total", 100, true]]));
        let counts: Value = serde_json::from_slice(&output.stderr).unwrap();
        assert_eq!([&counts["skipped"]["other_port"], &counts["inputs"]["udp-2055"]["filtered"]], [1, 3]);
    }
}

#[test]
fn an_invalid_capture_is_an_error() {
    let oversized = [&pcap()[..32], &[0xff; 8]].concat();
    for (capture, expected) in [
        (&b"\x28\xb5\x2f\xfd is compressed with zstd"[..], "capture: not a pcap or pcapng file"),
        (&pcap()[..50], "at byte 24: the file is truncated"),
        (&pcapng()[..40], "at byte 28: the file is truncated"),
        (&oversized[..], "at byte 24: record length"),
    ] {
        let output = decode(capture);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(expected), "{error}");
    }
}

/// Returns the number of decoded datagrams, the skipped packets, and whether there is a warning.
fn counts(link_type: u32, frames: impl IntoIterator<Item = (u32, Vec<u8>)>) -> Value {
    let output = decode(&pcap_of(link_type, frames));
    let counts: Value = serde_json::Deserializer::from_slice(&output.stderr).into_iter().next().unwrap().unwrap();
    json!([counts["inputs"]["udp-2055"]["filtered"], counts["skipped"], counts["warnings"].is_array()])
}

fn sll2(interface: u8, packet: &[u8]) -> Vec<u8> {
    [&[8, 0, 0, 0, 0, 0, 0, interface, 0, 1, 0, 6][..], &[0; 8], packet].concat()
}

#[test]
fn copies_from_other_interfaces_are_skipped_and_repeats_are_kept() {
    let packet = ipv4_packet(2055);
    let seen = [(1, 2), (1, 2), (1, 3), (1, 3), (2, 4)].map(|(seconds, interface)| (seconds, sll2(interface, &packet)));
    assert_eq!(counts(276, seen), json!([3, {"duplicate": 2}, false]));
    let sll = |id| (1, [&[0; 14][..], &[8, 0], &packet[..5], &[id], &packet[6..]].concat());
    assert_eq!(counts(113, [1, 1, 2, 2].map(sll)), json!([2, {"duplicate": 2}, false]));
    assert_eq!(counts(113, [0, 0].map(sll)), json!([2, {}, true]));
    assert_eq!(counts(101, vec![(1, packet); 2]), json!([2, {}, false]));
}

#[test]
fn fragments_are_reassembled_or_reported() {
    let whole = ipv4_packet(2055);
    let udp = &whole[20..];
    for is_ipv6 in [false, true] {
        let [first, middle, last, overlapping] =
            [(0, 48), (48, 96), (96, udp.len() as u8), (40, 88)].map(|(start, end)| {
                let (length, more) = (end - start, u8::from(usize::from(end) < udp.len()));
                let header = if is_ipv6 {
                    [&[0x60, 0, 0, 0, 0, 8 + length, 44, 64][..], &[1; 32], &[17, 0, 0, start | more, 0, 0, 0, 7]]
                        .concat()
                } else {
                    [&[0x45, 0, 0, 20 + length, 0, 7, more << 5, start / 8], &whole[8..20]].concat()
                };
                [&header[..], &udp[start.into()..end.into()], b"padding"].concat()
            });
        let twice = [&last, &first, &middle].map(|part| [2, 3].map(|interface| (1, sll2(interface, part))));
        assert_eq!(counts(276, twice.concat()), json!([1, {"duplicate": 3}, false]));
        let with =
            |seconds, part: &[u8]| counts(101, [(1, last.clone()), (1, first.clone()), (seconds, part.to_vec())]);
        assert_eq!(with(2, &middle), json!([1, {}, false]));
        assert_eq!(with(99, &middle), json!([0, {"ip_fragment": 3}, true]));
        assert_eq!(with(1, &overlapping), json!([0, {"ip_fragment": 3}, true]));
        assert_eq!(with(1, &middle[..60]), json!([0, {"ip_fragment": 2, "truncated": 1}, true]));
    }
}
