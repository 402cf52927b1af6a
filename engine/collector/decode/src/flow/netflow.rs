//! Walks the datagrams of NetFlow v5, NetFlow v9 and IPFIX.

use super::layout::{Slot, Spans, View};
use super::session::Clock;
use super::template::FIRST_ID;
use super::{Flow, FlowDecoder, FlowFormat, Sink, be16, be32};
use crate::counts::{Counter, Counts, Dropped, Undecodable};

const V5_HEADER_BYTES: usize = 24;
const V5_RECORD_BYTES: usize = 48;

#[rustfmt::skip]
pub(super) fn v5_spans() -> Spans {
    use Slot::*;
    let mut spans = Spans::EMPTY;
    spans.record_bytes = V5_RECORD_BYTES as u8;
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
            (cursor.position, cursor.remaining, cursor.header.sequence) =
                (V5_HEADER_BYTES, be16(datagram, 2)?.into(), be32(datagram, 16)?);
            self.cache.visit(cursor, sink.counts());
            self.check_clock();
            self.cache.observe(&self.cursor, Some(self.cursor.remaining), 0);
        }
        let rate = self.sampling_rate(self.cursor.sampling_rate);
        let gathers = sink.begin_run(self.cursor.remaining <= 1);
        let common = Flow {
            view: View { bytes: datagram.get(self.cursor.position..)?, spans: &self.v5 },
            header: &self.cursor.header,
            elements: &self.cache.elements,
            rate,
            delta: None,
            has_out_counters: false,
        };
        if gathers {
            let long_flows = (self.cursor.exporter, self.v5_duration);
            let count = self.cache.gather_run(long_flows, &common, self.cursor.remaining as usize, sink);
            self.cursor.position += count * V5_RECORD_BYTES;
            self.cursor.remaining -= count as u32;
        }
        while self.cursor.remaining > 0
            && let Some(bytes) = datagram.get(self.cursor.position..).filter(|bytes| bytes.len() >= V5_RECORD_BYTES)
        {
            self.cursor.position += V5_RECORD_BYTES;
            self.cursor.remaining -= 1;
            sink.counts().count(Counter::Decoded);
            let delta;
            let mut flow = Flow { view: View { bytes, spans: &self.v5 }, ..common };
            if self.tracks_long_flows && self.v5_duration.may_be_long(bytes) {
                delta = self.cursor.exporter.and_then(|exporter| self.cache.continue_flow(exporter, &flow));
                flow.delta = delta.as_ref();
            }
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

    /// Returns whether the datagram is complete.
    #[inline]
    pub(super) fn run_sets(&mut self, datagram: &[u8], sink: &mut impl Sink) -> bool {
        loop {
            if !self.run_records(datagram, sink) {
                return false;
            }
            if self.cursor.position >= self.cursor.message_end && !sink.end_set() {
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
            return true;
        }
        match self.cursor.header.key.format {
            FlowFormat::Ipfix => self.cache.observe(&self.cursor, self.cursor.record_count, self.cursor.option_count),
            _ => self.cache.observe(&self.cursor, Some(1), 0),
        }
        self.cursor.exporter = None;
        if !self.released.is_empty() {
            self.open_released(counts);
        } else if std::mem::take(&mut self.cursor.has_new_options) {
            let source = self.cursor.header.key.source;
            self.cache.shared.with_store(|store| self.released.extend(store.held.resume(source).into_iter().rev()));
        } else {
            let is_first = !std::mem::replace(&mut self.cursor.is_started, true);
            return (is_first || be16(datagram, self.cursor.position) == Some(10))
                && self.read_header(datagram, counts).map_err(|error| self.fail(error)).is_ok();
        }
        true
    }

    pub(super) fn fail(&mut self, error: Undecodable) {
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
        (cursor.header.sequence, cursor.header.key.domain) = (word(first + 1)?, word(first + 2)?);
        let end = if is_ipfix { start + (word(0)? & 0xffff) as usize } else { datagram.len() };
        (cursor.position, cursor.message_end) = (start + 4 * (first + 3), end.min(datagram.len()));
        if end < cursor.position {
            return Err(Undecodable::BadLength);
        }
        (cursor.record_count, cursor.option_count, cursor.is_deferring) = (Some(0), 0, false);
        self.cache.visit(cursor, counts);
        self.check_clock();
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
                let Some(template) = self.cache.template(exporter, &self.cursor, id, body, counts) else {
                    self.cursor.record_count = None;
                    return Ok(());
                };
                let deferred = self.defer((exporter, template), body, &rest[length..]);
                if let Some(count) = deferred.or_else(|| self.delay(&header, (exporter, template), body)) {
                    counts.count(Counter::Decoded);
                    counts.count(Counter::Held);
                    self.cursor.record_count = self.cursor.record_count.map(|total| total + count);
                } else {
                    self.open(header, (exporter, template), start + 4..start + length, false);
                }
            }
            (FIRST_ID.., _, None) => {
                counts.count(Counter::Decoded);
                counts.count_dropped(if self.cursor.is_stale { Dropped::NoTemplate } else { Dropped::ExporterLimit });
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
                let clock = Clock::new(&self.cursor.header, self.cursor.now_ns);
                self.cache.define(exporter, clock, &mut self.released, counts);
            }
        }
    }
}
