//! Combines the states that connected bridges report with the bridges that the configuration expects.

use eventstream_metrics::{BridgeReport, Report, filled};
use eventstream_subscribe::Listed;

/// Time for which a bridge may be unconnected, in seconds. It covers a restart of the gateway.
const STARTING_S: f64 = 15.0;

/// A bridge in the engine's own file.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct ExpectedBridge {
    pub name: String,
    pub group: String,
    pub filter: String,
    /// Whether only a cluster's leader may be able to serve it.
    pub is_replicated: bool,
}

impl ExpectedBridge {
    /// Returns an error if the bridge's position was stored for other topics.
    pub fn conflict(&self, consumers: &[Listed]) -> Option<String> {
        let Listed { name, filter, .. } =
            consumers.iter().find(|it| it.name == self.group && it.filter != self.filter)?;
        Some(format!(
            "the position of the group `{name}` belongs to the filter `{filter}`; give the bridge a new `group`, and \
             `start: latest` unless it should send the stored events again"
        ))
    }
}

#[derive(Default)]
pub(crate) struct BridgeWatch {
    /// Each bridge, with the time since which it has been unconnected.
    expected: Vec<(ExpectedBridge, Option<f64>)>,
    /// The reason why the gateway last exited, or could not start.
    pub gateway_error: Option<String>,
}

impl BridgeWatch {
    pub fn expect(&mut self, bridges: Vec<ExpectedBridge>) {
        self.expected = bridges.into_iter().map(|bridge| (bridge, None)).collect();
    }

    pub fn states(&mut self, report: &Report, consumers: &[Listed]) -> Vec<BridgeReport> {
        let mut states = Vec::from_iter(consumers.iter().flat_map(|consumer| consumer.bridges.clone()));
        let is_follower = report.cluster.as_ref().is_some_and(|cluster| cluster.leader != Some(cluster.node));
        for (bridge, since_s) in &mut self.expected {
            if let Some(state) = states.iter_mut().find(|state| state.name == bridge.name) {
                (*since_s, state.last_error) = (None, state.last_error.take().or_else(|| self.gateway_error.clone()));
                continue;
            }
            let last_error = bridge.conflict(consumers).or_else(|| self.gateway_error.clone());
            let state = if bridge.is_replicated && is_follower {
                *since_s = None;
                "standby"
            } else if last_error.is_none() && report.seconds < *since_s.get_or_insert(report.seconds) + STARTING_S {
                "starting"
            } else {
                "down"
            };
            states.push(filled!(BridgeReport { name: bridge.name.clone(), state: state.to_owned(), last_error }));
        }
        states
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_that_does_not_connect_is_down() {
        let mut watch = BridgeWatch::default();
        watch.expect(vec![ExpectedBridge::default()]);
        let state = |seconds| watch.states(&Report { seconds, ..Report::default() }, &[]).remove(0).state;
        assert_eq!([100.0, 101.0, 100.0 + STARTING_S].map(state), ["starting", "starting", "down"]);
    }
}
