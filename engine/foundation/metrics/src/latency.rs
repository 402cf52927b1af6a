//! The latency spans that the engine measures, and their representation in the report.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Histogram, LatencySummary};

/// A part of an event's path whose latency is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Span {
    /// Time in the AF_XDP ring, from the XDP program to the ingest agent. Recorded for packets that have a timestamp.
    RxToConsumed,
    /// Time from ingestion until the dispatcher publishes the event to its worker. Recorded for the first event of each
    /// burst.
    ConsumedToDispatched,
    /// Time from ingestion until a worker starts the burst that contains the event.
    ConsumedToHandler,
    /// Time from arrival at the XDP program until a worker starts the burst that contains the event. Recorded for
    /// packets that have a timestamp.
    RxToHandler,
    /// Time from the frame's send timestamp until a worker starts the burst that contains the event. The timestamp
    /// comes from the sender's clock. Within a burst, one measurement is used for all events from the same slot.
    SendToHandler,
    /// Duration of one `fdatasync` of an event log segment.
    LogSync,
}

/// Latency histograms, each with its span. Several agents may record the same span.
pub type Spans = Vec<(Span, Histogram)>;

/// The origin of a datagram's receive timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StampOrigin {
    /// The XDP program.
    Xdp = 0,
    /// A kernel socket.
    Socket = 1,
}

impl StampOrigin {
    /// One in this many of a socket's datagrams is timed. It is prime, so as not to favor a position in a sender's bursts.
    pub const SOCKET_INTERVAL: u64 = 17;
    /// The same for the packets of the XDP program.
    pub const XDP_INTERVAL: u64 = 64;

    /// Returns a wait as an event carries it: at most 4.3 s, and never zero, which means unknown. An event has no spare
    /// bit, so the origin replaces the last nanosecond.
    #[inline]
    pub fn mark(self, waited_ns: u64) -> u32 {
        waited_ns.clamp(2, u32::MAX.into()) as u32 & !1 | self as u32
    }

    /// Returns the origin of a [marked](Self::mark) wait.
    #[inline]
    pub fn of(waited_ns: u32) -> Self {
        if waited_ns & 1 == 0 { Self::Xdp } else { Self::Socket }
    }
}

/// The `latency_ns` section of the report. Spans without samples are omitted.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Latencies {
    /// Time from reception until a worker starts the burst that contains the event. Equals `consumed_to_handler` if no
    /// packet had a timestamp.
    pub rx_to_handler: LatencySummary,
    /// The starting point of `rx_to_handler`.
    pub rx_is: Rx,
    /// Time from the kernel's receive timestamp, through a UDP socket's buffer, until a worker starts the burst that
    /// contains the event. Only a sample of datagrams is measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket_to_handler: Option<LatencySummary>,
    /// Time from arrival at the XDP program until the ingest agent takes the packet off the AF_XDP ring. Only a sample
    /// of packets is measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rx_to_consumed: Option<LatencySummary>,
    /// Time from ingestion until the dispatcher publishes the event to its worker. Sampled once per burst.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumed_to_dispatched: Option<LatencySummary>,
    /// Time from ingestion until a worker starts the burst that contains the event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumed_to_handler: Option<LatencySummary>,
    /// Time from the frame's send timestamp until a worker starts the burst that contains the event. The timestamp
    /// comes from the sender's clock. Only a sample of events is measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub send_to_handler: Option<LatencySummary>,
    /// Duration of one `fdatasync` of an event log segment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_sync: Option<LatencySummary>,
}

/// The starting point of the `rx_to_handler` span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::AsRefStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Rx {
    /// The span starts when the XDP program sees the packet.
    XdpProgram,
    /// The span starts when the ingest agent dequeues the datagram, because no packet had a timestamp.
    #[default]
    Consumed,
}

impl Latencies {
    /// Summarizes the histograms of each span.
    pub fn read(spans: &[(Span, Histogram)]) -> Self {
        let of = |wanted| {
            let histograms = spans.iter().filter(|(span, _)| *span == wanted).map(|(_, histogram)| histogram);
            Some(Histogram::summarize(histograms)).filter(|summary| summary.count > 0)
        };
        let (rx_to_handler, consumed_to_handler) = (of(Span::RxToHandler), of(Span::ConsumedToHandler));
        Self {
            rx_to_handler: rx_to_handler.or(consumed_to_handler).unwrap_or_default(),
            rx_is: if rx_to_handler.is_some() { Rx::XdpProgram } else { Rx::Consumed },
            socket_to_handler: None,
            rx_to_consumed: of(Span::RxToConsumed),
            consumed_to_dispatched: of(Span::ConsumedToDispatched),
            consumed_to_handler,
            send_to_handler: of(Span::SendToHandler),
            log_sync: of(Span::LogSync),
        }
    }

