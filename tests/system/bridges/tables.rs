//! Tests table definitions and connection settings that could make PostgreSQL lose, change or block events. All cases
//! share one server.

use eventstream_tests::bridge::{Gateway, engine, publish_to, schema, wait_until};
use eventstream_tests::certificates::TestCa;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Engine;
use eventstream_tests::skipped;

use super::postgres_server::{PgBouncer, Postgres};

const COLUMNS: &str =
    "log text, stream text, epoch bigint, \"offset\" bigint, topic text, payload text, received timestamptz";
const KEY: &str = "log, stream, epoch, \"offset\"";

struct Rig {
    database: Postgres,
    engine: Engine,
}

impl Rig {
    /// Starts a bridge with a new group, which reads all events from the start.
    fn bridge(&self, url: &str, options: &str) -> Gateway {
        let group = format!("lanes: 1\n  group: g{}", fastrand::u64(..));
        Gateway::start(&self.engine, &group, &format!("postgres: {{url: '{url}', {options}}}"))
    }

    fn table(&self, name: &str, definition: &str) -> Gateway {
        self.database.ask(&format!("CREATE TABLE {name} {definition}"));
        self.bridge(&self.database.url(), &format!("table: {name}"))
    }
}

fn wait_for_counts(gateway: &Gateway, delivered: u64, rejected: u64) {
    let counts = || ["events_delivered_total", "events_rejected_total"].map(|name| gateway.metric(name));
    wait_until(&format!("{delivered} delivered and {rejected} rejected"), || counts() == [delivered, rejected]);
}

fn wait_for_reason(gateway: &Gateway, reason: &str) {
    wait_until(reason, || gateway.readiness().contains(reason));
}

#[test]
fn postgres_stores_what_the_gateway_calls_delivered() {
    let (pooler, database) = match Postgres::start().and_then(|database| Ok((PgBouncer::start(&database)?, database))) {
        Ok(servers) => servers,
        Err(reason) => return skipped("postgres_stores_what_the_gateway_calls_delivered", &reason),
    };
    let dir = DataDir::new();
    let rig = Rig { database, engine: engine(&dir) };
    let events = [("orders/a", &b"1\0"[..]), ("orders/b", b"\"L\xfcfter\""), ("orders/b", b"1")];
    publish_to(&rig.engine, events.map(|(topic, payload)| (topic.to_owned(), payload.to_vec())));

    a_wrong_key_stops_the_bridge_until_it_is_fixed(&rig);
    a_conflict_on_another_key_is_a_dead_letter(&rig);
    a_missing_partition_holds_only_its_topic(&rig);
    a_trigger_rejects_one_event(&rig);
    repeated_events_need_only_the_insert_privilege(&rig, pooler.port);
    a_refused_copy_reports_its_cause_and_row_level_security_works(&rig);
    a_table_that_takes_no_payload_holds_the_events(&rig);
    sslmode_and_server_name_are_honored(&rig);
    tls_is_negotiated_as_by_libpq(&rig);
    a_changed_column_type_is_noticed(&rig);
    fields_fill_the_columns_of_their_names(&rig);
    the_columns_decide_whether_fields_are_used(&rig);
    let ended = rig.engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), 9);
}

fn a_wrong_key_stops_the_bridge_until_it_is_fixed(rig: &Rig) {
    rig.database
        .ask(&format!("CREATE TABLE keyed ({COLUMNS}, owner int NOT NULL, CONSTRAINT wrong UNIQUE (topic, received))"));
    let gateway = rig.bridge(&rig.database.url(), "table: keyed, json: false");
    wait_for_reason(&gateway, "ADD UNIQUE");
    rig.database.ask(&format!("ALTER TABLE keyed DROP CONSTRAINT wrong, ADD UNIQUE ({KEY})"));
    wait_for_reason(&gateway, "owner");
    rig.database.ask("ALTER TABLE keyed ALTER owner SET DEFAULT 1");
    wait_for_counts(&gateway, 3, 0);
    assert_eq!(rig.database.ask("SELECT payload FROM keyed ORDER BY \"offset\""), "1\n\"Lüfter\"\n1");
}

