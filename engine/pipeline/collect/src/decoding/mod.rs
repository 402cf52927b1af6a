//! Runs the decoders, filters and summaries of inputs.
//!
//! ```text
//!   ingest agents ─ kept records ──────────────────────────────────────────────► dispatcher
//!     (agent)  │                                                                     ▲
//!              └─ partial tables ─► `summaries` thread ─ rows ─► outbox ─► first UDP agent
//!                   (exchange)          (merging)
//! ```
//!
//! - **Threads**: the control thread creates an [`InputDecoder`] for each version of an input's settings. An ingest
//!   agent allocates its tables for one when it receives the first message.
//! - **Invariant**: every table that an agent has filled is merged exactly once, also across a reload.

mod agent;
pub mod alerts;
mod carry_over;
mod checkpoint;
mod exchange;
mod export;
pub mod history;
mod identity;
mod kept_rows;
mod last_window;
mod merging;
mod outbox;
mod published;
mod template_format;
mod templates;
mod timing;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use eventstream_config::{Input, Limits};
use eventstream_core::frame::{HEADER_BYTES, Priority};
use eventstream_core::memory::{Peer, off_data_path};
use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_core::runtime::lock;
use eventstream_decode::{Dropped, Exporters, FlowLimits, Gauge, Plan, Totals, Undecodable};
use eventstream_metrics::{InputRecords, InputRows};
use eventstream_record::value::Address;

pub use self::agent::{AgentDecoder, AgentDecoders};
pub use self::carry_over::CarriedInput;
pub use self::checkpoint::{PreviousRun, saved_wait_ns};
use self::exchange::Exchange;
use self::export::{InputExport, StatsdPage};
pub use self::identity::InputIdentity;
pub use self::last_window::LastWindow;
pub use self::merging::SummaryThread;
pub use self::outbox::{Content, Outbox};
pub use self::templates::TemplateFile;
use crate::senders::InputSenders;

/// Maximum number of undecodable messages per input and minute that become dead letters.
const SAMPLES_PER_MINUTE: u64 = 10;

/// The state that connects all decoding inputs of an engine with the `summaries` thread.
#[derive(Default)]
pub struct DecodingHub {
    limits: Limits,
    pub outbox: Outbox,
    pub alerts: alerts::Alerts,
    /// The state of every input that has had a decoder since startup.
    inputs: Mutex<Vec<Arc<DecodingState>>>,
    /// The exchanges that the `summaries` thread has not picked up yet.
    new_exchanges: Mutex<Vec<(Arc<InputDecoder>, Arc<Exchange>)>>,
    /// The decoders whose last windows have not been published.
    open_decoders: Mutex<Vec<Arc<InputDecoder>>>,
    last_windows: Mutex<Vec<Arc<LastWindow>>>,
    statsd_page: StatsdPage,
    thread: OnceLock<std::thread::Thread>,
    /// Offset from the engine's clock to Unix time.
    unix_offset_ns: AtomicI64,
    /// Unix time at which the current pause or shutdown began, or `i64::MAX`.
    paused_ns: AtomicI64,
    /// Unix time at which the last pause ended.
    resumed_ns: AtomicI64,
    /// Whether the previous run published its open windows just before this one started.
    pub continues_run: AtomicBool,
    /// Unix time at which the previous run ended, or 0. It is set before the `summaries` thread starts.
    pub previous_end_ns: AtomicI64,
    /// The end of the last window for which earlier runs have published rows, if the previous one has passed that on.
    carried_rows_end_ns: OnceLock<i64>,
    /// The same for this run.
    rows_end_ns: AtomicI64,
    /// Unix time at which the previous run stopped reading the sockets that this one has inherited.
    queued_since_ns: OnceLock<i64>,
    /// The same for the inputs that were down in that run, by name. Their messages have been queued for longer.
    backlogs: OnceLock<BTreeMap<String, i64>>,
    /// Unix time at which the ingest agents started.
    started_ns: OnceLock<i64>,
    /// Set at shutdown, which retires all decoders.
    is_closing: AtomicBool,
    /// Set if the shutdown is part of a restart.
    keeps_held_data: AtomicBool,
    /// Whether the last attempt to save the templates failed.
    pub has_unsaved_templates: AtomicBool,
    /// Whether records stay typed instead of being printed at ingest. It is set before the first message.
    pub keeps_rows: AtomicBool,
    /// Whether the flows of a set may share one frame.
    pub keeps_sets: AtomicBool,
}

