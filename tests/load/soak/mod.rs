//! Steady syslog, flows and statsd, with a subscriber and searches, while a seed picks disturbances.
//!
//! `SOAK_SECONDS` sets the duration. `SOAK_SEED` repeats the disturbances of an earlier run, which prints its seed. The
//! test runs in real time, so reproducing a failure may take several runs.

mod readers;

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use eventstream_tests::chosen;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::ports::free_ports;
use eventstream_tools::devices::{Flows, Statsd, Syslog, Totals, Traffic};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use self::readers::Readers;
use crate::accounts::{assert_accounted, input_total, losses, read_back, search, stored, summary};
use crate::disk::Disk;
use crate::sender::{Content, Route, Sender};
use crate::{eventually, run_or_skip};

/// Names of the inputs, and indexes into every array that has one element per input.
const INPUTS: [&str; 3] = ["syslog", "flow", "statsd"];
const SYSLOG: usize = 0;
const FLOW: usize = 1;
const STATSD: usize = 2;
/// Datagrams per second of the steady senders. A flow datagram has 28 records.
const STEADY_RATES: [u64; 3] = [2_000, 100, 1_000];
/// Address indexes.
const STEADY: Range<u32> = 1..2;
const FLOODER: Range<u32> = 2..3;

/// Shortest time from one disturbance to the next. A minute has time for one of each kind.
const ROUND: Duration = Duration::from_secs(8);
/// Time over which the stored rate is compared with the offered rate.
const WINDOW: Duration = Duration::from_secs(1);
/// Time after a disturbance at which losses must have stopped: two seconds, on a machine that is twice as slow.
const SHEDDING_TIMEOUT: Duration = Duration::from_secs(4);
/// Memory that stays resident after its first use: the log's buffers, the frame pools, the rings and the dead letters.
const FIXED_BUFFER_BYTES: u64 = 128 << 20;
/// Files that a process keeps open after their first use. One descriptor for each does not count as a leak.
const OPENED_ON_DEMAND: [&str; 3] = ["/dlq/shed/", "/dlq/failed/", "memfd:eventstream-state"];
/// Allowed growth of a process that has already been through every disturbance.
const GROWTH_BYTES: u64 = 32 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    /// The disk freezes while more arrives than the log's buffers hold.
    DiskPause,
    ProcessPause,
    /// One sender floods the syslog or flow input, faster than a small machine can decode.
    Flood,
    /// One sender floods a frozen disk until the engine has to shed, however fast the machine is.
    FloodInDiskPause,
    Reload,
    Takeover,
}

impl Disturbance {
    const ALL: [Self; 6] =
        [Self::DiskPause, Self::ProcessPause, Self::Flood, Self::FloodInDiskPause, Self::Reload, Self::Takeover];

    fn may_lose(self) -> bool {
        matches!(self, Self::Flood | Self::FloodInDiskPause)
    }
}

#[test]
fn the_engine_recovers_from_every_disturbance() {
    run_or_skip(|| {
        let (seed, duration) =
            (chosen("SOAK_SEED", fastrand::u64(..1_000_000)), Duration::from_secs(chosen("SOAK_SECONDS", 60)));
        println!("SOAK_SEED={seed} SOAK_SECONDS={}", duration.as_secs());
        let (disk, route) = (Disk::create()?, Route::over(None)?);
        let mut random = fastrand::Rng::with_seed(seed);
        let started = Instant::now();
        let mut soak = Soak::start(&disk, &route);
        for (due, disturbance) in schedule(duration, &mut random) {
            sleep(due.saturating_sub(started.elapsed()));
            println!("{:>5} s: {disturbance:?}", started.elapsed().as_secs());
            soak.run(disturbance, &mut random);
        }
        soak.finish();
        Ok(())
    });
}

/// Returns the disturbances with their start times, as shuffled sets that contain each kind once.
fn schedule(duration: Duration, random: &mut fastrand::Rng) -> Vec<(Duration, Disturbance)> {
    let (mut rounds, mut due) = (Vec::new(), Duration::ZERO);
    loop {
        let is_first = rounds.is_empty();
        let mut set = Disturbance::ALL;
        random.shuffle(&mut set);
        for disturbance in set {
            if !is_first && due + 2 * ROUND > duration {
                return rounds;
            }
            // A takeover hides leaks, so one process runs for the whole second half.
            if is_first || disturbance != Disturbance::Takeover || due < duration / 2 {
                rounds.push((due, disturbance));
                // The rests let compression keep the disk use bounded.
                due += ROUND + Duration::from_secs(if is_first { 0 } else { random.u64(..12) });
            }
        }
    }
}

