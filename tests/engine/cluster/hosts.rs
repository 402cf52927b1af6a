//! Runs clusters whose hosts are separate network namespaces.

use eventstream_support::Error;
use eventstream_support::process::{capture, tool};
use eventstream_support::testbed::network::{Network, address};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, finding};
use eventstream_tests::{binaries, skipped};

#[test]
fn partitioned_killed_or_frozen_hosts_lose_no_events() {
    if let Err(Error::NotPermitted(reason)) = Network::create(1) {
        return skipped("partitioned_killed_or_frozen_hosts_lose_no_events", &reason);
    }
    // Two nodes are down at once for a while, so the quorum is lost.
    let output = binaries::xtask().args(["cluster", "--faults", "c1,c1,k2,p3,k2,p3"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
fn without_tls_a_host_is_served_once_it_is_a_member() {
    let network = match Network::create(2) {
        Err(Error::NotPermitted(reason)) => {
            return skipped("without_tls_a_host_is_served_once_it_is_a_member", &reason);
        }
        network => network.unwrap(),
    };
    // The kernel would connect from the host's first address, so the node must choose this one itself.
    let second = address(100);
    let arguments = ["-netns", network.namespace(1), "address", "add", &format!("{second}/24"), "dev", "eth0"];
    capture(tool("ip").args(arguments)).unwrap();
    let nodes = [format!("{{id: 1, address: '{}:7400'}}", address(0)), format!("{{id: 2, address: '{second}:7400'}}")];
    let dirs = [DataDir::new(), DataDir::new()];
    let [member, newcomer] = [0, 1].map(|host| {
        let keys = format!("node: {}, election_timeout_ms: 300, nodes: [{}]", host + 1, nodes[..=host].join(", "));
        let setup = Setup::default().wrapped_by(&["ip", "netns", "exec", network.namespace(host)]);
        setup.config(&format!("{}cluster: {{topics: [a], {keys}}}\n", dirs[host].storage(""))).start()
    });
    for (engine, condition) in [(&member, "cluster_refusing"), (&newcomer, "cluster_waiting")] {
        engine.wait_until(condition, |it| finding(it, condition).is_some_and(|text| text.contains("cluster add")));
    }
    member.wait_until("a leader", |report| report["cluster"]["leader"] == 1);
    member.ask(&["cluster", "add", "2", &format!("{second}:7400")]);
    newcomer.wait_until("the leader's id", |report| report["cluster"]["leader"] == 1);
    member.wait_until("no refusal", |report| finding(report, "cluster_refusing").is_none());
}
