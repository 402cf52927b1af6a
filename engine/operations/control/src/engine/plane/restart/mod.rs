//! The control plane's part in a restart. [`eventstream_handover`] describes the whole procedure.
//!
//! - **Thread**: control, except where noted.

pub(crate) mod connections;
mod handlers;
mod inherit;
pub(crate) mod leave;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use eventstream_config::Config;
use eventstream_core::runtime::clock::kernel_now;
use eventstream_handover::state::State;
use eventstream_handover::takeover::Offer;
use eventstream_handover::{Descriptors, Name, Role};
use eventstream_metrics::{CounterBlock, Counters, Report, RestartReport};

pub(crate) use self::inherit::Inheritance;
use super::{Control, ControlPlane, Interface};
use crate::engine::Run;
use crate::engine::wiring::cluster::shared_settings;
use crate::topology::Machine;

const LOG_TARGET: &str = "eventstream::engine::handover";

/// This run's relation to the runs before and after it.
#[derive(Default)]
pub(crate) struct Restarts {
    /// Present until a restarted run starts to read its sockets.
    inheritance: Option<Inheritance>,
    pub(super) report: Option<RestartReport>,
    /// Datagrams that were lost between the runs.
    pub(super) dropped_count: u64,
    /// The counts of inherited sockets that no agent reads.
    counters: Counters,
    state_file: Option<File>,
    /// Whether the state is saved at each control interval, because the descriptors would survive a crash.
    takes_checkpoints: bool,
    /// The final report of this process's previous run, which this run's counts continue.
    pub(super) earlier: Option<Report>,
    pub(super) failed_takeovers: u64,
    machine: Machine,
    connections: connections::LeavingConnections,
}

impl Restarts {
    pub fn new(
        inheritance: Option<Inheritance>,
        state_file: Option<File>,
        crashed_run: Option<String>,
        earlier: Option<Report>,
        machine: Machine,
    ) -> Self {
        Self {
            report: inherit::initial_report(inheritance.as_ref(), crashed_run),
            inheritance,
            state_file,
            failed_takeovers: earlier.as_ref().map_or(0, |earlier| earlier.failed_takeovers),
            earlier,
            machine,
            ..Self::default()
        }
    }

    pub fn counters(&self) -> Arc<CounterBlock> {
        self.counters.block()
    }

    /// Returns the number of senders that were still sending when the shutdown closed their connections.
    pub(super) fn interrupted_count(&self) -> u64 {
        self.connections.counts.interrupted
    }

    /// Saves a checkpoint if the next run would inherit it after a crash.
    pub(super) fn checkpoint_if_needed(&mut self, run: &Run, interface: &Interface) {
        self.takes_checkpoints = self.takes_checkpoints && self.save(&checkpoint(run, interface));
    }

    /// Writes the state file, creating it if necessary. Returns whether that succeeded.
    fn save(&mut self, state: &State) -> bool {
        let mut write = || -> io::Result<()> {
            let file = self.state_file.take().map_or_else(State::create_file, Ok)?;
            state.write(self.state_file.insert(file))
        };
        let warn = |error: &io::Error| {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot save the state for the next run, which will treat this run as crashed"
            );
        };
        write().inspect_err(warn).is_ok()
    }

    /// Registers the state file, the spools and the current XDP links for the next run.
    fn register(&self, plane: &ControlPlane, interface: &Interface) {
        self.state_file.iter().for_each(|file| plane.run.descriptors.add(Name::only(Role::State), file.as_fd()));
        plane.observers.spools.register(&plane.run.descriptors);
        interface.register_links(&plane.run.descriptors);
    }
}

impl Control {
    /// Returns the descriptors that outlive this run.
    pub fn descriptors(&self) -> &Descriptors {
        &self.0.run.descriptors
    }

    /// Returns the configuration that is in effect.
    pub fn config(&self) -> Config {
        self.0.lock().config.clone()
    }

    /// Describes what a successor would receive.
    pub fn offer(&self) -> Offer {
        let names = self.0.run.descriptors.bundle().into_iter().map(|(name, _)| name).collect();
        // A node without a leader may be cut off by its settings, which the successor must be able to correct.
        let cluster = self.0.services.cluster.as_ref().map(|node| node.report());
        let has_peers = cluster.is_some_and(|cluster| cluster.leader.is_some() && cluster.members.len() > 1);
        let node = self.0.services.cluster.as_ref().and_then(|link| link.get());
        let is_upgraded = node.is_some_and(|node| node.status().is_upgraded);
        Offer {
            cluster_settings: if has_peers {
                shared_settings(&self.0.lock().config, is_upgraded)
            } else {
                BTreeMap::new()
            },
            run_id: self.0.run.id.clone(),
            connections_version: eventstream_handover::connections::VERSION,
            state_version: eventstream_handover::state::VERSION,
            data_directory: self.0.run.data_directory.clone(),
            names,
        }
    }

    fn disk_obstacle(&self) -> Option<String> {
        if self.0.is_disk_stalled() {
            return Some("the running engine's disk is stalled; try again when it responds".to_owned());
        }
        self.0.observers.disk.list().into_iter().next().map(|fault| {
            format!(
                "the running engine cannot write to its disk ({}: {}); fix the disk, then try again",
                fault.what, fault.error
            )
        })
    }

    /// Returns the reason why a handover would lose events, if there is one. May block for seconds.
    pub fn wait_for_takeover(&self) -> Option<String> {
        self.disk_obstacle()
            .or_else(|| self.0.services.cluster.as_ref()?.takeover_obstacle())
            .or_else(|| handlers::takeover_obstacle(&self.0))
            .or_else(|| connections::stalled_senders(&self.0))
    }

    /// Reports the losses of the previous run's stop.
    pub fn report_stop_losses(&self, run_id: &str, losses: &str) {
        tracing::warn!(target: LOG_TARGET, run = run_id, "the previous run lost data when it stopped: {losses}");
        let mut guarded = self.0.lock();
        let report = guarded.restarts.report.get_or_insert_default();
        run_id.clone_into(&mut report.previous_run_id);
        report.stop_losses = Some(losses.to_owned());
    }

    /// Counts a takeover that failed before its commit point.
    pub fn count_failed_takeover(&self) {
        self.0.lock().restarts.failed_takeovers += 1;
    }
}

fn checkpoint(run: &Run, interface: &Interface) -> State {
    State {
        run_id: run.id.clone(),
        hash_seed: Some(run.hash_seed),
        has_custom_handlers: run.has_custom_handlers,
        stopped_ns: kernel_now(),
        counted_drops: run.descriptors.counted_drops(),
        is_paused: run.state.get() == eventstream_core::runtime::State::Paused,
        zero_copy_queues: interface.zero_copy_queues(),
        suspended_offloads: interface.suspended_offloads(),
        ..State::default()
    }
}
