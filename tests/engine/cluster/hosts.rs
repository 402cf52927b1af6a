//! Runs `cargo xtask cluster`, which partitions, kills and freezes hosts in separate network namespaces.

use eventstream_support::Error;
use eventstream_support::testbed::network::Network;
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
