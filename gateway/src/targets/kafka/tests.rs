//! Tests against librdkafka's mock cluster, and against listeners that close connections as Apache Kafka does.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::{RDKafkaApiKey as Request, RDKafkaRespErr as Error};

use super::*;
use crate::config::{self, Config};
use crate::item::tests::item_with;

fn parse(brokers: &str, keys: &str) -> Config {
    let bridge = format!("name: a, filter: a, target: {{kafka: {{brokers: '{brokers}', {keys}}}}}");
    Config::parse(&format!("engine: {{address: '127.0.0.1:1'}}\nbridges: [{{{bridge}}}]")).unwrap()
}

fn target(brokers: &str, keys: &str) -> Kafka {
    let config::Target::Kafka(config) = &parse(brokers, keys).bridges[0].target else { unreachable!() };
    Kafka::new(config).unwrap()
}

fn cluster() -> MockCluster<'static, DefaultProducerContext> {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("a", 1, 1).unwrap();
    cluster
}

fn event(sequence: u64, delivery_count: u8) -> Item<'static> {
    item_with(sequence, "a", b"1", |parts| {
        parts.origin.sequence = sequence;
        parts.event.delivery_count = delivery_count;
    })
}

/// Retries an event as a lane does, until the outcome contains `expected`. Returns that outcome.
fn send_until(kafka: &mut Kafka, item: Item<'_>, expected: &str) -> String {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let outcome = match kafka.send(&[item]) {
            Response::Stored => "stored".to_owned(),
            Response::Failed(failure) => failure.reason,
            Response::Each(mut results) => results.remove(0).unwrap_err().reason,
        };
        if outcome.contains(expected) {
            return outcome;
        }
        assert!(outcome != "stored" && Instant::now() < deadline, "expected `{expected}`, but got: {outcome}");
    }
}

fn wait_until_closed(kafka: &Kafka) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while kafka.producer.as_ref().and_then(Producer::client).is_some() {
        assert!(Instant::now() < deadline, "the producer is still trying to connect");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_setting_replaces_the_default_under_each_of_its_names() {
    for (names, value) in [
        (&["bootstrap.servers", "metadata.broker.list"][..], "127.0.0.1:2"),
        (&["sasl.mechanism", "sasl.mechanisms"], "SCRAM-SHA-512"),
        (&["linger.ms", "queue.buffering.max.ms"], "20"),
        (&["compression.type", "compression.codec"], "gzip"),
        (
            &["message.timeout.ms", "delivery.timeout.ms", "topic.message.timeout.ms", "topic.delivery.timeout.ms"],
            "900",
        ),
        (&["partitioner", "topic.partitioner"], "fnv1a"),
    ] {
        for name in names {
            let keys = format!("username: a, settings: {{{name}: '{value}'}}");
            let settings = ClientConfig::from_iter(target("127.0.0.1:1", &keys).config.properties());
            assert_eq!(names.iter().filter(|name| settings.get(name).is_some()).count(), 1, "{name}");
            assert_eq!(settings.create_native_config().unwrap().get(names[0]).unwrap(), value, "{name}");
        }
    }
}

#[test]
fn risky_settings_are_warnings_and_kerberos_is_a_mistake() {
    for (settings, warning, mistake) in [
        ("message.timeout.ms: 0, linger.ms: 5, queue.buffering.max.ms: 5", "", ""),
        ("delivery.timeout.ms: 900", "delivery.timeout.ms: records that time out", ""),
        ("linger.ms: 5, queue.buffering.max.ms: 6", "linger.ms: queue.buffering.max.ms is another name", ""),
        ("enable.idempotence: false", "enable.idempotence: without idempotence", ""),
        ("sasl.mechanism: PLAIN, sasl.kerberos.principal: a", "has no effect", ""),
        ("sasl.kerberos.principal: a", "", "sasl.kerberos.principal: Kerberos"),
        ("security.protocol: SASL_SSL", "", "security.protocol: Kerberos"),
    ] {
        let config = parse("127.0.0.1:1", &format!("settings: {{{settings}}}"));
        for (found, expected) in [(config.warnings().concat(), warning), (config.mistakes().concat(), mistake)] {
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{settings}: {found}");
        }
    }
    let leftover = parse("127.0.0.1:1", "username: a, settings: {sasl.kerberos.service.name: kafka}");
    assert!(leftover.mistakes().is_empty() && leftover.warnings().concat().contains("has no effect"));
    let mut kafka = target("127.0.0.1:1", "username: a, settings: {sasl.mechanism: GSSAPI}");
    assert_eq!(send_until(&mut kafka, event(0, 1), "Kerberos"), config::NO_KERBEROS);
}

/// Returns the address of a listener that passes `count` requests of each connection to `broker`, and closes it at the
/// next one.
fn closing_after(count: usize, broker: String) -> String {
    fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut body)?;
        Ok([&length, &body[..]].concat())
    }
    let serve = move |mut client: TcpStream| {
        let mut broker = TcpStream::connect(&broker)?;
        let mut relayed_count = 0;
        while relayed_count < count {
            broker.write_all(&read_frame(&mut client)?)?;
            let response = read_frame(&mut broker)?;
            client.write_all(&response)?;
            // After UNSUPPORTED_VERSION, the client repeats its ApiVersions request with an older version.
            relayed_count += usize::from(response[8..10] == [0, 0]);
        }
        read_frame(&mut client)
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|client| _ = serve(client)));
    address
}

