//! The control plane: reports, state changes, reloads and graceful shutdown.
//!
//! | module | part |
//! |---|---|
//! | [`pipeline`] | the running threads and the interface |
//! | [`states`] | the overload state |
//! | [`watches`] | observations for the log and the report |
//! | [`reporting`], [`reload`], [`parts`], [`stop`], [`restart`], [`socket_moves`] | procedures that involve several parts |
//!
//! - **Threads**: the control thread, the admin interface and applications that embed the engine. Data threads never
//!   run this code, so its lock cannot delay an event.

mod barrier;
pub(super) mod control_loop;
mod drain_wait;
mod handle;
mod liveness;
mod log_settings;
mod parts;
mod pipeline;
mod readiness;
mod reload;
mod reporting;
pub(super) mod restart;
mod socket_moves;
pub(crate) mod states;
mod stop;
mod tasks;
mod watches;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use eventstream_config::Config;
use eventstream_core::runtime::State;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::{NapiReport, Report};

pub use self::barrier::LogBarrier;
use self::drain_wait::DrainWait;
pub use self::handle::{Control, ReloadError};
use self::liveness::Liveness;
use self::parts::Parts;
use self::pipeline::Pipeline;
pub(super) use self::pipeline::interface::Interface;
use self::pipeline::runners::Runners;
pub use self::reload::Reloaded;
use self::restart::Restarts;
use self::states::States;
pub(super) use self::tasks::Tasks;
use self::watches::Watches;
use super::Run;
use super::wiring::observe::Observers;
use super::wiring::topics::ReloadableTopics;
use super::wiring::{Built, Services};

const LOG_TARGET: &str = "eventstream::engine::shared";

/// The parts that need no lock, and so remain available during a drain.
pub(super) struct ControlPlane {
    run: Run,
    services: Services,
    observers: Observers,
    liveness: Liveness,
    drain_wait: DrainWait,
    apply_log: OnceLock<log_settings::ApplyLogSettings>,
    napi_reports: Vec<NapiReport>,
    pub tasks: Tasks,
    guarded: Mutex<ControlState>,
}

/// The parts that change.
struct ControlState {
    config: Config,
    pipeline: Pipeline,
    topics: ReloadableTopics,
    states: States,
    watches: Watches,
    restarts: Restarts,
    parts: Parts,
    losses_before: stop::LossCounts,
}

/// The result of a drain.
pub(super) struct Drained {
    pub report: Report,
    /// The number of events that the shutdown has counted as lost.
    pub lost_count: u64,
    /// The number of leaked frame slots. Always zero in release builds, which do not track them.
    pub lost_slots: usize,
}

impl ControlPlane {
    pub fn new(
        config: Config,
        run: Run,
        mut interface: Interface,
        built: Built,
        restarts: Restarts,
        tasks: Tasks,
    ) -> Self {
        let Built { runners, shutdown, background, services, inputs, topics, mut observers, .. } = built;
        observers.blocks.push(restarts.counters());
        let parts = Parts::new(&config, &run, &inputs, &mut interface);
        Self {
            liveness: Liveness::new(&run, &runners),
            drain_wait: DrainWait::default(),
            apply_log: OnceLock::new(),
            napi_reports: interface.napi.reports(),
            guarded: Mutex::new(ControlState {
                states: States::new(&config, built.shed_notes),
                watches: Watches::new(built.samples),
                pipeline: Pipeline {
                    interface,
                    inputs,
                    background,
                    runners: Runners::new(&run.plan, runners, shutdown),
                },
                config,
                topics,
                restarts,
                parts,
                losses_before: stop::LossCounts::default(),
            }),
            run,
            services,
            observers,
            tasks,
        }
    }

    fn lock(&self) -> MutexGuard<'_, ControlState> {
        // Ignore poisoning: a panic while the lock is held leaves the state consistent.
        self.guarded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` on the control thread and returns its result. The caller must not hold the lock.
    pub fn on_control_thread<T: Send + 'static>(self: &Arc<Self>, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let plane = self.clone();
        self.tasks.run(move || work(&plane))
    }

    /// Runs `work` on a thread that can use the XDP program's maps.
    fn on_control_thread_if_steered<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        if self.tasks.is_steered { self.on_control_thread(work) } else { work(self) }
    }

    /// Runs one control interval.
    fn evaluate(&self, now: Nanos) {
        let guarded = &mut *self.lock();
        let ControlState { config, pipeline, topics, states, watches, restarts, .. } = guarded;
        if pipeline.runners.are_stopped() {
            return;
        }
        restarts.checkpoint_if_needed(&self.run, &pipeline.interface);
        if !self.run.descriptors.is_handed_over() && self.run.reported_state() != State::Draining {
            if pipeline.inputs.groups.keep(config) {
                pipeline.runners.wake();
            }
            pipeline.interface.follow(config, &pipeline.inputs.groups, &self.run.descriptors);
            watches.shared_ports.look(config, &self.run.descriptors, now);
        }
        topics.table.retire();
        watches.look(self, pipeline, now);
        watches.lookups.follow(config);
        watches.senders.look(self, config, pipeline, watches.log.is_stalled());
        states.evaluate(self, pipeline, now);
        pipeline.runners.dead_thread().into_iter().for_each(|name| self.liveness.record_death(name));
        if watches.health.is_due() {
            reporting::check_health(self, guarded);
        }
    }

    /// Stops without draining.
    pub fn abandon(&self) {
        let guarded = &mut *self.lock();
        guarded.pipeline.abandon(self, guarded.config.drain.timeout);
    }
}
