//! Thread layout at run time: thread names, CPU affinity, memory placement, and invalid layouts.

use std::fs;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use eventstream_support::process::memory_bytes;
use eventstream_support::wait;
use eventstream_tests::blast::Blast;
use eventstream_tests::client::{WAIT_TIMEOUT, connect};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::veth::Veth;
use eventstream_tests::{binaries, skipped};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity};
use serde_json::Value;

/// Returns a thread's CPU affinity, or `None` if the thread has exited.
fn cpus(pid: Pid) -> Option<Vec<usize>> {
    let set = sched_getaffinity(Some(pid)).ok()?;
    Some((0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect())
}

/// Returns the names and IDs of a process's threads.
fn threads(process: Pid) -> Vec<(String, Pid)> {
    let tasks = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).expect("the process is running");
    named_threads(tasks)
}

fn named_threads(dir: fs::ReadDir) -> Vec<(String, Pid)> {
    let thread = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        Some((fs::read_to_string(entry.path().join("comm")).ok()?.trim().to_owned(), pid))
    };
    dir.flatten().filter_map(thread).collect()
}

fn page_faults(thread: Pid) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{0}/task/{0}/stat", thread.as_raw_nonzero())).unwrap();
    stat.split(' ').nth(9).and_then(|minor_faults| minor_faults.parse().ok()).expect("see proc_pid_stat(5)")
}

fn engine(arguments: &[&str], machine: Option<&str>) -> Output {
    let mut command = Command::new(binaries::engine());
    command.args(arguments).envs(machine.map(|machine| ("HWLOC_SYNTHETIC", machine)));
    command.output().expect("the engine's program runs")
}

