//! Tests the engine's use of host resources: NUMA nodes, huge pages and capabilities.

use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup};
use serde_json::Value;

use super::wire::Wire;
use super::{assert_all_steered, finish, modes};

/// Returns the pools of the four queues from a status report.
fn umems(status: &Value) -> Vec<&Value> {
    let pools = status["memory"].as_array().unwrap();
    let umems: Vec<&Value> = pools.iter().filter(|pool| pool["owner"].as_str().unwrap().starts_with("xdp-")).collect();
    assert_eq!(umems.len(), 4, "{status:#}");
    umems
}

/// CPUs 2 and 3 and the second NIC are on node 1.
#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn memory_and_threads_are_on_the_nics_node() {
    let _wire = Wire::to("nic1");
    let engine = Setup::default().interface("nic1").start();
    let status = engine.status();
    for umem in umems(&status) {
        assert!(umem["node"] == 1 && umem["pages"].get("0").is_none(), "a UMEM on the wrong NUMA node: {umem:#}");
    }
    let far = |runner: &&Value| {
        runner["agents"].to_string().contains("xdp-") && !matches!(runner["cpu"].as_u64(), Some(2 | 3))
    };
    let runners = status["runners"].as_array().unwrap();
    assert_eq!(runners.iter().find(far), None, "a thread on the wrong NUMA node");
    finish(engine);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn a_thread_on_another_node_is_reported() {
    let _wire = Wire::to("nic1");
    let layout = "layout: {mode: explicit, runners: [{name: rx, cpu: 0, agents: ['xdp-*']}, {name: rest, cpu: 3, agents: ['*']}]}\n";
    let engine = Setup::default().interface("nic1").config(layout).start();
    let shown = engine.ask(&["topology", "--iface", "nic1"]);
    assert!(
        shown.contains("note: rx on CPU 0 (NUMA node 0) reads a UMEM on node 1; remote memory access is slower"),
        "{shown}"
    );
    finish(engine);
}

/// Starts an engine in a separate cgroup with the given limit, as in a container.
fn limited(file: &str, value: &str) -> Engine {
    let controller = file.split('.').next().unwrap();
    let script = format!(
        "cd /sys/fs/cgroup && echo +{controller} > cgroup.subtree_control && mkdir -p limited-{controller} && \
         echo {value} > limited-{controller}/{file} && echo $$ > limited-{controller}/cgroup.procs && exec \"$@\""
    );
    let xdp = if controller == "memory" { "xdp: {}\n" } else { "" };
    Setup::default().interface("nic1").config(xdp).wrapped_by(&["sh", "-c", &script, "sh"]).start()
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn memory_that_a_control_group_keeps_off_the_nics_node_is_reported() {
    let wire = Wire::to("nic1");
    let engine = limited("cpuset.mems", "0");
    for umem in umems(&engine.status()) {
        assert!(umem["pages"].get("1").is_none(), "{umem:#}");
    }
    wire.send(&engine, 1_000);
    assert_all_steered(engine, 1_000);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn default_buffers_shrink_to_fit_a_memory_limit() {
    let wire = Wire::to("nic1");
    let engine = limited("memory.max", "128M");
    assert!(engine.wait_for_log("memory limit is 128 MiB", WAIT_TIMEOUT).is_some());
    wire.send(&engine, 1_000);
    assert_all_steered(engine, 1_000);
}

#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn huge_pages_that_a_control_group_forbids_are_replaced_by_small_ones() {
    let wire = Wire::to("nic1");
    let engine = Setup::default().interface("nic1").start();
    assert!(umems(&engine.status()).iter().all(|umem| umem["huge_pages"] == true), "{:#}", engine.status()["memory"]);
    finish(engine);
    let engine = limited("hugetlb.2MB.max", "0");
    assert!(umems(&engine.status()).iter().all(|umem| umem["huge_pages"] == false));
    assert!(engine.wait_for_log("hugetlb limit prevents the use of huge pages", WAIT_TIMEOUT).is_some());
    assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4]);
    wire.send(&engine, 1_000);
    assert_all_steered(engine, 1_000);
}

/// Runs as an unprivileged user with only the capabilities that the manual lists.
#[test]
#[ignore = "runs in the emulated machine: cargo xtask vm"]
fn an_ordinary_user_with_capabilities_gets_zero_copy() {
    let wire = Wire::to("nic1");
    let caps = "-all,+net_admin,+net_raw,+bpf,+perfmon,+ipc_lock";
    // The control socket and the report are in the configuration's directory. Use the full path, because BusyBox's
    // setpriv lacks some options.
    let script = format!(
        "chown 65534 \"${{4%/*}}\"; exec /usr/sbin/setpriv --reuid 65534 --regid 65534 --clear-groups --bounding-set={caps} \
         --inh-caps={caps} --ambient-caps={caps} -- \"$@\""
    );
    let engine = Setup::default().interface("nic1").wrapped_by(&["sh", "-c", &script, "sh"]).start();
    assert_eq!(modes(&engine), ["xdp-native-zerocopy"; 4], "{:?}", engine.modes());
    wire.send(&engine, 1_000);
    assert_all_steered(engine, 1_000);
}
