//! Walks the datagrams of NetFlow v5, NetFlow v9 and IPFIX.

use std::ops::Range;

use super::layout::{Slot, Spans, View};
use super::template::FIRST_ID;
use super::{Flow, FlowDecoder, FlowFormat, Header, OptionInfo, OptionKey, Sink, be16, be32};
use crate::counts::{Counter, Counts, Dropped, Undecodable};

const V5_HEADER_BYTES: usize = 24;
const V5_RECORD_BYTES: usize = 48;

/// A set of flow or options records that is being decoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataSet {
    header: Header,
    exporter: usize,
    template: usize,
    position: usize,
    end: usize,
    /// Whether the bytes are those of the last released set instead of the datagram.
    is_released: bool,
    /// Whether the set is still counted as one waiting record.
    is_waiting: bool,
}

/// The reason why the decoding of a set stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    End,
    Truncated,
    Paused,
}

#[rustfmt::skip]
pub(super) fn v5_spans() -> Spans {
    use Slot::*;
    let mut spans = Spans::EMPTY;
    spans.time_elements = [22, 21];
    for (slot, offset, length) in [
        (Src4, 0, 4), (Dst4, 4, 4), (NextHop4, 8, 4), (InIf, 12, 2), (OutIf, 14, 2), (Packets, 16, 4), (Bytes, 20, 4),
        (Start, 24, 4), (End, 28, 4), (SrcPort, 32, 2), (DstPort, 34, 2), (TcpFlags, 37, 1), (Protocol, 38, 1),
        (Tos, 39, 1), (SrcAs, 40, 2), (DstAs, 42, 2), (SrcMask4, 44, 1), (DstMask4, 45, 1),
    ] {
        spans.fill(slot, offset, length);
    }
    spans
}

impl FlowDecoder {
    /// Returns whether the datagram is complete, or `None` if it is truncated.
    pub(super) fn run_v5(&mut self, datagram: &[u8], sink: &mut impl Sink) -> Option<bool> {
        if !std::mem::replace(&mut self.cursor.is_started, true) {
            let cursor = &mut self.cursor;
            // The two high bits are the sampling mode.
            cursor.sampling_rate = (be16(datagram, 22)? & 0x3fff).into();
            cursor.header.key.domain = be16(datagram, 20)?.into();
            cursor.header.uptime_ms = be32(datagram, 4);
            cursor.header.export_ms = i64::from(be32(datagram, 8)?) * 1000 + i64::from(be32(datagram, 12)? / 1_000_000);
            (cursor.position, cursor.remaining, cursor.sequence) =
                (V5_HEADER_BYTES, be16(datagram, 2)?.into(), be32(datagram, 16)?);
            cursor.exporter = self.cache.visit(cursor.header.key, cursor.now_ns, sink.counts());
            self.observe_sequence(Some(self.cursor.remaining));
        }
        let sampling_rate = self.sampling_rate(|| self.cursor.sampling_rate);
        while self.cursor.remaining > 0 {
            let bytes = datagram.get(self.cursor.position..).filter(|bytes| bytes.len() >= V5_RECORD_BYTES)?;
            self.cursor.position += V5_RECORD_BYTES;
            self.cursor.remaining -= 1;
            sink.counts().count(Counter::Decoded);
            let view = View { bytes, spans: &self.v5 };
            if !sink.flow(&Flow { view, header: &self.cursor.header, elements: &self.cache.elements, sampling_rate }) {
                return Some(false);
            }
        }
        Some(true)
    }

    pub(super) fn observe_sequence(&self, count: Option<u32>) {
        if let Some(index) = self.cursor.exporter {
            self.cache.exporters[index].shared.sequence.observe(self.cursor.sequence, count);
        }
    }

    /// Returns whether the datagram is complete.
    #[inline]
    pub(super) fn run_sets(&mut self, datagram: &[u8], sink: &mut impl Sink) -> bool {
        loop {
            if !self.run_records(datagram, sink) {
                return false;
            }
            if !self.advance(datagram, sink.counts()) {
                return true;
            }
        }
    }

