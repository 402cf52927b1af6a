//! Tests the operations that require the control thread to keep its capabilities after startup.

use std::fs;
use std::process::Command;

use eventstream_support::process::capture;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::skipped;
use eventstream_tests::veth::Veth;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde_json::Value;

/// Returns the interface's NAPI threads and their CPU affinities.
fn napi_threads(interface: &str) -> Vec<(Pid, CpuSet)> {
    let prefix = format!("napi/{interface}-");
    let cpus = |process: fs::DirEntry| {
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?;
        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        name.starts_with(&prefix).then(|| Some((pid, sched_getaffinity(Some(pid)).ok()?)))?
    };
    fs::read_dir("/proc").unwrap().flatten().filter_map(cpus).collect()
}

#[test]
fn an_interface_that_returns_gets_napi_threads_and_is_given_back() {
    const TEST: &str = "an_interface_that_returns_gets_napi_threads_and_is_given_back";
    let Some(link) = Veth::create(TEST) else { return };
    let switch = format!("/sys/class/net/{}/threaded", link.iface);
    if fs::OpenOptions::new().write(true).open(&switch).is_err() {
        return skipped(TEST, "sysfs cannot be written here");
    }
    let is_threaded = || fs::read_to_string(&switch).unwrap().trim() == "1";
    let engine = Setup::default().interface(&link.iface).config("layout: {napi_cpus: [0]}\n").start();
    assert!(is_threaded());
    let ip = |arguments: &[&str]| capture(Command::new("ip").args(arguments)).unwrap();
    ip(&["link", "set", &link.iface, "netns", &link.namespace]);
    assert!(engine.wait_for_log("the interface has disappeared", WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
    ip(&["-netns", &link.namespace, "link", "set", &link.iface, "netns", &std::process::id().to_string()]);
    ip(&["link", "set", &link.iface, "up"]);
    let is_in_place = |report: &Value| {
        let queues = report["queues"].as_array().expect("a list of queues");
        let threads = napi_threads(&link.iface);
        // The interface has new NAPI threads, which are unpinned until the engine pins them.
        let are_pinned = threads.len() == 2 && threads.iter().all(|(_, cpus)| cpus.count() == 1 && cpus.is_set(0));
        queues.iter().all(|queue| queue["mode"] == "xdp-native-copy") && are_pinned
    };
    engine.wait_until("steering, and threads on their CPU", is_in_place);
    // Reset the affinity, as a new NAPI thread does when it first runs.
    let anywhere = sched_getaffinity(None).unwrap();
    napi_threads(&link.iface).iter().for_each(|(pid, _)| sched_setaffinity(Some(*pid), &anywhere).unwrap());
    engine.wait_until("threads that were moved, on their CPU", is_in_place);
    ["down", "up"].into_iter().for_each(|state| drop(ip(&["link", "set", &link.iface, state])));
    engine.wait_until("threads of a link that was down, on their CPU", is_in_place);
    let ended = engine.drain();
    ended.assert_balanced();
    assert!(!is_threaded(), "{:#?}", ended.log);
}