/// The counters and templates of a decoding input, which are preserved across reloads.
#[derive(Debug, Default)]
pub struct DecodingState {
    /// The input's current identity, under which its state is saved.
    identity: Mutex<InputIdentity>,
    /// Number of times that the identity in the templates file has become outdated.
    identity_version: AtomicU64,
    /// The input's latest decoder.
    decoder: Mutex<Weak<InputDecoder>>,
    counts: Totals,
    exporters: Exporters,
    /// The statsd gauges of a retired decoder or of the previous run, which the next decoder continues.
    gauges: Mutex<Vec<Gauge>>,
    forgotten_gauges: AtomicU64,
    export: InputExport,
    /// Undecodable messages in the current minute.
    undecodable_count: AtomicU64,
    pub dead_lettered: AtomicU64,
    /// Unix time at which an overload last kept records out of the summaries.
    missed_ns: AtomicI64,
    /// Unix time at which the input started late. It is `i64::MAX` while the input is down, and 0 if it never was.
    late_start_ns: AtomicI64,
    /// Whether sockets from the previous run have queued its messages until then.
    has_backlog: AtomicBool,
    rows: Mutex<InputRows>,
    /// The sender that held the most when each statsd limit was last reached.
    largest_senders: Mutex<BTreeMap<&'static str, Option<Address>>>,
}

/// One version of an input's decoding settings.
pub struct InputDecoder {
    plan: Arc<Plan>,
    priority: Priority,
    state: Arc<DecodingState>,
    senders: Arc<InputSenders>,
    hub: Weak<DecodingHub>,
    created_ns: i64,
    /// Whether these settings have replaced others in a reload.
    has_predecessor: bool,
    /// Set once a reload has replaced these settings or removed the input.
    is_retired: AtomicBool,
}

impl std::fmt::Debug for InputDecoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.plan.spec().fmt(f)
    }
}

#[inline]
pub fn unix_now_ns() -> i64 {
    unix_now() as i64
}

