//! Leader failover, with little disruption to senders on the other nodes.
//!
//! To measure it with a release build, run:
//!
//! `EVENTSTREAM_TEST_PROGRAMS=$PWD/target/release CLUSTER_EVENTS=10000000 CLUSTER_KILLS=40 cargo test --package
//! eventstream-tests --test engine failovers -- --nocapture`

use std::io::Write as _;
use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_tests::acks::{Reader, frame_with_ack};
use eventstream_tests::chosen;
use eventstream_tests::client::connect;
use eventstream_tests::publisher::payload_of;

use super::nodes::{Cluster, ELECTION_TIMEOUT, LONG_WINDOW};
use super::senders::Senders;

/// Kills the leader and returns the time until a sender on another node receives its next ack.
fn fail_over(cluster: &mut Cluster, probe: u64) -> Duration {
    let leader = cluster.leader();
    let mut sender = connect(cluster.engine((leader + 1) % 3).tcp_port());
    let mut reader = Reader::new(&sender);
    let mut ask = |id| {
        sender
            .write_all(&frame_with_ack(Priority::Medium, Some(id), "orders/a", &payload_of(id)))
            .expect("the engine runs");
        reader.read(1);
    };
    ask(probe);
    cluster.kill(leader);
    let killed = Instant::now();
    ask(probe + 1);
    let time = killed.elapsed();
    cluster.start(leader);
    time
}

/// All senders send the same events, and resend unacknowledged ones through any available node.
#[test]
fn acknowledged_events_survive_leader_failures() {
    let (events, kills) = (chosen("CLUSTER_EVENTS", 60_000), chosen("CLUSTER_KILLS", 5));
    let mut cluster = Cluster::with(3, LONG_WINDOW);
    let began = Instant::now();
    let senders = Senders::start((0..3).map(|node| cluster.engine(node).tcp_port()).collect(), events);
    let mut times = Vec::new();
    // Each probe sends two events of its own.
    let probes = 0..2 * kills;
    for kill in 0..kills {
        // Spread the kills over the run, and let each killed node catch up before the next kill.
        let due = events * kill / kills;
        senders.wait_for(due as usize);
        times.push(fail_over(&mut cluster, (2 << 32) + 2 * kill));
        cluster.wait_until_caught_up();
    }
    let mut sent = senders.wait();
    let seconds = began.elapsed().as_secs_f64();
    sent.extend(probes.map(|probe| (2 << 32) + probe));
    cluster.wait_for_all(&sent);
    let stream = cluster.read(0);
    stream.assert_each_once(sent);
    (1..3).for_each(|node| assert_eq!(cluster.read(node), stream));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());

    times.sort_unstable();
    let timeouts = |time: Duration| time.as_secs_f64() / ELECTION_TIMEOUT.as_secs_f64();
    println!(
        "{events} events from each of three senders in {seconds:.0} s, {kills} leaders killed. Next ack after \
         {:.1} election timeouts (median), {:.1} (worst)",
        timeouts(times[times.len() / 2]),
        timeouts(times[times.len() - 1]),
    );
}
