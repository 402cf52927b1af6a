//! Walks the datagrams of sFlow v5. Samples and records are skipped by their lengths, never by their contents.

use eventstream_record::value::Address;

use super::layout::{Slot, Spans, View};
use super::record::specified;
use super::{FlowDecoder, FlowFormat, Sink, be32, packet};
use crate::counts::{Counter, Counts, Undecodable};

const FLOW_SAMPLE: u32 = 1;
const EXPANDED_FLOW_SAMPLE: u32 = 3;
const RAW_HEADER: u32 = 1;
/// The interface index of the device itself. Larger values mean a discarded packet, or several interfaces. An expanded
/// sample has a separate word for those, and uses `u32::MAX` for the device.
const INTERNAL_INTERFACE: u32 = 0x3fff_ffff;
/// The format of an output interface that holds the reason for a discard.
const DISCARDED: u32 = 1;

struct Sample {
    rate: u32,
    /// The data source. For an interface, which has type 0, this is its index.
    source: u64,
    /// The total of the source's samples that the agent has dropped.
    drops: u32,
}

impl FlowDecoder {
    /// Returns whether the datagram is complete, or `None` if it is truncated.
    pub(super) fn run_sflow(&mut self, datagram: &[u8], sink: &mut impl Sink) -> Option<bool> {
        if !std::mem::replace(&mut self.cursor.is_started, true) {
            self.read_sflow_header(datagram, sink.counts())?;
        }
        let gathers = sink.begin_run(self.cursor.remaining <= 1);
        while self.cursor.remaining > 0
            && let Some((tag, start, end)) = item(datagram, self.cursor.position)
        {
            self.cursor.remaining -= 1;
            self.cursor.position = end.next_multiple_of(4);
            if tag != FLOW_SAMPLE && tag != EXPANDED_FLOW_SAMPLE {
                sink.counts().count(Counter::Metadata);
                continue;
            }
            let bytes = &datagram[start..end];
            let Some(Sample { rate, source, drops }) = locate(bytes, tag == EXPANDED_FLOW_SAMPLE, &mut self.spans)
            else {
                self.cursor.error = Some(Undecodable::BadLength);
                continue;
            };
            sink.counts().count(Counter::Decoded);
            if let (1.., Some(exporter)) = (drops, self.cursor.exporter) {
                self.cache.report_drops(
                    exporter,
                    (0, source),
                    self.cursor.header.sequence,
                    drops.into(),
                    sink.counts(),
                );
            }
            let flow = self.flow(View { bytes, spans: &self.spans }, self.sampling_rate(rate.into()));
            let has_space = if gathers { sink.gather(&flow) } else { sink.flow(&flow) };
            if !has_space {
                return Some(false);
            }
        }
        if !sink.end_set() {
            return Some(false);
        }
        (self.cursor.remaining == 0).then_some(true)
    }

    fn read_sflow_header(&mut self, datagram: &[u8], counts: &mut Counts) -> Option<()> {
        let (cursor, at) = (&mut self.cursor, 8 + address_bytes(datagram, 4)?);
        let key = &mut cursor.header.key;
        key.format = FlowFormat::Sflow5;
        key.agent = specified(Address::read(datagram.get(8..at)?)).unwrap_or(key.source);
        key.domain = be32(datagram, at)?;
        cursor.header.uptime_ms = be32(datagram, at + 8);
        (cursor.header.sequence, cursor.remaining, cursor.position) =
            (be32(datagram, at + 4)?, be32(datagram, at + 12)?, at + 16);
        // sFlow has no wall clock.
        cursor.header.export_ms = cursor.now_ns / 1_000_000;
        self.cache.visit(cursor, counts);
        self.cache.observe(cursor, Some(1), 0);
        Some(())
    }
}

/// Reads the tag and length at `at`. Returns the tag, and the start and end of the content.
fn item(bytes: &[u8], at: usize) -> Option<(u32, usize, usize)> {
    let end = (at + 8).checked_add(be32(bytes, at + 4)? as usize).filter(|end| *end <= bytes.len())?;
    Some((be32(bytes, at)?, at + 8, end))
}

/// Returns the length of the address whose type is at `at`.
fn address_bytes(bytes: &[u8], at: usize) -> Option<usize> {
    Some(match be32(bytes, at)? {
        1 => 4,
        2 => 16,
        _ => 0,
    })
}

