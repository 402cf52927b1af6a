//! The cases of `bench jobs` and `bench recipes`, and their one measurement.
//!
//! The engine and any specialists run at once and receive every datagram, so that a change in the machine's speed
//! affects them alike.

use std::any::Any;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};
use std::{fs, panic, thread};

use eventstream_harness::collector::{self, Collector, Setup};
use eventstream_harness::row::{Better, Row};
use eventstream_harness::specialists::{COLLECTD, FILES_DIRECTORY, NFCAPD_LZ4, RSYSLOG_FILES, STATSD, count_lines};
use eventstream_harness::{Effort, Notes, Run, only, pages, recipes, select};
use eventstream_support::process::{Process, capture, child_command, find_program, memory_bytes};
use eventstream_support::recipe::ENGINE_FILE;
use eventstream_support::signals::Stop;
use eventstream_support::totals::Totals;
use eventstream_tests::bridge::WAIT_TIMEOUT;
use eventstream_tests::engine_process::Exited;
use eventstream_tests::recipe::Recipe;
use eventstream_tests::{binaries, http, ports};
use eventstream_tools::devices::{Flows, Traffic};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rustix::process::Pid;
use serde_json::Value;
use tempfile::TempDir;

use super::{Graphite, Senders, Usage, load, processes, settle, start_target, write_tables};
use crate::bridges::full_run::in_full_run;

/// The socket buffer of the systemd service. Every receiver gets it.
const BUFFER_BYTES: usize = 128 << 20;
/// Time until the next sync of a recipe's log, before which its bridges do not see the last events.
const SYNC_WAIT: Duration = Duration::from_millis(400);
/// If the engine needs longer than this to finish after the load, it had fallen behind, and that work counts too.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);
const METRICS: [(&str, &str); 4] =
    [("CPU", "ns/record"), ("busiest later thread", "ns/record"), ("memory", "MiB"), ("lost", "%")];

/// The difference between a case and the shipped recipe.
#[derive(Clone, Copy, PartialEq)]
enum Change {
    None,
    /// Stores IPv4 flows with the default settings, and does nothing else.
    OnlyStore,
    FourShards,
}

#[derive(Clone, Copy)]
struct Case<'a> {
    name: &'a str,
    recipe: &'a str,
    change: Change,
    records_per_s: u64,
}

/// The cases that measure a recipe with other settings or at another rate.
const VARIANTS: [Case<'_>; 5] = [
    Case { name: "store_light", recipe: "flow-history", change: Change::OnlyStore, records_per_s: 10_000 },
    Case { name: "store_heavy", recipe: "flow-history", change: Change::OnlyStore, records_per_s: 200_000 },
    Case { name: "history_light", recipe: "flow-history", change: Change::None, records_per_s: 10_000 },
    Case { name: "files_light", recipe: "syslog-to-files", change: Change::None, records_per_s: 1_000 },
    Case { name: "files_shards", recipe: "syslog-to-files", change: Change::FourShards, records_per_s: 1_000 },
];

impl<'a> Case<'a> {
    fn of_recipe(recipe: &'a str) -> Self {
        Self { name: recipes::case_of(recipe), recipe, change: Change::None, records_per_s: load(recipe).2 }
    }

    /// Returns the variants and a case for each of `recipes`, in the order of the result page.
    fn all(recipes: &'a [String]) -> Vec<Self> {
        let mut cases = Vec::from_iter(recipes.iter().map(|recipe| Self::of_recipe(recipe)));
        cases.extend(VARIANTS);
        cases.sort_by_key(|case| (case.specialists().is_empty(), case.recipe));
        cases
    }

