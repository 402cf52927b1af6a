//! Combines the states from the engine's own gateway with those that other gateways send through their subscriptions.

use std::collections::HashMap;

use eventstream_metrics::{BridgeReport, Report};
use eventstream_subscribe::Listed;

/// Time for which missed events stay a finding, in seconds.
const MISSED_S: f64 = 3600.0;

/// A bridge in the engine's own file.
#[derive(Clone, Debug, Default, PartialEq)]
#[doc(hidden)]
pub struct OwnBridge {
    pub group: String,
    pub state: BridgeReport,
    /// Whether the gateway has no link to the engine, as an older one, so that a subscription may know more.
    pub is_unlinked: bool,
}

pub(super) fn is_failing(bridge: &BridgeReport) -> bool {
    matches!(&*bridge.state, "failing" | "down" | "partial" | "waiting")
}

#[derive(Default)]
struct Missed {
    total: u64,
    recent: u64,
    until_s: f64,
}

#[derive(Default)]
pub(crate) struct BridgeWatch {
    pub own: Vec<OwnBridge>,
    /// By the bridge's name.
    missed: HashMap<String, Missed>,
}

impl BridgeWatch {
    pub fn states(&mut self, report: &Report, consumers: &[Listed]) -> Vec<BridgeReport> {
        let (mut states, has_peers) = (Vec::new(), report.cluster.as_ref().is_some_and(|it| it.members.len() > 1));
        for OwnBridge { group, state: own, is_unlinked } in &self.own {
            let consumers = || consumers.iter().filter(|consumer| consumer.name == *group);
            let subscribed = consumers().flat_map(|it| &it.bridges).find(|it| *is_unlinked && it.name == own.name);
            let mut state = subscribed.unwrap_or(own).clone();
            state.groups.clone_from(&own.groups);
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
        self.track_missed(&mut states, report.seconds);
        states
    }

    fn track_missed(&mut self, states: &mut [BridgeReport], now_s: f64) {
        let mut totals = HashMap::<String, u64>::new();
        for state in &*states {
            totals.entry(state.name.clone()).and_modify(|it| *it = state.missed.max(*it)).or_insert(state.missed);
        }
        self.missed.retain(|name, _| totals.contains_key(name));
        for state in states {
            let (missed, total) = (self.missed.entry(state.name.clone()).or_default(), totals[&state.name]);
            // A lower total comes from a restarted bridge.
            match total.checked_sub(std::mem::replace(&mut missed.total, total)).unwrap_or(total) {
                0 if now_s >= missed.until_s => missed.recent = 0,
                0 => {}
                count => (missed.recent, missed.until_s) = (missed.recent.saturating_add(count), now_s + MISSED_S),
            }
            state.recently_missed = missed.recent;
        }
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
        assert_eq!([(0.0, 0), (1.0, 7), (2.0, 0), (3.0, 2), (3.0 + MISSED_S, 2)].map(recent), [0, 7, 7, 9, 0]);
    }
}