fn open_files(engine: &Engine) -> Vec<PathBuf> {
    let entries = fs::read_dir(format!("/proc/{}/fd", engine.pid().as_raw_nonzero())).unwrap();
    entries.flatten().filter_map(|entry| fs::read_link(entry.path()).ok()).collect()
}

/// The memory and descriptors of an engine process.
#[derive(Clone, Copy, Debug)]
struct Resources {
    resident_bytes: u64,
    descriptors: usize,
}

impl Resources {
    fn of(engine: &Engine) -> Self {
        let targets = open_files(engine);
        let is_open = |name: &&str| targets.iter().any(|target| target.to_string_lossy().contains(name));
        let descriptors = targets.len() - OPENED_ON_DEMAND.into_iter().filter(is_open).count();
        Self { resident_bytes: engine.resident_bytes(), descriptors }
    }

    /// Returns the lowest use during one window, which excludes the searches.
    fn lowest(engine: &Engine) -> Self {
        (0..10).fold(Self::of(engine), |lowest, _| {
            sleep(WINDOW / 10);
            let now = Self::of(engine);
            Self {
                resident_bytes: lowest.resident_bytes.min(now.resident_bytes),
                descriptors: lowest.descriptors.min(now.descriptors),
            }
        })
    }
}

struct Soak<'a> {
    disk: &'a Disk,
    route: &'a Route,
    /// The ports of the inputs, and of one more that reloads add and remove.
    ports: [u16; 4],
    setup: Setup,
    steady: [Sender; 3],
    readers: Readers,
    engine: Engine,
    /// Final reports of the processes that have been replaced.
    reports: Vec<Value>,
    flooded: [Totals; 3],
    /// Records that each steady sender sent during the rounds that may lose some.
    exposed: [u64; 3],
    /// Resources of the first process under the steady load alone.
    baseline: Resources,
    /// The disturbances that the current process has been through.
    history: Vec<Disturbance>,
    /// Memory of the current process after it had been through every kind of disturbance.
    warm_bytes: Option<u64>,
}

fn config(disk: &Disk, ports: [u16; 4], is_extended: bool) -> String {
    let [syslog, flow, statsd, added] = ports;
    // The filter keeps every message, but the reload has to replace an input that is receiving.
    let filter = if is_extended { ", where: 'severity <= debug'" } else { "" };
    let added = format!("- {{name: added, udp_port: {added}, format: lines, topic: added}}\n");
    format!(
        "{}inputs:\n\
         - {{name: syslog, udp_port: {syslog}, decode: syslog, topic: 'syslog/{{source}}'{filter}}}\n\
         - {{name: flow, udp_port: {flow}, decode: flow, topic: 'flow/{{source}}'}}\n\
         - {{name: statsd, udp_port: {statsd}, decode: statsd, topic: statsd}}\n{}",
        disk.storage(),
        if is_extended { &added } else { "" }
    )
}

fn steady_topic(route: &Route, input: usize) -> String {
    format!("{}/{}", INPUTS[input], route.address(STEADY.start))
}

impl<'a> Soak<'a> {
    fn start(disk: &'a Disk, route: &'a Route) -> Self {
        let ports = free_ports();
        let setup = Setup::default().taking_over(&disk.control_socket());
        let setup = setup.config(&config(disk, ports, false));
        let engine = setup.start();
        let traffic = [
            Traffic::Syslog(Syslog::default()),
            Traffic::Flows(Flows::default()),
            Traffic::Statsd(Statsd { series: 100, ..Statsd::default() }),
        ];
        let steady = [SYSLOG, FLOW, STATSD]
            .map(|input| route.send(Content::Devices(traffic[input]), STEADY, ports[input], STEADY_RATES[input]));
        let readers = Readers::start(engine.tcp_port(), &steady_topic(route, SYSLOG));
        eventually(|| (readers.delivered() > 0 && readers.searches() > 0).then_some(()).ok_or("no readers".into()));
        let baseline = Resources::lowest(&engine);
        println!("baseline: {baseline:?}");
        Self {
            disk,
            route,
            ports,
            setup,
            steady,
            readers,
            engine,
            reports: Vec::new(),
            flooded: Default::default(),
            exposed: [0; 3],
            baseline,
            history: Vec::new(),
            warm_bytes: None,
        }
    }

    /// Returns the losses of all runs so far, given the current one's report.
    fn losses(&self, report: &Value) -> u64 {
        self.reports.iter().chain([report]).map(losses).sum()
    }

