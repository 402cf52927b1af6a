//! Saves the running totals of flow inputs while the engine runs, so that they do not count again after a crash. It
//! also saves since when flows have been waiting for a sampling rate, because a crash loses those.
//!
//! - **Thread**: `summaries`.
//! - **Invariant**: restored totals are trusted only if no event is newer than the file. Otherwise, the next report of
//!   each flow is marked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_decode::SavedFlow;
use eventstream_record::time::SECOND_NS;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::state_file::StateFile;
use eventstream_storage::state_saver::Saver;
use serde::{Deserialize, Serialize};

use super::{DecodingHub, DecodingState, InputIdentity, lock, unix_now_ns};

const FILE: StateFile<Checkpoint> = StateFile::FLOW_TOTALS;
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
pub(super) struct Activity {
    changed_seconds: Option<i64>,
    /// Whether totals have changed so recently that some reports may have been on their way.
    is_busy: bool,
    /// The arrival of the oldest flow that has waited for a rate, and may not be in the log.
    waiting_since_ns: Option<i64>,
}

pub(super) struct Checkpoints {
    hub: Arc<DecodingHub>,
    /// Its version is the activity by input, or `None` if that in the file is unknown.
    pub saver: Saver<Option<BTreeMap<String, Activity>>>,
    /// The start of each input's latest wait, and the time until which its flows may be missing from the log.
    waits: BTreeMap<String, (i64, i64)>,
    next_check: Instant,
}

/// Returns the arrival of the oldest flow that was waiting for a sampling rate when the directory's engine last saved.
pub fn saved_wait_ns(directory: &DataDirectory) -> Option<u64> {
    FILE.load(directory.path())?.inputs.iter().filter_map(|it| Some(it.activity.waiting_since_ns? as u64)).min()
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
        let Checkpoint { time_ns, inputs } = FILE.load(directory.path()).unwrap_or_default();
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
        let saved = (!directory.path().join(FILE.name).exists()).then(BTreeMap::new);
        let saver = Saver::new(StateFile::FLOW_TOTALS, directory, BYTES_PER_SECOND, saved);
        Self { hub, saver, waits: BTreeMap::new(), next_check: Instant::now() }
    }

    /// Starts a write if the state has changed and one is due.
    pub(super) fn save_if_due(&mut self) {
        if !self.saver.is_due(Duration::ZERO) || Instant::now() < self.next_check {
            return;
        }
        self.next_check = Instant::now() + INTERVAL_MIN;
        let time_ns = unix_now_ns();
        let states = self.hub.by_name();
        let activities = states.iter().map(|(name, state)| (name.clone(), self.activity(name, state, time_ns)));
        let activities = BTreeMap::from_iter(activities.filter(|(_, activity)| *activity != Activity::default()));
        let version = Some(activities.clone());
        if !self.saver.lacks(&version) {
            return;
        }
        self.saver.start(version, move || {
            let save = |(name, activity): (String, Activity)| {
                let DecodingState { identity, exporters, .. } = &*states[&name];
                let input = lock(identity).clone();
                SavedInput { input, flows: exporters.flows(), totals_lost_ns: exporters.totals_lost_ns(), activity }
            };
            Ok(FILE.encode(&Checkpoint { time_ns, inputs: activities.into_iter().map(save).collect() }))
        });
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
}
