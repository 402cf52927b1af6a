//! The conformance suite, for the targets that need no third-party server.

use std::time::Duration;

use eventstream_tests::bridge::conformance::{Condition, PAYLOAD_BYTES_MAX, TOPICS, Target, run};
use eventstream_tests::bridge::mocks::Mock;
use eventstream_tests::bridge::siem::Siem;
use rdkafka::consumer::BaseConsumer;
use rdkafka::message::Message as _;

use super::brokers::{Brokers, Command};
use super::opensearch::OpenSearch;

#[test]
fn lines_conforms() {
    run(&mut Mock::lines());
}

#[test]
fn loki_conforms() {
    run(&mut Mock::loki());
}

#[test]
fn victorialogs_conforms() {
    run(&mut Mock::victorialogs());
}

/// Uses the real server at `BRIDGE_OPENSEARCH_PORT`, or the mock if that is not set.
#[test]
fn elasticsearch_conforms() {
    match std::env::var("BRIDGE_OPENSEARCH_PORT") {
        Ok(port) => run(&mut OpenSearch::at(port.parse().expect("a port"))),
        Err(_) => run(&mut Mock::elasticsearch()),
    }
}

#[test]
fn a_tcp_relay_conforms() {
    run(&mut Siem::start());
}

struct Kafka {
    consumer: BaseConsumer,
    brokers: Brokers,
    payloads: Vec<String>,
}

impl Target for Kafka {
    fn config(&self) -> String {
        let settings = format!("message.max.bytes: {}, reconnect.backoff.max.ms: 100", 4 * PAYLOAD_BYTES_MAX);
        format!("kafka: {{brokers: '{}', settings: {{{settings}}}}}", self.brokers.addresses)
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        self.brokers.command(match (condition, is_on) {
            (Condition::Down, _) => return self.brokers.set_up(!is_on),
            (_, false) => Command::Accept,
            (Condition::Throttled, true) => Command::Throttle,
            (Condition::Misconfigured, true) => Command::Forbid,
            (Condition::SmallRequests, true) => Command::RejectSize,
        });
    }

    fn set_slow(&mut self, is_slow: bool) {
        self.brokers.command(Command::Delay(if is_slow { 20 } else { 0 }));
    }

    fn disconnect(&mut self) {
        self.brokers.command(Command::Disconnect);
    }

    fn set_broken(&mut self, is_broken: bool) -> bool {
        self.brokers.command(Command::ForbidTopic(is_broken));
        true
    }

    fn stored(&mut self) -> Vec<String> {
        // Ignore errors, which come from brokers that were down.
        let records = std::iter::from_fn(|| self.consumer.poll(Duration::from_millis(10))).flatten();
        self.payloads.extend(records.map(|record| record.payload_view::<str>().unwrap().unwrap().to_owned()));
        self.payloads.clone()
    }

    fn keeps_order(&self) -> bool {
        false
    }
}

#[test]
fn kafka_conforms() {
    let brokers = Brokers::start(TOPICS as u64);
    run(&mut Kafka { consumer: brokers.consumer(TOPICS as u64), brokers, payloads: Vec::new() });
}