fn a_conflict_on_another_key_is_a_dead_letter(rig: &Rig) {
    wait_for_counts(&rig.table("twice", &format!("({COLUMNS}, UNIQUE (payload), UNIQUE ({KEY}))")), 2, 1);
}

fn a_missing_partition_holds_only_its_topic(rig: &Rig) {
    let partition = |name| format!("CREATE TABLE part_{name} PARTITION OF parts FOR VALUES IN ('orders/{name}')");
    let definition =
        format!("({COLUMNS}, UNIQUE ({KEY}, topic, received)) PARTITION BY LIST (topic); {}", partition("b"));
    let gateway = rig.table("parts", &definition);
    wait_for_reason(&gateway, "no partition");
    wait_for_counts(&gateway, 2, 0);
    rig.database.ask(&partition("a"));
    wait_for_counts(&gateway, 3, 0);
    wait_for_counts(&rig.bridge(&rig.database.url(), "table: parts"), 3, 0);
    assert_eq!(rig.database.count("parts"), 3);
}

fn a_trigger_rejects_one_event(rig: &Rig) {
    let definition = format!(
        "({COLUMNS}, UNIQUE ({KEY})); CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no''; END'; \
         CREATE TRIGGER refuse BEFORE INSERT ON guarded FOR EACH ROW WHEN (NEW.topic = 'orders/a') EXECUTE FUNCTION refuse()"
    );
    wait_for_counts(&rig.table("guarded", &definition), 2, 1);
}

fn repeated_events_need_only_the_insert_privilege(rig: &Rig, pooler_port: u16) {
    rig.database.ask(&format!(
        "CREATE TABLE typed (log text, stream varchar(20), epoch bigint, \"offset\" bigint, payload jsonb, id uuid, sent timestamptz, \
         class text, priority smallint, UNIQUE ({KEY})); \
         CREATE USER writer; GRANT INSERT ON typed TO writer; REVOKE TEMP ON DATABASE postgres FROM PUBLIC"
    ));
    let contents = || rig.database.ask("SELECT * FROM typed ORDER BY \"offset\"");
    let url = format!("postgresql://writer@127.0.0.1:{pooler_port}/postgres");
    wait_for_counts(&rig.bridge(&url, "table: typed"), 3, 0);
    let copied = contents();
    rig.database.ask("DELETE FROM typed WHERE \"offset\" > 0");
    wait_for_counts(&rig.bridge(&url, "table: typed"), 3, 0);
    assert_eq!(contents(), copied);
}

fn a_refused_copy_reports_its_cause_and_row_level_security_works(rig: &Rig) {
    // A user's settings apply only to new connections, so they must be in place before the bridge starts.
    rig.database.ask(&format!(
        "CREATE TABLE secured ({COLUMNS}, UNIQUE ({KEY})); CREATE USER tenant; CREATE USER standby; \
         GRANT INSERT ON secured TO standby; ALTER USER standby SET default_transaction_read_only = on"
    ));
    let bridge_as = |user| rig.bridge(&rig.database.url().replace("test@", &format!("{user}@")), "table: secured");
    wait_for_reason(&bridge_as("standby"), "read-only transaction");
    let gateway = bridge_as("tenant");
    wait_for_reason(&gateway, "permission denied for table secured");
    rig.database.ask(
        "ALTER TABLE secured ENABLE ROW LEVEL SECURITY; CREATE POLICY anyone ON secured FOR INSERT WITH CHECK (true); \
         GRANT INSERT ON secured TO tenant",
    );
    wait_for_counts(&gateway, 3, 0);
    assert_eq!(rig.database.count("secured"), 3);
}

