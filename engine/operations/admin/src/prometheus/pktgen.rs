//! The metrics of load tests with pktgen.

use super::table::{Metric, counter};

pub(super) const METRICS: &[Metric] = &[
    counter(
        "pktgen_missing",
        "Packets missing from runs of the kernel's packet generator. Absent while the latest run's loss is unknown.",
    )
    .optional(|report| {
        let is_known = report.pktgen.as_ref().is_none_or(|run| run.missing.is_some());
        is_known.then(|| report.counters.get("pktgen_missing").copied().unwrap_or(0))
    }),
    counter("pktgen_unknown_runs", "Runs of pktgen whose loss is unknown, and not in `pktgen_missing`.")
        .value(|report| report.pktgen.as_ref().map_or(0, |run| run.unknown_runs)),
];
