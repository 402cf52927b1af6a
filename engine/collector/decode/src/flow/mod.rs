//! The flow decoder: NetFlow v5 and v9, IPFIX and sFlow v5.
//!
//! Every format is reduced to the same thing: the bytes of a record, and the position of each known element in them
//! ([`layout::Spans`]). Fields are read from there on demand, or [`gathered`] in one set for the whole datagram.
//!
//! - **Threads**: each ingest agent has a [`FlowDecoder`] with a private cache of the shared [`Exporters`]. It takes
//!   a lock only for a new exporter or port, a changed template, a sampling option, held data, and a datagram that is
//!   out of sequence.
//! - **Overload**: beyond a limit in [`FlowLimits`], the sender that holds the most is refused, which is counted.

mod boot_time;
mod cache;
mod clock_offset;
mod columns;
mod drops;
mod expiry;
mod exporters;
mod fields;
mod gathered;
mod held;
mod interfaces;
mod layout;
mod long_flows;
mod losses;
mod monitors;
mod netflow;
mod options;
mod packet;
mod path_table;
mod rates;
mod reboot;
mod record;
mod saved;
mod sequence;
mod session;
mod sets;
mod sflow;
mod store;
mod template;
mod times;
mod totals;
mod unrated;
mod volumes;

use std::ops::Range;

use eventstream_record::amount::Rate;
use eventstream_record::value::{Address, FieldId, Flag};
use serde::{Deserialize, Serialize};

use self::cache::Cache;
pub use self::exporters::{ColdPath, Exporters, FlowLimits};
#[cfg(test)]
pub(crate) use self::fields::DECLARED;
pub(crate) use self::fields::{FIELDS, ORIGIN_FIELDS};
pub(crate) use self::gathered::Gathered;
use self::held::HeldSet;
pub(crate) use self::interfaces::InterfaceCache;
pub(crate) use self::layout::ELEMENTS_MAX;
pub use self::layout::{Element, ElementType};
use self::layout::{Spans, View};
use self::long_flows::DurationTest;
pub use self::long_flows::LongFlow;
pub(crate) use self::monitors::PathCache;
pub use self::rates::DefaultRate;
pub(crate) use self::record::{ElementKeys, Flow, OriginCache};
pub use self::saved::{ExporterInfo, HeldData, OptionInfo, OptionKey, SavedSequence};
pub use self::template::{Template, TemplateField};
pub use self::totals::SavedFlow;
pub(crate) use self::volumes::{Originals, Overlap, PERIOD_NS};
use crate::counts::{Counts, Undecodable};

/// The protocol of a flow exporter.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "lowercase")]
pub enum FlowFormat {
    /// NetFlow version 5.
    #[default]
    Netflow5,
    /// NetFlow version 9, RFC 3954.
    Netflow9,
    /// IPFIX, RFC 7011.
    Ipfix,
    /// sFlow version 5.
    Sflow5,
}

impl FlowFormat {
    /// Returns the value of the `format` field.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns whether sequence numbers count records. Otherwise they count datagrams.
    pub fn numbers_records(self) -> bool {
        matches!(self, Self::Netflow5 | Self::Ipfix)
    }
}

/// The unit for which losses are reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ExporterKey {
    source: Address,
    /// The agent address of sFlow. Otherwise the same as `source`.
    agent: Address,
    format: FlowFormat,
    domain: u32,
}

/// The scope of templates and sequence numbers: one source port of an exporter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Origin {
    key: ExporterKey,
    port: u16,
}

/// The header fields that apply to all records of a message.
#[derive(Clone, Copy, Debug, Default)]
struct Header {
    key: ExporterKey,
    port: u16,
    sequence: u32,
    export_ms: i64,
    uptime_ms: Option<u32>,
    arrival_ns: i64,
    /// The correction for the exporter's clock.
    shift_ns: i64,
    /// The number of lost messages that this one stands for.
    lost_share: f32,
}

impl Header {
    #[inline(always)]
    fn origin(&self) -> Origin {
        Origin { key: self.key, port: self.port }
    }
}

