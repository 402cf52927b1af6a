//! The conformance suite, for the targets that need no third-party server.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use eventstream_tests::bridge::conformance::{Condition, Connections, PAYLOAD_BYTES_MAX, TOPICS, Target, run};
use eventstream_tests::bridge::files::read_tree;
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

#[test]
fn influxdb_conforms() {
    run(&mut Mock::influxdb());
}

/// Carbon's plain text receiver, which reads lines and never responds, like a syslog receiver.
struct Carbon(Siem);

impl Target for Carbon {
    fn config(&self) -> String {
        format!("graphite: {{address: '{}', name: '{{number}}', settle_ms: 100}}", self.0.address())
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        self.0.set(condition, is_on);
    }

    fn set_slow(&mut self, is_slow: bool) {
        self.0.set_slow(is_slow);
    }

    fn disconnect(&mut self) {
        self.0.disconnect();
    }

    /// Puts the event's number in the path, and its padding in the name of the value.
    fn payload(&self, text: String) -> String {
        let record = |(number, padding)| format!(r#"{{"number":"{number}","x{padding}":1}}"#);
        text.split_once(' ').map(record).unwrap_or(text)
    }

    fn stored(&mut self) -> Vec<String> {
        self.0.lines().iter().map(|line| line.replacen('.', " ", 1)).collect()
    }
}

#[test]
fn graphite_conforms() {
    run(&mut Carbon(Siem::start()));
}

/// Text files. A directory in a file's place makes it unwritable, because permissions do not stop root.
struct Files(PathBuf);

impl Files {
    fn set_writable(&self, topic: usize, is_writable: bool) {
        let file = self.0.join(format!("logs/{topic}"));
        let aside = self.0.join("aside");
        let kept = aside.with_extension(topic.to_string());
        if is_writable {
            fs::write(&aside, "").unwrap();
            let flags = rustix::fs::RenameFlags::EXCHANGE;
            let from = if kept.exists() { &kept } else { &aside };
            rustix::fs::renameat_with(rustix::fs::CWD, from, rustix::fs::CWD, &file, flags).unwrap();
            fs::remove_dir(from).unwrap();
        } else {
            // The file may not exist yet.
            let _ = fs::rename(&file, kept);
            fs::create_dir_all(file).unwrap();
        }
    }
}

impl Target for Files {
    fn config(&self) -> String {
        format!("file: {{path: '{0}/logs/{{2}}', line: '{{payload}}', state_directory: '{0}/state'}}", self.0.display())
    }

    fn connections(&self) -> Connections {
        Connections::None
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        if condition != Condition::SmallRequests {
            (0..TOPICS).for_each(|topic| self.set_writable(topic, !is_on));
        }
    }

    fn set_broken(&mut self, is_broken: bool) -> bool {
        self.set_writable(0, !is_broken);
        true
    }

    fn can_reject(&self) -> bool {
        false
    }

    fn stored(&mut self) -> Vec<String> {
        read_tree(&self.0.join("logs")).values().flat_map(|text| text.lines().map(str::to_owned)).collect()
    }
}

#[test]
fn text_files_conform() {
    let root = tempfile::tempdir().unwrap();
    run(&mut Files(root.path().to_owned()));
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

    fn impatient_config(&self) -> String {
        self.config().replace("settings: {", "settings: {socket.timeout.ms: 1000, ")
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
