//! The gateway between a real engine and real targets: what comes through, also when the target or the gateway is killed.

#[path = "gateway_bridges/brokers.rs"]
mod brokers;
#[path = "gateway_bridges/gateway.rs"]
mod gateway;
#[path = "gateway_bridges/kafka.rs"]
mod kafka;
#[path = "gateway_bridges/nats.rs"]
mod nats;
#[path = "gateway_bridges/postgres.rs"]
mod postgres;
#[path = "gateway_bridges/rates.rs"]
mod rates;
#[path = "gateway_bridges/web.rs"]
mod web;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_client::{Message, Options, Publisher};
use eventstream_tests::data_folder::DataFolder;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::{chosen, forms, skipped};
use serde_json::Value;

use crate::gateway::Gateway;
use crate::postgres::Postgres;
use crate::web::{Answered, Server};

const PATIENCE: Duration = Duration::from_secs(60);
/// Topics with events: enough for lanes to have equal shares.
const TOPICS: u64 = 64;

/// How much the tests do in which something is killed.
struct Load {
    events: u64,
    kills: u64,
}

impl Load {
    /// A little, unless the environment asks for more, in `BRIDGE_EVENTS` and `BRIDGE_KILLS`.
    fn chosen() -> Self {
        Self { events: chosen("BRIDGE_EVENTS", 40_000), kills: chosen("BRIDGE_KILLS", 6) }
    }

    /// The most events that a target may get twice, with one batch for each lane having `events` together. Every other fault kills the
    /// gateway, which holds four batches a lane; the others make it repeat one.
    fn repeated_max(&self, events: u64) -> u64 {
        (4 * self.kills.div_ceil(2) + self.kills / 2) * events
    }
}

fn engine(folder: &DataFolder) -> Engine {
    Setup::default().config(&folder.storage("fsync: every")).start()
}

fn publish(engine: &Engine, payloads: impl Iterator<Item = String>) {
    let options = Options { max_outstanding: 32_768, ..Options::default() };
    let publisher = Publisher::with_options(&format!("127.0.0.1:{}", engine.tcp_port()), options).unwrap();
    for (number, payload) in payloads.enumerate() {
        let topic = format!("orders/{}", number as u64 % TOPICS);
        publisher.publish(Message::new(&topic, &payload)).unwrap();
    }
    publisher.flush().unwrap();
}

fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < deadline, "{what} has not come about in {PATIENCE:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The bridge's group, as the engine lists it.
fn group(engine: &Engine) -> Value {
    let names: Value = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
    names[0].clone()
}

/// The engine's dead letters, once it has one. The gateway counts a rejection before it tells the engine.
fn dead_letters(engine: &Engine) -> String {
    wait_until("the dead letter", || !engine.ask(&["dlq", "list"]).is_empty());
    engine.ask(&["dlq", "list"])
}

#[test]
fn postgres_has_each_event_once_when_server_or_gateway_is_killed() {
    let Load { events, kills } = Load::chosen();
    let mut database = match Postgres::start() {
        Ok(database) => database,
        Err(reason) => return skipped("postgres_has_each_event_once_when_server_or_gateway_is_killed", &reason),
    };
    database.ask("CREATE TABLE events (log text, stream text, epoch bigint, \"offset\" bigint, topic text, payload bigint, PRIMARY KEY (log, stream, epoch, \"offset\"))");
    let refused = format!("postgres: {{url: '{}', table: events}}", database.url());
    let folder = DataFolder::new();
    let engine = engine(&folder);
    let gateway = Gateway::start(&engine, "batch: {events: 200}\n  lanes: 2", &refused);
    publish(&engine, std::iter::once("0".to_owned()));
    wait_until("an explanation", || gateway.readiness().contains("column payload of table events is of type bigint"));
    gateway.kill();
    database.ask("ALTER TABLE events ALTER payload TYPE text");
    publish(&engine, (1..events).map(|number| number.to_string()));
    let start = || Gateway::start(&engine, "batch: {events: 200}\n  lanes: 2", &refused);
    let mut gateway = start();
    for kill in 1..=kills {
        wait_until("progress", || database.count("events") >= kill * events / (kills + 2));
        if kill % 2 == 0 {
            database.kill();
        } else {
            gateway.kill();
            gateway = start();
        }
    }
    wait_until("the last event", || database.count("events") >= events);
    // The table may be complete while the engine still redelivers what a killed gateway has written.
    wait_until("the end of redeliveries", || group(&engine)["lag"] == 0);
    wait_until("balance", || gateway.metric("held_events") == 0);
    assert_eq!(
        database.ask("SELECT count(*), count(DISTINCT payload), max(payload::bigint) FROM events"),
        format!("{events}|{events}|{}", events - 1)
    );
    assert_eq!(gateway.metric("events_read_total"), gateway.metric("events_delivered_total"), "{}", gateway.metrics());
    let end = gateway.stop();
    assert!(end.status.success(), "{end:?}");
    assert_eq!(engine.ask(&["dlq", "list"]), "");
    engine.drain().assert_balanced();
}