/// Receives the flows of a datagram.
pub(crate) trait Sink {
    /// Returns `false` to pause the decoder after this flow.
    fn flow(&mut self, flow: &Flow<'_>) -> bool;

    /// Starts a run of flows that share a header and a template. Returns whether to [gather](Self::gather) them. A flow
    /// that `is_last` in its message, and has none before it, costs less as a row.
    fn begin_run(&mut self, is_last: bool) -> bool;

    /// Like [`flow`](Self::flow). Unless the sink pauses, the last flow of a message must be followed by
    /// [`end_set`](Self::end_set).
    fn gather(&mut self, flow: &Flow<'_>) -> bool;

    /// Returns the gathered flows, for adding several at once, unless a filter must see each.
    fn unfiltered(&mut self) -> Option<&mut Gathered>;

    /// Passes on the gathered flows, if there are any. Returns `false` to pause the decoder.
    fn end_set(&mut self) -> bool;

    fn counts(&mut self) -> &mut Counts;

    /// Raises a warning about a field.
    fn warn(&self, field: FieldId, flag: Flag);
}

/// Progress through one datagram.
#[derive(Debug, Default)]
struct Cursor {
    is_started: bool,
    now_ns: i64,
    header: Header,
    /// Index of the exporter in the cache. `None` if it is beyond the limit, or if the message is stale.
    exporter: Option<usize>,
    /// Whether the message is from before the exporter's last reboot.
    is_stale: bool,
    /// Export time since the port's previous message.
    pause_ms: i64,
    /// Whether the message has changed an option.
    has_new_options: bool,
    /// Whether flows wait for the end of the message, because options follow them.
    is_deferring: bool,
    /// Whether the decoder only has to finish a set that has waited long enough for its sampling rate.
    is_overdue: bool,
    /// Whether the input is stopping, so that no flow may wait.
    is_last: bool,
    /// Position of the next record, set or sample.
    position: usize,
    message_end: usize,
    /// Records or samples that are left in a NetFlow v5 or sFlow datagram.
    remaining: u32,
    /// Sampling rate in a NetFlow v5 header.
    sampling_rate: u64,
    /// Data records in the current message. `None` once a set could not be read.
    record_count: Option<u32>,
    option_count: u32,
    set: Option<sets::DataSet>,
    error: Option<Undecodable>,
}

/// An input's flow settings.
pub(crate) struct FlowSettings {
    pub(crate) elements: Vec<Element>,
    pub(crate) default_sampling_rates: Vec<DefaultRate>,
    pub(crate) default_sampling_rate: Option<u32>,
    pub(crate) override_sampling_rate: Option<u32>,
    /// Whether a lookup needs the names of interfaces.
    pub(crate) reads_interfaces: bool,
    pub(crate) corrects_clocks: bool,
    pub(crate) tracks_long_flows: bool,
}

pub(crate) struct FlowDecoder {
    cache: Cache,
    cursor: Cursor,
    /// Held sets whose templates have arrived, newest first. The last one is being decoded.
    released: Vec<HeldSet>,
    /// The spans of a record that has no fixed layout.
    spans: Spans,
    v5: Spans,
    v5_duration: DurationTest,
    override_rate: Rate,
    reads_interfaces: bool,
    corrects_clocks: bool,
    tracks_long_flows: bool,
    /// The last stall. A datagram that is read during it may have arrived at its start.
    pub(crate) stall: Range<i64>,
}

impl FlowDecoder {
    pub(crate) fn new(exporters: Exporters, settings: &FlowSettings) -> Self {
        let cache = Cache::new(exporters, settings);
        // Flows that have waited under earlier settings may now have a rate.
        let has_rate = |key: &_| settings.override_sampling_rate.is_some() || cache.default_rate(key).known().is_some();
        cache.shared.lock().held.end_wait(has_rate);
        Self {
            cache,
            cursor: Cursor::default(),
            released: Vec::new(),
            spans: Spans::EMPTY,
            v5: netflow::v5_spans(),
            v5_duration: DurationTest::new(&netflow::v5_spans(), false),
            override_rate: Rate::whole(settings.override_sampling_rate.unwrap_or(0).into()),
            reads_interfaces: settings.reads_interfaces,
            corrects_clocks: settings.corrects_clocks,
            tracks_long_flows: settings.tracks_long_flows,
            stall: 0..0,
        }
    }

    pub(crate) fn start(&mut self, source: Address, port: u16, now_ns: i64) {
        let key = ExporterKey { source, agent: source, ..ExporterKey::default() };
        self.cursor = Cursor {
            now_ns,
            header: Header { key, port, arrival_ns: now_ns, ..Header::default() },
            ..Cursor::default()
        };
        self.cache.revalidate();
    }

    /// Starts a set that has waited long enough for its sampling rate, or any if it `is_last`, and returns its sender.
    pub(crate) fn start_overdue(&mut self, due_ns: i64, now_ns: i64) -> Option<(Address, u16)> {
        let is_last = due_ns == i64::MAX;
        let now_ns = if is_last { now_ns } else { due_ns };
        self.cache.shared.has_overdue(due_ns).then_some(())?;
        self.cache.shared.with_store(|store| self.released.extend(store.held.pop_overdue(due_ns)));
        let Header { key, port, .. } = self.released.last()?.header;
        self.start(key.source, port, now_ns);
        self.cursor.is_started = true;
        self.cursor.is_overdue = true;
        self.cursor.is_last = is_last;
        Some((key.source, port))
    }

    /// Passes flows to `sink`. Returns `Ok(false)` if the sink paused, and `Ok(true)` at the end of the datagram.
    #[inline]
    pub(crate) fn run(&mut self, datagram: &[u8], sink: &mut impl Sink) -> Result<bool, Undecodable> {
        let is_done = match datagram {
            _ if datagram.len() > usize::from(u16::MAX) => return Err(Undecodable::BadLength),
            _ if matches!(datagram, [0, 9 | 10, ..]) || self.cursor.is_overdue => self.run_sets(datagram, sink),
            [0, 5, ..] => self.run_v5(datagram, sink).ok_or(Undecodable::Truncated)?,
            [0, 0, 0, 5, ..] => self.run_sflow(datagram, sink).ok_or(Undecodable::Truncated)?,
            [] => return Err(Undecodable::Empty),
            [_] | [0, 0] | [0, 0, 0] => return Err(Undecodable::Truncated),
            _ => return Err(Undecodable::UnknownVersion),
        };
        self.cursor.error.filter(|_| is_done).map_or(Ok(is_done), Err)
    }

    /// Returns the export time in the last datagram's header. sFlow has none.
    pub(crate) fn export_time_ns(&self) -> Option<i64> {
        let Header { key, export_ms, .. } = self.cursor.header;
        (key.format != FlowFormat::Sflow5).then(|| export_ms.saturating_mul(1_000_000))
    }

    /// Returns the correction of that time.
    pub(crate) fn shift_ns(&self) -> i64 {
        self.cursor.header.shift_ns
    }

    /// Applies the configuration to the rate that an exporter reported. 0 stands for an unknown rate.
    #[inline(always)]
    fn sampling_rate(&self, reported: u64) -> Rate {
        self.override_rate.known().or(Rate::whole(reported).known()).unwrap_or_else(|| match self.cursor.exporter {
            Some(index) => self.cache.exporters[index].default_rate,
            None => self.cache.default_rate(&self.cursor.header.key),
        })
    }

    /// Returns a flow of a format without templates.
    #[inline(always)]
    fn flow<'a>(&'a self, view: View<'a>, rate: Rate) -> Flow<'a> {
        Flow {
            view,
            header: &self.cursor.header,
            elements: &self.cache.elements,
            rate,
            delta: None,
            has_out_counters: false,
        }
    }
}

#[inline(always)]
fn be16(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_be_bytes)
}

#[inline(always)]
fn be32(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_be_bytes)
}
