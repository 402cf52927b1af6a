//! Runs `cargo xtask cluster`, which partitions, kills and freezes hosts in separate network namespaces.

use eventstream_support::Error;
use eventstream_support::testbed::network::Network;
use eventstream_tests::{binaries, skipped};

#[test]
fn hosts_that_are_cut_off_killed_or_hang_cost_no_event() {
    if let Err(Error::NotPermitted(reason)) = Network::create(1) {
        return skipped("hosts_that_are_cut_off_killed_or_hang_cost_no_event", &reason);
    }
    // Two nodes are down at once for a while, so the quorum is lost.
    let output = binaries::xtask().args(["cluster", "--faults", "c1,c1,k2,p3,k2,p3"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}