impl DecodingHub {
    pub fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self { limits, paused_ns: AtomicI64::new(i64::MAX), ..Self::default() })
    }

    /// Checks that an input's settings compile under the running engine's limits, which a reload cannot change.
    pub fn check(&self, input: &Input) -> Result<(), String> {
        let plan = input.decoder_spec(&self.limits).map(Plan::new).transpose();
        plan.map(drop).map_err(|error| format!("input {}: {error}", input.name))
    }

    /// Returns the decoder for `input`, if it has one. That is `previous` if the settings have not changed, so that its
    /// windows stay open.
    pub fn decoder(
        self: &Arc<Self>,
        input: &Input,
        state: &OnceLock<Arc<DecodingState>>,
        senders: &Arc<InputSenders>,
        previous: Option<&Arc<InputDecoder>>,
    ) -> Option<Arc<InputDecoder>> {
        let (spec, flow_limits) = (input.decoder_spec(&self.limits)?, input.decoding.as_ref()?.flow_limits());
        let state = state.get_or_init(|| {
            let mut inputs = lock(&self.inputs);
            let state = Arc::new(DecodingState { export: InputExport::new(inputs.len()), ..DecodingState::new() });
            inputs.push(state.clone());
            state
        });
        state.export.configure(input, &spec);
        state.exporters.set_limits(flow_limits);
        let identity = InputIdentity::of(input);
        if std::mem::replace(&mut *lock(&state.identity), identity.clone()) != identity && state.exporters.version() > 0
        {
            state.identity_version.fetch_add(1, Ordering::Relaxed);
        }
        let is_same = |old: &&Arc<InputDecoder>| {
            !old.is_retired.load(Ordering::Relaxed) && *old.plan.spec() == spec && old.priority == input.priority
        };
        let decoder = previous.filter(is_same).cloned().or_else(|| {
            Some(Arc::new(InputDecoder {
                // The warnings that are known in advance have been logged with those of the configuration.
                plan: Plan::new(spec).ok().inspect(|plan| drop(plan.take_warnings()))?,
                priority: input.priority,
                state: state.clone(),
                senders: senders.clone(),
                hub: Arc::downgrade(self),
                created_ns: unix_now_ns(),
                has_predecessor: previous.is_some(),
                is_retired: AtomicBool::new(false),
            }))
        })?;
        *lock(&state.decoder) = Arc::downgrade(&decoder);
        Some(decoder)
    }

    /// Converts a time on the engine's clock to Unix time.
    #[inline]
    pub fn unix_ns(&self, time_ns: Nanos) -> i64 {
        (time_ns as i64).wrapping_add(self.unix_offset_ns.load(Ordering::Relaxed))
    }

    /// Records that messages have been queuing up for `gap_ns`, because of a restart.
    pub fn note_restart(&self, gap_ns: Nanos) {
        self.queued_since_ns.get_or_init(|| unix_now_ns().saturating_sub_unsigned(gap_ns));
    }

    /// Returns since when a restart has queued the messages of `input`, if its first one is read at `now_ns`.
    fn queued_since_ns(&self, input: &InputDecoder, now_ns: i64) -> Option<i64> {
        /// An input whose first message comes this long after the agents started had none queued.
        const FIRST_READ_MAX_NS: i64 = 1_000_000_000;
        let is_first = |&started_ns: &i64| input.created_ns <= started_ns && now_ns - started_ns < FIRST_READ_MAX_NS;
        let is_first_after_outage = input.state.has_backlog.load(Ordering::Relaxed)
            && now_ns - input.state.late_start_ns.load(Ordering::Relaxed) < FIRST_READ_MAX_NS;
        let is_queued = is_first_after_outage || self.started_ns.get().is_none_or(is_first);
        self.backlog_since_ns(input).filter(|_| is_queued)
    }

    fn backlog_since_ns(&self, input: &InputDecoder) -> Option<i64> {
        let carried = self.backlogs.get().and_then(|backlogs| backlogs.get(&*input.plan.spec().name));
        carried.or(self.queued_since_ns.get()).copied()
    }

    /// Returns since when the sockets of each input that is down have queued its messages, for the next run.
    pub fn backlogs(&self) -> BTreeMap<String, i64> {
        let inputs = lock(&self.inputs);
        let down = inputs.iter().filter(|state| state.late_start_ns.load(Ordering::Relaxed) == i64::MAX);
        let queued = down.filter(|state| state.has_backlog.load(Ordering::Relaxed));
        let decoders = queued.filter_map(|state| lock(&state.decoder).upgrade());
        decoders
            .filter_map(|input| Some((input.plan.spec().name.to_string(), self.backlog_since_ns(&input)?)))
            .collect()
    }

    /// Continues the [`backlogs`](Self::backlogs) of the previous run.
    pub fn inherit_backlogs(&self, backlogs: &BTreeMap<String, i64>) {
        self.backlogs.get_or_init(|| backlogs.clone());
    }

    /// Records the names of the inputs that are down, each with whether inherited sockets queue its messages. Call this
    /// before the agents get the sockets of the others.
    pub fn note_down(&self, down: &BTreeMap<&str, bool>) {
        for state in lock(&self.inputs).iter() {
            let Some(decoder) = lock(&state.decoder).upgrade() else { continue };
            if let Some(has_backlog) = down.get(&*decoder.plan.spec().name) {
                state.late_start_ns.store(i64::MAX, Ordering::Relaxed);
                state.has_backlog.store(*has_backlog, Ordering::Relaxed);
            } else if state.late_start_ns.load(Ordering::Relaxed) == i64::MAX {
                state.late_start_ns.store(unix_now_ns(), Ordering::Relaxed);
                decoder.note_missed(unix_now_ns());
            }
        }
    }

    pub fn note_started(&self) {
        self.started_ns.get_or_init(unix_now_ns);
    }

    pub fn note_accepting(&self, is_accepting: bool) {
        if is_accepting {
            self.resumed_ns.store(unix_now_ns(), Ordering::Relaxed);
        }
        self.paused_ns.store(if is_accepting { i64::MAX } else { unix_now_ns() }, Ordering::Relaxed);
    }

    /// Returns the end of the last pause, or `i64::MAX` during one.
    fn accepting_since_ns(&self) -> i64 {
        let is_paused = self.paused_ns.load(Ordering::Relaxed) < i64::MAX;
        if is_paused { i64::MAX } else { self.resumed_ns.load(Ordering::Relaxed) }
    }

    /// Returns whether rows of closed windows, or of retired decoders, have yet to become events.
    pub fn has_unpublished_rows(&self) -> bool {
        let is_closing = lock(&self.open_decoders).iter().any(|decoder| decoder.is_retired(self));
        if is_closing {
            self.wake_thread();
        }
        is_closing || !self.outbox.is_empty()
    }

    /// Returns the number of records that the current inputs have shed.
    pub fn shed_records(&self) -> u64 {
        lock(&self.inputs).iter().map(|input| input.counts.read().dropped(Dropped::Overload)).sum()
    }

    fn wake_thread(&self) {
        self.thread.get().into_iter().for_each(std::thread::Thread::unpark);
    }
}

impl DecodingState {
    fn new() -> Self {
        Self { exporters: Exporters::new(FlowLimits::default(), |step| off_data_path(step)), ..Self::default() }
    }