#[test]
fn an_http_target_has_every_event_when_it_is_down_or_the_gateway_is_killed() {
    #[derive(serde::Deserialize)]
    struct Line<'a> {
        payload: &'a str,
    }
    let Load { events, kills } = Load::chosen();
    let (folder, server) = (DataFolder::new(), Server::new());
    let (engine, target) = (engine(&folder), format!("http: {{url: '{}'}}", server.url()));
    // The server goes down whenever it has `limit` events, so that no fault comes too late.
    let (seen, counts) = (Mutex::new(vec![false; events as usize]), Arc::<[AtomicU64; 3]>::default());
    let ([different, repeated, limit], shared) = (&*counts, counts.clone());
    server.listen(move |request| {
        let ([different, repeated, limit], mut seen) = (&*shared, seen.lock().unwrap());
        if different.load(Relaxed) >= limit.load(Relaxed) {
            return Answered { status: 503, body: String::new() };
        }
        for line in request.body.lines() {
            let number: usize = serde_json::from_str::<Line<'_>>(line).unwrap().payload.parse().unwrap();
            (if std::mem::replace(&mut seen[number], true) { repeated } else { different }).fetch_add(1, Relaxed);
        }
        Answered { status: 200, body: String::new() }
    });
    publish(&engine, (0..events).map(|number| number.to_string()));
    let start = || Gateway::start(&engine, "batch: {events: 200}\n  lanes: 2", &target);
    let mut gateway = start();
    for kill in (1..=kills).step_by(2) {
        limit.store((kill + 1) * events / (kills + 2), Relaxed);
        wait_until("progress", || different.load(Relaxed) >= kill * events / (kills + 2));
        gateway.kill();
        gateway = start();
        wait_until("an explanation", || gateway.readiness().contains("status 503"));
    }
    limit.store(u64::MAX, Relaxed);
    wait_until("the last event", || different.load(Relaxed) == events);
    assert!(gateway.stop().status.success());
    println!("HTTP: {events} events, {repeated:?} of them twice after {kills} faults");
    assert!(repeated.load(Relaxed) <= Load::chosen().repeated_max(2 * 200), "more are there twice than were under way");
    assert_eq!(engine.ask(&["dlq", "list"]), "");
    engine.drain().assert_balanced();
}

#[test]
fn a_row_that_the_table_refuses_becomes_a_dead_letter_alone() {
    let database = match Postgres::start() {
        Ok(database) => database,
        Err(reason) => return skipped("a_row_that_the_table_refuses_becomes_a_dead_letter_alone", &reason),
    };
    database.ask("CREATE TABLE events (log text, stream text, epoch bigint, \"offset\" bigint, payload jsonb, PRIMARY KEY (log, stream, epoch, \"offset\"))");
    let folder = DataFolder::new();
    let engine = engine(&folder);
    let payload = |number: u32| if number == 77 { "{oops".to_owned() } else { format!("{{\"n\": {number}}}") };
    publish(&engine, (0..200).map(payload));
    let gateway =
        Gateway::start(&engine, "lanes: 2", &format!("postgres: {{url: '{}', table: events}}", database.url()));
    wait_until("all that is JSON", || database.count("events") == 199);
    wait_until("the rejection", || gateway.metric("events_rejected_total") == 1);
    let letters = dead_letters(&engine);
    assert_eq!(letters.lines().count(), 1, "{letters}");
    assert!(letters.contains("invalid input syntax for type json"), "{letters}");
    assert_eq!(database.ask("SELECT sum((payload->>'n')::int) FROM events"), (199 * 200 / 2 - 77).to_string());
    engine.drain().assert_balanced();
}