fn a_table_that_takes_no_payload_holds_the_events(rig: &Rig) {
    let derived = rig.table("bare", &format!("({}, UNIQUE ({KEY}))", COLUMNS.replace("payload text, ", "")));
    let explicit = rig.bridge(&rig.database.url(), "table: bare, json: false");
    wait_for_reason(&derived, "no column for payloads");
    wait_for_reason(&explicit, "no column payload");
    assert_eq!(rig.database.count("bare"), 0);
    rig.database.ask("ALTER TABLE bare ADD payload text");
    [derived, explicit].iter().for_each(|gateway| wait_for_counts(gateway, 3, 0));
    assert_eq!(rig.database.ask("SELECT count(payload) FROM bare"), "3");
}

fn sslmode_and_server_name_are_honored(rig: &Rig) {
    let (authority, untrusted_ca) = (TestCa::new(), TestCa::new());
    let bridge = |mode: &str, tls: &str| {
        rig.bridge(&format!("{}?sslmode={mode}", rig.database.url()), &format!("table: keyed{tls}"))
    };
    let trusting = |authority: &TestCa, more: &str| format!(", tls: {{ca_file: {}{more}}}", authority.file().display());
    wait_for_reason(&bridge("require", ""), "server does not support TLS");
    rig.database.enable_tls(&authority.sign("database.test"));
    wait_for_counts(&bridge("require", ""), 3, 0);
    wait_for_counts(&bridge("verify-ca", &trusting(&authority, "")), 3, 0);
    wait_for_counts(&bridge("verify-full", &trusting(&authority, ", server_name: database.test")), 3, 0);
    wait_for_reason(&bridge("verify-ca", &trusting(&untrusted_ca, "")), "a CA that the gateway does not trust");
    wait_for_reason(&bridge("verify-full", &trusting(&authority, "")), "for another name");
    wait_for_reason(&bridge("verify-full", &trusting(&authority, ", server_name: other.test")), "for another name");
}

fn tls_is_negotiated_as_by_libpq(rig: &Rig) {
    rig.database.ask(&format!(
        "CREATE FUNCTION has_tls() RETURNS boolean LANGUAGE sql AS 'SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()'; \
         CREATE TABLE wires ({COLUMNS}, has_tls boolean DEFAULT has_tls(), UNIQUE ({KEY})); \
         CREATE USER plain; CREATE USER secure; GRANT INSERT ON wires TO PUBLIC"
    ));
    rig.database.restrict("plain", false);
    rig.database.restrict("secure", true);
    let has_tls = |keys: &str| {
        let gateway = rig.bridge(&format!("{keys} port={} dbname=postgres", rig.database.port()), "table: wires");
        wait_for_counts(&gateway, 3, 0);
        rig.database.ask("WITH gone AS (DELETE FROM wires RETURNING *) SELECT bool_and(has_tls) FROM gone") == "t"
    };
    for (keys, expected) in [
        ("host=127.0.0.1 user=test", true),
        ("hostaddr=127.0.0.1 user=test", true),
        ("host=127.0.0.1 user=plain", false),
        ("host=127.0.0.1,/nonexistent user=plain", false),
        ("host=127.0.0.1 user=test sslmode=disable", false),
        ("host=127.0.0.1 user=test sslmode=allow", false),
        ("host=127.0.0.1 user=secure sslmode=allow", true),
        (&format!("host={} user=test sslmode=require", rig.database.socket_directory().display()), false),
    ] {
        assert_eq!(has_tls(keys), expected, "{keys}");
    }
    // The gateway does not support these versions, so its handshake fails.
    rig.database.ask("ALTER SYSTEM SET ssl_min_protocol_version = 'TLSv1'");
    rig.database.ask("ALTER SYSTEM SET ssl_max_protocol_version = 'TLSv1.1'");
    rig.database.reload();
    assert!(!has_tls("host=127.0.0.1 user=test"));
}

