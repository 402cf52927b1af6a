//! Adds the findings to each report of a running engine, and logs their changes.
//!
//! Rates cover the monitor's own interval, so that a finding does not depend on who requests reports, or how often.

use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use eventstream_core::runtime::State;
use eventstream_metrics::{ExporterReport, Finding, Report};
use eventstream_subscribe::{Listed, SubscriptionLink};

use super::bridges::BridgeWatch;
use super::conditions;
use super::log::FindingLog;
use super::losses::RecentLosses;
use super::overview::{Overview, Step, Watcher};

/// Time after which the control thread checks, if no client has requested a report.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which probes share one check. They need no token, so they must not keep the control plane busy.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum time over which rates are measured, in seconds.
const RATE_INTERVAL_S: f64 = 1.0;

#[derive(Default)]
pub(crate) struct Monitor {
    /// The reports at the start and the end of the last complete interval.
    interval: Option<(Report, Report)>,
    watcher: Watcher,
    overview: Overview,
    consumers: Vec<Listed>,
    consumers_reply: Option<Receiver<Vec<Listed>>>,
    /// The time of the last check, and the engine's state and findings at that time.
    last_check: Option<(Instant, String, Vec<Finding>)>,
    log: FindingLog,
    pub losses: RecentLosses,
    pub bridges: BridgeWatch,
    pub reload_error: Option<String>,
}

impl Monitor {
    /// Returns `report` with its findings. Calls `exporters` only at the end of an interval.
    pub fn check(
        &mut self,
        report: Report,
        subscriptions: Option<&SubscriptionLink>,
        exporters: impl FnOnce() -> Vec<ExporterReport>,
    ) -> Report {
        let is_running = |now: &Report| report.seconds < now.seconds + RATE_INTERVAL_S;
        if !self.interval.as_ref().is_some_and(|(_, now)| is_running(now)) {
            self.poll_consumers(subscriptions);
        }
        let bridges = self.bridges.states(&report, &self.consumers);
        let (before, now) = match self.interval.take() {
            Some((before, now)) if is_running(&now) => (before, now),
            last => {
                let now = Report { exporters: exporters(), bridges: bridges.clone(), ..report.clone() };
                // The first interval is empty, because the counters may continue those of an earlier run.
                let before = last.map_or_else(|| now.clone(), |(_, end)| end);
                self.overview = self.watcher.measure(&Step::between(&before, &now), self.consumers.clone());
                (before, now)
            }
        };
        let report = Report { bridges, reload_error: self.reload_error.clone(), ..report };
        let findings = conditions::detect(&report, &Step::between(&before, &now), &self.overview);
        self.interval = Some((before, now));
        // A drain stops the parts that are monitored, which is neither a fault nor a recovery.
        if report.state != State::Draining.name() {
            self.log.write(&findings, report.seconds);
        }
        self.losses.note(&findings, Instant::now());
        self.last_check = Some((Instant::now(), report.state.clone(), findings.clone()));
        Report { findings: Some(findings), ..report }
    }

    /// Returns whether the control thread should check.
    pub fn is_due(&self) -> bool {
        self.last_check.as_ref().is_none_or(|(at, ..)| at.elapsed() >= CHECK_INTERVAL)
    }

    /// Returns the last findings, if they are recent enough for a probe of an engine in `state`.
    pub fn recent(&self, state: State) -> Option<Vec<Finding>> {
        let (at, checked_state, findings) = self.last_check.as_ref()?;
        (at.elapsed() < PROBE_INTERVAL && checked_state == state.name()).then(|| findings.clone())
    }

    /// Collects the list of consumers and requests the next. Never waits, because their thread can hang on the disk.
    fn poll_consumers(&mut self, subscriptions: Option<&SubscriptionLink>) {
        match self.consumers_reply.as_ref().map(Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return,
            Some(Ok(consumers)) => self.consumers = consumers,
            Some(Err(TryRecvError::Disconnected)) | None => {}
        }
        self.consumers_reply = subscriptions.and_then(SubscriptionLink::request_list);
    }
}