    /// Returns whether the input is still in the configuration.
    fn is_configured(&self) -> bool {
        lock(&self.decoder).upgrade().is_some_and(|decoder| !decoder.is_retired.load(Ordering::Relaxed))
    }

    /// Returns the input's counts for the ledger.
    pub fn records(&self) -> InputRecords {
        let (rows, dead_lettered) = (*lock(&self.rows), self.dead_lettered.load(Ordering::Relaxed));
        let mut records = InputRecords::from(&self.counts.read());
        if let count @ 1.. = self.forgotten_gauges.load(Ordering::Relaxed) {
            records.refused.insert("gauges".to_owned(), count);
        }
        // After a start or reload, internal routers may export a minute before those at the edge.
        let is_settled = |decoder: &Arc<InputDecoder>| unix_now_ns() - decoder.created_ns > 90_000_000_000;
        let decoder = lock(&self.decoder).upgrade().filter(is_settled);
        records.is_external_unmatched = decoder.is_some_and(|decoder| decoder.plan.is_external_unmatched());
        InputRecords { rows, dead_lettered, prometheus: self.export.counts(), ..records }
    }

    /// Returns the counters of the flow exporters that have lost or dropped data.
    pub fn exporter_losses(&self) -> Vec<eventstream_decode::ExporterInfo> {
        self.exporters.losses()
    }

    fn set_largest_sender(&self, limit: &'static str, sender: Option<Address>) {
        lock(&self.largest_senders).insert(limit, sender);
    }

    /// Returns the sender that holds the most of each table, by the reason under which its losses are counted.
    pub fn largest_senders(&self) -> BTreeMap<&'static str, IpAddr> {
        let all = self.exporters.largest_senders().into_iter().chain(lock(&self.largest_senders).clone());
        all.filter_map(|(limit, sender)| Some((limit, sender?.ip()))).collect()
    }

    /// Counts waiting rows that have become events.
    pub fn count_published(&self, sent_count: u64, accepted_count: u64) {
        let mut rows = lock(&self.rows);
        rows.waiting -= sent_count;
        rows.published += accepted_count;
    }
}

impl InputDecoder {
    /// Returns whether records are only aggregated, and never become individual events.
    #[inline]
    pub fn only_aggregates(&self) -> bool {
        let spec = self.plan.spec();
        spec.decoder.only_aggregates(spec.keep)
    }

    /// Returns whether flows are waiting for their sampling rate.
    #[inline]
    pub fn has_delayed_flows(&self) -> bool {
        self.state.exporters.has_overdue(i64::MAX)
    }

    /// Returns the number of the input's known senders.
    #[inline]
    pub fn sender_count(&self) -> usize {
        self.senders.table.sender_count()
    }

    /// Returns the length of the shortest window of its summaries and series.
    pub fn shortest_window(&self) -> Option<std::time::Duration> {
        self.plan.aggregations().iter().map(|aggregation| aggregation.every).min()
    }

    /// Records that records were shed or dropped before they reached the summaries, which makes the open windows
    /// partial.
    pub fn note_missed(&self, unix_ns: i64) {
        // Relaxed: the `summaries` thread exchanges tables with this agent before it reads the time.
        self.state.missed_ns.store(unix_ns, Ordering::Relaxed);
    }

    pub fn priority(&self) -> Priority {
        self.priority
    }

    /// Makes the agents hand over their tables, which closes the open windows early.
    pub fn retire(&self) {
        // Relaxed: the flag publishes no other data.
        self.is_retired.store(true, Ordering::Relaxed);
    }

    fn is_retired(&self, hub: &DecodingHub) -> bool {
        self.is_retired.load(Ordering::Relaxed) || hub.is_closing.load(Ordering::Relaxed)
    }

    /// Queues an undecodable message for the dead letter queue, unless the input has had enough samples this minute.
    #[cold]
    fn sample(&self, hub: &DecodingHub, message: &[u8], peer: Peer, reason: Undecodable) {
        if self.state.undecodable_count.fetch_add(1, Ordering::Relaxed) >= SAMPLES_PER_MINUTE {
            return;
        }
        off_data_path(|| {
            let spec = self.plan.spec();
            let mut topic = format!("undecodable/{}", spec.name);
            topic.truncate(spec.topic_bytes_max.min(spec.event_bytes_max - HEADER_BYTES));
            let message = &message[..message.len().min(spec.event_bytes_max - topic.len())];
            let content = Content::Undecodable(self.state.clone(), reason);
            hub.outbox.push_event(content, peer, self.priority, topic.as_bytes(), message);
        });
    }
}
