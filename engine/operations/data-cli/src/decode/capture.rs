//! Reads the packets of a pcap or pcapng file, which may be compressed with gzip, one record at a time.

use std::io::{BufRead, BufReader, ErrorKind};

use flate2::bufread::MultiGzDecoder;
use pcap_parser::nom::{self, IResult, Needed};
use pcap_parser::traits::PcapNGPacketBlock as _;
use pcap_parser::{Block, EPB_MAGIC, IDB_MAGIC, PcapError, SHB_MAGIC, SPB_MAGIC, pcap, pcapng};

/// Maximum size of a packet or block, so that a corrupt length cannot exhaust memory.
const RECORD_BYTES_MAX: usize = 16 << 20;
/// The first byte of a gzip file. No capture starts with it.
const GZIP_START: u8 = 0x1f;

type Parsed<'a, T> = IResult<&'a [u8], T, PcapError<&'a [u8]>>;

/// A captured packet.
pub(crate) struct Packet<'a> {
    /// The index of the interface in its pcapng section.
    pub interface: Option<u32>,
    pub link_type: u16,
    pub time_ns: i64,
    pub bytes: &'a [u8],
}

#[derive(Clone, Copy)]
struct Interface {
    link_type: u16,
    ticks_per_s: u128,
    offset_s: i64,
}

impl Interface {
    fn time_ns(self, ticks: u64) -> i64 {
        let time_ns = (u128::from(ticks) * 1_000_000_000 / self.ticks_per_s) as i128;
        // Half of the range leaves space for adding a window's length.
        (time_ns + i128::from(self.offset_s) * 1_000_000_000).clamp(0, (i64::MAX / 2).into()) as i64
    }
}