#[test]
fn each_document_has_its_own_fate_in_elasticsearch() {
    let (folder, server) = (DataFolder::new(), Server::new());
    let engine = engine(&folder);
    publish(
        &engine,
        (0..300).map(|number| match number {
            50 => "bad".to_owned(),
            60 => "busy".to_owned(),
            _ => number.to_string(),
        }),
    );
    let target = format!("http: {{url: '{}', format: elasticsearch, index: 'events-{{2}}'}}", server.url());
    // Nobody answers yet, for more than twice as long as the engine waits for a member that says nothing. The gateway
    // asks for more time within half of that wait; the other half is for stalls, which must cause no redelivery.
    let gateway = Gateway::start(&engine, "ack_wait_ms: 2000", &target);
    wait_until("an attempt", || gateway.metric("failed_attempts_total") > 0);
    std::thread::sleep(Duration::from_secs(5));
    assert!(gateway.readiness().contains("the target fails"), "{}", gateway.readiness());
    assert_eq!(engine.ask(&["dlq", "list"]), "", "events wait");
    let mut was_busy = false;
    let server = server.answer(move |body| {
        let documents: Vec<Value> = body.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let items: Vec<Value> = documents.chunks(2).map(|document| {
            let status = match document[1]["payload"].as_str() {
                Some("bad") => 400,
                Some("busy") if !std::mem::replace(&mut was_busy, true) => 429,
                _ => 201,
            };
            serde_json::json!({"create": {"status": status, "error": {"type": "mapper_parsing_exception", "reason": "no number"}}})
        }).collect();
        Answered { status: 200, body: serde_json::json!({"errors": true, "items": items}).to_string() }
    });
    wait_until("the other documents", || gateway.metric("events_delivered_total") == 299);
    wait_until("the rejection", || gateway.metric("events_rejected_total") == 1);
    let letters = dead_letters(&engine);
    assert_eq!(letters.lines().count(), 1, "{letters}");
    assert!(letters.contains("mapper_parsing_exception: no number"), "{letters}");
    let mut sent = BTreeMap::<String, u32>::new();
    for request in server.requests() {
        assert_eq!(request.path, "/_bulk");
        for lines in request.body.lines().collect::<Vec<_>>().chunks(2) {
            let (action, document): (Value, Value) =
                (serde_json::from_str(lines[0]).unwrap(), serde_json::from_str(lines[1]).unwrap());
            let topic = document["topic"].as_str().unwrap();
            assert_eq!(action["create"]["_index"], topic.replace("orders/", "events-"));
            *sent.entry(document["payload"].as_str().unwrap().to_owned()).or_default() += 1;
        }
    }
    assert_eq!(
        (sent.len(), sent["busy"], sent.values().sum::<u32>()),
        (300, 2, 301),
        "only the busy one was sent again"
    );
    engine.drain().assert_balanced();
}

#[test]
fn a_configuration_is_read_as_people_save_it() {
    let text = "engine: {address: '127.0.0.1:1'}\nbridges:\n- name: straße\n  filter: 'orders/#'\n  target: {http: {url: 'http://127.0.0.1:1'}}\n";
    for form in forms::same(text) {
        let (status, said) = gateway::check(&form.bytes);
        assert!(status.success() && said.contains("valid, 1 bridges"), "{}: {said}", form.name);
    }
    let (status, said) = gateway::check(&forms::windows_1252(text));
    assert!(status.code() == Some(2) && said.contains("windows-1252"), "{said}");
    let (status, said) = gateway::check(text.replace("filter", "filtre").as_bytes());
    assert!(status.code() == Some(2) && said.contains("filtre") && said.contains("gateway.yaml"), "{said}");
}
