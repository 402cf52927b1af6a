//! A source gets its rate and its burst, to all ports together, and what is above it has a counter.

use std::time::{Duration, Instant};

use eventstream::frame::Priority;
use eventstream_tests::client::{PATIENCE, event};
use eventstream_tests::engine_process::count;

use super::{INPUT, SENDER, Way, ip, over_each_way, sender, start, taken_in};

const RATE: u64 = 1_000;
const BURST: u64 = 100;
/// Sending these takes at least 200 ms, also when a stall has used up the sender's half second.
const DATAGRAMS_MIN: u64 = 6_000;

#[test]
fn a_source_gets_its_rate_and_another_is_not_touched() {
    const TEST: &str = "a_source_gets_its_rate_and_another_is_not_touched";
    over_each_way(TEST, 1, |way, link| {
        link.at_sender(|| ip(&format!("addr add 198.18.0.70/24 dev {SENDER}")).unwrap());
        let config = format!(
            "udp: {{rate_per_source: {RATE}, burst_per_source: {BURST}}}\n\
             inputs: [{{udp_port: {INPUT}, format: datagram, topic: input}}]\n"
        );
        let Some(engine) = start(TEST, way, &config) else { return };
        let frame = event(Priority::High, "frame", b"payload");
        let [fast, fast_input, slow] =
            [("198.18.0.2", engine.udp_port()), ("198.18.0.2", INPUT), ("198.18.0.70", INPUT)]
                .map(|(address, port)| sender(link, address, port));
        let start = Instant::now();
        let mut sent = 0;
        while start.elapsed() < Duration::from_millis(500) || sent < DATAGRAMS_MIN {
            fast.send(&frame).unwrap();
            fast_input.send(&frame).unwrap();
            sent += 2;
            std::thread::sleep(Duration::from_micros(20));
        }
        let lasted = start.elapsed();
        for _ in 0..BURST {
            slow.send(b"within the burst").unwrap();
        }
        // A drain refuses datagrams that are still on the link.
        let paths = match way {
            Way::Xdp => ["/datagrams/steered", "/datagrams/source_over_rate"],
            Way::Socket => ["/datagrams/socket_received", "/datagrams/socket_source_over_rate"],
        };
        engine.wait_until("all datagrams", |report| count(report, paths[0]) + count(report, paths[1]) >= sent + BURST);
        // The control thread names senders at its next look, and a drain does not wait for that.
        assert!(engine.heard("sends more than udp.rate_per_source", PATIENCE).is_some(), "{:#?}", engine.log());
        let ended = engine.drain();
        ended.assert_balanced();
        let [taken, refused, over_rate] = taken_in(way, &ended);
        let datagrams = &ended.report["ledger"]["datagrams"];
        assert_eq!((taken + over_rate, refused), (sent + BURST, 0), "as many as were sent: {datagrams:#}");
        let most = 2 * BURST + 1 + lasted.as_millis() as u64 * RATE / 1_000;
        // A sender that is held up for longer than its burst lasts could have sent more; one that is never held up gets it all.
        assert!((2 * BURST + RATE / 10..=most).contains(&taken), "{taken} of at most {most} in {lasted:?}");
        let named = ended.log.iter().any(|line| line.contains("198.18.0.2") && line.contains("udp.rate_per_source"));
        assert!(named, "{:#?}", ended.log);
        if way == Way::Xdp {
            assert_eq!(taken_in(Way::Socket, &ended), [0; 3], "{datagrams:#}");
        }
    });
}
