//! Declares every health condition, in one table for each area.
//!
//! A finding that names a topic or a sender, or that quotes text which can, must declare that with [`Finding::reveals`].

mod alerts;
mod cluster;
mod consumers;
mod copies;
mod decoders;
mod feeds;
mod lifecycle;
mod network;
mod parts;
mod pipeline;
mod senders;
mod storage;

use eventstream_metrics::{Finding, Report, Severity};
use tracing::Level;

use super::overview::{Loss, Overview, Step};

/// Share of the total load above which a single queue or sender is reported as dominant.
const LARGE_SHARE: f64 = 0.6;
/// An uneven load is reported only if the traffic per second is at least this high.
const MIN_RATE_PER_S: f64 = 1_000.0;

/// Something that can be wrong with a running engine. A declaration takes its defaults from [`PROBLEM`] or [`WARNING`].
pub(super) struct Condition {
    /// The name in JSON, metrics and the log. It must not change once it is released.
    pub name: &'static str,
    pub severity: Severity,
    /// Whether it means that data is being lost. The web page then shows it for some minutes after it has cleared.
    pub is_loss: bool,
    /// The `reason` with which the condition fails `/readyz`. Users with only the `health` permission then see it.
    pub unready_reason: Option<&'static str>,
    /// The summary, in which `{}` stands for the subject.
    pub title: &'static str,
    pub remedy: &'static str,
    /// The level at which its start is logged.
    pub level: Level,
    /// The log message when it clears, instead of "cleared" and the title.
    pub recovery: Option<&'static str>,
    #[cfg_attr(not(test), allow(dead_code, reason = "a test generates the alerts"))]
    pub alert: Alert,
    /// Adds a finding for each occurrence. It runs several times a second, and must not block.
    detect: fn(&Evidence<'_>, &mut Findings),
}

/// The Prometheus alert that covers a condition.
#[cfg_attr(not(test), allow(dead_code, reason = "a test generates the alerts"))]
pub(super) enum Alert {
    /// A generated rule, which fires when the condition has lasted this long.
    AfterMinutes(u32),
    /// Rules on other metrics, without the prefix `EventStream`. A counter also shows losses between two scrapes.
    Rules(&'static [&'static str]),
}

const PROBLEM: Condition = Condition {
    name: "",
    severity: Severity::Problem,
    is_loss: false,
    unready_reason: None,
    title: "",
    remedy: "",
    level: Level::WARN,
    recovery: None,
    alert: Alert::AfterMinutes(5),
    detect: |_, out| debug_assert!(false, "{} has no `detect`", out.condition.name),
};
const WARNING: Condition = Condition { severity: Severity::Warning, ..PROBLEM };

pub(super) fn all() -> impl Iterator<Item = &'static Condition> {
    let engine = [pipeline::CONDITIONS, storage::CONDITIONS, cluster::CONDITIONS, network::CONDITIONS];
    let rest =
        [senders::CONDITIONS, feeds::CONDITIONS, consumers::CONDITIONS, decoders::CONDITIONS, lifecycle::CONDITIONS];
    engine.into_iter().chain(rest).chain([copies::CONDITIONS, alerts::CONDITIONS, parts::CONDITIONS]).flatten()
}

/// Returns the findings of all conditions, most severe first.
pub(super) fn detect(report: &Report, step: &Step<'_>, overview: &Overview) -> Vec<Finding> {
    let of = |condition: &'static Condition| {
        let mut out = Findings { condition, list: Vec::new() };
        (condition.detect)(&Evidence { report, step, overview }, &mut out);
        out.list
    };
    let mut findings: Vec<Finding> = all().flat_map(of).collect();
    findings.sort_by_key(|finding| (finding.severity, finding.unready_reason.is_none()));
    findings
}

/// The data from which conditions are detected.
struct Evidence<'a> {
    /// The current state. It has no latencies, and the exporters are only in `step`.
    report: &'a Report,
    /// The last complete interval, of about a second.
    step: &'a Step<'a>,
    /// The rates and levels of that interval.
    overview: &'a Overview,
}

impl Evidence<'_> {
    /// Returns the current losses of the stage `name`.
    fn losses(&self, name: &'static str) -> impl Iterator<Item = &Loss> {
        let stages = self.overview.stages.iter().filter(move |stage| stage.name == name);
        stages.flat_map(|stage| &stage.losses).filter(|loss| loss.per_s > 0.0)
    }

    /// Returns the total rate and the reasons of a stage's current losses whose reason matches, if there are any.
    fn loss(&self, stage: &'static str, matches: impl Fn(&str) -> bool) -> Option<(String, String)> {
        let losses = || self.losses(stage).filter(|loss| matches(&loss.reason));
        let reasons: Vec<&str> = losses().map(|loss| loss.reason.as_str()).collect();
        (!reasons.is_empty()).then(|| (at_least_one(losses().map(|loss| loss.per_s).sum()), reasons.join(", ")))
    }
}

/// Formats a rate that is above zero.
fn at_least_one(rate: f64) -> String {
    super::overview::short(rate.max(1.0))
}

/// Collects the findings of one condition.
struct Findings {
    condition: &'static Condition,
    list: Vec<Finding>,
}

impl Findings {
    /// Adds a finding, which the caller may refine. `subject` identifies it, so it must not change while it lasts.
    fn add(&mut self, subject: &str, detail: impl Into<String>) -> &mut Finding {
        let Condition { name, severity, unready_reason, title, remedy, .. } = *self.condition;
        self.list.push_mut(Finding {
            condition: name.to_owned(),
            subject: subject.to_owned(),
            severity,
            unready_reason: unready_reason.map(str::to_owned),
            title: title.replace("{}", subject),
            detail: detail.into(),
            remedy: remedy.to_owned(),
            redaction: None,
        })
    }

    /// Adds a finding about the whole engine, if there is a `detail`.
    fn add_some(&mut self, detail: Option<impl Into<String>>) {
        if let Some(detail) = detail {
            self.add("", detail);
        }
    }
}