    /// Handles the next set, released set or message header. Returns `false` if there is none.
    fn advance(&mut self, datagram: &[u8], counts: &mut Counts) -> bool {
        if self.cursor.position < self.cursor.message_end {
            if let Err(error) = self.read_set(datagram, counts) {
                self.fail(error);
                self.cursor.position = self.cursor.message_end;
            }
        } else if let (Some(held), Some(exporter)) = (self.released.last(), self.cursor.exporter) {
            match self.cache.template(exporter, held.template_id, self.cursor.now_ns, None, counts) {
                Some(template) => self.open(held.header, exporter, template, 0..held.bytes.len(), true),
                None => self.close_released(Some(Dropped::NoTemplate), counts),
            }
        } else {
            if std::mem::replace(&mut self.cursor.is_started, true) {
                let is_ipfix = self.cursor.header.key.format == FlowFormat::Ipfix;
                self.observe_sequence(if is_ipfix { self.cursor.record_count } else { Some(1) });
                if be16(datagram, self.cursor.position) != Some(10) {
                    return false;
                }
            }
            return self.read_header(datagram, counts).map_err(|error| self.fail(error)).is_ok();
        }
        true
    }

    fn fail(&mut self, error: Undecodable) {
        self.cursor.error.get_or_insert(error);
        self.cursor.record_count = None;
    }

    fn read_header(&mut self, datagram: &[u8], counts: &mut Counts) -> Result<(), Undecodable> {
        let (start, cursor) = (self.cursor.position, &mut self.cursor);
        let word = |index: usize| be32(datagram, start + 4 * index).ok_or(Undecodable::Truncated);
        let is_ipfix = word(0)? >> 16 == 10;
        // NetFlow v9 has the uptime before the three words that both formats have, and no length.
        let first = if is_ipfix { 1 } else { 2 };
        cursor.header.key.format = if is_ipfix { FlowFormat::Ipfix } else { FlowFormat::Netflow9 };
        cursor.header.uptime_ms = if is_ipfix { None } else { Some(word(1)?) };
        cursor.header.export_ms = i64::from(word(first)?) * 1000;
        (cursor.sequence, cursor.header.key.domain) = (word(first + 1)?, word(first + 2)?);
        let end = if is_ipfix { start + (word(0)? & 0xffff) as usize } else { datagram.len() };
        (cursor.position, cursor.message_end) = (start + 4 * (first + 3), end.min(datagram.len()));
        if end < cursor.position {
            return Err(Undecodable::BadLength);
        }
        cursor.record_count = Some(0);
        cursor.exporter = self.cache.visit(cursor.header.key, cursor.now_ns, counts);
        if end > datagram.len() {
            self.fail(Undecodable::Truncated);
        }
        Ok(())
    }

    fn read_set(&mut self, datagram: &[u8], counts: &mut Counts) -> Result<(), Undecodable> {
        let (start, header) = (self.cursor.position, self.cursor.header);
        let rest = &datagram[start..self.cursor.message_end];
        let length = be16(rest, 2).map_or(0, usize::from);
        if length < 4 {
            self.cursor.position = self.cursor.message_end;
            let is_padding = rest.len() < 4 || rest.iter().all(|&byte| byte == 0);
            return if is_padding { Ok(()) } else { Err(Undecodable::BadLength) };
        }
        let (id, body) = be16(rest, 0).zip(rest.get(4..length)).ok_or(Undecodable::Truncated)?;
        self.cursor.position += length;
        match (id, header.key.format, self.cursor.exporter) {
            _ if body.is_empty() => {}
            (0 | 1, FlowFormat::Netflow9, Some(exporter)) | (2 | 3, FlowFormat::Ipfix, Some(exporter)) => {
                self.read_templates(body, exporter, id % 2 == 1, counts);
            }
            (FIRST_ID.., _, Some(exporter)) => {
                match self.cache.template(exporter, id, self.cursor.now_ns, Some((header, body)), counts) {
                    Some(template) => self.open(header, exporter, template, start + 4..start + length, false),
                    None => self.cursor.record_count = None,
                }
            }
            (FIRST_ID.., _, None) => {
                counts.count(Counter::Decoded);
                counts.count_dropped(Dropped::ExporterLimit);
            }
            _ => {}
        }
        Ok(())
    }

    fn read_templates(&mut self, mut bytes: &[u8], exporter: usize, is_options: bool, counts: &mut Counts) {
        while bytes.len() >= 4 && be16(bytes, 0) != Some(0) {
            let Some(length) = self.cache.incoming.read(bytes, self.cursor.header.key.format, is_options) else {
                return self.fail(Undecodable::BadTemplate);
            };
            bytes = &bytes[length..];
            // A template without fields is a withdrawal, which RFC 7011 tells collectors to ignore over UDP.
            if !self.cache.incoming.fields.is_empty() {
                if !self.cache.incoming.is_valid() {
                    self.fail(Undecodable::BadTemplate);
                }
                self.cache.define(exporter, self.cursor.now_ns, &mut self.released, counts);
            }
        }
    }

