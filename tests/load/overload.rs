//! Floods that the disk cannot keep up with: who loses, how much memory it takes, and how the engine stops.

use std::time::{Duration, Instant};

use eventstream_support::testbed::LinkCounters;
use eventstream_tests::engine_process::{Engine, Exited, Setup, count};
use eventstream_tests::ports::free_ports;
use eventstream_tests::veth::Veth;
use eventstream_tools::devices::Totals;
use serde_json::Value;

use crate::accounts::{assert_accounted, kernel_drops, losses, read_back, shed, stored, summary};
use crate::cgroup::Cgroup;
use crate::disk::Disk;
use crate::sender::{Content, Route, Sender};
use crate::{eventually, run_or_skip};

/// Address indexes. The quiet senders are the only ones in their /24 network.
const QUIET: std::ops::Range<u32> = 1..101;
const FLOODER: std::ops::Range<u32> = 456..457;
const CROWD: std::ops::Range<u32> = 1_000..101_000;

/// Datagrams per second of a flood of [`SYSLOG`] or [`FLOWS`].
const FLOOD_RATE: u64 = 12_000;
const SYSLOG: (&str, Content) = ("syslog", Content::LongSyslog(1_000));
/// The datagrams are small, so that the crowd needs only seconds to use all of its addresses.
const FLOWS: (&str, Content) = ("flow", Content::Netflow5(3));
/// Datagrams per second of all quiet senders together.
const QUIET_RATE: u64 = 1_000;
const SHEDDING_BEGINS: Duration = Duration::from_secs(150);
/// Time for which the engine is observed while it sheds. It covers two syncs of the log's whole buffer.
const SHEDDING: Duration = Duration::from_secs(8);
/// Datagrams per second of a burst of full flow datagrams: 112,000 flows.
const BURST_RATE: u64 = 4_000;
/// Number of flows that is twice as much as the log's buffers hold, and fits in the default backlog.
const BACKLOG_FLOWS: u64 = 500_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    Xdp,
    Socket,
}

/// An engine's disk and network. The engine has the input `flooded`, and the syslog input `other`.
struct Rig {
    disk: Disk,
    route: Route,
    link: Option<(Veth, LinkCounters)>,
    flooded_port: u16,
    other_port: u16,
}

impl Rig {
    /// Returns `None` if there is no link, which has already been reported as a skip.
    fn create(path: Path) -> Result<Option<Self>, String> {
        let mut link = None;
        if path == Path::Xdp {
            let Some(veth) = Veth::create("overload") else { return Ok(None) };
            let counters = veth.counters().unwrap();
            link = Some((veth, counters));
        }
        let route = Route::over(link.as_ref().map(|(veth, _)| veth.link()))?;
        let [flooded_port, other_port] = free_ports();
        Ok(Some(Self { disk: Disk::create()?, route, link, flooded_port, other_port }))
    }

    fn setup(&self, decoder: &str) -> Setup {
        let inputs = format!(
            "inputs:\n- {{name: flooded, udp_port: {}, decode: {decoder}, topic: events}}\n\
             - {{name: other, udp_port: {}, decode: syslog, topic: events}}\n",
            self.flooded_port, self.other_port
        );
        let setup = Setup::default().config(&self.disk.storage()).config(&inputs);
        self.link.iter().fold(setup, |setup, (link, _)| setup.interface(&link.iface))
    }

    fn burst(&self) -> Sender {
        self.route.send(Content::FULL_NETFLOW5, FLOODER, self.flooded_port, BURST_RATE)
    }

    /// Waits until every datagram that was sent has an outcome, and then stops the engine.
    fn finish(&self, engine: Engine) -> Value {
        wait_until_idle(&engine);
        let exited = engine.drain();
        exited.assert_balanced();
        exited.report
    }

    /// Checks a run's ledger against the senders, and that the run used the intended receive path.
    fn assert_accounted(&self, report: &Value, sent: &[(&str, Totals)]) {
        let link_drops = self.link.as_ref().map_or(0, |(link, before)| {
            assert_eq!(count(report, "/datagrams/socket_received"), 0, "all datagrams arrive through AF_XDP");
            link.counters().unwrap().dropped_since(before, kernel_drops(report))
        });
        assert_accounted(std::slice::from_ref(report), sent, link_drops);
    }
}

fn wait_until_idle(engine: &Engine) {
    let mut accepted = None;
    eventually(|| {
        let report = engine.status();
        let now = Some(count(&report, "/events/accepted"));
        let is_idle = std::mem::replace(&mut accepted, now) == now && count(&report, "/events/in_flight") == 0;
        if is_idle { Ok(()) } else { Err(format!("events are still in flight: {}", summary(&report))) }
    });
}

