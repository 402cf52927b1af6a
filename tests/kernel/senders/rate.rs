//! Tests that a source is limited to its rate and burst across all ports, and that the excess is counted.

use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::count;

use super::{INPUT, ReceivePath, SENDER, for_each_path, ingest_counts, ip, sender, start};

const RATE: u64 = 1_000;
const BURST: u64 = 100;
/// Minimum number of datagrams to send, even if a stall uses up the normal 500 ms of sending time. Sending this many
/// takes at least 200 ms.
const DATAGRAMS_MIN: u64 = 6_000;

#[test]
fn the_rate_limit_affects_only_the_fast_source() {
    const TEST: &str = "the_rate_limit_affects_only_the_fast_source";
    for_each_path(TEST, 1, |path, link| {
        link.at_sender(|| ip(&format!("addr add 198.18.0.70/24 dev {SENDER}")).unwrap());
        let config = format!(
            "udp: {{allow: all, rate_per_source: {RATE}, burst_per_source: {BURST}}}\n\
             inputs: [{{udp_port: {INPUT}, format: datagram, topic: input}}]\n"
        );
        let Some(engine) = start(TEST, path, &config) else { return };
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
        let paths = match path {
            ReceivePath::Xdp => ["/datagrams/steered", "/datagrams/source_over_rate"],
            ReceivePath::Socket => ["/datagrams/socket_received", "/datagrams/socket_source_over_rate"],
        };
        engine.wait_until("all datagrams", |report| count(report, paths[0]) + count(report, paths[1]) >= sent + BURST);
        // The control thread logs refused senders at its next poll, and a drain does not wait for that.
        assert!(
            engine.wait_for_log("exceeds its rate limit (udp.rate_per_source)", WAIT_TIMEOUT).is_some(),
            "{:#?}",
            engine.log()
        );
        let ended = engine.drain();
        ended.assert_balanced();
        let [taken, refused, over_rate] = ingest_counts(path, &ended);
        let datagrams = &ended.report["ledger"]["datagrams"];
        assert_eq!(
            (taken + over_rate, refused),
            (sent + BURST, 0),
            "every datagram sent must be counted: {datagrams:#}"
        );
        let most = 2 * BURST + 1 + lasted.as_millis() as u64 * RATE / 1_000;
        // A sender that stalls for longer than its burst window loses some allowance, so only the upper bound is tight.
        assert!((2 * BURST + RATE / 10..=most).contains(&taken), "{taken} of at most {most} in {lasted:?}");
        let named = ended.log.iter().any(|line| line.contains("198.18.0.2") && line.contains("udp.rate_per_source"));
        assert!(named, "{:#?}", ended.log);
        if path == ReceivePath::Xdp {
            assert_eq!(ingest_counts(ReceivePath::Socket, &ended), [0; 3], "{datagrams:#}");
        }
    });
}
