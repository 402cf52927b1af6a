//! Passes the decoders' state to the next run in a restart.
//!
//! - **Thread**: the control or `summaries` thread, while the ingest agents are not running.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_decode::{Decoder, Dropped, ExporterInfo, Gauge, HeldData, LongFlow, SavedFlow, SavedSequence};
use eventstream_exporter::SavedSeries;
use serde::{Deserialize, Serialize};

use super::{DecodingHub, DecodingState, InputIdentity, lock, unix_now_ns};

const LOG_TARGET: &str = "eventstream::engine::decoding";

/// The state of one decoding input.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CarriedInput {
    exporters: Vec<ExporterInfo>,
    held: Vec<HeldData>,
    gauges: Vec<Gauge>,
    /// The series at `/metrics/statsd`.
    series: Vec<SavedSeries>,
    is_scraped: bool,
    sequences: Vec<SavedSequence>,
    flows: Vec<SavedFlow>,
    totals_lost_ns: Option<i64>,
    long_flows: Vec<LongFlow>,
    /// The end of the last window for which any input has published rows.
    rows_end_ns: Option<i64>,
    /// Older versions save only the name.
    identity: Option<InputIdentity>,
}

impl CarriedInput {
    /// Returns the decoder that the state belongs to, or `None` if it is empty.
    pub fn decoder(&self) -> Option<Decoder> {
        (!self.exporters.is_empty()).then_some(Decoder::Flow).or((!self.gauges.is_empty()).then_some(Decoder::Statsd))
    }

    /// Removes the part that the templates file stores.
    pub fn drop_templates(&mut self) {
        self.exporters.clear();
    }
}

impl DecodingHub {
    /// Returns whether the engine is stopping, and its successor will get the flow data that is waiting.
    pub(super) fn is_handing_over(&self) -> bool {
        self.keeps_held_data.load(Ordering::Relaxed)
    }

    /// Returns the Unix time up to which earlier runs may have published rows.
    pub(super) fn earlier_rows_end_ns(&self) -> i64 {
        self.carried_rows_end_ns.get().copied().unwrap_or_else(|| self.previous_end_ns.load(Ordering::Relaxed))
    }

    /// Makes the shutdown keep the flow data that is waiting for a template or a sampling rate.
    pub fn keep_held_data(&self) {
        self.keeps_held_data.store(true, Ordering::Relaxed);
    }

    /// Drops the flow data that is waiting, because no later run will get it.
    pub(super) fn drop_held_data(&self) {
        let inputs = lock(&self.inputs).clone();
        for state in inputs {
            let counts = state.exporters.drop_held();
            state.counts.add(&counts);
            if let sets @ 1.. = counts.dropped(Dropped::NoTemplate) {
                tracing::warn!(
                    target: LOG_TARGET, input = %lock(&state.identity).name, sets,
                    "dropped flow data that was waiting for a template; keeping it needs a writable storage.directory"
                );
            }
        }
    }

    /// Returns the state of each input by name. Call this after the last windows have been published.
    pub fn carry_out(&self) -> BTreeMap<String, CarriedInput> {
        let carried = self.by_name().into_iter().map(|(name, state)| {
            let input = CarriedInput {
                exporters: state.exporters.list(),
                held: state.exporters.held(),
                gauges: std::mem::take(&mut *lock(&state.gauges)),
                series: self.save_series(&state),
                is_scraped: self.is_scraped(),
                sequences: state.exporters.sequences(),
                flows: state.exporters.flows(),
                totals_lost_ns: state.exporters.totals_lost_ns(),
                long_flows: state.exporters.long_flows(),
                rows_end_ns: Some(self.earlier_rows_end_ns().max(self.rows_end_ns.load(Ordering::Relaxed))),
                identity: Some(lock(&state.identity).clone()),
            };
            (name, input)
        });
        carried.collect()
    }

    /// Returns the inputs by name. A configured input takes precedence over a removed one.
    pub(super) fn by_name(&self) -> BTreeMap<String, Arc<DecodingState>> {
        let mut inputs = lock(&self.inputs).clone();
        inputs.sort_by_cached_key(|state| state.is_configured());
        inputs.iter().map(|state| (lock(&state.identity).name.clone(), state.clone())).collect()
    }

    /// Returns each input that continues one of `old`, with the index of that one.
    pub(super) fn successors(&self, old: &[InputIdentity]) -> Vec<(Arc<DecodingState>, usize)> {
        let inputs = lock(&self.inputs).clone();
        let new: Vec<_> = inputs.iter().map(|state| lock(&state.identity).clone()).collect();
        inputs
            .into_iter()
            .zip(InputIdentity::predecessors(old, &new))
            .filter_map(|(state, at)| Some((state, at?)))
            .collect()
    }

    /// Restores the state of the inputs that still exist.
    pub fn carry_in(&self, mut carried: BTreeMap<String, CarriedInput>) {
        if let Some(end_ns) = carried.values().find_map(|input| input.rows_end_ns) {
            self.carried_rows_end_ns.get_or_init(|| end_ns);
        }
        let identify = |(name, input): (&String, &CarriedInput)| {
            input.identity.clone().unwrap_or_else(|| InputIdentity::named(name, input.decoder()))
        };
        let old: Vec<_> = carried.iter().map(identify).collect();
        for (state, index) in self.successors(&old) {
            let Some(input) = carried.remove(&old[index].name) else { continue };
            state.counts.add(&state.exporters.restore(&input.exporters, unix_now_ns()));
            state.counts.add(&state.exporters.restore_held(&input.held));
            state.exporters.restore_sequences(&input.sequences, unix_now_ns());
            state.exporters.restore_flows(&input.flows, input.totals_lost_ns);
            state.exporters.restore_long_flows(&input.long_flows);
            if !input.held.is_empty() {
                // After a long stop, a template with the same id may describe other data.
                state.counts.add(&state.exporters.expire(unix_now_ns()));
            }
            *lock(&state.gauges) = input.gauges;
            self.restore_series(&state, input.series, input.is_scraped);
        }
        for (name, input) in carried.iter().filter(|(_, input)| !input.held.is_empty()) {
            tracing::warn!(
                target: LOG_TARGET, input = %name, sets = input.held.len(),
                "dropped flow data that was waiting for a template or a rate, because its input no longer exists"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use eventstream_config::Config;

    use super::*;

    #[test]
    fn the_next_run_knows_that_the_statsd_page_has_a_reader() {
        let config = Config::parse("inputs: [{udp_port: 1, decode: statsd, topic: t}]", "c.yaml").unwrap();
        let [old, new] = [(); 2].map(|()| {
            let hub = DecodingHub::new(config.limits.clone());
            hub.decoder(&config.inputs[0], &OnceLock::new(), &Arc::default(), None).unwrap();
            hub
        });
        new.carry_in(old.carry_out());
        assert!(!new.is_scraped());
        drop(old.statsd_snapshot());
        new.carry_in(old.carry_out());
        assert!(new.is_scraped());
    }
}
