//! Reads the packets of a pcap or pcapng file, as specified in draft-ietf-opsawg-pcap and draft-ietf-opsawg-pcapng.

use std::io::{BufRead, ErrorKind};

/// Maximum size of a packet or block, so that a corrupt length cannot exhaust memory.
const RECORD_BYTES_MAX: usize = 16 << 20;
const SECTION_BLOCK: u32 = 0x0a0d_0d0a;
const INTERFACE_BLOCK: u32 = 1;
const SIMPLE_PACKET_BLOCK: u32 = 3;
const ENHANCED_PACKET_BLOCK: u32 = 6;
const RESOLUTION_OPTION: u16 = 9;

/// A captured packet.
pub struct Packet<'a> {
    pub link_type: u16,
    pub time_ns: i64,
    pub bytes: &'a [u8],
}

#[derive(Clone, Copy)]
struct Interface {
    link_type: u16,
    ticks_per_s: u128,
}

impl Interface {
    fn time_ns(self, ticks: u64) -> i64 {
        // Half of the range leaves space for adding a window's length.
        (u128::from(ticks) * 1_000_000_000 / self.ticks_per_s).min(i64::MAX as u128 / 2) as i64
    }
}

/// Calls `each` for every packet. An error gives the position in the file.
pub fn read(file: impl BufRead, each: impl FnMut(Packet<'_>) -> Result<(), String>) -> Result<(), String> {
    let mut reader = Reader { file, record: Vec::new(), position: 0, is_big_endian: false };
    reader.extend_to(12)?;
    reader.is_big_endian = reader.record[0] == 0xa1;
    match reader.u32(0)? {
        SECTION_BLOCK => reader.pcapng(each),
        0xa1b2_c3d4 => reader.pcap(1_000_000, each),
        0xa1b2_3c4d => reader.pcap(1_000_000_000, each),
        _ => Err("not a pcap or pcapng file; if it is compressed, decompress it first".to_owned()),
    }
}

struct Reader<R> {
    file: R,
    /// The bytes read so far of the current header, packet record or block.
    record: Vec<u8>,
    /// Position of `record` in the file.
    position: usize,
    is_big_endian: bool,
}

impl<R: BufRead> Reader<R> {
    fn error(&self, problem: impl std::fmt::Display) -> String {
        format!("at byte {}: {problem}", self.position)
    }

    fn extend_to(&mut self, length: usize) -> Result<(), String> {
        let start = self.record.len();
        if !(start..=RECORD_BYTES_MAX).contains(&length) {
            return Err(self.error(format!("record length {length} is outside {start}..={RECORD_BYTES_MAX}")));
        }
        self.record.resize(length, 0);
        self.file.read_exact(&mut self.record[start..]).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => self.error("the file is truncated"),
            _ => self.error(error),
        })
    }

    /// Reads the first bytes of the next record. Returns `false` at the end of the file.
    fn next_record(&mut self, header_bytes: usize) -> Result<bool, String> {
        self.position += self.record.len();
        self.record.clear();
        match self.file.fill_buf().map(<[u8]>::is_empty) {
            Ok(true) => Ok(false),
            Ok(false) => self.extend_to(header_bytes).map(|()| true),
            Err(error) => Err(self.error(error)),
        }
    }

    fn bytes(&self, at: usize, length: usize) -> Result<&[u8], String> {
        self.record.get(at..at + length).ok_or_else(|| self.error("the block is shorter than its contents"))
    }

    fn number(&self, at: usize, length: usize) -> Result<u32, String> {
        let (bytes, append) = (self.bytes(at, length)?.iter(), |number: u32, byte: &u8| number << 8 | u32::from(*byte));
        Ok(if self.is_big_endian { bytes.fold(0, append) } else { bytes.rfold(0, append) })
    }

    fn u16(&self, at: usize) -> Result<u16, String> {
        self.number(at, 2).map(|number| number as u16)
    }

    fn u32(&self, at: usize) -> Result<u32, String> {
        self.number(at, 4)
    }

    fn pcap(mut self, ticks_per_s: u64, mut each: impl FnMut(Packet<'_>) -> Result<(), String>) -> Result<(), String> {
        self.extend_to(24)?;
        let interface = Interface { link_type: self.u32(20)? as u16, ticks_per_s: ticks_per_s.into() };
        while self.next_record(16)? {
            self.extend_to(16 + self.u32(8)? as usize)?;
            let time_ns = interface.time_ns(u64::from(self.u32(0)?) * ticks_per_s + u64::from(self.u32(4)?));
            each(Packet { link_type: interface.link_type, time_ns, bytes: &self.record[16..] })?;
        }
        Ok(())
    }

    fn pcapng(mut self, mut each: impl FnMut(Packet<'_>) -> Result<(), String>) -> Result<(), String> {
        let (mut interfaces, mut time_ns) = (Vec::<Interface>::new(), 0);
        loop {
            let block_type = self.u32(0)?;
            if block_type == SECTION_BLOCK {
                self.is_big_endian = self.record[8] == 0x1a;
                interfaces.clear();
            }
            self.extend_to(self.u32(4)? as usize)?;
            let interface = |index: u32| {
                interfaces.get(index as usize).copied().ok_or_else(|| self.error(format!("unknown interface {index}")))
            };
            match block_type {
                INTERFACE_BLOCK => interfaces.push(self.interface()?),
                ENHANCED_PACKET_BLOCK => {
                    let interface = interface(self.u32(8)?)?;
                    time_ns = interface.time_ns(u64::from(self.u32(12)?) << 32 | u64::from(self.u32(16)?));
                    let bytes = self.bytes(28, self.u32(20)? as usize)?;
                    each(Packet { link_type: interface.link_type, time_ns, bytes })?;
                }
                // This block has no timestamp, so it keeps the previous one.
                SIMPLE_PACKET_BLOCK => {
                    let bytes = self.bytes(12, self.record.len().saturating_sub(16))?;
                    each(Packet { link_type: interface(0)?.link_type, time_ns, bytes })?;
                }
                _ => {}
            }
            if !self.next_record(12)? {
                return Ok(());
            }
        }
    }

    fn interface(&self) -> Result<Interface, String> {
        let (mut ticks_per_s, mut at) = (1_000_000, 16);
        while at + 8 <= self.record.len() {
            if self.u16(at)? == RESOLUTION_OPTION {
                let resolution = self.number(at + 4, 1)?;
                ticks_per_s = if resolution < 0x80 { 10u128 } else { 2 }.saturating_pow(resolution & 0x7f);
            }
            at += 4 + usize::from(self.u16(at + 2)?).next_multiple_of(4);
        }
        Ok(Interface { link_type: self.u16(8)?, ticks_per_s })
    }
}