    /// Returns the number of samples of `rx_to_handler` by their upper bound.
    pub fn histogram(&self, spans: &[(Span, Histogram)]) -> BTreeMap<u64, u64> {
        let wanted = if self.rx_is == Rx::XdpProgram { Span::RxToHandler } else { Span::ConsumedToHandler };
        Self::buckets(spans.iter().filter(|(span, _)| *span == wanted).map(|(_, histogram)| histogram))
    }

    /// Returns the number of samples in `histograms` by their upper bound.
    pub fn buckets<'a>(histograms: impl IntoIterator<Item = &'a Histogram>) -> BTreeMap<u64, u64> {
        let mut counts = BTreeMap::new();
        for (top_ns, count) in histograms.into_iter().flat_map(Histogram::ranges) {
            *counts.entry(top_ns).or_default() += count;
        }
        counts
    }

    /// Returns the label, the median and the 99th percentile that a one-line summary shows. They start at the kernel's
    /// timestamps if those represent at least a third of the events. Otherwise, the label says what is left out.
    pub fn headline(&self) -> (&'static str, u64, u64) {
        let all = self.consumed_to_handler.unwrap_or(self.rx_to_handler);
        let xdp = (self.rx_is == Rx::XdpProgram).then_some(self.rx_to_handler);
        let xdp = xdp.map(|span| (span.count * StampOrigin::XDP_INTERVAL, "rx→handler", span));
        let socket =
            self.socket_to_handler.map(|span| (span.count * StampOrigin::SOCKET_INTERVAL, "socket→handler", span));
        match xdp.into_iter().chain(socket).max_by_key(|(count, ..)| *count) {
            // An event that is copied loses its timestamp, so only `all` has the waits in the backlog.
            Some((count, label, span)) if 3 * count >= all.count => {
                (label, span.p50.max(all.p50), span.p99.max(all.p99))
            }
            _ => ("read→handler (without kernel queue)", all.p50, all.p99),
        }
    }

    /// Returns every span that has samples, with its key in the report.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, LatencySummary)> {
        let rx_to_handler = Some(self.rx_to_handler).filter(|summary| summary.count > 0);
        let all = [
            ("rx_to_consumed", self.rx_to_consumed),
            ("consumed_to_dispatched", self.consumed_to_dispatched),
            ("consumed_to_handler", self.consumed_to_handler),
            ("rx_to_handler", rx_to_handler),
            ("socket_to_handler", self.socket_to_handler),
            ("send_to_handler", self.send_to_handler),
            ("log_sync", self.log_sync),
        ];
        all.into_iter().filter_map(|(name, summary)| Some((name, summary?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorded(value: u64) -> Histogram {
        let histogram = Histogram::default();
        histogram.record(value, 1);
        histogram
    }

    #[test]
    fn without_stamps_rx_is_when_the_packet_was_consumed() {
        let mut spans = vec![(Span::ConsumedToHandler, recorded(10)), (Span::RxToHandler, Histogram::default())];
        let latencies = Latencies::read(&spans);
        assert_eq!((latencies.rx_is, latencies.rx_to_handler.max), (Rx::Consumed, 10));
        assert!(latencies.rx_to_consumed.is_none() && latencies.send_to_handler.is_none());
        spans.push((Span::RxToHandler, recorded(25)));
        let latencies = Latencies::read(&spans);
        assert_eq!((latencies.rx_is, latencies.rx_to_handler.max), (Rx::XdpProgram, 25));
        assert_eq!(latencies.consumed_to_handler.map(|summary| summary.max), Some(10));
    }

    #[test]
    fn the_headline_starts_at_the_timestamps_that_represent_the_traffic() {
        let span = |count, p50, p99| LatencySummary { count, p50, p99, ..LatencySummary::default() };
        let headline = |xdp_count, socket_count| {
            let latencies = Latencies {
                rx_is: if xdp_count > 0 { Rx::XdpProgram } else { Rx::Consumed },
                rx_to_handler: span(xdp_count, 300, 6000),
                socket_to_handler: Some(span(socket_count, 500, 900)),
                consumed_to_handler: Some(span(1700, 20, 5000)),
                ..Latencies::default()
            };
            latencies.headline()
        };
        assert_eq!(headline(1, 90), ("socket→handler", 500, 5000));
        assert_eq!(headline(25, 2), ("rx→handler", 300, 6000));
        assert_eq!(headline(0, 2), ("read→handler (without kernel queue)", 20, 5000));
    }

    #[test]
    fn agents_with_the_same_span_are_summed() {
        let spans = [(Span::SendToHandler, recorded(10)), (Span::SendToHandler, recorded(20))];
        let summary = Latencies::read(&spans).send_to_handler.unwrap();
        assert_eq!((summary.count, summary.max), (2, 20));
    }
}
