//! `cargo xtask bench jobs` and `bench recipes`: the CPU time, memory and loss of whole jobs. The two commands select
//! from the same cases. They are written as tests, so that they can use the tests' servers.
//!
//! This file has the traffic and the target of each recipe, and [`jobs`] has the cases and the measurement.

mod jobs;

use std::any::Any;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, io, thread};

use eventstream_harness::{Effort, thread_times};
use eventstream_support::process::cpu_time;
use eventstream_support::totals::Totals;
use eventstream_support::wait;
use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{WAIT_TIMEOUT, child_of};
use eventstream_tests::engine_process::{Engine, count};
use eventstream_tests::mmdb;
use eventstream_tests::recipe::Recipe;
use eventstream_tools::devices::{Flows, Generator, Statsd, Syslog, Traffic};
use rdkafka::mocking::MockCluster;
use rustix::process::Pid;
use serde_json::{Value, json};

use super::clickhouse::run_file;
use crate::bridges::clickhouse_server::ClickHouse;
use crate::bridges::postgres_server::Postgres;

/// Returns a recipe's port, traffic, and records per second. Two slow cores can run the sender, the recipe, its target
/// and its specialists at these rates.
fn load(name: &str) -> (u16, Traffic, u64) {
    let flows = Traffic::Flows(Flows { ipv6_percent: 20, ..Flows::varied() });
    let syslog = |hosts, is_firewall| Traffic::Syslog(Syslog { hosts, debug_percent: 0, is_firewall });
    let statsd = Statsd { lines: 37, has_tags: name != "statsd-to-graphite", ..Statsd::default() };
    match name.split('-').next().unwrap() {
        "flows" => (2055, flows, 30_000),
        "flow" | "copy" | "traffic" => (2055, flows, 100_000),
        // Each host has twelve programs with a file of their own, and all hosts share two more: 146 files.
        "syslog" => (514, syslog(12, false), 20_000),
        "firewall" | "pfsense" => (514, syslog(10, true), 10_000),
        "statsd" => (if name.ends_with("prometheus") { 9125 } else { 8125 }, Traffic::Statsd(statsd), 100_000),
        _ => panic!("choose the traffic for the recipe {name}"),
    }
}

/// Makes up a pfSense message about a blocked connection.
fn filterlog(seed: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    let [source, host, id, port, service, sequence] =
        [256, 256, 65_536, 65_536, 1_024, !0].map(|end| random.u32(..end));
    let rule = "<134>Feb 10 22:27:13 filterlog[13075]: 5,,,1000000103,igb1,match,block,in";
    let ip = format!("4,0x0,,64,{id},0,DF,6,tcp,60,203.0.113.{source},10.0.0.{host}");
    format!("{rule},{ip},{port},{service},0,S,{sequence},,64240,,mss;sackOK").into_bytes()
}

/// Makes the recipe's lookups match the generated addresses.
fn write_tables(name: &str, recipe: &Recipe) {
    if let Ok(table) = fs::read_to_string(recipe.file("networks.csv")) {
        // The two numbers serve as limits, or as a customer and its AS.
        let rows = (0..256).map(|net| format!("10.0.{net}.0/24,{0},{0}\n", 1_000_000_000 + net));
        fs::write(recipe.file("networks.csv"), table + &String::from_iter(rows)).unwrap();
    } else if ["firewall-denials", "pfsense-to-loki"].contains(&name) {
        let place = json!({"city": {"names": {"en": "Ulm"}}, "country": {"iso_code": "DE"},
            "autonomous_system_number": 64_500, "autonomous_system_organization": "Acme"});
        let networks = ["203.0.113.0/24", "10.20.0.0/16"].map(|network| (network, place.clone()));
        for kind in ["City", "Country", "ASN"] {
            mmdb::write(&recipe.file(&format!("GeoLite2-{kind}.mmdb")), &networks);
        }
        recipe.replace("/var/lib/GeoIP/", "");
    }
}