#[test]
fn data_threads_are_pinned_and_all_others_keep_off_their_cpus() {
    const TEST: &str = "data_threads_are_pinned_and_all_others_keep_off_their_cpus";
    let own = cpus(rustix::thread::gettid()).expect("this thread is running");
    let [first, .., last] = own[..] else { return skipped(TEST, "there is one CPU") };
    let dir = DataDir::new();
    let engine =
        Setup::default().config(&format!("{}layout: {{mode: shared, cpus: [{last}]}}\n", dir.storage(""))).start();
    // A thread sets its name and affinity when it first runs, which may be after the engine is ready. Threads
    // that only serve the start may exit at any time.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let threads = loop {
        let running = threads(engine.pid()).into_iter().filter_map(|(name, pid)| Some((name, cpus(pid)?)));
        let threads = Vec::from_iter(running);
        let is_confined = |(name, cpus): &(String, Vec<usize>)| name == "data" || !cpus.contains(&last);
        let is_named = |wanted| threads.iter().any(|(name, _)| name == wanted);
        if threads.iter().all(is_confined) && is_named("control") && is_named("subscribers")
            || Instant::now() > deadline
        {
            break threads;
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    let of = |name: &str| threads.iter().find(|(named, _)| named == name).map(|(_, cpus)| cpus.clone());
    assert_eq!(of("data"), Some(vec![last]), "{threads:?}");
    assert!(of("control").is_some_and(|cpus| cpus.contains(&first)) && of("subscribers").is_some(), "{threads:?}");
    assert!(threads.iter().all(|(name, cpus)| name == "data" || !cpus.contains(&last)), "{threads:?}");
    let status = engine.status();
    let memory = status["memory"].as_array().expect("a list");
    assert_eq!(memory.len(), 11, "{memory:#?}");
    for pool in memory {
        // This applies only if the host has NUMA nodes and the kernel reports page placement.
        let node = pool["node"].as_u64().map(|node| node.to_string());
        let pages = pool["pages"].as_object().expect("counts by node");
        assert!(node.is_none() || pages.keys().all(|on| Some(on) == node.as_ref()), "{pool}");
    }
    engine.drain().assert_balanced();
}

#[test]
fn napi_threads_run_where_the_layout_puts_them_and_only_as_long() {
    const TEST: &str = "napi_threads_run_where_the_layout_puts_them_and_only_as_long";
    let Some(link) = Veth::create(TEST) else { return };
    let own = cpus(rustix::thread::gettid()).expect("this thread is running");
    let [first, .., last] = own[..] else { return skipped(TEST, "there is one CPU") };
    let switch = format!("/sys/class/net/{}/threaded", link.iface);
    if fs::OpenOptions::new().write(true).open(&switch).is_err() {
        return skipped(TEST, "sysfs cannot be written here");
    }
    let layout = format!("layout: {{mode: shared, cpus: [{last}], napi_cpus: [{first}]}}\n");
    let engine = Setup::default().interface(&link.iface).config(&layout).start();
    assert_eq!(fs::read_to_string(&switch).unwrap().trim(), "1");
    let prefix = format!("napi/{}-", link.iface);
    let all = named_threads(fs::read_dir("/proc").unwrap());
    let napi: Vec<_> = all.iter().filter(|(name, _)| name.starts_with(&prefix)).collect();
    assert_eq!(napi.len(), 2, "expected one per queue: {napi:?}");
    assert!(napi.iter().all(|(_, pid)| cpus(*pid) == Some(vec![first])), "{napi:?}");
    let status = engine.status();
    assert_eq!(status["napi_threads"].as_array().map(Vec::len), Some(2));
    let memory = status["memory"].as_array().expect("a list");
    let umem = memory.iter().find(|pool| pool["owner"] == "xdp-1").expect("the second queue's UMEM");
    let pages = umem["pages"].as_object().expect("counts by node");
    let total: u64 = pages.values().filter_map(Value::as_u64).sum();
    // All 8 MiB are resident before the first packet.
    assert!(pages.is_empty() || total == (8 << 20) / rustix::param::page_size() as u64, "{umem}");
    let sent = Blast::datagrams(&link, engine.udp_port(), "--rate 20k --seconds 1").finish();
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(sent.datagrams, ended.count("/datagrams/program_runs") + sent.link_dropped);
    let is_off = || fs::read_to_string(&switch).unwrap().trim() == "0";
    assert!(is_off());
    let killed = Setup::default().interface(&link.iface).config(&layout).start();
    assert!(!is_off());
    killed.kill();
    assert!(wait::until(WAIT_TIMEOUT, 10, is_off), "a killed engine leaves the interface with NAPI threads");
}

#[test]
fn memory_use_equals_the_announced_size_and_does_not_grow() {
    const TEST: &str = "memory_use_equals_the_announced_size_and_does_not_grow";
    const SPINNING: &str = "layout: {idle: busy_spin}\nxdp: {}\n";
    let Some(link) = Veth::create(TEST) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let path = scratch.path().join("spinning.yaml");
    fs::write(&path, SPINNING).unwrap();
    let arguments = ["run", "--check-config", "--iface", &link.iface, "--config", path.to_str().unwrap()];
    let reported = engine(&arguments, None).stdout;
    let reported = String::from_utf8_lossy(&reported);
    let announced: f64 = reported
        .lines()
        .find_map(|line| line.strip_prefix("memory ")?.split(' ').next()?.parse().ok())
        .unwrap_or_else(|| panic!("no memory in {reported}"));
    // A spinning thread makes the engine pre-fault all its memory, except for the backlog.
    let announced = announced - (eventstream_config::Config::default().control.backlog_bytes >> 20) as f64;
    let engine = Setup::default().interface(&link.iface).config(SPINNING).start();
    // The binary's own pages depend on the build, and the kernel can reclaim them.
    let file_bytes = || memory_bytes(engine.pid(), "RssFile:").unwrap();
    let share = || (engine.resident_bytes() - file_bytes()) as f64 / 1024.0 / 1024.0 / announced;
    // The exact share depends on the optimizer.
    let at_start = share();
    assert!((0.85..1.1).contains(&at_start), "{at_start} of {announced} MiB");
    let data_threads = Vec::from_iter(threads(engine.pid()).into_iter().filter(|(name, _)| name.starts_with("data")));
    let faults = || data_threads.iter().map(|(_, thread)| page_faults(*thread)).sum::<u64>();
    let faults_before = faults();
    let clients = [(); 200].map(|()| connect(engine.tcp_port()));
    let sent =
        Blast::datagrams(&link, engine.udp_port(), "--datagram-rate 20k --ids --events-per-datagram 20 --seconds 1")
            .finish();
    // The kernel may migrate a few pages. The connections alone would need 30 new ones.
    assert!(faults_before > 0 && faults() - faults_before < 10, "{faults_before} faults have become {}", faults());
    drop(clients);
    let loaded = share();
    assert!((0.85..1.1).contains(&loaded), "{loaded} of {announced} MiB");
    assert!(loaded - at_start < 0.02, "{at_start} has become {loaded}");
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(sent.datagrams, ended.count("/datagrams/program_runs") + sent.link_dropped);
}

#[test]
fn an_invalid_layout_is_rejected_with_its_line_number() {
    let scratch = tempfile::tempdir().unwrap();
    let path = scratch.path().join("layout.yaml");
    fs::write(&path, "udp: {sockets: 1}\nlayout:\n  cpus:\n    - 8000\n").expect("a temporary file");
    let file = path.to_str().expect("text");
    let expected = format!("{file}:4:7: layout.cpus[0]: this machine has no CPU 8000");
    for arguments in [&["run", "--config", file][..], &["run", "--check-config", "--config", file]] {
        let output = engine(arguments, None);
        let reported = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), reported.trim()), (Some(2), format!("eventstream: {expected}").as_str()));
    }
    let output = engine(&["topology", "--json", "--config", file], None);
    let shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((output.status.code(), shown["refused"].as_str()), (Some(2), Some(expected.as_str())));

    let output = engine(&["run", "--seconds", "1"], Some("package:1 core:4 pu:1"));
    let reported = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2));
    assert!(reported.contains("hwloc topology describes another machine"), "{reported}");
}

#[test]
fn topology_can_plan_for_a_synthetic_machine() {
    let machine = "package:2 [numa(memory=8GB)] l3:1 core:8 pu:2";
    let output = engine(&["topology", "--json"], Some(machine));
    let shown: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(shown["machine"]["cpus"].as_array().map(Vec::len), Some(32));
    assert_eq!(shown["interfaces"].as_array().map(Vec::len), Some(0), "this host's interfaces must not be listed");
    let runners = shown["plan"]["runners"].as_array().expect("runners");
    let cpus: Vec<_> = runners.iter().map(|runner| runner["cpu"].as_u64()).collect();
    assert_eq!(cpus, [2, 4].map(Some), "a shard for the socket, and one for TCP: {runners:#?}");
    let text = engine(&["topology"], Some(machine)).stdout;
    let text = String::from_utf8_lossy(&text);
    for line in
        ["  package 1: cores 16+17 18+19", "  node 1: 7.4 GiB, cpus 16-31", "  L3: ", "  control          cpu 0-1"]
    {
        assert!(text.contains(&format!("\n{line}")), "{line}: {text}");
    }
}

#[test]
fn the_effective_configuration_has_the_planned_number_of_sockets() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "udp: {sockets: auto}\ninputs: [{udp_port: 5514, format: datagram, topic: t}]").unwrap();
    let arguments = ["run", "--check-config", "--json", "--config", file.path().to_str().unwrap()];
    let output = engine(&arguments, Some("package:1 [numa(memory=64GB)] core:16 pu:1"));
    assert!(output.status.success(), "{output:?}");
    let config: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(config["udp"]["sockets"], 4);
}
