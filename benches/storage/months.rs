//! Measures an engine whose log has as many segments as 90 days of 16,500 flows/s, which take about 2 TB. Each segment
//! has only one event. The baseline has the segments of one day.

use std::sync::Arc;
use std::time::Duration;

use eventstream_core::frame::{Class, Priority};
use eventstream_core::log_options::{Fsync, LogOptions};
use eventstream_core::runtime::clock::unix_now;
use eventstream_harness::row::{Better, Row};
use eventstream_storage::directory::{DataDirectory, Owner};
use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::Record;
use eventstream_storage::log::EventLog;
use eventstream_support::process::{capture, child_command};
use eventstream_tests::client::event;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;

use crate::Scale;
use crate::data::DAY_NS;
use crate::peers::{search, send_flows};

const FLOWS_PER_SECOND: u64 = 16_500;
/// The size of a flow in the open segment at that rate, which decides how often a segment is full.
const APPENDED_BYTES: u64 = 40;
const METRICS: [(&str, &str); 5] = [
    ("idle CPU", "%"),
    ("idle memory", "MiB"),
    ("lost in a takeover", "flows"),
    ("gap of a takeover", "ms"),
    ("CPU, last minute", "ms"),
];

/// Returns a log that covers `length_ns`. It is written in memory first, because each segment takes several syncs.
fn history(length_ns: u64) -> DataDir {
    let (dir, scratch, defaults) =
        (DataDir::new(), tempfile::tempdir_in("/dev/shm").unwrap(), LogOptions::new("default"));
    let (step_ns, end_ns) = (defaults.segment_bytes * 1_000_000_000 / (FLOWS_PER_SECOND * APPENDED_BYTES), unix_now());
    let options = LogOptions { fsync: Fsync::Never, segment_bytes: 200, ..defaults };
    let (mut log, _) = EventLog::open(Arc::new(RealDisk), scratch.path(), options).unwrap();
    for time_ns in (end_ns - length_ns..end_ns).step_by(step_ns as usize) {
        log.append(&Record::event(time_ns, Class::Transactional, &event(Priority::Medium, "old", br#"{"bytes":1}"#)))
            .unwrap();
        log.write(0).unwrap();
        if log.next_offset() % 500 == 0 {
            log.view().compress_closed().and_then(|()| log.retain(0, 0, |_| {})).unwrap();
        }
    }
    log.view().compress_closed().and_then(|()| log.close(0)).unwrap();
    let stream = DataDirectory::lock_or_make(&dir.path(), Owner::this("the benchmark", "")).unwrap().stream("default");
    std::fs::create_dir_all(&stream).unwrap();
    capture(child_command("cp").arg("-rT").arg(scratch.path()).arg(stream)).unwrap();
    dir
}

fn round(dir: &DataDir, step: Duration) -> [f64; METRICS.len()] {
    let ([port], storage) = (free_ports(), dir.storage("retention_bytes: 3TB, retention_age_ms: 100d"));
    let config = format!("{storage}inputs: [{{udp_port: {port}, decode: flow, topic: flows}}]\n");
    let setup = Setup::default().taking_over(&dir.path().with_extension("sock")).config(&config);
    let old = setup.start();
    std::thread::sleep(step);
    let before = old.cpu_time();
    std::thread::sleep(10 * step);
    let (idle_share, idle_bytes) = ((old.cpu_time() - before).div_duration_f64(10 * step), old.resident_bytes());

    let (since_ns, count) = (unix_now(), 4.0 * step.as_secs_f64() * FLOWS_PER_SECOND as f64);
    let sender = std::thread::spawn(move || send_flows(port, count as usize, FLOWS_PER_SECOND as f64));
    std::thread::sleep(step);
    let new = setup.start();
    old.exited().assert_balanced();
    let sent = sender.join().unwrap();
    let (address, before) = (format!("127.0.0.1:{}", new.tcp_port()), new.cpu_time());
    (0..20).for_each(|_| {
        drop(
            capture(child_command(eventstream_tests::binaries::engine()).args([
                "search",
                "flows",
                "--since",
                "1m",
                "--count",
                "--address",
                &address,
            ]))
            .unwrap(),
        )
    });
    let search_time = (new.cpu_time() - before) / 20;
    new.drain().assert_balanced();

    let rows =
        capture(child_command("sh").args(["-c", &search(dir, &format!("--since @{since_ns} --every 1ms --json"))]))
            .unwrap();
    let rows = Vec::from_iter(rows.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()));
    let times =
        Vec::from_iter(rows.iter().map(|row| eventstream_search::time::parse(row["start"].as_str().unwrap()).unwrap()));
    let gap_ns = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or(0);
    let lost = sent - rows.iter().map(|row| row["count"].as_u64().unwrap()).sum::<u64>();
    [100.0 * idle_share, (idle_bytes >> 20) as f64, lost as f64, gap_ns as f64 / 1e6, search_time.as_secs_f64() * 1e3]
}

pub fn measure(case: &str, scale: Scale) -> Vec<Row> {
    let (day_ns, step) =
        if scale.is_measured { (DAY_NS, Duration::from_secs(1)) } else { (DAY_NS / 200, Duration::from_millis(20)) };
    let logs = [90 * day_ns, day_ns].map(history);
    let rounds = Vec::from_iter((0..scale.rounds.min(3)).map(|_| logs.each_ref().map(|dir| round(dir, step))));
    let row = |(index, (metric, unit))| {
        let [ours, theirs] = [0, 1].map(|log| Vec::from_iter(rounds.iter().map(|round| round[log][index])));
        Row::of_rounds((case, metric, unit), &ours, "one day", &theirs, Better::Less)
    };
    METRICS.into_iter().enumerate().map(row).collect()
}
