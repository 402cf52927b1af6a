//! Saves the running totals of flow inputs while the engine runs, so that they do not count again after a crash. It
//! also saves since when flows have been waiting for a sampling rate, because a crash loses those.
//!
//! - **Thread**: the `summaries` thread decides when to save, and a short-lived thread writes.
//! - **Overload**: a larger table is saved less often. After a failed write, the old file stays.
//! - **Invariant**: restored totals are trusted only if no event is newer than the file. Otherwise, the next report of
//!   each flow is marked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_decode::SavedFlow;
use eventstream_record::time::SECOND_NS;
use eventstream_storage::checked_line;
use eventstream_storage::directory::DataDirectory;
use serde::{Deserialize, Serialize};

use super::{DecodingHub, DecodingState, InputIdentity, lock, unix_now_ns};

const LOG_TARGET: &str = "eventstream::engine::decoding";
const FILE: &str = "flow-totals";
const FORMAT: u32 = 1;
const INTERVAL_MIN: Duration = Duration::from_millis(900);
/// The average rate of writing. A flow takes about 100 bytes, so 10,000 are saved each second.
const BYTES_PER_SECOND: f64 = 1e6;
/// Time in which a flow or a row reaches the log.
const PUBLISH_NS: i64 = 2 * SECOND_NS;

/// The way in which the previous run ended.
#[derive(Clone, Copy)]
pub struct PreviousRun {
    pub has_crashed: bool,
    /// Unix time of its last event, or of its stop.
    pub end_ns: i64,
}

#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    format: u32,
    /// Unix time before any of the state was read.
    time_ns: i64,
    inputs: Vec<SavedInput>,
}

#[derive(Serialize, Deserialize)]
struct SavedInput {
    input: InputIdentity,
    flows: Vec<SavedFlow>,
    totals_lost_ns: Option<i64>,
    #[serde(flatten)]
    activity: Activity,
}

/// The facts about an input whose change causes a write.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct Activity {
    changed_seconds: Option<i64>,
    /// Whether totals have changed so recently that some reports may have been on their way.
    is_busy: bool,
    /// The arrival of the oldest flow that has waited for a rate, and may not be in the log.
    waiting_since_ns: Option<i64>,
}

pub(super) struct Checkpoints {
    hub: Arc<DecodingHub>,
    directory: Arc<DataDirectory>,
    /// The activity in the file, by input. `None` if it is unknown.
    saved: Option<BTreeMap<String, Activity>>,
    /// The start of each input's latest wait, and the time until which its flows may be missing from the log.
    waits: BTreeMap<String, (i64, i64)>,
    next_save: Instant,
    /// The running write. It returns the size of the file.
    writer: Option<JoinHandle<Result<usize, String>>>,
    has_failed: bool,
}

impl Checkpoint {
    fn read(directory: &DataDirectory) -> Self {
        let line = std::fs::read(directory.path().join(FILE)).unwrap_or_default();
        checked_line::decode(&line).filter(|file: &Self| file.format == FORMAT).unwrap_or_default()
    }
}

/// Returns the arrival of the oldest flow that was waiting for a sampling rate when the directory's engine last saved.
pub fn saved_wait_ns(directory: &DataDirectory) -> Option<u64> {
    Checkpoint::read(directory).inputs.iter().filter_map(|it| Some(it.activity.waiting_since_ns? as u64)).min()
}

impl DecodingHub {
    /// Returns the inputs whose flows are waiting for a sampling rate, each with the arrival of the oldest.
    pub fn waiting_flows(&self) -> BTreeMap<String, u64> {
        let since = |(name, state): (_, Arc<DecodingState>)| Some((name, state.exporters.waiting_since_ns()? as u64));
        self.by_name().into_iter().filter_map(since).collect()
    }

    /// Marks the running totals of older flows, unless the previous run has passed them on. Call this at startup if
    /// there is no data directory, because it is then unknown what an earlier run has counted.
    pub fn distrust_totals(&self) {
        for state in self.by_name().values().filter(|state| !state.exporters.has_restored_flows()) {
            state.exporters.recover_flows(&[], Some(unix_now_ns()));
        }
    }