/// Finds the spans of a flow sample.
fn locate(sample: &[u8], is_expanded: bool, spans: &mut Spans) -> Option<Sample> {
    *spans = Spans::EMPTY;
    spans.is_packet = true;
    let (in_at, out_at) = if is_expanded { (28, 36) } else { (20, 24) };
    // Each interface is a format and a value.
    let (found, input, output) = if is_expanded {
        let [_, kind, index, rate, _, drops, in_format, input, out_format, output] = words(sample)?;
        let source = u64::from(kind) << 32 | u64::from(index);
        (Sample { rate, source, drops }, (in_format, input), (out_format, output))
    } else {
        let [_, source, rate, _, drops, input, output] = words(sample)?;
        (Sample { rate, source: source.into(), drops }, (input >> 30, input), (output >> 30, output))
    };
    let mut interface = |slot, at, (format, index), direction| {
        if format == 0 && index != INTERNAL_INTERFACE && index != u32::MAX {
            spans.fill(slot, at, 4);
            if found.source == u64::from(index) && index != 0 {
                spans.direction = Some(direction);
            }
        }
    };
    interface(Slot::OutIf, out_at, output, 1);
    interface(Slot::InIf, in_at, input, 0);
    if output.0 == DISCARDED {
        spans.fill(Slot::DiscardReason, out_at + 1, 3);
        spans.has_rare_fields = true;
    }
    // The packet's own header takes precedence over the other records, wherever it comes.
    let mut has_other_records = false;
    for is_header_pass in [true, false] {
        let mut at = out_at + 8;
        for _ in 0..be32(sample, out_at + 4)? {
            let (tag, start, end) = item(sample, at)?;
            if (tag == RAW_HEADER) == is_header_pass {
                locate_record(tag, &sample[..end], start, spans);
            }
            has_other_records |= tag != RAW_HEADER;
            at = end.next_multiple_of(4);
        }
        if !has_other_records {
            break;
        }
    }
    Some(found)
}

#[inline(always)]
fn words<const N: usize>(bytes: &[u8]) -> Option<[u32; N]> {
    Some(bytes.as_chunks().0.first_chunk()?.map(u32::from_be_bytes))
}

fn locate_record(tag: u32, bytes: &[u8], at: usize, spans: &mut Spans) -> Option<()> {
    let has_addresses = spans.has(Slot::Src4) || spans.has(Slot::Src6);
    spans.has_rare_fields |= matches!(tag, 1007 | 1020);
    let mut fill = |slot, offset: usize, length: usize| {
        bytes.get(at + offset..at + offset + length).map(|_| spans.fill(slot, at + offset, length))
    };
    match tag {
        RAW_HEADER => {
            fill(Slot::Bytes, 4, 4)?;
            let header = &bytes[..bytes.len().min((at + 16).saturating_add(be32(bytes, at + 12)? as usize))];
            match be32(bytes, at)? {
                1 => packet::ethernet(header, at + 16, spans),
                11 | 12 => packet::ip(header, at + 16, spans),
                13 => packet::mpls(header, at + 16, spans),
                _ => None,
            }
        }
        // Ethernet frame data.
        2 => fill(Slot::Bytes, 0, 4).and(fill(Slot::SrcMac, 4, 6)).and(fill(Slot::DstMac, 12, 6)),
        // IPv4 and IPv6 data.
        3 | 4 if !has_addresses => {
            let (src, dst, length) = if tag == 3 { (Slot::Src4, Slot::Dst4, 4) } else { (Slot::Src6, Slot::Dst6, 16) };
            fill(Slot::FrameBytes, 0, 4).and(fill(Slot::Protocol, 4, 4))?;
            fill(src, 8, length).and(fill(dst, 8 + length, length))?;
            let words = [Slot::SrcPort, Slot::DstPort, Slot::TcpFlags, Slot::Tos];
            words.into_iter().enumerate().try_for_each(|(index, slot)| fill(slot, 8 + 2 * length + 4 * index, 4))
        }
        // Extended switch data.
        1001 if be32(bytes, at)? < 4096 => fill(Slot::Vlan, 0, 4),
        // Extended router data.
        1002 => {
            let length = address_bytes(bytes, at)?;
            fill(if length == 4 { Slot::NextHop4 } else { Slot::NextHop6 }, 4, length)?;
            fill(Slot::SrcMask4, 4 + length, 4).and(fill(Slot::DstMask4, 8 + length, 4))
        }
        // Extended gateway data. The destination is the last AS of the path, or the router's own if that is empty.
        1003 => {
            let own_as = 4 + address_bytes(bytes, at)?;
            fill(Slot::SrcAs, own_as + 4, 4)?;
            let (mut last, mut segment) = (own_as, own_as + 16);
            for _ in 0..be32(bytes, at + own_as + 12)? {
                let count = (be32(bytes, at + segment + 4)? as usize).min(bytes.len());
                segment += 8 + 4 * count;
                last = if count > 0 { segment - 4 } else { last };
            }
            fill(Slot::DstAs, last, 4)
        }
        // Extended NAT data, and its ports.
        1007 => {
            let source = address_bytes(bytes, at)?;
            fill(if source == 4 { Slot::NatSrc4 } else { Slot::NatSrc6 }, 4, source)?;
            let target = address_bytes(bytes, at + 4 + source)?;
            fill(if target == 4 { Slot::NatDst4 } else { Slot::NatDst6 }, 8 + source, target)
        }
        1020 => fill(Slot::NatSrcPort, 2, 2).and(fill(Slot::NatDstPort, 6, 2)),
        _ => None,
    }
}