fn a_changed_column_type_is_noticed(rig: &Rig) {
    let gateway =
        rig.table("changed", &format!("({}, UNIQUE ({KEY}))", COLUMNS.replace("payload text", "payload jsonb")));
    wait_for_counts(&gateway, 3, 0);
    rig.database.ask("ALTER TABLE changed ALTER payload TYPE text");
    publish_to(&rig.engine, [("orders/a".to_owned(), b"[2]".to_vec())]);
    wait_for_counts(&gateway, 4, 0);
    assert_eq!(rig.database.ask("SELECT payload FROM changed WHERE \"offset\" = 3"), "[2]");
}

fn fields_fill_the_columns_of_their_names(rig: &Rig) {
    rig.database.ask("ALTER DATABASE postgres SET timezone = 'Asia/Tokyo'");
    ["flow", "syslog", "statsd"].iter().for_each(|records| _ = rig.database.ask(&schema(records, "postgres", records)));
    rig.database.ask(&format!(
        "CREATE TABLE fields (log text, stream text, epoch bigint, \"offset\" bigint, id serial, address inet, port smallint, \
         at timestamptz, price numeric, code varchar(3), \"a.b\"\"\" text, doc jsonb, site text NOT NULL DEFAULT 'home', \
         twice int GENERATED ALWAYS AS (port * 2) STORED, other_fields jsonb, list text[], seen timestamptz, UNIQUE ({KEY}))"
    ));
    let payloads = [
        r#"{"id":7,"address":"2001:db8::1","port":80,"at":"2026-03-14T09:26:53.5+01:00","price":1.10,"code":"\\N\t",
            "a.b\"":"x\u0000\n\\.\n","doc":"text","site":"away","list":[1,null,"a\"\\"],"seen":"2026-01-02 03:04:05"}"#,
        r#"{"offset":"\u0000","id":8,"doc":{"a":["\\u0000 \ud800 \ud83d\ude00"]}}"#,
        r#"{"port":40000}"#,
        r#"{"address":"nowhere"}"#,
        r#"{"code":"long"}"#,
    ];
    publish_to(&rig.engine, payloads.map(|payload| ("orders/json".to_owned(), payload.into())));
    let query = "SELECT id, address, port, at AT TIME ZONE 'UTC', price, code, \"a.b\"\"\", doc, site, twice, other_fields, \
                 list[1], list[2] IS NULL, list[3], seen = '2026-01-02 03:04:05' FROM fields ORDER BY \"offset\"";
    let expected = "7|2001:db8::1|80|2026-03-14 08:26:53.5|1.10|\\N\t|x\u{fffd}\n\\.\n|\"text\"|away|160||1|t|a\"\\|t\n\
                    8|||||||{\"a\": [\"\\\\u0000 \u{fffd} \u{1f600}\"]}|home||{\"offset\": \"\u{fffd}\"}||t||";
    // The second bridge finds one of its rows in the table, so it uses INSERT instead of COPY.
    for _ in 0..2 {
        wait_for_counts(&rig.bridge(&rig.database.url(), "table: fields, json: true"), 2, 7);
        assert_eq!(rig.database.ask(query), expected);
        rig.database.ask("DELETE FROM fields WHERE id = 7");
    }
}

/// The log has four events that are not JSON objects, and five that are, of which one has `site` and two have `code`.
fn the_columns_decide_whether_fields_are_used(rig: &Rig) {
    for (table, columns, delivered, values) in [
        ("both_kinds", "payload text, site text, other_fields jsonb", 9, "away"),
        ("records", "payload text, site text, message text", 9, "away"),
        ("archive", "payload text, site timestamptz", 9, ""),
        ("only_fields", "site text, code text", 2, "away"),
    ] {
        let key_columns = "log text, stream text, epoch bigint, \"offset\" bigint";
        wait_for_counts(
            &rig.table(table, &format!("({key_columns}, {columns}, UNIQUE ({KEY}))")),
            delivered,
            9 - delivered,
        );
        assert_eq!(rig.database.ask(&format!("SELECT DISTINCT site FROM {table} WHERE site IS NOT NULL")), values);
    }
}
