//! The configuration may differ between the runs. What is queued in an unwanted socket is read or counted.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, UdpSocket};

use eventstream_support::wait;
use eventstream_tests::client::{WAIT_TIMEOUT, connect, try_connect};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::count;
use eventstream_tests::numbered::{Sender, assert_each_once, total};
use eventstream_tests::ports::free_ports;
use rustix::process::{Signal, kill_process};

use super::{balanced, setup, take_over};

#[test]
fn the_number_of_sockets_and_their_addresses_can_change() {
    if !super::can_buffer("the_number_of_sockets_and_their_addresses_can_change") {
        return;
    }
    let (dir, [udp_port, tcp_port]) = (DataDir::new(), free_ports());
    let layout = |(address, count): (&str, u32)| {
        let listen = format!("udp_address: '{address}', tcp_address: '{address}'");
        let config = format!("udp: {{sockets: {count}, receive_buffer_bytes: 134217728}}\ntcp: {{agents: {count}}}\n");
        let config = format!("{config}layout: {{shards: {}}}\n", count * count);
        setup(&dir).udp_port(udp_port).tcp_port(tcp_port).listen(&listen).config(&config)
    };
    let mut engine = layout(("127.0.0.1", 1)).start();
    let (sender, mut reports) = (Sender::local(udp_port, 2000), Vec::new());
    for next in [("127.0.0.1", 2), ("127.0.0.1", 1), ("0.0.0.0", 2), ("127.0.0.1", 1)] {
        reports.push(take_over(&mut engine, &layout(next)));
        (0..8).for_each(|_| drop(connect(tcp_port)));
        engine.wait_until("all clients", |report| report["counters"]["tcp_connections_opened"] == 8);
    }
    let sent = sender.stop();
    reports.push(balanced(engine.drain()));
    assert_each_once(&dir.path(), &reports, sent);
}

#[test]
fn inputs_are_added_kept_and_removed_while_a_tcp_sender_finishes() {
    const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 46, 1);
    let (dir, [removed, added, stream, multicast, removed_tcp, added_tcp]) = (DataDir::new(), free_ports());
    let inputs = |udp_port, tcp_port| {
        setup(&dir).config(&format!(
            "drain: {{timeout_ms: 30000}}\ninputs: [{{udp_port: {udp_port}, format: datagram, topic: a}}, \
             {{tcp_port: {stream}, format: lines, topic: b}}, {{udp_port: {multicast}, format: datagram, topic: c, \
             multicast_groups: [{GROUP}], multicast_interface: lo}}, \
             {{tcp_port: {tcp_port}, format: lines, topic: d}}]\n"
        ))
    };
    let old = inputs(removed, removed_tcp).start();
    let mut sender = connect(removed_tcp);
    sender.write_all(b"before\n").unwrap();
    old.wait_until("the first line", |report| count(report, "/events/accepted") == 1);
    let new = inputs(added, added_tcp).launch();
    assert_eq!(sender.read(&mut [0]).unwrap(), 0, "the engine half-closes the connection");
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(b"still read", ("127.0.0.1", removed)).unwrap();
    old.wait_until("a datagram during the wait", |report| count(report, "/events/accepted") == 2);
    connect(stream).write_all(b"waits in the backlog\n").unwrap();

    // Stop the successor, so that the next datagrams arrive in the gap.
    kill_process(new.pid(), Signal::STOP).unwrap();
    sender.write_all(b"after the half-close\n").unwrap();
    drop(sender);
    let is_done = || fs::read_to_string(dir.path().join("run")).unwrap().contains(r#""ended_in_order":true"#);
    assert!(wait::until(WAIT_TIMEOUT, 5, is_done), "the old engine did not close its log: {:#?}", old.log());
    rustix::net::sockopt::set_ip_multicast_if(&socket, &Ipv4Addr::LOCALHOST).unwrap();
    for to in [(Ipv4Addr::LOCALHOST, removed), (GROUP, multicast)] {
        socket.send_to(b"in the gap", to).unwrap();
    }
    kill_process(new.pid(), Signal::CONT).unwrap();

    let (new, old) = (new.ready(), balanced(old.exited()));
    for to in [(Ipv4Addr::LOCALHOST, added), (GROUP, multicast)] {
        socket.send_to(b"afterwards", to).unwrap();
    }
    new.wait_until("the remaining messages", |report| count(report, "/events/accepted") == 4);
    UdpSocket::bind(("::", removed)).expect("the removed port is closed");
    let reports = [old, balanced(new.drain())];
    assert_eq!(total(&reports, "/events/accepted"), 7);
    assert_eq!(total(&reports, "/inputs/3/stream/connections_interrupted"), 0);
    assert_eq!(reports[1]["restart"]["discarded_datagrams"], 1);
    assert_eq!(
        ["socket_dropped", "socket_restart_dropped"].map(|name| total(&reports, &format!("/datagrams/{name}"))),
        [1, 1]
    );
    assert!(try_connect(stream).is_err());
}
