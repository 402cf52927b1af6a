//! Sends NetFlow through the decoder to each target that has columns, while the gateway and the target are killed.
//!
//! `BRIDGE_FLOWS` sets the number of flows, and `BRIDGE_KILLS` how often each of the two processes is killed.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use eventstream_client::{Delivery, Start, Subscriber, Subscription};
use eventstream_support::Result;
use eventstream_support::process::capture;
use eventstream_support::python::Package;
use eventstream_tests::bridge::{Gateway, group, parquet, schema, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::{chosen, skipped};
use eventstream_tools::devices::{Flows, Generator, Traffic};

use super::clickhouse_server::ClickHouse;
use super::full_run::{in_full_run, is_full_run};
use super::postgres_server::Postgres;
use super::s3::SeaweedFs;

/// Number of datagrams that are sent before their flows must be in the log. They fit in a default socket buffer.
const BURST: usize = 48;

/// An engine that decodes flows, and the routers that send them.
pub struct Collector {
    pub engine: Engine,
    routers: Generator,
    socket: UdpSocket,
    subscriber: Subscriber,
    _dir: DataDir,
}

impl Collector {
    pub fn start() -> Self {
        let (dir, [port]) = (DataDir::new(), free_ports());
        let input = format!("inputs: [{{udp_port: {port}, decode: flow, topic: orders/flows}}]\n");
        let engine = Setup::default().config(&(dir.storage("fsync: every") + &input)).start();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(("127.0.0.1", port)).unwrap();
        let subscription = Subscription::new("orders/flows").start(Start::Earliest);
        let subscriber = Subscriber::new(&format!("127.0.0.1:{}", engine.tcp_port()), subscription).unwrap();
        Self { engine, routers: Generator::new(Traffic::Flows(Flows::varied()), 1), socket, subscriber, _dir: dir }
    }

    /// Sends flows until `total` have been sent in all, and passes the JSON of each to `inspect`.
    pub fn send_until(&mut self, total: u64, mut inspect: impl FnMut(Vec<u8>)) {
        while self.routers.totals().records < total {
            let before = self.routers.totals().records;
            for _ in 0..BURST {
                let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64;
                self.socket.send(self.routers.next(now_ns).0).unwrap();
            }
            for _ in before..self.routers.totals().records {
                match self.subscriber.next_within(Duration::from_secs(60)).unwrap() {
                    Some(Delivery::Event(event)) => inspect(event.payload),
                    other => panic!("expected a flow, got {other:?}: {:#}", self.engine.status()["ledger"]),
                }
            }
        }
    }

    pub fn flow_count(&self) -> u64 {
        self.routers.totals().records
    }

    /// Returns the sender's number of flows and sum of bytes, as a query prints them.
    pub fn totals(&self) -> String {
        format!("{} {}", self.flow_count(), self.routers.totals().flow_bytes)
    }
}

trait Store {
    fn config(&self) -> String;
    fn kill(&mut self);
    /// Returns the number of rows and `sum(bytes)`, separated by a space.
    fn totals(&self) -> String;
}

fn totals_survive_kills(store: &mut dyn Store) {
    let (flows, kills) = if is_full_run() { (2_000_000, 10) } else { (5000, 1) };
    let (flows, kills) = (chosen("BRIDGE_FLOWS", flows), chosen("BRIDGE_KILLS", kills));
    let (mut collector, config) = (Collector::start(), store.config());
    let start = |engine: &Engine| {
        Gateway::start(engine, &format!("batch: {{events: {}, wait_ms: 50}}", fastrand::u32(500..5000)), &config)
    };
    let mut gateway = start(&collector.engine);
    let part = flows / (4 * kills + 1);
    for kill in 0..2 * kills {
        let delivered = gateway.metric("events_delivered_total");
        collector.send_until(collector.flow_count() + part, drop);
        wait_until("progress", || gateway.metric("events_delivered_total") > delivered);
        collector.send_until(collector.flow_count() + part, drop);
        std::thread::sleep(Duration::from_millis(fastrand::u64(..100)));
        if kill % 2 == 0 {
            gateway.kill();
            gateway = start(&collector.engine);
        } else {
            store.kill();
        }
    }
    collector.send_until(flows, drop);
    let engine = &collector.engine;
    let finish = |gateway: Gateway| {
        // The timeout applies to each step, because a full run takes minutes.
        while let lag @ 1.. = group(engine)["lag"].as_u64().unwrap_or(u64::MAX) {
            wait_until("progress", || group(engine)["lag"].as_u64().is_some_and(|now| now < lag));
        }
        assert_eq!((store.totals(), gateway.metric("events_rejected_total")), (collector.totals(), 0));
        assert!(gateway.stop().status.success());
    };
    finish(gateway);

    // A kill rarely falls between a write and its ack, so also have the engine deliver everything again.
    wait_until("the gateway to leave", || group(engine)["members"] == 0);
    engine.ask(&["subscriptions", "delete", "archive"]);
    finish(start(engine));
    println!("flows and bytes after {kills} kills of each process: {}", collector.totals());
    collector.engine.drain().assert_balanced();
}

impl Store for Postgres {
    fn config(&self) -> String {
        format!("postgres: {{url: '{}', table: flows}}", self.url())
    }

    fn kill(&mut self) {
        self.kill();
    }

    fn totals(&self) -> String {
        self.ask("SELECT count(*), sum(bytes) FROM flows WHERE src_addr << '0.0.0.0/0' AND other_fields IS NULL")
            .replace('|', " ")
    }
}

#[test]
fn flows_add_up_in_postgres() {
    match Postgres::start() {
        Ok(mut database) => {
            database.ask(&schema("flow", "postgres", "flows"));
            totals_survive_kills(&mut database);
        }
        Err(reason) => skipped("flows_add_up_in_postgres", &reason),
    }
}

impl Store for ClickHouse {
    fn config(&self) -> String {
        self.target("flows")
    }

    fn kill(&mut self) {
        self.kill();
    }

    fn totals(&self) -> String {
        self.ask("SELECT count(), sum(bytes) FROM flows").replace('\t', " ")
    }
}

fn flows_add_up_in_clickhouse(test: &str, start: fn() -> Result<ClickHouse>) {
    if let Some(mut server) = in_full_run(test, start) {
        server.create("flow", "flows");
        totals_survive_kills(&mut server);
    }
}

#[test]
fn flows_add_up_in_current_clickhouse() {
    flows_add_up_in_clickhouse("flows_add_up_in_current_clickhouse", ClickHouse::current);
}

#[test]
fn flows_add_up_in_clickhouse_18() {
    flows_add_up_in_clickhouse("flows_add_up_in_clickhouse_18", ClickHouse::version_18);
}

const FILES: &str = "schema: flow, file_bytes: 1MiB, file_age_ms: 100";

impl Store for PathBuf {
    fn config(&self) -> String {
        format!("parquet: {{directory: {}, {FILES}}}", self.display())
    }

    fn kill(&mut self) {}

    fn totals(&self) -> String {
        let bytes = parquet::column(self, "bytes");
        format!("{} {}", bytes.len(), bytes.iter().map(|bytes| bytes.parse::<u64>().unwrap()).sum::<u64>())
    }
}

#[test]
fn flows_add_up_in_a_parquet_directory() {
    totals_survive_kills(&mut tempfile::tempdir().unwrap().path().to_owned());
}

pub fn duckdb() -> Result<Package> {
    Package::install("duckdb==2.0.1")
}

pub fn python(package: &Package, script: &str, directory: &Path) -> String {
    capture(package.python().args(["-c", script]).current_dir(directory)).unwrap().trim().to_owned()
}

/// A bucket, with DuckDB and pyarrow to read it.
struct Archive(SeaweedFs, Package, Package);

impl Store for Archive {
    fn config(&self) -> String {
        format!("parquet: {{{}, {FILES}}}", self.0.config(self.0.port, "20s"))
    }

    fn kill(&mut self) {
        self.0.kill();
    }

    fn totals(&self) -> String {
        let (Self(_, duckdb, pyarrow), files) = (self, self.0.download());
        let query =
            "SELECT count(*), sum(bytes) FROM '*/*/*.parquet' WHERE hour::int = hour(received AT TIME ZONE 'UTC')";
        let totals = python(duckdb, &format!("import duckdb; print(*duckdb.sql({query:?}).fetchall()[0])"), &files);
        let script = "import pyarrow.compute, pyarrow.parquet\ntable = pyarrow.parquet.read_table('.')\n\
                      print(len(table), pyarrow.compute.sum(table['bytes']), table['end'].type, table['dst_port'].type)";
        assert_eq!(python(pyarrow, script, &files), format!("{totals} timestamp[us, tz=UTC] uint16"));
        totals
    }
}

#[test]
fn flows_add_up_in_seaweedfs() {
    let prepare = || Ok(Archive(SeaweedFs::start()?, duckdb()?, Package::install("pyarrow==27.0.0")?));
    if let Some(mut archive) = in_full_run("flows_add_up_in_seaweedfs", prepare) {
        totals_survive_kills(&mut archive);
    }
}