/// Calls `each` for every packet. An error gives the position in the uncompressed file.
pub fn read(mut file: Box<dyn BufRead>, each: impl FnMut(Packet<'_>) -> Result<(), String>) -> Result<(), String> {
    if file.fill_buf().map_err(|error| error.to_string())?.starts_with(&[GZIP_START]) {
        file = Box::new(BufReader::new(MultiGzDecoder::new(file)));
    }
    let mut reader = Reader { file, record: Vec::new(), position: 0 };
    reader.extend(4)?;
    if reader.record == SHB_MAGIC.to_le_bytes() { reader.pcapng(each) } else { reader.pcap(each) }
}

struct Reader<R> {
    file: R,
    /// The bytes read so far of the current header, packet record or block.
    record: Vec<u8>,
    /// Position of `record` in the file.
    position: usize,
}

impl<R: BufRead> Reader<R> {
    fn error(&self, problem: impl std::fmt::Display) -> String {
        format!("at byte {}: {problem}", self.position)
    }

    fn extend(&mut self, count: usize) -> Result<(), String> {
        let (start, length) = (self.record.len(), self.record.len() + count);
        if length > RECORD_BYTES_MAX {
            return Err(self.error(format!("record length {length} exceeds {RECORD_BYTES_MAX}")));
        }
        self.record.resize(length, 0);
        self.file.read_exact(&mut self.record[start..]).map_err(|error| self.io_error(&error))
    }

    fn io_error(&self, error: &std::io::Error) -> String {
        if error.kind() == ErrorKind::UnexpectedEof { self.error("the file is truncated") } else { self.error(error) }
    }

    /// Reads exactly as many bytes as `parse` needs. The library's own readers fail if a pipe splits the file's header.
    fn fill<T>(&mut self, parse: impl Fn(&[u8]) -> Parsed<'_, T>) -> Result<T, String> {
        loop {
            match parse(&self.record) {
                Ok((_, value)) => return Ok(value),
                Err(nom::Err::Incomplete(Needed::Size(count))) => self.extend(count.get())?,
                Err(_) if self.position == 0 => {
                    return Err("not a pcap or pcapng file; the only supported compression is gzip".to_owned());
                }
                Err(_) => return Err(self.error("the block is corrupt")),
            }
        }
    }

    /// Moves on to the next record. Returns `false` at the end of the file.
    fn advance(&mut self) -> Result<bool, String> {
        self.position += self.record.len();
        self.record.clear();
        self.file.fill_buf().map(|bytes| !bytes.is_empty()).map_err(|error| self.io_error(&error))
    }

    fn pcap(mut self, mut each: impl FnMut(Packet<'_>) -> Result<(), String>) -> Result<(), String> {
        let header = self.fill(pcap::parse_pcap_header)?;
        let ticks_per_s: u64 = if header.is_nanosecond_precision() { 1_000_000_000 } else { 1_000_000 };
        let interface = Interface { link_type: header.network.0 as u16, ticks_per_s: ticks_per_s.into(), offset_s: 0 };
        let parse = match header.is_bigendian() {
            true => pcap::parse_pcap_frame_be,
            false if header.is_modified_format() => pcap::parse_pcap_frame_modified,
            false => pcap::parse_pcap_frame,
        };
        while self.advance()? {
            self.fill(|bytes| parse(bytes).map(|(rest, _)| (rest, ())))?;
            let (_, frame) = parse(&self.record).map_err(|_| self.error("the record is corrupt"))?;
            let time_ns = interface.time_ns(u64::from(frame.ts_sec) * ticks_per_s + u64::from(frame.ts_usec));
            each(Packet { interface: None, link_type: interface.link_type, time_ns, bytes: frame.data })?;
        }
        Ok(())
    }

    fn pcapng(mut self, mut each: impl FnMut(Packet<'_>) -> Result<(), String>) -> Result<(), String> {
        let (mut interfaces, mut time_ns, mut is_big_endian) = (Vec::<Interface>::new(), 0, false);
        loop {
            let position = self.position;
            let interface = |index: u32| {
                interfaces
                    .get(index as usize)
                    .copied()
                    .ok_or_else(|| format!("at byte {position}: unknown interface {index}"))
            };
            match self.block(is_big_endian)? {
                Some(Block::SectionHeader(section)) => (is_big_endian, interfaces) = (section.big_endian(), Vec::new()),
                Some(Block::InterfaceDescription(block)) => {
                    // The library's `ts_resolution` does not support powers of two.
                    let base: u128 = if block.if_tsresol < 0x80 { 10 } else { 2 };
                    let ticks_per_s = base.saturating_pow(u32::from(block.if_tsresol & 0x7f));
                    // The library reads this option as little-endian in every section.
                    let offset_s = if is_big_endian { block.if_tsoffset.swap_bytes() } else { block.if_tsoffset };
                    interfaces.push(Interface { link_type: block.linktype.0 as u16, ticks_per_s, offset_s });
                }
                Some(Block::EnhancedPacket(block)) => {
                    let interface = interface(block.if_id)?;
                    time_ns = interface.time_ns(u64::from(block.ts_high) << 32 | u64::from(block.ts_low));
                    let link_type = interface.link_type;
                    each(Packet { interface: Some(block.if_id), link_type, time_ns, bytes: block.packet_data() })?;
                }
                // This block has no timestamp, so it keeps the previous one.
                Some(Block::SimplePacket(block)) => {
                    let link_type = interface(0)?.link_type;
                    each(Packet { interface: Some(0), link_type, time_ns, bytes: block.packet_data() })?;
                }
                _ => {}
            }
            if !self.advance()? {
                return Ok(());
            }
        }
    }

    /// Reads a pcapng block. Returns `None` for statistics and other blocks that do not affect the packets.
    fn block(&mut self, is_big_endian: bool) -> Result<Option<Block<'_>>, String> {
        let block_type = self.fill(|bytes| match bytes.starts_with(&SHB_MAGIC.to_le_bytes()) {
            true => pcapng::parse_sectionheaderblock(bytes).map(|(rest, _)| (rest, SHB_MAGIC)),
            false if is_big_endian => {
                pcapng::parse_unknownblock_be(bytes).map(|(rest, block)| (rest, block.block_type.swap_bytes()))
            }
            false => pcapng::parse_unknownblock_le(bytes).map(|(rest, block)| (rest, block.block_type)),
        })?;
        if !matches!(block_type, SHB_MAGIC | IDB_MAGIC | EPB_MAGIC | SPB_MAGIC) {
            return Ok(None);
        }
        let parse = if is_big_endian { pcapng::parse_block_be } else { pcapng::parse_block_le };
        parse(&self.record).map(|(_, block)| Some(block)).map_err(|_| self.error("the block is corrupt"))
    }
}