/// Before the login, a SASL listener accepts only ApiVersions: <https://kafka.apache.org/protocol#sasl_handshake>.
#[test]
fn a_producer_that_cannot_connect_names_the_cause_and_stops_trying() {
    let cluster = cluster();
    let broker = cluster.bootstrap_servers();
    for (brokers, keys, expected) in [
        ("127.0.0.1:1".to_owned(), "", "127.0.0.1:1 failed: Connection refused"),
        (closing_after(0, broker.clone()), "", "may require `tls`"),
        (closing_after(1, broker.clone()), "", "may require `username`"),
        (broker, "username: a, settings: {sasl.password: secret}", "SASL Handshake not supported by broker"),
    ] {
        let mut kafka = target(&brokers, keys);
        for _ in 0..2 {
            let reason = send_until(&mut kafka, event(0, 1), expected);
            assert!(!reason.contains("replicas") && !reason.contains("secret"), "{reason}");
            wait_until_closed(&kafka);
        }
        assert_eq!(kafka.take_counts().resent, 0, "{expected}");
    }
}

#[test]
fn a_producer_that_may_have_sent_records_is_closed_only_by_repeated_refusals() {
    let mut health = Health::new("sasl_ssl");
    health.note_delivery();
    health.note_error(Code::AllBrokersDown, "0/2 brokers are down");
    assert!(!health.must_close(false) && health.must_close(true));
    let refuse = |health: &mut Health| health.note_error(Code::Authentication, "invalid credentials (after 3ms)");
    refuse(&mut health);
    assert!(!health.must_close(false));
    (0..10).for_each(|_| refuse(&mut health));
    health.note_error(Code::BrokerTransportFailure, "Connection refused");
    assert!(health.must_close(false));
    assert_eq!(health.diagnosis(), Fault::UNAVAILABLE.because("invalid credentials"));
    health.note_new_password();
    assert!(!health.must_close(false));
}

#[test]
fn a_fatal_error_keeps_its_text_and_heals() {
    let cluster = cluster();
    let mut kafka = target(&cluster.bootstrap_servers(), "");
    cluster.request_errors(Request::InitProducerId, &[Error::RD_KAFKA_RESP_ERR_CLUSTER_AUTHORIZATION_FAILED; 1000]);
    send_until(&mut kafka, event(0, 1), "Cluster authorization failed");
    cluster.clear_request_errors(Request::InitProducerId);
    send_until(&mut kafka, event(0, 1), "stored");
    assert_eq!(kafka.take_counts().resent, 0, "a producer without an id has sent nothing");
}

#[test]
fn only_records_that_kafka_may_have_stored_count_as_duplicates() {
    let cluster = cluster();
    let mut kafka = target(&cluster.bootstrap_servers(), "settings: {enable.idempotence: false, retries: 0}");
    for (sequence, error, text, delivery_count, expected) in [
        (0, Error::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS, "Not enough in-sync replicas", 1, 0),
        (1, Error::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS_AFTER_APPEND, "insufficient number of in-sync replicas", 1, 1),
        (2, Error::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS, "Not enough in-sync replicas", 3, 2),
    ] {
        let item = event(sequence, delivery_count);
        cluster.request_errors(Request::Produce, &[error]);
        send_until(&mut kafka, item, text);
        send_until(&mut kafka, item, "stored");
        assert_eq!(kafka.take_counts().resent, expected, "case {sequence}");
    }
}

#[test]
fn a_new_certificate_replaces_a_producer_that_is_idle_or_cannot_connect() {
    let cluster = cluster();
    // Without TLS, librdkafka does not read the file.
    let file = tempfile::NamedTempFile::new().unwrap();
    let keys = format!("settings: {{ssl.key.location: {}}}", file.path().display());
    let mut kafka = target(&cluster.bootstrap_servers(), &keys);
    let rotate = || file.as_file().write_all(b"new").unwrap();
    let inbox = |kafka: &Kafka| kafka.producer.as_ref().unwrap().inbox.clone();
    send_until(&mut kafka, event(0, 1), "stored");
    let first = inbox(&kafka);
    rotate();
    send_until(&mut kafka, event(1, 1), "stored");
    let second = inbox(&kafka);
    assert!(!Arc::ptr_eq(&first, &second), "the idle producer was kept");

    cluster.broker_round_trip_time(1, Duration::from_secs(3600)).unwrap();
    // This is the state after a first attempt, without its wait.
    let client = kafka.client().unwrap();
    kafka.give(&client, &event(2, 1)).unwrap();
    let position = event(2, 1).position();
    kafka.late.insert(2, LateRecord { position, report: None });
    drop(client);
    rotate();
    send_until(&mut kafka, event(2, 1), "unconfirmed");
    assert!(Arc::ptr_eq(&second, &inbox(&kafka)), "a busy producer was replaced");
    assert!(kafka.stop(&Arc::default()).contains(position), "a stopping bridge waits for the record");
    kafka.abandon_at = Some(Instant::now());
    assert!(kafka.stop(&Arc::default()).is_empty(), "until its deadline");
    assert_eq!(kafka.take_counts().resent, 0);

    cluster.broker_down(1).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while Arc::ptr_eq(&second, &inbox(&kafka)) {
        assert!(Instant::now() < deadline, "the producer that cannot connect was kept");
        kafka.send(&[event(2, 1)]);
    }
    assert_eq!(kafka.take_counts().resent, 1);
}
