//! Tests each thread's capabilities, as reported by the kernel.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::time::{Duration, Instant};

use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::veth::Veth;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use super::{NOBODY, as_root, publish};

// Bits of linux/capability.h.
const CHOWN: u64 = 1 << 0;
const DAC_OVERRIDE: u64 = 1 << 1;
const NET_BIND_SERVICE: u64 = 1 << 10;
const NET_ADMIN: u64 = 1 << 12;
const NET_RAW: u64 = 1 << 13;
const IPC_LOCK: u64 = 1 << 14;
const BPF: u64 = 1 << 39;

/// The default capability set of a container.
const CONTAINER_CAPABILITIES: &str = "-all,+chown,+dac_override,+fsetid,+fowner,+mknod,+net_raw,+setgid,+setuid,+setfcap,+setpcap,+net_bind_service,+sys_chroot,+kill,+audit_write";

/// A thread's capabilities and user ID, and whether it has both `no_new_privs` and a seccomp filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Thread {
    pub capabilities: u64,
    pub uid: u32,
    pub is_confined: bool,
}

/// The engine's threads by name.
pub fn threads(engine: &Engine) -> BTreeMap<String, Thread> {
    let dir = format!("/proc/{}/task", engine.pid().as_raw_nonzero());
    let read = |entry: fs::DirEntry| {
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let value =
            |key: &str| status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()).unwrap();
        let sets = ["CapInh:", "CapPrm:", "CapEff:", "CapAmb:"].map(|set| u64::from_str_radix(value(set), 16).unwrap());
        let thread = Thread {
            capabilities: sets.into_iter().fold(0, |all, set| all | set),
            uid: value("Uid:").parse().unwrap(),
            is_confined: (value("NoNewPrivs:"), value("Seccomp:")) == ("1", "2"),
        };
        Some((value("Name:").to_owned(), thread))
    };
    fs::read_dir(dir).unwrap().flatten().filter_map(read).collect()
}

/// Asserts that the control thread has exactly `capabilities` and the others have none. Polls, because some threads may
/// still be starting.
fn assert_only_control_has(engine: &Engine, uid: u32, capabilities: u64) {
    let expected = |name: &str| {
        let capabilities = if name == "control" { capabilities } else { 0 };
        Thread { capabilities, uid, is_confined: true }
    };
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let found = threads(engine);
        let wrong: Vec<_> = found.iter().filter(|(name, thread)| **thread != expected(name)).collect();
        if wrong.is_empty() && found.contains_key("control") {
            return;
        }
        assert!(Instant::now() < deadline, "{wrong:#x?} of {:?}", found.keys());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn only_the_control_thread_keeps_xdp_capabilities() {
    const TEST: &str = "only_the_control_thread_keeps_xdp_capabilities";
    let Some(link) = Veth::create(TEST) else { return };
    let engine = Setup::default().interface(&link.iface).start();
    assert_only_control_has(&engine, 0, NET_BIND_SERVICE | NET_ADMIN | NET_RAW | IPC_LOCK | BPF);
    assert!(engine.modes().iter().all(|(mode, _)| mode.starts_with("xdp-native")), "{:?}", engine.modes());
    // Pausing makes the control thread access the XDP program's switch and counters.
    engine.set_state("paused");
    engine.set_state("running");
    engine.drain().assert_balanced();
}

#[test]
fn only_the_control_thread_keeps_the_units_capabilities() {
    const TEST: &str = "only_the_control_thread_keeps_the_units_capabilities";
    let unit = include_str!("../../../packaging/eventstream.service");
    let ambient = unit.lines().find_map(|line| line.strip_prefix("AmbientCapabilities=")).unwrap();
    let capability_list = format!("-all,{}", ambient.to_lowercase().replace("cap_", "+").replace(' ', ","));
    let Some(start) = as_root(
        TEST,
        &format!(
            "chown -R nobody \"$dir\"; exec setpriv --reuid nobody --regid nogroup --clear-groups --no-new-privs \
         --inh-caps={capability_list} --ambient-caps={capability_list} --bounding-set={capability_list}"
        ),
    ) else {
        return;
    };
    let engine = Setup::default().wrapped_by(&start).start();
    assert_only_control_has(&engine, NOBODY, NET_ADMIN | NET_BIND_SERVICE);
    engine.drain().assert_balanced();
}

#[test]
fn in_a_container_a_reload_still_adds_a_port_below_1024() {
    const TEST: &str = "in_a_container_a_reload_still_adds_a_port_below_1024";
    let Some(start) = as_root(
        TEST,
        &format!(
            "exec unshare --net --mount --uts --ipc sh -c 'ip link set lo up; exec setpriv --inh-caps=-all --bounding-set={CONTAINER_CAPABILITIES} \"$@\"' sh"
        ),
    ) else {
        return;
    };
    let engine = Setup::default().wrapped_by(&start).start();
    assert_only_control_has(&engine, 0, NET_BIND_SERVICE);
    engine.rewrite_config("topics: []\ninputs: [{udp_port: 514, format: datagram, topic: syslog}]\n");
    engine.ask(&["reload"]);
    let inputs = engine.status()["ledger"]["inputs"].clone();
    assert_eq!(inputs.as_array().map(Vec::len), Some(1), "{inputs}");
    engine.drain().assert_balanced();
}

#[test]
fn the_log_thread_keeps_access_to_another_users_files() {
    const TEST: &str = "the_log_thread_keeps_access_to_another_users_files";
    if as_root(TEST, "").is_none() {
        return;
    }
    let dir = DataDir::new();
    fs::create_dir(dir.path()).unwrap();
    chown(dir.path(), Some(NOBODY), None).unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
    // Each segment is a new file.
    let engine = Setup::default().config(&dir.storage("segment_bytes: 4194304")).start();
    let found = threads(&engine);
    assert_eq!(found["log"].capabilities, CHOWN | DAC_OVERRIDE, "{found:#x?}");
    assert!(found.iter().all(|(name, thread)| !name.starts_with("data") || thread.capabilities == 0), "{found:#x?}");
    publish(&engine, 200, 60_000);
    engine.drain().assert_balanced();
    let segments: Vec<_> = fs::read_dir(dir.path().join("log/default")).unwrap().flatten().collect();
    assert!(segments.len() > 2, "{segments:?}");
    assert!(
        segments.iter().all(|file| file.metadata().unwrap().uid() == NOBODY),
        "the segments belong to the directory's owner"
    );
}

#[test]
fn failing_to_drop_privileges_is_logged_and_not_fatal() {
    // The engine inherits the seccomp filter of the thread that spawns it.
    let run = || {
        let refused = [(libc::SYS_seccomp, Vec::new())].into_iter().collect();
        let (otherwise, then) = (SeccompAction::Allow, SeccompAction::Errno(libc::EPERM as u32));
        let filter = SeccompFilter::new(refused, otherwise, then, std::env::consts::ARCH.try_into().unwrap()).unwrap();
        let filter: BpfProgram = filter.try_into().unwrap();
        seccompiler::apply_filter(&filter).unwrap();
        let engine = Setup::default().start();
        let reported =
            engine.wait_for_log("the kernel did not allow the process to drop some privileges", WAIT_TIMEOUT);
        assert!(reported.is_some(), "{:#?}", engine.log());
        let ended = engine.drain();
        ended.assert_balanced();
        assert_eq!(ended.log.iter().filter(|line| line.contains("did not allow")).count(), 1, "{:#?}", ended.log);
    };
    std::thread::spawn(run).join().unwrap();
}
