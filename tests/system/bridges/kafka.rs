//! The bridge to Apache Kafka, which unlike the mock cluster has logins, replicas and idempotence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use eventstream_client::{Message, Publisher};
use eventstream_tests::bridge::conformance::{Condition, Target, run};
use eventstream_tests::bridge::relay::Relay;
use eventstream_tests::bridge::{Gateway, WAIT_TIMEOUT, engine, wait_until};
use eventstream_tests::data_directory::DataDir;
use rustix::process::Signal;

use super::full_run::in_full_run;
use super::kafka_server::Kafka;

/// Enough topics to use all lanes and partitions.
const TOPICS: u64 = 24;

impl Target for Kafka {
    fn config(&self) -> String {
        self.target()
    }

    fn impatient_config(&self) -> String {
        self.config().replace("settings: {", "settings: {socket.timeout.ms: 5000, ")
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        match condition {
            Condition::Down => self.nodes[0].relay.set_cut(is_on),
            Condition::Throttled => self.nodes[0].daemon.signal(if is_on { Signal::STOP } else { Signal::CONT }),
            Condition::Misconfigured => self.set_denied(is_on),
            Condition::SmallRequests => {}
        }
    }

    fn relay(&self) -> Option<&Relay> {
        Some(&self.nodes[0].relay)
    }

    fn stored(&mut self) -> Vec<String> {
        self.payloads()
    }

    /// The broker can accept a small batch after it has refused a larger one.
    fn keeps_order(&self) -> bool {
        false
    }
}

#[test]
fn apache_kafka_conforms() {
    if let Some(mut kafka) = in_full_run("apache_kafka_conforms", || Kafka::start(1)) {
        run(&mut kafka);
    }
}

/// Publishes a numbered event to each topic, five times per second. Returns their number once it `is_done`.
fn publish_steadily(port: u16, is_done: &AtomicBool) -> u64 {
    let publisher = Publisher::new(&format!("127.0.0.1:{port}")).unwrap();
    let mut count = 0;
    while !is_done.load(Ordering::Relaxed) {
        for topic in 0..TOPICS {
            publisher.publish(Message::new(&format!("orders/{topic}"), count.to_string().as_bytes())).unwrap();
            count += 1;
        }
        publisher.flush().unwrap();
        thread::sleep(Duration::from_millis(200));
    }
    count
}

#[test]
fn kafka_has_each_event_once_through_rotations_a_leader_kill_and_restarts() {
    const NAME: &str = "kafka_has_each_event_once_through_rotations_a_leader_kill_and_restarts";
    let Some(mut kafka) = in_full_run(NAME, || Kafka::start(3)) else { return };
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "", &kafka.target());
    let is_done = Arc::<AtomicBool>::default();
    let publisher = {
        let port = engine.tcp_port();
        let is_done = is_done.clone();
        thread::spawn(move || publish_steadily(port, &is_done))
    };
    // Each topic has an event in each round, so all lanes must deliver new ones.
    let wait_for_progress = |after: &str| {
        let goal = gateway.metric("events_read_total") + 2 * TOPICS;
        wait_until(&format!("progress after {after}"), || {
            gateway.metric("events_delivered_total") >= goal && gateway.readiness() == "ready\n"
        });
    };
    wait_for_progress("the start");
    kafka.rotate_certificate();
    wait_for_progress("the new certificate");
    kafka.rotate_password();

    let leader = kafka.wait_until_in_sync();
    kafka.nodes[leader].daemon.kill();
    kafka.start_again(leader);
    wait_for_progress("the kill");
    for index in (0..3).filter(|index| *index != leader) {
        kafka.nodes[index].daemon.terminate(WAIT_TIMEOUT);
        kafka.start_again(index);
        wait_for_progress("a restart");
    }

    is_done.store(true, Ordering::Relaxed);
    let sent_count = publisher.join().unwrap();
    wait_until("the last event", || gateway.metric("events_delivered_total") == sent_count);
    let mut numbers = Vec::from_iter(kafka.payloads().iter().map(|payload| payload.parse::<u64>().unwrap()));
    // A stable sort keeps the order in which each topic's events were stored.
    numbers.sort_by_key(|number| number % TOPICS);
    let expected = (0..TOPICS).flat_map(|topic| (topic..sent_count).step_by(TOPICS as usize));
    assert_eq!(numbers.len() as u64, sent_count);
    assert_eq!(numbers.into_iter().zip(expected).find(|(stored, sent)| stored != sent), None);
    assert_eq!(gateway.metric("possible_duplicates_total"), 0);
    assert!(gateway.stop().status.success());
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.processed(), sent_count);
}