    fn specialists(&self) -> &'static [(&'static str, &'static Collector)] {
        match self.recipe {
            "flow-history" | "flows-to-kafka" => &[("nfcapd", &NFCAPD_LZ4)],
            "syslog-to-files" => &[("rsyslog", &RSYSLOG_FILES)],
            "statsd-to-graphite" => &[("collectd", &COLLECTD), ("statsd", &STATSD)],
            _ => &[],
        }
    }

    /// Edits the installed recipe, and describes the result.
    fn configure(&self, recipe: &Recipe, port: u16) -> String {
        let mut description = format!("the recipe `{}`", self.recipe);
        let mut sockets = "auto";
        match self.change {
            Change::None => write_tables(self.recipe, recipe),
            Change::OnlyStore => {
                let input = "decode: flow, topic: flows";
                let config = format!(
                    "storage: {{directory: {}}}\ninputs: [{{udp_port: {port}, {input}}}]\n",
                    recipe.path("/var/lib/eventstream").display()
                );
                fs::write(recipe.file(ENGINE_FILE), config).unwrap();
                description = format!("input `{{{input}}}`");
            }
            Change::FourShards => {
                recipe.replace("\ninputs:", "\nlayout: {shards: 4}\ninputs:");
                sockets = "4";
                description += "; four shards and sockets";
            }
        }
        let udp = format!("udp: {{receive_buffer_bytes: {BUFFER_BYTES}, sockets: {sockets}}}");
        recipe.replace("\ninputs:", &format!("\n{udp}\ninputs:"));
        let config = fs::read_to_string(recipe.file(ENGINE_FILE)).unwrap();
        // Segments close early, so that the time and the memory for their compression are measured.
        let edits = [
            ("compress_after_ms: 1h", "compress_after_ms: 5s"),
            ("storage:\n", "storage:\n  compress_after_ms: 5s\n"),
            ("storage: {", "storage: {compress_after_ms: 5s, "),
        ];
        if let Some((from, to)) = edits.into_iter().find(|(from, _)| config.contains(from)) {
            recipe.replace(from, to);
        }
        if config.contains("storage:") {
            description += "; event log, synced every 200 ms";
        }
        if self.recipe.ends_with("kafka") {
            description += "; the broker is a mock, whose time does not count";
        }
        description
    }

    /// Counts the records at the destination. If it cannot count them, the engine must have lost none of `sent`.
    fn delivered(&self, recipe: &Recipe, target: &dyn Any, engine: &Exited, sent: u64) -> u64 {
        match self.recipe {
            "flow-history" => {
                let mut search = child_command(binaries::engine());
                search.args(["search", "flows/#", "--count", "--json", "--directory"]);
                let found = capture(search.arg(recipe.path("/var/lib/eventstream"))).unwrap();
                serde_json::from_str::<Value>(&found).unwrap()["count"].as_u64().unwrap()
            }
            "flows-to-kafka" => kafka_records(target.downcast_ref().unwrap()),
            "syslog-to-files" => count_lines(&recipe.path(FILES_DIRECTORY)).unwrap(),
            _ => {
                let Totals { accepted, processed, socket_dropped, .. } = Totals::of(&engine.report);
                assert_eq!((processed, socket_dropped), (accepted, 0), "{}", engine.report["ledger"]);
                sent
            }
        }
    }
}

/// A running specialist.
struct Peer {
    name: &'static str,
    collector: &'static Collector,
    process: Process,
    port: u16,
    /// The target of a statsd server.
    graphite: Option<Graphite>,
    directory: TempDir,
}

impl Peer {
    /// Starts the specialist, if it is installed.
    fn start(name: &'static str, collector: &'static Collector, traffic: Traffic) -> Option<Self> {
        if find_program(collector.program).is_none() {
            println!("{name} is left out, because it is not installed");
            return None;
        }
        let [port] = ports::free_ports();
        let graphite = matches!(traffic, Traffic::Statsd(_)).then(Graphite::listen);
        let directory = tempfile::tempdir().unwrap();
        let setup = Setup {
            buffer_bytes: BUFFER_BYTES,
            graphite_port: graphite.as_ref().map_or(0, |graphite| graphite.port),
            ..Setup::new((Ipv4Addr::LOCALHOST, port), directory.path())
        };
        let process = collector.start(None, &setup, &Stop::default()).unwrap();
        collector::raise_buffer(&process, port, BUFFER_BYTES).unwrap();
        Some(Self { name, collector, process, port, graphite, directory })
    }

    /// Stops the specialist, and returns the share of the traffic that reached its destination.
    fn finish(self, sent: &eventstream_tools::devices::Totals) -> f64 {
        let share = self.graphite.map(|graphite| graphite.share_of(sent.counter_sum));
        self.process.shut_down().unwrap();
        let stored = self.collector.read_back(self.directory.path()).unwrap();
        share.unwrap_or_else(|| stored.records.unwrap() as f64 / sent.records as f64)
    }
}

fn kafka_records(cluster: &MockCluster<'static, DefaultProducerContext>) -> u64 {
    let client: BaseConsumer =
        ClientConfig::new().set("bootstrap.servers", cluster.bootstrap_servers()).create().unwrap();
    let metadata = client.fetch_metadata(Some("flows"), WAIT_TIMEOUT).unwrap();
    let partitions = metadata.topics()[0].partitions().iter();
    partitions.map(|partition| client.fetch_watermarks("flows", partition.id(), WAIT_TIMEOUT).unwrap().1 as u64).sum()
}

