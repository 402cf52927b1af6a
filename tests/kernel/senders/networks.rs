//! Tests that each port accepts only its allowed networks, including after a reload and for fragmented datagrams.

use std::net::UdpSocket;

use eventstream_core::frame::Priority;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::{Engine, count};

use super::{INPUT, ReceivePath, SENDER, for_each_path, ingest_counts, ip, sender, start};

/// Number of datagrams per round from each address to each port.
const COUNT: u64 = 50;
const ADDRESSES: [&str; 4] = ["198.18.0.2", "198.18.0.70", "fd00::2", "fd00::70"];
/// Two allow lists. `LOW` contains the first address of each family, and `HIGH` the second. Both include loopback,
/// which is needed for the probe after a reload.
const LOW: &str = "[198.18.0.0/26, 'fd00::/122', 127.0.0.1]";
const HIGH: &str = "[198.18.0.64/26, 'fd00::70', 127.0.0.1]";

fn config(own: &str, input: &str) -> String {
    format!(
        "udp: {{allow: {own}}}\ninputs: [{{udp_port: {INPUT}, format: datagram, topic: 'from/{{source}}', allow: {input}}}]\n"
    )
}

/// Reloads the configuration and waits until the new allow lists take effect. `wait_for_log` is the number of datagrams
/// expected so far, and is incremented if a probe is sent.
fn reload(engine: &Engine, path: ReceivePath, config: &str, wait_for_log: &mut u64) {
    engine.rewrite_config(config);
    engine.ask(&["reload"]);
    if path == ReceivePath::Xdp {
        return;
    }
    // The UDP agent loads new rules during housekeeping, just before it publishes the counter that includes this probe.
    let probe = event(Priority::High, "probe", b"");
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&probe, ("127.0.0.1", engine.udp_port())).unwrap();
    *wait_for_log += 1;
    engine.wait_until("the probe", |report| count(report, "/datagrams/socket_received") >= *wait_for_log);
}

#[test]
fn each_port_accepts_only_its_allowed_networks() {
    const TEST: &str = "each_port_accepts_only_its_allowed_networks";
    for_each_path(TEST, 1, |path, link| {
        link.at_sender(|| {
            ip(&format!("addr add 198.18.0.70/24 dev {SENDER}")).unwrap();
            ip(&format!("addr add fd00::70/64 dev {SENDER} nodad")).unwrap();
        });
        let Some(engine) = start(TEST, path, &config(LOW, HIGH)) else { return };
        let frame_senders = ADDRESSES.map(|address| sender(link, address, engine.udp_port()));
        let input_senders = ADDRESSES.map(|address| sender(link, address, INPUT));
        let mut wait_for_log = 0;
        let send_all = |bytes: usize, admitted: u64, wait_for_log: &mut u64| {
            let payload = vec![b'x'; bytes];
            let frame = event(Priority::High, "frame", &payload);
            for _ in 0..COUNT {
                frame_senders.iter().for_each(|socket| assert_eq!(socket.send(&frame).unwrap(), frame.len()));
                input_senders.iter().for_each(|socket| assert_eq!(socket.send(&payload).unwrap(), bytes));
            }
            *wait_for_log += admitted * COUNT;
            engine.wait_until(&format!("{wait_for_log} events"), |report| {
                count(report, "/events/accepted") >= *wait_for_log
            });
        };
        send_all(100, 4, &mut wait_for_log);
        // These exceed the MTU and are fragmented, so XDP passes them to the kernel socket.
        send_all(5_000, 4, &mut wait_for_log);
        reload(&engine, path, &config(HIGH, LOW), &mut wait_for_log);
        send_all(100, 4, &mut wait_for_log);
        reload(&engine, path, &config("all", "all"), &mut wait_for_log);
        send_all(100, 8, &mut wait_for_log);
        // The control thread logs refused senders at its next poll, and a drain does not wait for that.
        assert!(engine.wait_for_log("is not allowed on this port", WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
        let events = 20 * COUNT + if path == ReceivePath::Socket { 2 } else { 0 };
        let ended = engine.drain();
        ended.assert_balanced();
        let datagrams = &ended.report["ledger"]["datagrams"];
        let of_sockets = ingest_counts(ReceivePath::Socket, &ended);
        if path == ReceivePath::Xdp {
            assert_eq!(ingest_counts(path, &ended), [16 * COUNT, 8 * COUNT, 0], "{datagrams:#}");
            assert_eq!(of_sockets, [4 * COUNT, 4 * COUNT, 0], "fragments: {datagrams:#}");
        } else {
            assert_eq!(of_sockets, [events, 12 * COUNT, 0], "{datagrams:#}");
        }
        assert_eq!(ended.count("/datagrams/socket_dropped"), 0, "{datagrams:#}");
        assert_eq!((ended.count("/events/accepted"), ended.processed()), (events, events));
        let ports = &ended.report["ledger"]["inputs"][0]["datagrams"]["received"];
        assert_eq!(ports.as_u64(), Some(10 * COUNT));
        let named = |address: &str| {
            let line = |line: &&String| line.contains(address) && line.contains("is not allowed on this port");
            ended.log.iter().find(line).is_some()
        };
        assert!(named("198.18.0.70") || named("198.18.0.2") || named("fd00::"), "{:#?}", ended.log);
    });
}
