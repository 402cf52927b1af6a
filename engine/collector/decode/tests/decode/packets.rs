//! Builders for flow datagrams.

const EXPORT_SECONDS: u32 = (crate::NOW_NS / 1_000_000_000) as u32;

pub fn shorts(values: &[u16]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_be_bytes()).collect()
}

pub fn words(values: &[u32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_be_bytes()).collect()
}

pub fn set(id: u16, body: &[u8]) -> Vec<u8> {
    [&shorts(&[id, body.len() as u16 + 4]), body].concat()
}

pub fn ipfix(domain: u32, sequence: u32, sets: &[Vec<u8>]) -> Vec<u8> {
    let body = sets.concat();
    [shorts(&[10, body.len() as u16 + 16]), words(&[EXPORT_SECONDS, sequence, domain]), body].concat()
}

/// Builds a NetFlow v9 datagram at an uptime of one second.
pub fn v9(domain: u32, sets: &[Vec<u8>]) -> Vec<u8> {
    [shorts(&[9, 0]), words(&[1000, EXPORT_SECONDS, 0, domain]), sets.concat()].concat()
}

/// Builds a NetFlow v5 datagram at an uptime of one second. Its flows started before the uptime wrapped.
pub fn v5(sequence: u32, count: u16) -> Vec<u8> {
    let addresses = words(&[0x0a00_0001, 0x0a00_0002, 0, 0x0001_0002]);
    let rest = shorts(&[1234, 443, 0x12, 0x0600, 64_500, 64_501, 0x1810, 0]);
    let record = [addresses, words(&[3, 1500, 1000_u32.wrapping_neg(), 1250]), rest].concat();
    let header = [shorts(&[5, count]), words(&[1000, EXPORT_SECONDS, 0, sequence]), shorts(&[0, 0x4000 | 10])];
    [header.concat(), record.repeat(count.into())].concat()
}

/// Builds an Ethernet frame with two VLAN tags, IPv6, a hop-by-hop header and TCP.
pub fn frame() -> Vec<u8> {
    let ethernet = shorts(&[0, 0x5e00, 0x5301, 0, 0x5e00, 0x5302, 0x88a8, 0x2007, 0x8100, 8, 0x86dd]);
    let ip = words(&[0x6b80_0000, 0x001c_0040, 0x2001_0db8, 0, 0, 1, 0x2001_0db8, 0, 0, 2, 0x0600_0000, 0]);
    [ethernet, ip, shorts(&[1234, 443, 0, 0, 0, 0, 0x5002])].concat()
}

/// Builds an sFlow datagram with a counter sample and an expanded flow sample.
pub fn sflow() -> Vec<u8> {
    let item = |tag, body: Vec<u8>| [words(&[tag, body.len() as u32]), body].concat();
    let header = item(1, [words(&[1, 1514, 4, frame().len() as u32]), frame()].concat());
    let gateway = item(1003, words(&[1, 0, 64_500, 64_501, 0, 1, 2, 2, 64_502, 64_503, 0, 0]));
    let sample = item(3, [words(&[1, 0, 5, 512, 0, 0, 0, 5, 1, 256, 2]), gateway, header].concat());
    [words(&[5, 1, 0xc633_6401, 0, 1, 1000, 2]), item(2, words(&[1, 5, 0])), sample].concat()
}

/// Builds an IPFIX datagram with options, an enterprise element of variable length, and a sampled frame.
pub fn rich_ipfix() -> Vec<u8> {
    let options = [set(3, &shorts(&[300, 3, 1, 302, 4, 305, 4, 306, 4])), set(300, &words(&[7, 1, 99]))];
    let template = set(2, &shorts(&[256, 5, 0x8001, 0xffff, 0, 32_473, 302, 1, 315, 0xffff, 312, 2, 152, 8]));
    let start = (crate::NOW_NS / 1_000_000 - 5).to_be_bytes();
    let record =
        [&b"\x03web\x07\xff"[..], &shorts(&[frame().len() as u16]), &frame(), &shorts(&[900]), &start].concat();
    ipfix(1, 0, &[options.concat(), template, set(256, &record)])
}

/// The elements of a record, with their values. Each takes eight bytes.
pub type Record<'a> = &'a [(u16, u64)];

fn specifiers(record: Record<'_>) -> Vec<u8> {
    record.iter().flat_map(|field| shorts(&[field.0, 8])).collect()
}

pub fn template(id: u16, record: Record<'_>) -> Vec<u8> {
    set(2, &[shorts(&[id, record.len() as u16]), specifiers(record)].concat())
}

pub fn data(id: u16, record: Record<'_>) -> Vec<u8> {
    set(id, &Vec::from_iter(record.iter().flat_map(|field| field.1.to_be_bytes())))
}

/// Builds an IPFIX template and one record.
pub fn described(id: u16, record: Record<'_>) -> Vec<u8> {
    [template(id, record), data(id, record)].concat()
}

/// Builds an IPFIX options template and one record.
pub fn option(scope: Record<'_>, values: Record<'_>) -> Vec<u8> {
    let record = [scope, values].concat();
    let head = shorts(&[300, record.len() as u16, scope.len() as u16]);
    [set(3, &[head, specifiers(&record)].concat()), data(300, &record)].concat()
}

/// Moves the export time of an IPFIX datagram.
pub fn later(seconds: i32, mut ipfix: Vec<u8>) -> Vec<u8> {
    ipfix[4..8].copy_from_slice(&EXPORT_SECONDS.wrapping_add_signed(seconds).to_be_bytes());
    ipfix
}

pub fn v9_at(seconds: i32, uptime_ms: u32, sequence: u32, sets: &[u8]) -> Vec<u8> {
    [&words(&[9 << 16, uptime_ms, EXPORT_SECONDS.wrapping_add_signed(seconds), sequence, 1]), sets].concat()
}

/// Builds an sFlow datagram without an agent address, with one sample from input interface 3.
pub fn sample(sequence: u32, [source, drops, output]: [u32; 3], frame: &[u8]) -> Vec<u8> {
    let length = frame.len() as u32;
    let head = words(&[5, 1, 0, 0, sequence, 1000, 1, 1, 56 + length, sequence, source, 10, 0, drops, 3, output, 1]);
    [&head, &words(&[1, 16 + length, 1, 200, 4, length]), frame].concat()
}