/// Adds up a field of /proc/PID/status.
fn mebibytes(processes: &[Pid], field: &str) -> f64 {
    processes.iter().map(|pid| memory_bytes(*pid, field).unwrap() as f64 / f64::from(1 << 20)).sum()
}

fn describe(traffic: Traffic) -> String {
    match traffic {
        Traffic::Flows(flows) => format!("Varied NetFlow v9 flows, {} % of them IPv6", flows.ipv6_percent),
        Traffic::Syslog(syslog) if syslog.is_firewall => format!("Logs of {} firewalls", syslog.hosts),
        Traffic::Syslog(syslog) => format!("Syslog messages of {} hosts", syslog.hosts),
        Traffic::Statsd(statsd) => {
            format!("Values of {} statsd series, {} per datagram", statsd.series, traffic.records_per_datagram())
        }
    }
}

fn measure(case: &Case<'_>) -> (Notes, Vec<Row>) {
    let (port, traffic, _) = load(case.recipe);
    let traffic = if case.change == Change::OnlyStore { Traffic::Flows(Flows::varied()) } else { traffic };
    // A statsd bridge works periodically, and may never be idle.
    let lag_max = if let Traffic::Statsd(statsd) = traffic { 2 * u64::from(statsd.series) } else { 0 };
    // A full measurement spans three segments, or whole flush intervals of statsd, and starts between two of them.
    let (rate, warm_up_seconds, seconds) = match Effort::requested() {
        Effort::Test => (case.records_per_s / 100, 0, 1),
        Effort::Quick => (case.records_per_s, 1, 2),
        Effort::Full => (case.records_per_s, 7, if lag_max > 0 { 20 } else { 15 }),
    };
    let recipe = Recipe::install(case.recipe);
    let description = case.configure(&recipe, recipe.port(port));
    let target = start_target(case.recipe, &recipe);
    let specialists = case.specialists().iter();
    let peers = Vec::from_iter(specialists.filter_map(|(name, collector)| Peer::start(name, collector, traffic)));
    let config = fs::read_to_string(recipe.file(ENGINE_FILE)).unwrap();
    let engine = recipe.engine().start();
    let gateway = config.contains("\nbridges:").then(|| recipe.gateway(&engine));
    let our_processes = processes(&engine);
    let ports = Vec::from_iter([recipe.port(port)].into_iter().chain(peers.iter().map(|peer| peer.port)));
    // Only 127.0.0.1 has a name without a DNS server. The files bridge looks up only messages without a host.
    let address_count = if config.contains("dns") && case.recipe != "syslog-to-files" { 1 } else { 10 };

    let mut senders = Senders::new(case.recipe, traffic, address_count);
    senders.send(&ports, rate, warm_up_seconds);
    let our_start = Usage::of(&our_processes);
    let their_starts = Vec::from_iter(peers.iter().map(|peer| peer.process.cpu_time()));
    let mut record_count = 0;
    let [mut data_mebibytes, mut code_mebibytes] = [0.0_f64; 2];
    thread::scope(|scope| {
        let sending = scope.spawn(|| record_count = senders.send(&ports, rate, seconds));
        while !sending.is_finished() {
            data_mebibytes = data_mebibytes.max(mebibytes(&our_processes, "RssAnon:"));
            code_mebibytes = code_mebibytes.max(mebibytes(&our_processes, "RssFile:"));
            thread::sleep(Duration::from_millis(50));
        }
    });
    if case.recipe == "statsd-to-prometheus" {
        assert_eq!(http::get(engine.http_port(), "/metrics/statsd").unwrap().status, 200);
    }
    let load_end = Instant::now();
    let our_end = Usage::of(&our_processes);
    let their_costs = Vec::from_iter(peers.iter().zip(their_starts).map(|(peer, start)| {
        collector::drain(peer.port, &Stop::default()).unwrap();
        (peer.process.cpu_time() - start, mebibytes(&[peer.process.pid()], "VmHWM:"))
    }));
    let sent = senders.devices.totals();
    thread::sleep(SYNC_WAIT);
    settle(&engine, sent.datagrams, lag_max);
    let usage = if load_end.elapsed() > CATCH_UP_MAX { Usage::of(&our_processes) } else { our_end }.since(&our_start);
    let our_memory = mebibytes(&our_processes, "VmHWM:");

    let graphite_share = target.downcast_ref::<Graphite>().map(|graphite| graphite.share_of(sent.counter_sum));
    let metrics = gateway.map(|gateway| gateway.metrics()).unwrap_or_default();
    let mut rejected = metrics.lines().filter(|line| line.starts_with("eventstream_gateway_events_rejected_total"));
    assert!(rejected.all(|line| line.ends_with(" 0")), "{metrics}");
    let exited = engine.drain();
    exited.assert_balanced();
    let our_share = graphite_share
        .unwrap_or_else(|| case.delivered(&recipe, &*target, &exited, sent.records) as f64 / sent.records as f64);

    let per_record_ns = |time: Duration, share: f64| time.as_nanos() as f64 / (share * record_count as f64);
    let figures = |total: Duration, thread: Duration, memory: f64, share: f64| {
        assert!(share > 0.0 && share <= 1.0, "the delivered share of the records is {share}");
        [per_record_ns(total, share), per_record_ns(thread, share), memory, 100.0 * (1.0 - share)]
    };
    let later_threads = usage.threads.iter().filter(|((_, name), _)| !name.starts_with("data"));
    let ours = figures(usage.total, later_threads.map(|(_, time)| *time).max().unwrap(), our_memory, our_share);
    let mut notes = Notes::default();
    notes.settings.push(format!("{}, at {rate} per second for {seconds} s, on loopback.", describe(traffic)));
    notes.settings.push(format!("engine (ours): {description}."));
    let mut theirs = Vec::new();
    for (peer, (time, memory)) in peers.into_iter().zip(their_costs) {
        notes.versions.push((peer.collector.version)());
        notes.settings.push(format!("{}: {}.", peer.name, peer.collector.settings));
        theirs.push((peer.name, figures(time, time, memory, peer.finish(&sent))));
    }
    let mut rows = Vec::new();
    for (index, (metric, unit)) in METRICS.into_iter().enumerate() {
        let what = (case.name, metric, unit);
        rows.extend(theirs.is_empty().then(|| Row::alone(what, ours[index])));
        for (name, figures) in &theirs {
            rows.push(Row::of_rounds(what, &[ours[index]], name, &[figures[index]], Better::Less));
        }
    }
    for (metric, value) in recipes::MEMORY_METRICS.into_iter().zip([data_mebibytes, code_mebibytes]) {
        rows.push(Row::alone((case.name, metric, "MiB"), value));
    }
    let threads = usage.threads.iter().map(|((_, name), time)| (&**name, per_record_ns(*time, our_share)));
    rows.extend(recipes::thread_rows(case.name, ours[0], threads.collect()));
    (notes, rows)
}