/// A receiver for Graphite's plain text protocol that only adds up the counters. The tests' `Carbon` keeps every point,
/// which would take CPU time from the measured processes.
struct Graphite {
    port: u16,
    counter_sum: Arc<AtomicU64>,
}

impl Graphite {
    fn listen() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let counter_sum = Arc::<AtomicU64>::default();
        let sum = counter_sum.clone();
        thread::spawn(move || {
            let streams = listener.incoming().flatten();
            for line in streams.flat_map(|stream| BufReader::new(stream).lines().map_while(Result::ok)) {
                let counter = line.strip_prefix("stats_counts.").or(line.strip_prefix("collectd.statsd.count-"));
                // statsd also reports counters about itself.
                if let Some(counter) = counter.filter(|counter| !counter.starts_with("statsd.")) {
                    let value: f64 = counter.split(' ').nth(1).unwrap().parse().unwrap();
                    sum.fetch_add(value as u64, Ordering::Relaxed);
                }
            }
        });
        Self { port, counter_sum }
    }

    /// Waits for the sender's next flushes, and returns the share of `sent_sum` that has arrived.
    fn share_of(&self, sent_sum: u64) -> f64 {
        let sum = || self.counter_sum.load(Ordering::Relaxed);
        // The time allows for two flushes. If it runs out, the rest counts as lost.
        _ = wait::until(Duration::from_secs(11), 100, || sum() >= sent_sum);
        sum() as f64 / sent_sum as f64
    }
}

/// Starts the recipe's target. Keep the result for as long as the recipe runs.
fn start_target(name: &str, recipe: &Recipe) -> Box<dyn Any> {
    let redirect = |from: u16, to: u16| _ = recipe.replace(&format!("127.0.0.1:{from}"), &format!("127.0.0.1:{to}"));
    let serve = |port, server: Server, status, body: &'static str| {
        redirect(port, server.port());
        server.listen(move |_| Reply { status, body: body.to_owned() });
    };
    match name {
        "pfsense-to-loki" => serve(3100, Server::new(), 204, ""),
        "statsd-to-influxdb" => serve(8086, Server::new(), 204, ""),
        "traffic-alerts" => serve(9000, Server::new(), 200, ""),
        "syslog-to-elasticsearch" => {
            let tls = recipe.trusted_server("/etc/eventstream-gateway/http_ca.crt");
            fs::write(recipe.path("/etc/eventstream-gateway/elasticsearch-password"), "a").unwrap();
            serve(9200, Server::with_tls(tls), 200, r#"{"errors": false}"#);
        }
        "syslog-to-siem" => {
            let tls = recipe.trusted_server("/etc/eventstream-gateway/siem-ca.pem");
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            redirect(6514, listener.local_addr().unwrap().port());
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let session = rustls::ServerConnection::new(tls.clone()).unwrap();
                    thread::spawn(|| io::copy(&mut rustls::StreamOwned::new(session, stream), &mut io::sink()));
                }
            });
        }
        "statsd-to-graphite" => {
            let graphite = Graphite::listen();
            redirect(2003, graphite.port);
            return Box::new(graphite);
        }
        "copy-flows" => {
            return Box::new([9995, 9996].map(|port| {
                let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
                redirect(port, socket.local_addr().unwrap().port());
                socket
            }));
        }
        "flows-to-kafka" | "syslog-to-kafka" => {
            let cluster = MockCluster::new(1).unwrap();
            recipe.replace("127.0.0.1:9092", &cluster.bootstrap_servers());
            return Box::new(cluster);
        }
        "flows-to-clickhouse" | "syslog-to-clickhouse" => {
            let server = ClickHouse::current().unwrap();
            let table = name.trim_end_matches("-to-clickhouse");
            server.create(table.trim_end_matches('s'), table);
            run_file(&server, recipe, "tables.sql");
            redirect(8123, server.port);
            return Box::new(server);
        }
        "traffic-per-customer" => {
            let server = Postgres::start().unwrap();
            server.ask(&fs::read_to_string(recipe.file("tables.sql")).unwrap());
            recipe.replace("postgresql://postgres@127.0.0.1/postgres", &server.url());
            return Box::new(server);
        }
        _ => assert!(!name.contains("-to-") || name.ends_with("files") || name.ends_with("prometheus"), "no target"),
    }
    Box::new(())
}