/// Returns the average size of the records that the log has written so far.
fn record_bytes(engine: &Engine) -> u64 {
    let report = engine.wait_until("a sample of the traffic", |report| stored(report) >= FLOOD_RATE);
    let counter = |name: &str| report["counters"][name].as_u64().expect("a counter of the log");
    counter("log_bytes_written") / counter("log_records_appended")
}

/// Floods a disk that can write half of the offered load, from one address on the quiet senders' own input, or from a
/// crowd on another input.
fn quiet_senders_are_stored(path: Path, flood: (&str, Content), sources: std::ops::Range<u32>) -> Result<(), String> {
    let Some(rig) = Rig::create(path)? else { return Ok(()) };
    let cgroup = Cgroup::for_disk(&rig.disk)?;
    let ((decoder, content), is_crowd) = (flood, sources == CROWD);
    let engine = rig.setup(decoder).wrapped_by(&cgroup.wrapper()).start();
    let (quiet_content, quiet_port) = if is_crowd { (SYSLOG.1, rig.other_port) } else { (content, rig.flooded_port) };
    let quiet = rig.route.send(quiet_content, QUIET, quiet_port, QUIET_RATE);
    let flood = rig.route.send(content, sources.clone(), rig.flooded_port, FLOOD_RATE);

    let record_bytes = record_bytes(&engine);
    let records_per_s = |sent: Totals, rate| rate * sent.records / sent.datagrams;
    let offered = record_bytes * (records_per_s(flood.sent(), FLOOD_RATE) + records_per_s(quiet.sent(), QUIET_RATE));
    cgroup.throttle(&rig.disk, Some(offered / 2)).unwrap();
    let throttled = Instant::now();
    // The log's buffers and the backlog absorb the excess for half a minute, or for over a minute with flows.
    while shed(&engine.status()) == 0 {
        assert!(throttled.elapsed() < SHEDDING_BEGINS, "nothing is shed: {}", summary(&engine.status()));
        std::thread::sleep(Duration::from_millis(100));
    }

    let (began, quiet_before, flood_before) = (Instant::now(), quiet.sent(), flood.sent());
    let mut named = std::collections::BTreeSet::new();
    while began.elapsed() < SHEDDING || flood.sent().datagrams - flood_before.datagrams < sources.len() as u64 {
        let report = engine.status();
        let senders = report["backlog"]["shed_senders"].as_array().into_iter().flatten();
        named.extend(senders.filter_map(|sender| sender["name"].as_str().map(str::to_owned)));
        std::thread::sleep(Duration::from_millis(250));
    }
    let (quiet, mut flood) = (quiet.stop(), flood.stop());
    cgroup.throttle(&rig.disk, None).unwrap();
    let report = rig.finish(engine);

    let network = format!("source in {}/24", rig.route.address(0));
    let missing = quiet.records - read_back(&rig.disk, &["events", "--where", &network]);
    let (quiet_exposed, flood_exposed) = (quiet.records - quiet_before.records, flood.records - flood_before.records);
    let outcome = format!(
        "offered {offered} B/s; shedding began after {:.1?}; of the records sent since then, {missing} of \
         {quiet_exposed} quiet ones are missing, and {} of {flood_exposed} were shed; named {:?}; {}",
        began - throttled,
        shed(&report),
        named.iter().take(3).collect::<Vec<_>>(),
        summary(&report)
    );
    println!("{outcome}");
    assert!(missing <= quiet_exposed / 1_000, "quiet senders lost more than 0.1 %");
    // Flows take less space in larger batches, so the disk can store much more than half of them.
    assert!(shed(&report) >= flood_exposed / 20, "too little was shed to show fairness");
    assert_eq!(read_back(&rig.disk, &["#"]), stored(&report));
    if is_crowd {
        rig.assert_accounted(&report, &[("flooded", flood), ("other", quiet)]);
    } else {
        flood += quiet;
        rig.assert_accounted(&report, &[("flooded", flood)]);
        let flooder = rig.route.address(FLOODER.start).to_string();
        assert!(named.iter().any(|name| name.contains(&flooder)), "the report does not name {flooder}");
    }
    Ok(())
}

/// Floods a frozen disk with three times as much as the memory limit, and continues while the disk catches up.
fn a_stall_fits_in_128_mib(path: Path) -> Result<(), String> {
    const FLOWS_WHILE_FROZEN: u64 = 1_000_000;
    let Some(rig) = Rig::create(path)? else { return Ok(()) };
    let cgroup = Cgroup::with_memory(128 << 20)?;
    let engine = rig.setup("flow").wrapped_by(&cgroup.wrapper()).start();
    let frozen = rig.disk.freeze();
    let flood = rig.burst();
    flood.wait_for(FLOWS_WHILE_FROZEN);
    assert_eq!(cgroup.oom_kill_count(), 0, "during the stall");
    println!("{} MiB resident at the end of the stall", engine.resident_bytes() >> 20);
    drop(frozen);
    flood.wait_for(FLOWS_WHILE_FROZEN * 3 / 2);
    let sent = flood.stop();
    assert_eq!(cgroup.oom_kill_count(), 0, "after the stall");
    let report = rig.finish(engine);
    println!("{}", summary(&report));
    assert!(shed(&report) > 0, "the flood must exceed the engine's buffers");
    rig.assert_accounted(&report, &[("flooded", sent)]);
    assert_eq!(read_back(&rig.disk, &["#"]), stored(&report));
    Ok(())
}

