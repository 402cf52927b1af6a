//! librdkafka's mock Kafka cluster, in a separate process. It speaks the real protocol over TCP, but unlike real
//! brokers it does not deduplicate records.
//!
//! In the test process, children of other tests would inherit its sockets. A restarted broker could then not bind its
//! port again, and would abort.

use std::process::Stdio;

use eventstream_support::process::{Process, child_command};
use eventstream_tests::bridge::WAIT_TIMEOUT;
use eventstream_tests::child;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::mocking::MockCluster;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{Offset, TopicPartitionList};
use serde::{Deserialize, Serialize};

const BROKERS: i32 = 3;
const PARTITIONS: i32 = 2;
/// Environment variable that is set in the child process that runs the cluster.
const CHILD: &str = "EVENTSTREAM_TEST_CHILD";
/// Prefix of the line with the broker addresses. The child process prints this line at startup and after each command.
const READY: &str = "brokers at ";

#[derive(Serialize, Deserialize)]
pub enum Command {
    Up,
    Down,
    /// Closes the connection of the next produce request.
    Disconnect,
    /// Delays each response by this many milliseconds.
    Delay(u64),
    /// Whether the metadata of `orders.0` has TOPIC_AUTHORIZATION_FAILED.
    ForbidTopic(bool),
    /// Responds to produce requests with THROTTLING_QUOTA_EXCEEDED.
    Throttle,
    /// Responds to produce requests with CLUSTER_AUTHORIZATION_FAILED.
    Forbid,
    /// Responds to the next two produce requests with MESSAGE_TOO_LARGE.
    RejectSize,
    /// Stops responding with errors.
    Accept,
}

pub struct Brokers {
    pub addresses: String,
    process: Process,
}

impl Brokers {
    /// Reruns the calling test in a child process. In the child, this call runs the cluster and never returns.
    pub fn start(topics: u64) -> Self {
        if std::env::var_os(CHILD).is_some() {
            serve(topics);
        }
        let mut command = child_command(std::env::current_exe().unwrap());
        command.args(child::this_test()).env(CHILD, "1");
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped())).unwrap();
        Self { addresses: await_ready(&mut process), process }
    }

    /// Takes all brokers down, or up again.
    pub fn set_up(&mut self, is_up: bool) {
        self.command(if is_up { Command::Up } else { Command::Down });
    }

    pub fn command(&mut self, command: Command) {
        self.process.write(&format!("{}\n", serde_json::json!(command))).unwrap();
        await_ready(&mut self.process);
    }

    /// Returns a consumer that reads the first `topics` topics from the beginning.
    pub fn consumer(&self, topics: u64) -> BaseConsumer {
        self.consumer_of((0..topics).map(|topic| format!("orders.{topic}")), PARTITIONS)
    }

    pub fn consumer_of(&self, topics: impl IntoIterator<Item = String>, partition_count: i32) -> BaseConsumer {
        let mut settings = ClientConfig::new();
        settings
            .set("bootstrap.servers", &self.addresses)
            .set("group.id", "reader")
            .set("enable.auto.commit", "false")
            // The mock cluster always waits this long, even if records arrive sooner.
            .set("fetch.wait.max.ms", "10")
            .set("fetch.queue.backoff.ms", "10")
            .set("socket.timeout.ms", "2000")
            .set("reconnect.backoff.max.ms", "200");
        let consumer: BaseConsumer = settings.create().unwrap();
        let mut partitions = TopicPartitionList::new();
        for topic in topics {
            for partition in 0..partition_count {
                partitions.add_partition_offset(&topic, partition, Offset::Beginning).unwrap();
            }
        }
        consumer.assign(&partitions).unwrap();
        consumer
    }
}

fn await_ready(process: &mut Process) -> String {
    process.expect_line(READY, WAIT_TIMEOUT).unwrap().split_once(READY).unwrap().1.to_owned()
}

fn serve(topics: u64) -> ! {
    let cluster = MockCluster::new(BROKERS).unwrap();
    for topic in 0..topics {
        cluster.create_topic(&format!("orders.{topic}"), PARTITIONS, BROKERS).unwrap();
    }
    let ready = || println!("{READY}{}", cluster.bootstrap_servers());
    ready();
    for line in std::io::stdin().lines() {
        let fail = |error, count| cluster.request_errors(RDKafkaApiKey::Produce, &vec![error; count]);
        match serde_json::from_str(&line.unwrap()).unwrap() {
            Command::Up => (1..=BROKERS).for_each(|broker| cluster.broker_up(broker).unwrap()),
            Command::Down => {
                // A disconnect that no request has met would break a connection after the outage.
                cluster.clear_request_errors(RDKafkaApiKey::Produce);
                (1..=BROKERS).for_each(|broker| cluster.broker_down(broker).unwrap());
            }
            Command::Delay(ms) => (1..=BROKERS).for_each(|broker| {
                cluster.broker_round_trip_time(broker, std::time::Duration::from_millis(ms)).unwrap()
            }),
            Command::ForbidTopic(is_on) => {
                let error = is_on.then_some(RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED);
                cluster.topic_error("orders.0", error.unwrap_or(RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR)).unwrap();
            }
            Command::Disconnect => fail(RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT, 1),
            Command::Throttle => fail(RDKafkaRespErr::RD_KAFKA_RESP_ERR_THROTTLING_QUOTA_EXCEEDED, 10_000),
            Command::Forbid => fail(RDKafkaRespErr::RD_KAFKA_RESP_ERR_CLUSTER_AUTHORIZATION_FAILED, 10_000),
            Command::RejectSize => fail(RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE, 2),
            Command::Accept => cluster.clear_request_errors(RDKafkaApiKey::Produce),
        }
        ready();
    }
    std::process::exit(0)
}