    /// Restores the running totals of the inputs to which the previous run has passed nothing on. Returns the
    /// [waiting flows](Self::waiting_flows) that were lost. Call this after all other state has been restored.
    pub fn recover_totals(&self, directory: &DataDirectory, previous: PreviousRun) -> BTreeMap<String, u64> {
        // An input with templates has had an earlier run.
        let is_lost = |state: &DecodingState| {
            !state.exporters.has_restored_flows() && (previous.has_crashed || state.exporters.version() > 0)
        };
        let mut lost_waits = BTreeMap::new();
        let lost = Vec::from_iter(self.by_name().into_values().filter(|state| is_lost(state)));
        if lost.is_empty() {
            return lost_waits;
        }
        let now_ns = unix_now_ns();
        lost.iter().for_each(|state| state.exporters.recover_flows(&[], Some(now_ns)));
        let Checkpoint { time_ns, inputs, .. } = Checkpoint::read(directory);
        let old = Vec::from_iter(inputs.iter().map(|saved| saved.input.clone()));
        for (state, index) in self.successors(&old).into_iter().filter(|(state, _)| is_lost(state)) {
            let SavedInput { flows, totals_lost_ns, activity, .. } = &inputs[index];
            let is_complete = !activity.is_busy && previous.end_ns <= time_ns;
            state.exporters.recover_flows(flows, if is_complete { *totals_lost_ns } else { Some(now_ns) });
            if let Some(since_ns) = activity.waiting_since_ns {
                lost_waits.insert(lock(&state.identity).name.clone(), since_ns as u64);
            }
        }
        lost_waits
    }
}

impl Checkpoints {
    pub(super) fn new(hub: Arc<DecodingHub>, directory: Arc<DataDirectory>) -> Self {
        let saved = (!directory.path().join(FILE).exists()).then(BTreeMap::new);
        Self {
            hub,
            directory,
            saved,
            waits: BTreeMap::new(),
            next_save: Instant::now(),
            writer: None,
            has_failed: false,
        }
    }

    /// Starts a write if the state has changed and one is due.
    pub(super) fn save_if_due(&mut self) {
        if self.writer.as_ref().is_some_and(JoinHandle::is_finished) {
            self.join();
        }
        if self.writer.is_some() || Instant::now() < self.next_save {
            return;
        }
        self.next_save = Instant::now() + INTERVAL_MIN;
        let time_ns = unix_now_ns();
        let states = self.hub.by_name();
        let activities = states.iter().map(|(name, state)| (name.clone(), self.activity(name, state, time_ns)));
        let activities = BTreeMap::from_iter(activities.filter(|(_, activity)| *activity != Activity::default()));
        if self.saved.as_ref() == Some(&activities) {
            return;
        }
        self.saved = Some(activities.clone());
        let directory = self.directory.clone();
        let write = move || {
            let save = |(name, activity): (String, Activity)| {
                let DecodingState { identity, exporters, .. } = &*states[&name];
                let input = lock(identity).clone();
                SavedInput { input, flows: exporters.flows(), totals_lost_ns: exporters.totals_lost_ns(), activity }
            };
            let inputs = activities.into_iter().map(save).collect();
            let line = checked_line::encode(&Checkpoint { format: FORMAT, time_ns, inputs });
            directory.replace(FILE, &line).map(|()| line.len()).map_err(|error| error.to_string())
        };
        match std::thread::Builder::new().name(FILE.into()).spawn(write) {
            Ok(writer) => self.writer = Some(writer),
            Err(error) => self.record(Err(error.to_string())),
        }
    }

    fn activity(&mut self, name: &str, state: &DecodingState, now_ns: i64) -> Activity {
        self.waits.retain(|_, (_, until_ns)| now_ns < *until_ns);
        if let Some(since_ns) = state.exporters.waiting_since_ns() {
            // The late rows of released flows are published at the end of the current window.
            let decoder = lock(&state.decoder).upgrade();
            let longest = decoder.iter().flat_map(|it| it.plan.aggregations()).map(|it| it.every).max();
            let until_ns = now_ns + longest.unwrap_or_default().as_nanos() as i64 + 2 * PUBLISH_NS;
            self.waits.entry(name.to_owned()).or_insert((since_ns, until_ns)).1 = until_ns;
        }
        let changed_seconds = state.exporters.totals_changed_seconds();
        Activity {
            changed_seconds,
            is_busy: changed_seconds.is_some_and(|seconds| now_ns < seconds * SECOND_NS + PUBLISH_NS),
            waiting_since_ns: self.waits.get(name).map(|wait| wait.0),
        }
    }

    /// Waits for the running write.
    pub(super) fn join(&mut self) {
        if let Some(Ok(result)) = self.writer.take().map(JoinHandle::join) {
            self.record(result);
        }
    }

    fn record(&mut self, result: Result<usize, String>) {
        let had_failed = std::mem::replace(&mut self.has_failed, result.is_err());
        self.saved.take_if(|_| result.is_err());
        match result {
            Ok(bytes) => {
                self.next_save += Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND).saturating_sub(INTERVAL_MIN);
            }
            Err(_) if had_failed => {}
            Err(error) => tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot save the running totals of flows; retrying. After a crash, their sums would be incomplete"
            ),
        }
    }
}
