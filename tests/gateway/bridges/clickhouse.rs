//! The conformance suite against a mock of ClickHouse. `tests/system` runs it against real servers, which are too large
//! to download for every run.
//!
//! The mock follows <https://clickhouse.com/docs/interfaces/http>, the description of the `Native` format, and the
//! codes in `src/Common/ErrorCodes.cpp`. Its table has the single column `payload String`.

use std::io::Read as _;
use std::sync::{Arc, Mutex};

use eventstream_tests::bridge::conformance::{Condition, PAYLOAD_BYTES_MAX, Target, run};
use eventstream_tests::bridge::relay::Relay;
use eventstream_tests::bridge::web::{Reply, Request, Server};
use eventstream_tests::bridge::{Gateway, engine, publish, wait_until};
use eventstream_tests::data_directory::DataDir;

#[derive(Default)]
struct Table {
    condition: Option<Condition>,
    payloads: Vec<String>,
}

fn length(data: &mut &[u8]) -> usize {
    let digits = data.split_off(..=data.iter().position(|byte| *byte < 0x80).unwrap()).unwrap();
    digits.iter().rev().fold(0, |length, digit| length << 7 | usize::from(digit & 0x7f))
}

fn string(data: &mut &[u8]) -> String {
    let length = length(data);
    String::from_utf8(data.split_off(..length).unwrap().to_vec()).unwrap()
}

impl Table {
    fn respond(&mut self, request: &Request) -> (u16, &'static str) {
        match (request.path.split_once("&query=").unwrap().1.split('%').next().unwrap(), self.condition) {
            (_, Some(Condition::Misconfigured)) => (403, "Code: 516. DB::Exception: Authentication failed"),
            ("SELECT", _) if request.path.contains("timezone") => (200, "default\tUTC\n"),
            ("SELECT", _) if request.path.contains("create_table_query") => (200, "CREATE TABLE\t\t\n"),
            ("SELECT", _) => (200, "events\tMergeTree\t26.1.1.1\tpayload\n"),
            ("DESCRIBE", _) => (200, "payload\tString\t\t\t\t\t\n"),
            (_, Some(Condition::Throttled)) => (500, "Code: 252. DB::Exception: Too many parts"),
            _ => {
                let mut block = Vec::new();
                flate2::read::GzDecoder::new(&request.binary_body[..]).read_to_end(&mut block).unwrap();
                let data = &mut &block[..];
                let (column_count, row_count) = (length(data), length(data));
                assert_eq!((column_count, &*string(data), &*string(data)), (1, "payload", "String"));
                let rows: Vec<_> = (0..row_count).map(|_| string(data)).collect();
                if self.condition == Some(Condition::SmallRequests) && row_count > 4 {
                    return (500, "Code: 241. DB::Exception: Query memory limit exceeded");
                }
                if rows.iter().any(|row| row.len() > PAYLOAD_BYTES_MAX) {
                    return (500, "Code: 469. DB::Exception: Constraint `short` for table default.events is violated");
                }
                self.payloads.extend(rows);
                (200, "")
            }
        }
    }
}

struct Mock(Relay, Arc<Mutex<Table>>);

impl Target for Mock {
    fn config(&self) -> String {
        let url = format!("http://127.0.0.1:{}", self.0.port);
        format!("clickhouse: {{url: '{url}', table: events, compression: gzip}}\n  batch: {{wait_ms: 20}}")
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        match condition {
            Condition::Down => self.0.set_cut(is_on),
            _ => self.1.lock().unwrap().condition = is_on.then_some(condition),
        }
    }

    fn relay(&self) -> Option<&Relay> {
        Some(&self.0)
    }

    fn stored(&mut self) -> Vec<String> {
        self.1.lock().unwrap().payloads.clone()
    }
}

#[test]
fn a_mock_of_clickhouse_conforms() {
    let (server, table) = (Server::new(), Arc::<Mutex<Table>>::default());
    let mut mock = Mock(Relay::to(server.port()), table.clone());
    server.listen(move |request| {
        let (status, body) = table.lock().unwrap().respond(&request);
        Reply { status, body: body.to_owned() }
    });
    run(&mut mock);
}

#[test]
fn only_an_unreplicated_view_of_a_replicated_table_gets_a_warning() {
    let (server, dir) = (Server::new(), DataDir::new());
    let target = format!("clickhouse: {{url: '{}', table: events, compression: gzip}}", server.url());
    server.listen(|request| {
        let view =
            |name, engine| format!("CREATE MATERIALIZED VIEW default.{name} ENGINE = {engine} AS SELECT 1\t\t\n");
        let reader = |name| format!("CREATE TABLE default.events ENGINE = ReplicatedMergeTree\tdefault\t{name}\n");
        let body = match &request.path {
            path if !path.contains("create_table_query") => Table::default().respond(&request).1.to_owned(),
            path if path.contains("partial") => view("partial", "SummingMergeTree"),
            path if path.contains("whole") => view("whole", "ReplicatedSummingMergeTree('a', 'b')"),
            _ => reader("whole") + &reader("partial"),
        };
        Reply { status: 200, body }
    });
    let engine = engine(&dir);
    publish(&engine, std::iter::once("1".to_owned()));
    let gateway = Gateway::start(&engine, "batch: {wait_ms: 20}", &target);
    wait_until("the warning", || gateway.log().contains("`partial` is not replicated"));
    assert_eq!(gateway.log().matches("is not replicated").count(), 1);
    engine.drain().assert_balanced();
}