/// Waits until all datagrams are processed or dropped, the bridges have caught up, and all closed segments are
/// compressed.
fn settle(engine: &Engine, datagram_count: u64, lag_max: u64) {
    let have_caught_up = || {
        let groups: Vec<Value> = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
        groups.iter().all(|group| group["lag"].as_u64() <= Some(lag_max))
    };
    // Polling costs the engine CPU time, so it is rare.
    let settled = wait::poll(WAIT_TIMEOUT, 250, || {
        let status = engine.status();
        let totals = Totals::of(&status);
        let is_settled = count(&status, "/inputs/0/datagrams/parsed") + totals.socket_dropped == datagram_count
            && totals.in_flight == 0
            && status["storage"]["compression_backlog_segments"].as_u64().unwrap_or(0) == 0
            && (status["storage"].is_null() || have_caught_up());
        if is_settled { Ok(()) } else { Err(status) }
    });
    settled.unwrap_or_else(|status| panic!("sent {datagram_count}: {}\n{:#?}", status["ledger"], engine.log()));
}

/// Returns the processes of the engine and its gateway.
fn processes(engine: &Engine) -> Vec<Pid> {
    [Some(engine.pid()), child_of(engine)].into_iter().flatten().collect()
}

/// The CPU time of some processes, and that of each of their threads, by id and name.
struct Usage {
    total: Duration,
    threads: BTreeMap<(u32, String), Duration>,
}

impl Usage {
    fn of(processes: &[Pid]) -> Self {
        let total = processes.iter().map(|pid| cpu_time(*pid).unwrap()).sum();
        Self { total, threads: processes.iter().flat_map(|pid| thread_times(pid.as_raw_pid())).collect() }
    }

    fn since(mut self, before: &Self) -> Self {
        self.total -= before.total;
        self.threads.iter_mut().for_each(|(key, time)| *time -= before.threads.get(key).copied().unwrap_or_default());
        self
    }
}

/// Simulated devices, each with its own loopback address.
struct Senders<'a> {
    recipe: &'a str,
    devices: Generator,
    sockets: Vec<UdpSocket>,
}

impl<'a> Senders<'a> {
    fn new(recipe: &'a str, traffic: Traffic, address_count: u8) -> Self {
        let bind = |host| UdpSocket::bind((Ipv4Addr::new(127, 0, 0, host), 0)).unwrap();
        Self { recipe, devices: Generator::new(traffic, 1), sockets: (1..=address_count).map(bind).collect() }
    }

    /// Sends each datagram to all `ports`, at `rate` records per second. Returns the number of records.
    fn send(&mut self, ports: &[u16], rate: u64, seconds: u64) -> u64 {
        let began = Instant::now();
        let mut sent = 0;
        while sent < rate * seconds {
            thread::sleep(Duration::from_millis(1_000 * sent / rate).saturating_sub(began.elapsed()));
            let number = self.devices.totals().datagrams;
            let (datagram, content) = self.devices.next(UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64);
            let datagram = match self.recipe {
                "pfsense-to-loki" => &filterlog(number),
                "firewall-denials" if number.is_multiple_of(4) => {
                    &String::from_utf8_lossy(datagram).replace("accept", "deny").into_bytes()
                }
                _ => datagram,
            };
            let socket = &self.sockets[number as usize % self.sockets.len()];
            for port in ports {
                socket.send_to(datagram, (Ipv4Addr::LOCALHOST, *port)).unwrap();
            }
            sent += content.records;
        }
        let is_late = began.elapsed() > Duration::from_secs(seconds + 1);
        assert!(!is_late || Effort::requested() != Effort::Full, "could not send {rate} records per second");
        sent
    }
}
