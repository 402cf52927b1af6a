//! The bridge to PostgreSQL, against a real server.

use eventstream_tests::bridge::{Gateway, Load, dead_letters, engine, group, publish, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::skipped;

use super::postgres_server::Postgres;

#[test]
fn postgres_has_each_event_once_when_server_or_gateway_is_killed() {
    let Load { events, kills } = Load::chosen();
    let mut database = match Postgres::start() {
        Ok(database) => database,
        Err(reason) => return skipped("postgres_has_each_event_once_when_server_or_gateway_is_killed", &reason),
    };
    database.ask("CREATE TABLE events (log text, stream text, epoch bigint, \"offset\" bigint, topic text, payload bigint, PRIMARY KEY (log, stream, epoch, \"offset\"))");
    let refused = format!("postgres: {{url: '{}', table: events}}", database.url());
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "batch: {events: 200}\n  lanes: 2", &refused);
    publish(&engine, std::iter::once("0".to_owned()));
    wait_until("a readiness error", || gateway.readiness().contains("column payload of table events has type bigint"));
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
fn a_row_that_the_table_refuses_becomes_a_dead_letter_alone() {
    let database = match Postgres::start() {
        Ok(database) => database,
        Err(reason) => return skipped("a_row_that_the_table_refuses_becomes_a_dead_letter_alone", &reason),
    };
    database.ask("CREATE TABLE events (log text, stream text, epoch bigint, \"offset\" bigint, payload jsonb, PRIMARY KEY (log, stream, epoch, \"offset\"))");
    let dir = DataDir::new();
    let engine = engine(&dir);
    let payload = |number: u32| if number == 77 { "{oops".to_owned() } else { format!("{{\"n\": {number}}}") };
    publish(&engine, (0..200).map(payload));
    let gateway =
        Gateway::start(&engine, "lanes: 2", &format!("postgres: {{url: '{}', table: events}}", database.url()));
    wait_until("all valid JSON events", || database.count("events") == 199);
    wait_until("the rejection", || gateway.metric("events_rejected_total") == 1);
    let letters = dead_letters(&engine);
    assert_eq!(letters.lines().count(), 1, "{letters}");
    assert!(letters.contains("invalid input syntax for type json"), "{letters}");
    assert_eq!(database.ask("SELECT sum((payload->>'n')::int) FROM events"), (199 * 200 / 2 - 77).to_string());
    engine.drain().assert_balanced();
}
