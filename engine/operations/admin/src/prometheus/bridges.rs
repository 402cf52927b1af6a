//! The losses of bridges. The gateway has more metrics, but its status port is off by default.

use std::collections::BTreeSet;

use super::table::{Metric, counter};

pub(super) const METRICS: &[Metric] = &[counter(
    "bridge_events_undelivered",
    "Events that a bridge's target has `rejected`, that an edit of its filter has `excluded`, and an upper bound on \
     those `missed` because they expired.",
)
.samples(&["bridge", "reason"], |all, out| {
    // Several gateways can share a bridge.
    for name in BTreeSet::from_iter(all.report.bridges.iter().map(|bridge| &bridge.name)) {
        let shares = || all.report.bridges.iter().filter(|bridge| bridge.name == *name);
        out.add(&[name, "rejected"], shares().map(|bridge| bridge.rejected).fold(0, u64::saturating_add));
        out.add(&[name, "excluded"], shares().map(|bridge| bridge.excluded).max().unwrap_or(0));
        out.add(&[name, "missed"], shares().map(|bridge| bridge.missed).fold(0, u64::saturating_add));
    }
})];
