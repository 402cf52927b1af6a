//! Each port hears its own networks, also after a reload, and holds fragments to the same rule.

use std::net::UdpSocket;

use eventstream::frame::Priority;
use eventstream_tests::client::{PATIENCE, event};
use eventstream_tests::engine_process::{Engine, count};

use super::{INPUT, SENDER, Way, ip, over_each_way, sender, start, taken_in};

/// Datagrams from each address to each port, in each round.
const COUNT: u64 = 50;
const ADDRESSES: [&str; 4] = ["198.18.0.2", "198.18.0.70", "fd00::2", "fd00::70"];
/// Networks with the first address of each family, and with the second. Both have loopback, for the probe after a reload.
const LOW: &str = "[198.18.0.0/26, 'fd00::/122', 127.0.0.1]";
const HIGH: &str = "[198.18.0.64/26, 'fd00::70', 127.0.0.1]";

fn config(own: &str, input: &str) -> String {
    format!(
        "udp: {{allow: {own}}}\ninputs: [{{udp_port: {INPUT}, format: datagram, topic: 'from/{{source}}', allow: {input}}}]\n"
    )
}

/// Returns when the new networks are in force. `heard` counts the events so far, probes included.
fn reload(engine: &Engine, way: Way, config: &str, heard: &mut u64) {
    engine.rewrite_config(config);
    engine.ask(&["reload"]);
    if way == Way::Xdp {
        return;
    }
    // The agent of the sockets takes new rules in its housekeeping, just before it publishes the counter that shows this probe.
    let probe = event(Priority::High, "probe", b"");
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&probe, ("127.0.0.1", engine.udp_port())).unwrap();
    *heard += 1;
    engine.wait_until("the probe", |report| count(report, "/datagrams/socket_received") >= *heard);
}

#[test]
fn each_port_hears_its_own_networks() {
    const TEST: &str = "each_port_hears_its_own_networks";
    over_each_way(TEST, 1, |way, link| {
        link.at_sender(|| {
            ip(&format!("addr add 198.18.0.70/24 dev {SENDER}")).unwrap();
            ip(&format!("addr add fd00::70/64 dev {SENDER} nodad")).unwrap();
        });
        let Some(engine) = start(TEST, way, &config(LOW, HIGH)) else { return };
        let frame_senders = ADDRESSES.map(|address| sender(link, address, engine.udp_port()));
        let input_senders = ADDRESSES.map(|address| sender(link, address, INPUT));
        let mut heard = 0;
        let send_all = |bytes: usize, admitted: u64, heard: &mut u64| {
            let payload = vec![b'x'; bytes];
            let frame = event(Priority::High, "frame", &payload);
            for _ in 0..COUNT {
                frame_senders.iter().for_each(|socket| assert_eq!(socket.send(&frame).unwrap(), frame.len()));
                input_senders.iter().for_each(|socket| assert_eq!(socket.send(&payload).unwrap(), bytes));
            }
            *heard += admitted * COUNT;
            engine.wait_until(&format!("{heard} events"), |report| count(report, "/events/accepted") >= *heard);
        };
        send_all(100, 4, &mut heard);
        // Longer than the MTU: fragments, which XDP leaves to the kernel's socket.
        send_all(5_000, 4, &mut heard);
        reload(&engine, way, &config(HIGH, LOW), &mut heard);
        send_all(100, 4, &mut heard);
        reload(&engine, way, &config("all", "all"), &mut heard);
        send_all(100, 8, &mut heard);
        // The control thread names senders at its next look, and a drain does not wait for that.
        assert!(engine.heard("may not send to the port", PATIENCE).is_some(), "{:#?}", engine.log());
        let events = 20 * COUNT + if way == Way::Socket { 2 } else { 0 };
        let ended = engine.drain();
        ended.assert_balanced();
        let datagrams = &ended.report["ledger"]["datagrams"];
        let of_sockets = taken_in(Way::Socket, &ended);
        if way == Way::Xdp {
            assert_eq!(taken_in(way, &ended), [16 * COUNT, 8 * COUNT, 0], "{datagrams:#}");
            assert_eq!(of_sockets, [4 * COUNT, 4 * COUNT, 0], "fragments: {datagrams:#}");
        } else {
            assert_eq!(of_sockets, [events, 12 * COUNT, 0], "{datagrams:#}");
        }
        assert_eq!(ended.count("/datagrams/socket_dropped"), 0, "{datagrams:#}");
        assert_eq!((ended.count("/events/accepted"), ended.processed()), (events, events));
        let ports = &ended.report["ledger"]["inputs"][0]["datagrams"]["received"];
        assert_eq!(ports.as_u64(), Some(10 * COUNT));
        let named = |address: &str| {
            let line = |line: &&String| line.contains(address) && line.contains("may not send to the port");
            ended.log.iter().find(line).is_some()
        };
        assert!(named("198.18.0.70") || named("198.18.0.2") || named("fd00::"), "{:#?}", ended.log);
    });
}
