//! Passes the decoders' state to the next run in a restart.
//!
//! - **Thread**: the control thread, while the ingest agents are not running.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use eventstream_decode::{ExporterInfo, Gauge, HeldData};
use serde::{Deserialize, Serialize};

use super::{DecodingHub, lock, unix_now_ns};

const LOG_TARGET: &str = "eventstream::engine::decoding";

/// The state of one decoding input.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CarriedInput {
    exporters: Vec<ExporterInfo>,
    held: Vec<HeldData>,
    gauges: Vec<Gauge>,
}

impl DecodingHub {
    /// Makes the shutdown keep the flow data that is waiting for a template.
    pub fn keep_held_data(&self) {
        self.keeps_held_data.store(true, Ordering::Relaxed);
    }

    /// Returns the state of each input by name. Call this after the last windows have been published.
    pub fn carry_out(&self) -> BTreeMap<String, CarriedInput> {
        let inputs = lock(&self.inputs);
        let carried = inputs.iter().map(|state| {
            let (exporters, gauges) = (state.exporters.list(), std::mem::take(&mut *lock(&state.gauges)));
            (lock(&state.name).clone(), CarriedInput { exporters, held: state.exporters.held(), gauges })
        });
        carried.collect()
    }

    /// Restores the state of the inputs that have kept their names.
    pub fn carry_in(&self, mut carried: BTreeMap<String, CarriedInput>) {
        for state in lock(&self.inputs).iter() {
            let Some(input) = carried.remove(&*lock(&state.name)) else { continue };
            state.counts.add(&state.exporters.restore(&input.exporters, unix_now_ns()));
            state.counts.add(&state.exporters.restore_held(&input.held));
            *lock(&state.gauges) = input.gauges;
        }
        for (name, input) in carried.iter().filter(|(_, input)| !input.held.is_empty()) {
            tracing::warn!(
                target: LOG_TARGET, input = %name, sets = input.held.len(),
                "dropped flow data that was waiting for a template, because its input no longer exists"
            );
        }
    }
}