macro_rules! cases {
    ($($name:ident: $run:expr,)*) => {
        $(#[test]
        fn $name() {
            run_or_skip(|| $run);
        })*
    };
}

cases! {
    one_syslog_flooder_with_xdp: quiet_senders_are_stored(Path::Xdp, SYSLOG, FLOODER),
    one_syslog_flooder_on_the_socket: quiet_senders_are_stored(Path::Socket, SYSLOG, FLOODER),
    one_flow_flooder_with_xdp: quiet_senders_are_stored(Path::Xdp, FLOWS, FLOODER),
    one_flow_flooder_on_the_socket: quiet_senders_are_stored(Path::Socket, FLOWS, FLOODER),
    a_syslog_crowd_with_xdp: quiet_senders_are_stored(Path::Xdp, SYSLOG, CROWD),
    a_syslog_crowd_on_the_socket: quiet_senders_are_stored(Path::Socket, SYSLOG, CROWD),
    a_flow_crowd_with_xdp: quiet_senders_are_stored(Path::Xdp, FLOWS, CROWD),
    a_flow_crowd_on_the_socket: quiet_senders_are_stored(Path::Socket, FLOWS, CROWD),
    a_stall_fits_in_128_mib_with_xdp: a_stall_fits_in_128_mib(Path::Xdp),
    a_stall_fits_in_128_mib_on_the_socket: a_stall_fits_in_128_mib(Path::Socket),
}

#[test]
fn a_takeover_during_a_stall_is_refused_and_loses_nothing() {
    run_or_skip(|| {
        let Some(rig) = Rig::create(Path::Socket)? else { return Ok(()) };
        let setup = rig.setup("flow").taking_over(&rig.disk.control_socket());
        let engine = setup.start();
        let steady = rig.route.send(SYSLOG.1, QUIET, rig.other_port, QUIET_RATE);
        let frozen = rig.disk.freeze();
        let burst = rig.burst();
        burst.wait_for(BACKLOG_FLOWS);
        let burst = burst.stop();
        let (status, error) = setup.launch().refused();
        assert!(status.code().is_some_and(|code| code != 0) && error.contains("cannot take over"), "{status}: {error}");
        drop(frozen);

        engine.wait_until("the disk to catch up", |report| stored(report) >= burst.records + steady.sent().records / 2);
        let successor = setup.start();
        let exited = engine.exited();
        exited.assert_balanced();
        let steady = steady.stop();
        let reports = [exited.report, rig.finish(successor)];
        assert!(reports.iter().all(|report| losses(report) == 0), "{:#?}", reports.each_ref().map(summary));
        assert_accounted(&reports, &[("flooded", burst), ("other", steady)], 0);
        assert_eq!(read_back(&rig.disk, &["#"]), burst.records + steady.records);
        Ok(())
    });
}

#[test]
fn a_shutdown_with_a_backlog_on_a_slow_disk_loses_nothing() {
    run_or_skip(|| {
        let Some(rig) = Rig::create(Path::Socket)? else { return Ok(()) };
        let cgroup = Cgroup::for_disk(&rig.disk)?;
        let engine = rig.setup("flow").config("drain: {timeout_ms: 1000}\n").wrapped_by(&cgroup.wrapper()).start();
        // At this rate, the backlog takes several times as long as `drain.timeout_ms`.
        cgroup.throttle(&rig.disk, Some(3 << 19)).unwrap();
        let burst = rig.burst();
        burst.wait_for(3 * BACKLOG_FLOWS);
        let sent = burst.stop();
        let before = engine.wait_until("the burst to be read", |report| {
            count(report, "/datagrams/socket_received") + kernel_drops(report) == sent.datagrams
        });
        assert!(count(&before, "/stages/backlog") > BACKLOG_FLOWS / 4, "no large backlog: {}", summary(&before));

        let Exited { status, report, log } = engine.drain();
        println!("{}", summary(&report));
        let ledger = &report["ledger"];
        assert!(ledger["balanced"] == true && ledger["imbalances"] == serde_json::json!([]), "{ledger:#}\n{log:#?}");
        assert_eq!(status.code(), Some(0), "the stop waits for the disk: {log:#?}");
        assert!(!log.iter().any(|line| line.contains("summary windows")), "the input has no summaries: {log:#?}");
        rig.assert_accounted(&report, &[("flooded", sent)]);
        assert_eq!(read_back(&rig.disk, &["#"]), stored(&report));
        Ok(())
    });
}
