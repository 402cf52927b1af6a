//! Inputs over AF_XDP: their ports are steered, datagrams become events in place, and the ledger balances.

use std::net::UdpSocket;

use eventstream_core::frame::Priority;
use eventstream_tests::client::event;
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::ports::free_ports;
use eventstream_tests::veth::Veth;

use super::{flow, wait_for_events};

#[test]
fn inputs_come_in_by_af_xdp() {
    const DATAGRAMS: u64 = 5_000;
    let Some(link) = Veth::create("inputs_come_in_by_af_xdp") else { return };
    let [datagrams, lines] = free_ports();
    let config = format!(
        "inputs: [{{udp_port: {datagrams}, format: datagram, topic: 'from/{{source}}', name: datagrams}}, \
         {{udp_port: {lines}, format: lines, topic: lines, name: lines}}]\n"
    );
    let engine = Setup::default().interface(&link.iface).config(&config).start();
    let own = engine.udp_port();
    link.in_namespace(|| {
        let socket = UdpSocket::bind((link.peer_ip, 0)).unwrap();
        for number in 0..DATAGRAMS {
            socket.send_to(&vec![b'x'; 1 + number as usize % 1_400], (link.engine_ip, datagrams)).unwrap();
            socket.send_to(b"1\n22\n333\r\n\n", (link.engine_ip, lines)).unwrap();
            socket.send_to(&event(Priority::High, "frame", b""), (link.engine_ip, own)).unwrap();
            if number % 500 == 499 {
                wait_for_events(&engine, "datagrams", number + 1);
                wait_for_events(&engine, "lines", 3 * (number + 1));
            }
        }
    })
    .unwrap();
    engine.wait_until("all events", |report| count(report, "/events/accepted") == 5 * DATAGRAMS);
    let sender = |messages: u64| serde_json::json!([link.peer_ip.to_string(), messages]);
    let senders = [DATAGRAMS, 3 * DATAGRAMS, DATAGRAMS].map(sender);
    super::senders::wait_for(&engine, &["address", "messages"], senders.to_vec().into());
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/datagrams/steered"), 3 * DATAGRAMS, "{:#}", ended.report["queues"]);
    assert_eq!(flow(&ended.report, "datagrams"), [DATAGRAMS, DATAGRAMS, 0, DATAGRAMS]);
    assert_eq!(flow(&ended.report, "lines"), [DATAGRAMS, DATAGRAMS, 0, 3 * DATAGRAMS]);
    assert_eq!(ended.processed(), 5 * DATAGRAMS);
}
