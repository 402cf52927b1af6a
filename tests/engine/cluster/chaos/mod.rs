//! Injects random faults into a cluster of real processes, under mixed traffic from the official clients.
//!
//! A seed selects the faults, the affected nodes and the durations. The tests run in real time, so reproducing a
//! failure may take several runs. `CHAOS_SEED` sets the first seed, `CHAOS_SEEDS` the number of seeds, and
//! `CHAOS_ROUNDS` the number of fault rounds per seed.

mod clients;
mod history;
mod hosts;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use eventstream_client::{Delivery, Subscriber};
use eventstream_support::testbed::in_namespace;
use eventstream_support::testbed::network::Network;
use eventstream_support::{Error, wait};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::{chosen, skipped};

use self::clients::{Clients, RECORD_SENDER};
use self::history::{History, Records};
use self::hosts::{CLIENT_PORT, Fault, Host, NODES};
use super::nodes::outcome;

const FAULTS: [Fault; 5] = [Fault::Kill, Fault::Freeze, Fault::Cut, Fault::FullDisk, Fault::BitFlip];
/// Deduplication windows, in milliseconds. Odd seeds use the short window, so that some outages last longer than the
/// window.
const WINDOWS_MS: [u64; 2] = [600_000, 2_000];
/// Maximum time for the cluster and its clients to recover from the last fault.
const RECOVERY_TIMEOUT: Duration = WAIT_TIMEOUT.saturating_mul(2);

#[test]
fn promises_hold_under_random_faults() {
    let first = chosen("CHAOS_SEED", 0);
    for seed in first..first + chosen("CHAOS_SEEDS", 1) {
        let history = match run(seed, chosen("CHAOS_ROUNDS", FAULTS.len() as u64), "payload") {
            Ok(history) => history,
            Err(reason) => return skipped("promises_hold_under_random_faults", &reason),
        };
        history.assert_violations_are_detected();
        println!("seed {seed}: {} logged, {} acknowledged", history.streams[0].len(), history.acknowledged.len());
    }
}

#[test]
fn a_node_that_does_not_deduplicate_is_detected() {
    match run(0, 0, "null") {
        Ok(history) => {
            let found = history.violations();
            assert!(found.len() == 1 && found[0].contains("logged twice: feed/"), "{found:?}");
        }
        Err(reason) => skipped("a_node_that_does_not_deduplicate_is_detected", &reason),
    }
}

/// Runs the chaos test with one seed. `first_feed_id` is the `id` setting of the first node's feed input. If this
/// machine cannot run the test, returns the reason.
fn run(seed: u64, rounds: u64, first_feed_id: &str) -> Result<History, String> {
    let network = match Network::create(NODES + 1) {
        Err(Error::NotPermitted(reason)) => return Err(reason),
        network => network.unwrap(),
    };
    let window_ms = WINDOWS_MS[seed as usize % 2];
    let start = |index| Host::start(&network, index, window_ms, if index == 0 { first_feed_id } else { "payload" });
    let mut hosts = (0..NODES).map(start).collect::<Result<Vec<Host>, _>>()?;
    let mut random = fastrand::Rng::with_seed(seed);
    let on_client_host = || {
        wait_for_command(&hosts, "health");
        let mut clients = Clients::start(&mut random);
        let has_read = || clients.history().readers.values().all(|records| records.len() > 200);
        assert!(wait_for(has_read), "no traffic: {:?}", clients.history().errors);
        inject_faults(&mut hosts, &network, rounds, &mut random);
        clients.stop_sending();
        assert!(
            wait_for(|| clients.have_finished_sending()),
            "seed {seed}: acks are missing: {:?}",
            clients.history().errors
        );
        let mut history = collect(&hosts, &clients);
        // Publishers resend after an outage, and a resend after the window is a new event.
        history.deduplicated = if window_ms == WINDOWS_MS[0] { vec!["feed", "rust", "python"] } else { vec!["feed"] };
        history.deduplicated.extend([RECORD_SENDER, "line"]);
        drop(clients);
        // Checked here, so that a failure prints the nodes' logs.
        assert!(
            first_feed_id != "payload" || history.violations().is_empty(),
            "CHAOS_SEED={seed}: {:#?}",
            history.violations()
        );
        hosts.drain(..).for_each(Host::drain);
        history
    };
    Ok(in_namespace(network.namespace(NODES), on_client_host).unwrap())
}

/// Injects one fault per round, cycling through all kinds. Some rounds add a fault on a second node, which breaks the
/// quorum.
fn inject_faults(hosts: &mut [Host], network: &Network, rounds: u64, random: &mut fastrand::Rng) {
    let mut kinds = FAULTS;
    random.shuffle(&mut kinds);
    // All bits flip on one node, so that its peers always have intact copies.
    let corrupted = random.usize(..NODES);
    for first in kinds.into_iter().cycle().take(rounds as usize) {
        let node = if first == Fault::BitFlip { corrupted } else { random.usize(..NODES) };
        let mut faults = vec![(node, first)];
        if random.u8(..3) == 0 {
            faults.push(((node + random.usize(1..NODES)) % NODES, FAULTS[random.usize(..FAULTS.len() - 1)]));
        }
        let (duration, pause) = (random.u64(300..3_500), random.u64(..1_000));
        println!("{faults:?} for {duration} ms");
        faults.iter().for_each(|&(node, fault)| hosts[node].inject(fault, network, random));
        sleep(Duration::from_millis(duration));
        faults.iter().for_each(|&(node, fault)| hosts[node].heal(fault, network));
        sleep(Duration::from_millis(pause));
    }
}

/// Waits until the stream no longer grows and the subscribers have reached its end, then reads it from every node.
fn collect(hosts: &[Host], clients: &Clients) -> History {
    wait_for_command(hosts, "verify");
    let mut history = History::default();
    wait_for(|| {
        let statuses: Vec<_> = hosts.iter().map(|host| host.engine().status()).collect();
        let end = statuses.iter().filter_map(|status| status["cluster"]["next_offset"].as_u64()).max().unwrap();
        history = clients.history().clone();
        history.streams = (0..NODES).map(|node| read_stream(node, end)).collect();
        let consumed: BTreeSet<u64> = history.group.iter().map(|(offset, _)| *offset).collect();
        let counts = history.readers.values().map(Vec::len).chain([consumed.len()]);
        let is_idle = statuses.iter().all(|status| status["ledger"]["balanced"] == true);
        !history.errors.is_empty() || (is_idle && counts.into_iter().all(|count| count as u64 == end))
    });
    history
}

fn read_stream(node: usize, end: u64) -> Records {
    let mut subscriber =
        Subscriber::new(&clients::address(node, CLIENT_PORT).to_string(), clients::from_start()).unwrap();
    let next = |_| match subscriber.next_within(WAIT_TIMEOUT) {
        Ok(Some(Delivery::Event(event))) => clients::record(&event),
        other => panic!("reading {end} events from node {}: {other:?}", node + 1),
    };
    (0..end).map(next).collect()
}

/// Repeats an `eventstream cluster` command until it succeeds.
fn wait_for_command(hosts: &[Host], command: &str) {
    let mut text = String::new();
    let succeeds = || {
        let code;
        (code, text) = outcome(hosts[0].engine().command(&["cluster", command]));
        code == Some(0)
    };
    assert!(wait_for(succeeds), "cluster {command}: {text}");
}

/// Polls `is_done`. Returns false if it is still false after [`RECOVERY_TIMEOUT`].
fn wait_for(is_done: impl FnMut() -> bool) -> bool {
    wait::until(RECOVERY_TIMEOUT, 200, is_done)
}