    fn run(&mut self, disturbance: Disturbance, random: &mut fastrand::Rng) {
        let (lost_before, sent_before) = (self.losses(&self.engine.status()), self.steady.each_ref().map(Sender::sent));
        self.disturb(disturbance, random);
        let report = self.wait_for_recovery();
        let lost = self.losses(&report) - lost_before;
        if disturbance.may_lose() {
            println!("         lost {lost}");
            for (input, before) in sent_before.iter().enumerate() {
                self.exposed[input] += self.steady[input].sent().records - before.records;
            }
        } else {
            let previous = self.reports.last().map(summary).unwrap_or_default();
            assert_eq!(lost, 0, "{disturbance:?} lost traffic: {}\nprevious run: {previous}", summary(&report));
        }
        self.history.push(disturbance);
        let has_seen = |kind| kind == Disturbance::Takeover || self.history.contains(&kind);
        if self.warm_bytes.is_none() && Disturbance::ALL.into_iter().all(has_seen) {
            self.warm_bytes = Some(self.wait_for_baseline().resident_bytes);
        }
    }

    fn disturb(&mut self, disturbance: Disturbance, random: &mut fastrand::Rng) {
        match disturbance {
            Disturbance::DiskPause => {
                let (_frozen, began) = (self.disk.freeze(), Instant::now());
                let burst = self.route.send(Content::FULL_NETFLOW5, FLOODER, self.ports[FLOW], 2_500);
                burst.wait_for(random.u64(160_000..220_000));
                self.flooded[FLOW] += burst.stop();
                sleep(Duration::from_millis(random.u64(3_000..6_000)).saturating_sub(began.elapsed()));
            }
            Disturbance::ProcessPause => {
                kill_process(self.engine.pid(), Signal::STOP).unwrap();
                sleep(Duration::from_millis(random.u64(150..2_000)));
                kill_process(self.engine.pid(), Signal::CONT).unwrap();
            }
            Disturbance::Flood => {
                let (input, content, rate) = if random.bool() {
                    (SYSLOG, Content::Devices(Traffic::Syslog(Syslog::default())), 200_000)
                } else {
                    (FLOW, Content::FULL_NETFLOW5, 40_000)
                };
                let flood = self.route.send(content, FLOODER, self.ports[input], rate);
                flood.wait_for(random.u64(200_000..500_000));
                self.flooded[input] += flood.stop();
            }
            Disturbance::FloodInDiskPause => {
                let (_frozen, before) = (self.disk.freeze(), losses(&self.engine.status()));
                let flood = self.route.send(Content::FULL_NETFLOW5, FLOODER, self.ports[FLOW], 8_000);
                self.engine.wait_until("the engine to shed", |report| {
                    losses(report) > before && (report["state"] == "dropping" || report["state"] == "emergency")
                });
                sleep(Duration::from_millis(random.u64(500..1_500)));
                self.flooded[FLOW] += flood.stop();
            }
            Disturbance::Reload => {
                // The second reload closes the added port, so that the descriptors can return to their baseline.
                for is_extended in [true, false] {
                    self.engine.rewrite_config(&config(self.disk, self.ports, is_extended));
                    self.engine.ask(&["reload", "--strict"]);
                    let is_bound = || std::net::UdpSocket::bind(("127.0.0.1", self.ports[3])).is_err();
                    eventually(|| (is_bound() == is_extended).then_some(()).ok_or("the reload has no effect".into()));
                    sleep(Duration::from_millis(random.u64(100..1_000)));
                }
            }
            Disturbance::Takeover => {
                self.wait_for_baseline();
                self.readers.during_takeover(|| {
                    let exited = std::mem::replace(&mut self.engine, self.setup.start()).exited();
                    exited.assert_balanced();
                    self.reports.push(exited.report);
                });
                (self.history, self.warm_bytes) = (Vec::new(), None);
            }
        }
    }

