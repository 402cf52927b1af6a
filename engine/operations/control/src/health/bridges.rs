//! Combines the states from the engine's own gateway with those that other gateways send through their subscriptions.

use std::collections::HashMap;

use eventstream_metrics::{BridgeReport, Report};
use eventstream_subscribe::Listed;

/// Time for which missed or emptied events stay a finding, in seconds.
const RECENT_S: f64 = 3600.0;

/// A bridge in the engine's own file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OwnBridge {
    pub group: String,
    pub state: BridgeReport,
}

pub(super) fn is_failing(bridge: &BridgeReport) -> bool {
    matches!(&*bridge.state, "failing" | "down" | "partial" | "waiting")
}

/// The recent growth of one bridge's counter.
#[derive(Default)]
struct Growth {
    total: u64,
    recent: u64,
    until_s: f64,
}

/// The growth of a counter, by the bridge's name.
#[derive(Default)]
struct RecentCounts(HashMap<String, Growth>);

impl RecentCounts {
    /// Sets the recent count of each state. `counts` returns its total, and that count.
    fn update(&mut self, states: &mut [BridgeReport], now_s: f64, counts: fn(&mut BridgeReport) -> (u64, &mut u64)) {
        let mut totals = HashMap::<String, u64>::new();
        for state in &mut *states {
            let total = totals.entry(state.name.clone()).or_default();
            *total = counts(state).0.max(*total);
        }
        self.0.retain(|name, _| totals.contains_key(name));
        for state in states {
            let growth = self.0.entry(state.name.clone()).or_default();
            let total = totals[&state.name];
            // A lower total comes from a restarted bridge.
            match total.checked_sub(std::mem::replace(&mut growth.total, total)).unwrap_or(total) {
                0 if now_s >= growth.until_s => growth.recent = 0,
                0 => {}
                count => (growth.recent, growth.until_s) = (growth.recent.saturating_add(count), now_s + RECENT_S),
            }
            *counts(state).1 = growth.recent;
        }
    }
}

#[derive(Default)]
pub(crate) struct BridgeWatch {
    pub own: Vec<OwnBridge>,
    missed: RecentCounts,
    emptied: RecentCounts,
}

impl BridgeWatch {
    pub fn states(&mut self, report: &Report, consumers: &[Listed]) -> Vec<BridgeReport> {
        let (mut states, has_peers) = (Vec::new(), report.cluster.as_ref().is_some_and(|it| it.members.len() > 1));
        for OwnBridge { group, state: own } in &self.own {
            let consumers = || consumers.iter().filter(|consumer| consumer.name == *group);
            let mut state = own.clone();
            (state.excluded, state.recently_excluded) = consumers().next().map_or((0, 0), |it| it.excluded);
            state.has_rival = consumers().any(|consumer| consumer.has_rival);
            state.may_overwrite = state.merges_rows && state.has_local_events && has_peers;
            states.push(state);
        }
        let is_separate = |it: &&Listed| self.own.iter().all(|own| own.group != it.name);
        for Listed { name, bridges, excluded, .. } in consumers.iter().filter(is_separate) {
            for mut state in bridges.iter().cloned() {
                state.groups = vec![name.clone()];
                (state.excluded, state.recently_excluded) = *excluded;
                (state.has_rival, state.may_overwrite) = (false, state.merges_rows && bridges.len() > 1);
                states.push(state);
            }
        }
        self.missed.update(&mut states, report.seconds, |it| (it.missed, &mut it.recently_missed));
        self.emptied.update(&mut states, report.seconds, |it| (it.emptied, &mut it.recently_emptied));
        states
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_events_are_reported_for_an_hour_even_if_the_gateway_restarts() {
        let mut watch = BridgeWatch { own: vec![OwnBridge::default()], ..BridgeWatch::default() };
        let recent = |(seconds, missed)| {
            watch.own[0].state.missed = missed;
            watch.states(&Report { seconds, ..Report::default() }, &[])[0].recently_missed
        };
        assert_eq!([(0.0, 0), (1.0, 7), (2.0, 0), (3.0, 2), (3.0 + RECENT_S, 2)].map(recent), [0, 7, 7, 9, 0]);
    }
}