/// Measures and stores `cases` one by one. A case that fails does not stop the others. `label` returns the name by
/// which `--only` selects a case.
fn measure_all(cases: &[Case<'_>], label: for<'a> fn(&'a Case<'_>) -> &'a str) {
    let recipes = recipes::measured();
    let all = Vec::from_iter(Case::all(&recipes).into_iter().map(|case| case.name));
    let mut run = Run::start("jobs");
    let mut failed = Vec::new();
    for case in select(&only(), cases, label).unwrap() {
        println!("measuring {}", label(case));
        match panic::catch_unwind(|| measure(case)) {
            Ok((notes, rows)) => run.add(case.name, notes, rows),
            Err(_) => failed.push(label(case)),
        }
        run.store(&all).unwrap();
    }
    run.finish(&all).unwrap();
    assert!(failed.is_empty(), "to repeat the cases that failed, pass `--only {}`", failed.join(","));
}

#[test]
fn costs_of_jobs() {
    if in_full_run("costs_of_jobs", || Ok(())).is_some() {
        let recipes = recipes::measured();
        let compared = Case::all(&recipes).into_iter().filter(|case| !case.specialists().is_empty());
        measure_all(&Vec::from_iter(compared), |case| case.name);
    }
}

#[test]
fn costs_of_recipes() {
    if in_full_run("costs_of_recipes", || Ok(())).is_some() {
        let recipes = recipes::measured();
        measure_all(&Vec::from_iter(recipes.iter().map(|recipe| Case::of_recipe(recipe))), |case| case.recipe);
    }
}

#[test]
fn targets_and_summaries_name_existing_jobs() {
    let recipes = recipes::measured();
    let cases = Case::all(&recipes);
    for (name, metric, baseline) in pages::quoted("jobs") {
        let case = cases.iter().find(|case| case.name == name).expect(name);
        assert!(METRICS.iter().any(|(known, _)| *known == metric), "{name}: {metric}");
        assert!(case.specialists().iter().any(|(known, _)| known.starts_with(baseline)), "{name}: {baseline}");
    }
}