    /// Waits for a window in which the engine stores what is offered and loses nothing, and in which the readers make
    /// progress. Returns the report at its end.
    fn wait_for_recovery(&self) -> Value {
        let (began, searches) = (Instant::now(), self.readers.searches());
        let sample = || {
            let report = self.engine.status();
            (report, self.steady[SYSLOG].sent().records + self.steady[FLOW].sent().records, self.readers.delivered())
        };
        let (mut last, mut last_at) = (sample(), began);
        eventually(|| {
            sleep(WINDOW);
            let since = std::mem::replace(&mut last_at, Instant::now()) - began;
            let (before, offered_before, delivered_before) = std::mem::replace(&mut last, sample());
            let (report, offered, delivered) = (&last.0, last.1 - offered_before, last.2 - delivered_before);
            let (stored, lost) = (stored(report) - stored(&before), losses(report) - losses(&before));
            let window = format!(
                "{since:.1?} after the disturbance: offered {offered}, stored {stored}, lost {lost}, delivered \
                 {delivered}; {}",
                summary(report)
            );
            assert!(lost == 0 || since < SHEDDING_TIMEOUT, "traffic is still being lost {window}");
            // More than the offered rate means that the engine is still catching up.
            let keeps_up = stored.abs_diff(offered) <= offered / 10 && count(report, "/events/in_flight") < offered / 2;
            let is_read = delivered > 0 && self.readers.searches() > searches;
            (keeps_up && lost == 0 && report["state"] == "running" && is_read).then_some(()).ok_or(window)
        });
        println!("         recovered within {:.1?}", began.elapsed());
        last.0
    }

    fn wait_for_baseline(&self) -> Resources {
        let cold_limit = self.baseline.resident_bytes + FIXED_BUFFER_BYTES;
        let limit = self.warm_bytes.map_or(cold_limit, |warm| cold_limit.min(warm + GROWTH_BYTES));
        let mut now = self.baseline;
        eventually(|| {
            now = Resources::lowest(&self.engine);
            // After a takeover, the scrub has one segment open until it has read the whole log, which can take minutes.
            let scrubbed_files = usize::from(self.engine.status()["storage"]["scrub_passes"] == 0);
            let is_back = now.resident_bytes <= limit && now.descriptors <= self.baseline.descriptors + scrubbed_files;
            let (baseline, files) = (self.baseline, open_files(&self.engine));
            is_back.then_some(()).ok_or(format!("{now:?} exceeds {limit} bytes, or {baseline:?}; open: {files:?}"))
        });
        println!("         {now:?}");
        now
    }

    fn finish(self) {
        self.wait_for_baseline();
        let Self { disk, route, steady, readers, engine, mut reports, flooded, exposed, .. } = self;
        let steady = steady.map(Sender::stop);
        // The subscriber needs a running engine to catch up.
        let mut previous = None;
        eventually(|| {
            let report = engine.status();
            let now = Some((stored(&report), readers.delivered()));
            let is_idle = std::mem::replace(&mut previous, now) == now && count(&report, "/events/in_flight") == 0;
            is_idle.then_some(()).ok_or(format!("events are still in flight: {}", summary(&report)))
        });
        let found = [SYSLOG, FLOW].map(|input| read_back(disk, &[&steady_topic(route, input)]));
        eventually(|| {
            let delivered = readers.delivered();
            (delivered >= found[SYSLOG]).then_some(()).ok_or(format!("delivered {delivered} of {}", found[SYSLOG]))
        });
        assert_eq!(readers.stop(), found[SYSLOG], "events that were delivered, and that are in the log");
        let exited = engine.drain();
        exited.assert_balanced();
        reports.push(exited.report);

        let sent = [SYSLOG, FLOW, STATSD].map(|input| {
            let mut sent = steady[input];
            sent += flooded[input];
            (INPUTS[input], sent)
        });
        assert_accounted(&reports, &sent, 0);
        let stored: u64 = reports.iter().map(stored).sum();
        assert_eq!(read_back(disk, &["#"]), stored, "events in the log, and in the ledgers");
        for input in [SYSLOG, FLOW] {
            // The kernel cannot tell a steady sender from a flood on the same port. The engine must.
            let (name, sent) = sent[input];
            let dropped = sent.datagrams - input_total(&reports, name, "/datagrams/received");
            let allowed = exposed[input].min(dropped * (sent.records / sent.datagrams) + exposed[input] / 1_000);
            let missing = steady[input].records.checked_sub(found[input]).expect("no record is stored twice");
            println!(
                "{name}: {missing} of {} steady records are missing; kernel drops: {dropped}",
                steady[input].records
            );
            assert!(missing <= allowed, "the steady {name} sender lost {missing} records, more than {allowed}");
        }
        let counters = search(disk, &["statsd", "--where", r#"type == "counter""#, "--sum", "value"]);
        assert_eq!(counters[0]["value"].as_f64(), Some(steady[STATSD].counter_sum as f64), "the statsd counters' sum");
        println!("{stored} events were stored by {} processes", reports.len());
    }
}
