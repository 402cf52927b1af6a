//! Tests that an engine's sockets can share a port, that another engine cannot bind it, and that each datagram is
//! handled once.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use eventstream_core::frame::Priority;
use eventstream_tests::client::event;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, finding};
use eventstream_tests::ports::free_ports;
use eventstream_tests::veth::Veth;
use rustix::net::{self, AddressFamily, SocketType, sockopt};

/// Number of datagrams per address.
const DATAGRAMS: u64 = 100;

#[test]
fn a_second_engine_on_the_same_port_fails_and_another_program_is_reported() {
    const SHARED: &str = "udp: {sockets: 2}\ntcp: {agents: 2}\n";
    let [input] = free_ports();
    let inputs = format!("inputs: [{{udp_port: {input}, format: datagram, topic: a}}]");
    let first = Setup::default().config(&format!("{SHARED}{inputs}")).start();
    let rival = net::socket_with(AddressFamily::INET, SocketType::DGRAM, net::SocketFlags::CLOEXEC, None).unwrap();
    sockopt::set_socket_reuseport(&rival, true).unwrap();
    net::bind(&rival, &SocketAddr::from((Ipv4Addr::LOCALHOST, input))).unwrap();
    let holder = format!("eventstream (process {}) is using port ", first.pid().as_raw_nonzero());
    for (port, setup) in [
        (first.udp_port(), Setup::default().udp_port(first.udp_port())),
        (first.tcp_port(), Setup::default().tcp_port(first.tcp_port())),
    ] {
        let (status, closing_error_code) = setup.config(SHARED).launch().refused();
        assert!(closing_error_code.contains(&format!("{holder}{port}")), "{closing_error_code}");
        assert_eq!(status.code(), Some(2));
    }
    let names_rival = |text: &str| text.contains(&format!("is using port {input}")) && !text.contains(&holder);
    first.wait_until("the finding", |status| finding(status, "port_shared").is_some_and(names_rival));
    first.drain().assert_balanced();
}

#[test]
fn a_start_that_finds_an_input_port_in_use_is_not_taken_for_a_crash() {
    let dir = DataDir::new();
    let taken = UdpSocket::bind("[::]:0").unwrap();
    let inputs = format!("inputs: [{{udp_port: {}, format: datagram, topic: a}}]", taken.local_addr().unwrap().port());
    let (_, message) = Setup::default().config(&dir.storage("")).config(&inputs).launch().refused();
    assert!(message.contains("EADDRINUSE"), "{message}");
    let engine = Setup::default().config(&dir.storage("")).start();
    assert_eq!(finding(&engine.status(), "restart_lost_data"), None);
    engine.drain().assert_balanced();
}

#[test]
fn a_broadcast_datagram_is_one_event_however_many_sockets_there_are() {
    let Some(link) = Veth::create("a_broadcast_datagram_is_one_event_however_many_sockets_there_are") else { return };
    let engine = Setup::default().config("udp: {sockets: 4, allow: all}\n").start();
    // The broadcast address of the /30 subnet.
    let everybody = Ipv4Addr::from(u32::from(link.engine_ip) | 3);
    let send_one = |to: Ipv4Addr| {
        // Use a new source port each time, so that unicast datagrams spread over all sockets.
        let socket = UdpSocket::bind((link.peer_ip, 0)).unwrap();
        socket.set_broadcast(true).unwrap();
        socket.send_to(&event(Priority::High, "t", b""), (to, engine.udp_port())).unwrap();
    };
    let send = |to: Ipv4Addr| (0..DATAGRAMS).for_each(|_| send_one(to));
    link.in_namespace(|| [link.engine_ip, everybody].map(send)).unwrap();
    engine.wait_until("all copies", |report| report["counters"]["datagrams_socket_copies"] == 3 * DATAGRAMS);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!([ended.count("/datagrams/socket_received"), ended.processed()], [2 * DATAGRAMS; 2]);
    assert_eq!(ended.count("/datagrams/socket_dropped"), 0);
    assert_eq!(ended.report["counters"]["datagrams_socket_copies"], 3 * DATAGRAMS);
}
