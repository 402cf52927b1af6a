//! Classifies an input's messages, which determines how long they may wait in the kernel.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Destination, InputCell, InputEntry, InputReader};
use crate::allowance::{Allowance, Traffic, WaitRule};

/// The shortest window in which the longest wait moves at most 1 % of the records to the next one.
const LONG_WINDOW: Duration = Duration::from_secs(10);

impl InputEntry {
    pub fn traffic(&self) -> Traffic {
        if self.only_aggregates() {
            return Traffic::Aggregated;
        }
        // A message that only one copy of an A/B feed has would arrive far out of order after a longer wait. Copies
        // would leave in bursts that overflow a receiver's buffer.
        if self.head.has_ids() || self.copies.is_some() {
            return Traffic::Prompt;
        }
        let window = self.decoder.as_ref().and_then(|decoder| decoder.shortest_window());
        if window.is_none_or(|window| window >= LONG_WINDOW) { Traffic::Input } else { Traffic::TimedInput }
    }
}

impl InputCell {
    /// Records whether the native port refuses all other hosts.
    pub fn set_frame_port_closed(&self, is_closed: bool) {
        // Relaxed: seeing this late only affects the length of one wait.
        self.is_frame_port_closed.store(is_closed, Ordering::Relaxed);
    }
}

impl InputReader {
    pub(crate) fn traffic_of(&mut self, to: Destination<'_>) -> Traffic {
        self.find(to).map_or(Traffic::Prompt, |(index, _)| self.table.entries[index].traffic())
    }

    /// Returns the allowance of an rx ring, which the UDP inputs share with the native port.
    pub(crate) fn ring_allowance(&self, rule: &WaitRule) -> Option<Allowance> {
        let inputs = self.table.configured().iter().filter(|entry| entry.input.udp_port.is_some());
        let native = (!self.cell.is_frame_port_closed.load(Ordering::Relaxed)).then_some(Traffic::Prompt);
        let all = inputs.map(InputEntry::traffic).chain(native);
        all.map(|traffic| rule.allowance(traffic)).reduce(Allowance::shared_with)
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::{Limits, Parser, Priority, Transport};

    use super::*;
    use crate::allowance::tests::recipe_rule;

    const LOGGED: &str = "{udp_port: 1, format: datagram, topic: a}";
    const WITH_IDS: &str = "{udp_port: 2, format: datagram, topic: b, id: payload}";
    const STATSD: &str = "{udp_port: 3, decode: statsd, topic: c}";
    const SHORT_WINDOW: &str = "{udp_port: 4, decode: flow, topic: d, summaries: [{topic: e, every: 1s}]}";

    fn reader(inputs: &[&str]) -> InputReader {
        let config = eventstream_config::Config::parse(&format!("inputs: [{}]", inputs.join(",")), "test").unwrap();
        let limits = Limits { frame_bytes: 128, topic_bytes: 64 };
        let parser = Parser::new(limits, Transport::Udp, Priority::Critical, 1);
        InputReader::new(InputCell::new(&config.inputs), 8082, parser)
    }

    #[test]
    fn an_input_with_ids_gets_no_extra_delay() {
        let mut reader = reader(&[LOGGED, WITH_IDS, STATSD, SHORT_WINDOW]);
        let traffic = [1, 2, 3, 4].map(|port| reader.traffic_of(Destination { port, multicast: None }));
        assert_eq!(traffic, [Traffic::Input, Traffic::Prompt, Traffic::Aggregated, Traffic::TimedInput]);
    }

    #[test]
    fn a_ring_takes_the_shortest_wait_of_its_open_ports() {
        let tcp_with_ids = "{tcp_port: 5, format: lines, topic: f, id: payload}";
        for (inputs, is_closed, expected) in [
            (&[LOGGED, tcp_with_ids][..], true, (100, true)),
            (&[LOGGED], false, (1, true)),
            (&[LOGGED, WITH_IDS], true, (1, true)),
            (&[LOGGED, STATSD], true, (10, true)),
            (&[SHORT_WINDOW, STATSD], true, (6, true)),
            (&[STATSD], true, (10, false)),
        ] {
            let reader = reader(inputs);
            reader.cell.set_frame_port_closed(is_closed);
            let allowance = reader.ring_allowance(&recipe_rule(false)).unwrap();
            assert_eq!((allowance.longest_ns / 1_000_000, allowance.is_from_log), expected, "{inputs:?}, {is_closed}");
        }
    }
}