    fn open(&mut self, mut header: Header, exporter: usize, template: usize, range: Range<usize>, is_released: bool) {
        let since_boot = |boot_ms| (header.export_ms as u64).wrapping_sub(boot_ms) as u32;
        header.uptime_ms = header.uptime_ms.or(self.cache.exporters[exporter].boot_ms.map(since_boot));
        let (position, end) = (range.start, range.end);
        self.cursor.set =
            Some(DataSet { header, exporter, template, position, end, is_released, is_waiting: is_released });
    }

    fn close_released(&mut self, dropped: Option<Dropped>, counts: &mut Counts) {
        if let Some(reason) = dropped {
            counts.count(Counter::Released);
            counts.count_dropped(reason);
        }
        self.cache.cold(|_| {
            self.released.pop();
            if self.released.is_empty() {
                self.released = Vec::new();
            }
        });
    }

    /// Decodes the rest of the open set, if there is one. Returns `false` if the sink paused.
    #[inline(always)]
    fn run_records(&mut self, datagram: &[u8], sink: &mut impl Sink) -> bool {
        let Some(mut set) = self.cursor.set else { return true };
        let exporter = &self.cache.exporters[set.exporter];
        let layout = &exporter.templates[set.template].1;
        let source = self.released.last().filter(|_| set.is_released).map_or(datagram, |held| &held.bytes);
        let (mut bytes, mut count) = (&source[set.position..set.end], 0);
        let stop = loop {
            if bytes.len() < layout.record_bytes_min || (bytes.len() < 4 && bytes.iter().all(|&byte| byte == 0)) {
                break Stop::End;
            }
            let length = if layout.is_fixed { Some(layout.fixed_bytes) } else { layout.locate(bytes, &mut self.spans) };
            let Some(rest) = length.and_then(|length| bytes.get(length..)) else { break Stop::Truncated };
            let view = View { bytes, spans: if layout.is_fixed { &layout.spans } else { &self.spans } };
            (bytes, count) = (rest, count + 1);
            if layout.is_options {
                self.read_options(view.bytes, view.spans, &set, sink.counts());
                continue;
            }
            let sampling_rate = self.sampling_rate(|| match layout.has_sampling_rate.then(|| view.sampling_rate()) {
                Some(rate @ 1..) => rate,
                _ => exporter.sampling_rate(view),
            });
            sink.counts().count(if std::mem::take(&mut set.is_waiting) { Counter::Released } else { Counter::Decoded });
            if !sink.flow(&Flow { view, header: &set.header, elements: &self.cache.elements, sampling_rate }) {
                break Stop::Paused;
            }
        };
        set.position = set.end - bytes.len();
        if let Some(total) = self.cursor.record_count.as_mut().filter(|_| !set.is_released) {
            *total += count;
        }
        self.cursor.set = (stop == Stop::Paused).then_some(set);
        match stop {
            Stop::Paused => return false,
            _ if set.is_released => self.close_released(set.is_waiting.then_some(Dropped::NoFlows), sink.counts()),
            Stop::Truncated => self.fail(Undecodable::BadLength),
            Stop::End => {}
        }
        true
    }

    /// Takes the parts of a view, because a whole one would be passed through memory, which slows down every record.
    #[cold]
    fn read_options(&self, bytes: &[u8], spans: &Spans, set: &DataSet, counts: &mut Counts) {
        counts.count(Counter::Metadata);
        for option in options(View { bytes, spans }, set.header.key.domain).into_iter().flatten() {
            self.cache.set_option(set.exporter, option, counts);
        }
    }
}

/// Returns the sampling rate and the boot time in an options record.
fn options(view: View<'_>, domain: u32) -> [Option<OptionInfo>; 2] {
    let key = view.number(Slot::Sampler).map(OptionKey::Sampler).or(view.number(Slot::InIf).map(OptionKey::Interface));
    let rate = (key.unwrap_or(OptionKey::SamplingRate), view.sampling_rate());
    let boot = (OptionKey::BootTime, view.number(Slot::BootTime).unwrap_or(0));
    [rate, boot].map(|(key, value)| (value > 0).then_some(OptionInfo { key, domain, value }))
}
