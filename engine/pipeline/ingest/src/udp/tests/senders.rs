//! Tests of the sender limits with real sockets.

use std::time::{Duration, Instant, SystemTime};

use eventstream_config::Config;

use super::*;
use crate::senders::SenderRules;

/// Returns a backend with the sender limits from the given `udp` configuration.
fn limited_bench(setup: &Setup, udp: &str) -> Bench {
    let config = Config::parse(&format!("udp: {{{udp}}}"), "test").unwrap();
    let mut bench = bench(setup);
    let socket = UdpSocket::bind(&options(setup)).unwrap();
    let gate = SenderRules::new(&config).gate(None);
    bench.backend = UdpBackend::new(socket, UdpOptions::default()).with_gate(gate);
    bench
}

#[test]
fn only_allowed_networks_are_accepted() {
    for (allow, accepted) in [("[127.0.0.0/8]", [1, 0]), ("['::1']", [0, 1]), ("['::/0', 127.0.0.1]", [1, 1])] {
        let mut bench = limited_bench(&PLAIN, &format!("allow: {allow}"));
        if let Some(reason) = bench.backend.socket.without_ipv6() {
            eprintln!("no IPv6 on this host ({reason}): not tested");
            return;
        }
        for (address, accepted) in ["127.0.0.1", "::1"].into_iter().zip(accepted) {
            let before = [bench.received(), bench.count(Counter::DATAGRAMS_SOCKET_SOURCE_REFUSED)];
            send_each(&bench.sender(address), 0..100, frame);
            assert_eq!(bench.all_numbers().len(), 100 * accepted, "{address} with {allow}");
            let after = [bench.received(), bench.count(Counter::DATAGRAMS_SOCKET_SOURCE_REFUSED)];
            assert_eq!(
                [after[0] - before[0], after[1] - before[1]],
                [accepted, 1 - accepted].map(|count| 100 * count as u64)
            );
        }
        assert_eq!(bench.dropped(), 0, "refused datagrams must not count as kernel drops");
        bench.intake.pool.reclaim();
        assert_eq!(bench.intake.pool.free() + bench.backend.slots.len(), PLAIN.slots);
    }
}

#[test]
fn datagrams_above_the_rate_limit_are_dropped() {
    let mut bench = limited_bench(&Setup { gro: Gro::On, ..PLAIN }, "rate_per_source: 1, burst_per_source: 30");
    let sender = bench.sender("127.0.0.1");
    send_in_segments(&sender, frame(0).len() as u16).unwrap();
    sender.send(&datagram(0..20)).unwrap();
    sender.send(&datagram(20..40)).unwrap();
    assert_eq!(bench.all_numbers(), (0..30).collect::<Vec<_>>(), "a coalesced message is cut at the rate limit");
    sender.send(&frame(40)).unwrap();
    assert_eq!(bench.all_numbers().len(), 0);
    assert_eq!((bench.received(), bench.count(Counter::DATAGRAMS_SOCKET_SOURCE_OVER_RATE)), (30, 11));
    if bench.backend.socket.without_ipv6().is_none() {
        bench.sender("::1").send(&frame(50)).unwrap();
        assert_eq!(bench.all_numbers(), [50], "another source");
    }
}

const PAUSE: Duration = Duration::from_millis(10);

/// Waits for receive timestamps to take effect. The kernel enables them after a delay, and reports the time of the read
/// until then.
fn wait_for_stamps(bench: &mut Bench, sender: &std::net::UdpSocket) {
    let start = Instant::now();
    loop {
        sender.send(&frame(0)).unwrap();
        std::thread::sleep(PAUSE);
        let read_at = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_nanos() as u64;
        assert_eq!(bench.step(false), 1);
        bench.numbers();
        if bench.backend.messages.arrived_ns(0).unwrap() < read_at {
            return;
        }
        assert!(start.elapsed() < Duration::from_secs(20), "the kernel does not timestamp datagrams");
    }
}

/// A source within its rate limit must not be refused when the reader stalls for longer than the burst window.
#[test]
fn a_stalled_reader_does_not_trigger_the_rate_limit() {
    let mut bench = limited_bench(&PLAIN, "rate_per_source: 200, burst_per_source: 2");
    let sender = bench.sender("127.0.0.1");
    wait_for_stamps(&mut bench, &sender);
    let before = bench.count(Counter::DATAGRAMS_SOCKET_SOURCE_OVER_RATE);
    for number in 0..20 {
        sender.send(&frame(number)).unwrap();
        std::thread::sleep(PAUSE);
    }
    assert_eq!(bench.all_numbers(), (0..20).collect::<Vec<_>>());
    assert_eq!(bench.count(Counter::DATAGRAMS_SOCKET_SOURCE_OVER_RATE), before);
}
