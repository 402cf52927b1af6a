//! The conformance suite, against real servers.

use async_nats::jetstream::{self, stream};
use eventstream_tests::bridge::conformance::{Condition, PAYLOAD_BYTES_MAX, TOPICS, Target, run};
use eventstream_tests::bridge::relay::Relay;
use eventstream_tests::bridge::{Gateway, engine, publish, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::skipped;

use super::nats;
use super::postgres_server::{PgBouncer, Postgres};

/// A table whose writer has only the INSERT privilege.
struct Table<'a> {
    database: &'a Postgres,
    relay: Relay,
}

impl<'a> Table<'a> {
    fn create(database: &'a Postgres, port: u16) -> Self {
        database.ask(&format!(
            "CREATE TABLE events (log text, stream text, epoch bigint, \"offset\" bigint, arrival bigint GENERATED ALWAYS AS IDENTITY, \
             payload text CHECK (length(payload) <= {PAYLOAD_BYTES_MAX}), PRIMARY KEY (log, stream, epoch, \"offset\")); \
             CREATE USER writer; GRANT INSERT ON events TO writer; REVOKE TEMP ON DATABASE postgres FROM PUBLIC; \
             CREATE POLICY others ON events WITH CHECK (split_part(payload, ' ', 1)::int % {TOPICS} > 0); \
             CREATE FUNCTION is_full() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END'"
        ));
        Self { database, relay: Relay::to(port) }
    }
}

impl Target for Table<'_> {
    fn config(&self) -> String {
        format!("postgres: {{url: 'postgresql://writer@127.0.0.1:{}/postgres', table: events}}", self.relay.port)
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        self.database.ask(match (condition, is_on) {
            (Condition::Down, _) => return self.relay.set_cut(is_on),
            (Condition::SmallRequests, _) => return,
            (Condition::Throttled, true) => "CREATE TRIGGER is_full BEFORE INSERT ON events EXECUTE FUNCTION is_full()",
            (Condition::Throttled, false) => "DROP TRIGGER is_full ON events",
            (Condition::Misconfigured, true) => "REVOKE INSERT ON events FROM writer",
            (Condition::Misconfigured, false) => "GRANT INSERT ON events TO writer",
        });
    }

    fn relay(&self) -> Option<&Relay> {
        Some(&self.relay)
    }

    fn set_broken(&mut self, is_broken: bool) -> bool {
        self.database
            .ask(&format!("ALTER TABLE events {} ROW LEVEL SECURITY", if is_broken { "ENABLE" } else { "DISABLE" }));
        true
    }

    fn stored(&mut self) -> Vec<String> {
        self.database.ask("SELECT left(payload, 8) FROM events ORDER BY arrival").lines().map(str::to_owned).collect()
    }
}

#[test]
fn postgres_conforms() {
    match Postgres::start() {
        Ok(database) => {
            let mut table = Table::create(&database, database.port());
            run(&mut table);
            rows_of_a_dead_connection_do_not_block_their_retry(&table);
        }
        Err(reason) => skipped("postgres_conforms", &reason),
    }
}

/// The connection dies between `COPY` and `COMMIT`, and the server does not learn of it.
fn rows_of_a_dead_connection_do_not_block_their_retry(table: &Table<'_>) {
    let (dir, ask) = (DataDir::new(), |command| table.database.ask(command));
    ask("TRUNCATE events; CREATE TABLE go (); GRANT SELECT ON go TO writer; \
         CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS \
         'BEGIN WHILE NOT EXISTS (SELECT FROM go) LOOP PERFORM pg_sleep(0.01); END LOOP; RETURN NULL; END'; \
         CREATE TRIGGER wait AFTER INSERT ON events EXECUTE FUNCTION wait()");
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "", &table.impatient_config());
    publish(&engine, std::iter::once("1".to_owned()));
    wait_until("the trigger", || !ask("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'").is_empty());
    gateway.lose_connections(&engine);
    ask("INSERT INTO go DEFAULT VALUES");
    wait_until("the retry", || gateway.metric("events_delivered_total") == 1);
    assert_eq!(ask("SELECT payload FROM events").trim(), "1");
    engine.drain().assert_balanced();
}

#[test]
fn pgbouncer_in_transaction_mode_conforms() {
    match Postgres::start().and_then(|database| Ok((PgBouncer::start(&database)?, database))) {
        Ok((pooler, database)) => run(&mut Table::create(&database, pooler.port)),
        Err(reason) => skipped("pgbouncer_in_transaction_mode_conforms", &reason),
    }
}

struct Stream {
    server: nats::Server,
    relay: Relay,
}

impl Stream {
    fn configure(&self, subjects: &[&str], is_full: bool) {
        let config = stream::Config {
            name: "orders".into(),
            subjects: subjects.iter().map(ToString::to_string).collect(),
            max_message_size: PAYLOAD_BYTES_MAX as i32,
            discard: stream::DiscardPolicy::New,
            max_messages: if is_full { self.server.messages() as i64 } else { -1 },
            ..Default::default()
        };
        self.server.runtime().block_on(async {
            jetstream::new(async_nats::connect(self.server.url()).await.unwrap()).update_stream(config).await.unwrap()
        });
    }
}

impl Target for Stream {
    fn config(&self) -> String {
        format!("nats: {{url: 'nats://127.0.0.1:{}'}}", self.relay.port)
    }

    /// The timeout is always five seconds.
    fn impatient_config(&self) -> String {
        self.config()
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        match condition {
            Condition::Down => self.relay.set_cut(is_on),
            Condition::SmallRequests => {}
            Condition::Misconfigured if is_on => self.configure(&["other.>"], false),
            _ => self.configure(&["orders.>"], is_on),
        }
    }

    fn relay(&self) -> Option<&Relay> {
        Some(&self.relay)
    }

    fn set_broken(&mut self, is_broken: bool) -> bool {
        self.configure(if is_broken { &["orders.1", "orders.2", "orders.3"] } else { &["orders.>"] }, false);
        true
    }

    fn stored(&mut self) -> Vec<String> {
        self.server.payloads(self.server.messages())
    }

    fn keeps_order(&self) -> bool {
        false
    }
}

#[test]
fn nats_conforms() {
    let server = match nats::Server::start() {
        Ok(server) => server,
        Err(error) => return skipped("nats_conforms", &error.to_string()),
    };
    wait_until("the stream", || server.is_ready());
    let relay = Relay::to(server.url().rsplit(':').next().unwrap().parse().unwrap());
    let mut stream = Stream { server, relay };
    stream.configure(&["orders.>"], false);
    run(&mut stream);
}
