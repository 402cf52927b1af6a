//! The syslog relay with a receiver that misbehaves. `tests/system` covers rsyslog.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use eventstream_tests::bridge::siem::{Pace, Siem};
use eventstream_tests::bridge::{Gateway, check, engine, group, publish, wait_until};
use eventstream_tests::data_directory::DataDir;
use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size, set_socket_timeout};

fn listen(buffer_bytes: usize) -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    set_socket_recv_buffer_size(&listener, buffer_bytes).unwrap();
    set_socket_timeout(&listener, Timeout::Recv, Some(Duration::from_secs(60))).unwrap();
    listener
}

#[test]
fn a_receiver_that_closes_or_stalls_gets_each_message_once() {
    let (dir, listener) = (DataDir::new(), listen(32 << 10));
    let engine = engine(&dir);
    let target = format!(
        "syslog: {{address: '{}', transport: tcp, framing: newline, timeout_ms: 200, settle_ms: 100}}",
        listener.local_addr().unwrap()
    );
    let gateway = Gateway::start(&engine, "", &target);
    let message = |number: u64| format!("<13>{number} {}", "x".repeat(1000));
    let accept = || BufReader::new(listener.accept().unwrap().0).lines().map(Result::unwrap);

    publish(&engine, (0..1).map(message));
    let mut lines = accept();
    assert_eq!(lines.next().unwrap(), message(0));
    wait_until("the first ack", || gateway.metric("events_delivered_total") == 1);
    drop(lines);

    publish(&engine, (1..1000).map(message));
    let lines = accept();
    wait_until("a readiness error", || gateway.readiness().contains("the receiver is not reading"));
    assert!(gateway.metric("events_delivered_total") < 200, "unsent messages count as delivered");
    let reader = std::thread::spawn(move || lines.collect::<Vec<_>>());
    wait_until("the recovery", || gateway.metric("events_delivered_total") == 1000);
    assert!(gateway.stop().status.success());
    assert!(reader.join().unwrap() == (1..1000).map(message).collect::<Vec<_>>());
    engine.drain().assert_balanced();
}

#[test]
fn a_backlog_is_acked_while_it_is_sent() {
    // At the slow pace, these take 10 s, or 100 times `settle_ms`.
    const COUNT: u64 = 1000;
    let dir = DataDir::new();
    let engine = engine(&dir);
    let siem = Siem::start();
    siem.set_listening(false);
    publish(&engine, numbered(COUNT).map(|line| line + &" ".repeat(4000)));
    let gateway = Gateway::start(&engine, "", &siem.target(""));
    wait_until("the outage", || gateway.metric("held_events") == COUNT && gateway.metric("target_up") == 0);
    siem.set_pace(Pace::Slow);
    siem.set_listening(true);
    wait_until("the first acks", || gateway.metric("events_delivered_total") > 0);
    assert!(gateway.metric("events_delivered_total") < COUNT / 2);
    wait_until("the recovery", || gateway.metric("target_up") == 1);
    siem.close_connections();
    siem.set_pace(Pace::Fast);
    wait_until("all acks", || group(&engine)["lag"] == 0);
    assert_eq!(siem.lines().iter().filter(|line| line.starts_with("<13>0 ")).count(), 1, "it must not start over");
    engine.drain().assert_balanced();
}

#[test]
fn a_receiver_that_keeps_stalling_gets_acks_for_what_it_has_read() {
    let dir = DataDir::new();
    let listener = listen(32 << 10);
    let engine = engine(&dir);
    publish(&engine, numbered(1000).map(|line| line + &" ".repeat(1000)));
    let options = "transport: tcp, framing: newline, timeout_ms: 200, settle_ms: 1s";
    let gateway = Gateway::start(&engine, "", &relay_to(&listener, options));
    let mut lines = BufReader::new(listener.accept().unwrap().0).lines();
    // Each round reads more than the buffer of 64 KiB.
    for _ in 0..5 {
        let failed_count = gateway.metric("failed_attempts_total");
        wait_until("a stall", || gateway.metric("failed_attempts_total") > failed_count);
        assert_eq!(lines.by_ref().take(100).count(), 100);
    }
    wait_until("the acks", || gateway.metric("events_delivered_total") > 200);
    assert!(gateway.metric("events_delivered_total") <= 510, "unread messages count as delivered");
}

#[test]
fn a_close_that_overtakes_the_batch_confirms_nothing() {
    let (dir, listener) = (DataDir::new(), listen(1 << 10));
    let engine = engine(&dir);
    publish(&engine, (0..1).map(|_| "x".repeat(12_000)));
    let options = "transport: tcp, confirm: true, max_message_bytes: 12000, timeout_ms: 200";
    let gateway =
        Gateway::start(&engine, "", &format!("syslog: {{address: '{}', {options}}}", listener.local_addr().unwrap()));
    // The small buffer keeps the end of the batch with the sender, as a long network path would.
    let (first, _) = listener.accept().unwrap();
    first.peek(&mut [0]).unwrap();
    first.shutdown(Shutdown::Write).unwrap();
    wait_until("a readiness error", || gateway.readiness().contains("the target is failing"));
    drop(first);
    assert_eq!(gateway.metric("events_delivered_total"), 0);
    assert_eq!(std::io::read_to_string(listener.accept().unwrap().0).unwrap().len(), "12000 ".len() + 12_000);
    wait_until("the confirmation", || gateway.metric("events_delivered_total") == 1);
    engine.drain().assert_balanced();
}

fn relay_to(listener: &TcpListener, options: &str) -> String {
    format!("syslog: {{address: '{}', {options}}}", listener.local_addr().unwrap())
}

fn numbered(count: u64) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("<13>{number}"))
}

/// Accepts a connection, and checks its first `count` lines.
fn accept_numbered(listener: &TcpListener, count: u64) -> TcpStream {
    let (socket, _) = listener.accept().unwrap();
    assert!(BufReader::new(&socket).lines().map(Result::unwrap).take(count as usize).eq(numbered(count)));
    socket
}

#[test]
fn messages_beyond_max_in_flight_are_sent_at_once_and_resent_until_they_settle() {
    let (dir, listener) = (DataDir::new(), listen(1 << 20));
    let engine = engine(&dir);
    publish(&engine, numbered(500));
    let start = |settle: &str| {
        let target = relay_to(&listener, &format!("transport: tcp, framing: newline, settle_ms: {settle}"));
        Gateway::start(&engine, "max_in_flight: 20", &target)
    };
    let gateway = start("60s");
    (0..2).for_each(|_| drop(accept_numbered(&listener, 500)));
    let open = accept_numbered(&listener, 500);
    wait_until("the duplicates", || gateway.metric("possible_duplicates_total") == 1000);
    assert!(gateway.readiness().contains("connections keep closing"), "a new connection proves nothing");
    assert_eq!((gateway.metric("events_delivered_total"), &group(&engine)["lag"]), (0, &500.into()));
    gateway.kill();
    drop(open);

    wait_until("an empty group", || group(&engine)["members"] == 0);
    let gateway = start("200");
    let mut socket = accept_numbered(&listener, 500);
    wait_until("the redeliveries", || gateway.metric("possible_duplicates_total") == 20);
    assert!(gateway.stop().status.success());
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    wait_until("the acks of the graceful shutdown", || group(&engine)["lag"] == 0);
    engine.drain().assert_balanced();
}

#[test]
fn a_gateway_that_shares_its_group_does_not_read_ahead() {
    let (dir, listeners) = (DataDir::new(), [listen(1 << 20), listen(1 << 20)]);
    let engine = engine(&dir);
    let gateways = listeners.each_ref().map(|listener| {
        let target = relay_to(listener, "transport: tcp, framing: newline, settle_ms: 300");
        Gateway::start(&engine, "max_in_flight: 50", &target)
    });
    wait_until("both members", || group(&engine)["members"] == 2);
    publish(&engine, numbered(200));
    wait_until("all acks", || group(&engine)["lag"] == 0);
    assert_eq!(gateways.iter().map(|gateway| gateway.metric("events_read_total")).sum::<u64>(), 200);
}

/// The frames are those of librelp, which responds to `open` and `syslog` with `200 OK`.
#[test]
fn relp_resends_only_the_messages_without_a_response() {
    let (dir, listener) = (DataDir::new(), listen(1 << 20));
    let engine = engine(&dir);
    publish(&engine, numbered(3));
    let gateway = Gateway::start(&engine, "batch: {events: 3, wait_ms: 60s}", &relay_to(&listener, "transport: relp"));
    let session = |expected: &[&str], response: &str| {
        let (mut socket, _) = listener.accept().unwrap();
        let mut lines = BufReader::new(socket.try_clone().unwrap()).lines().map(Result::unwrap);
        assert!(lines.any(|line| line == "commands=syslog"));
        socket.write_all(b"1 rsp 37 200 OK\nrelp_version=0\ncommands=syslog\n").unwrap();
        assert_eq!(lines.take(expected.len()).collect::<Vec<_>>(), expected);
        socket.write_all(response.as_bytes()).unwrap();
    };
    session(&["2 syslog 5 <13>0", "3 syslog 5 <13>1", "4 syslog 5 <13>2"], "3 rsp 6 200 OK\n0 serverclose 0\n");
    wait_until("the first ack", || gateway.metric("events_delivered_total") == 1);
    session(&["2 syslog 5 <13>0", "3 syslog 5 <13>2"], "2 rsp 6 200 OK\n3 rsp 6 200 OK\n");
    wait_until("the recovery", || gateway.metric("possible_duplicates_total") == 2 && group(&engine)["lag"] == 0);
    engine.drain().assert_balanced();
}

#[test]
fn a_relp_receiver_that_pauses_is_reported_and_gets_no_duplicates() {
    let (dir, listener) = (DataDir::new(), listen(1 << 20));
    let (engine, target) = (engine(&dir), relay_to(&listener, "transport: relp, timeout_ms: 500"));
    let gateway = Gateway::start(&engine, "batch: {events: 2, wait_ms: 60s}", &target);
    publish(&engine, numbered(4));
    let (mut socket, _) = listener.accept().unwrap();
    let mut lines = BufReader::new(socket.try_clone().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == "commands=syslog"));
    socket.write_all(b"1 rsp 6 200 OK\n").unwrap();
    assert!(lines.any(|line| line == "3 syslog 5 <13>1"));
    socket.write_all(b"2 rsp 6 200 OK\n").unwrap();
    wait_until("the timeout", || gateway.readiness().contains("does not respond"));
    socket.write_all(b"3 rsp 6 200 OK\n").unwrap();
    for number in [4, 5] {
        assert_eq!(lines.next().unwrap(), format!("{number} syslog 5 <13>{}", number - 2));
        writeln!(socket, "{number} rsp 6 200 OK").unwrap();
    }
    wait_until("the acks", || group(&engine)["lag"] == 0);
    assert_eq!(gateway.metric("possible_duplicates_total"), 0);
    engine.drain().assert_balanced();
}

/// The messages have reached the receiver's kernel, so only probes can show that the connection is dead.
#[test]
fn a_relp_session_that_dies_before_its_responses_is_replaced() {
    let (dir, listener) = (DataDir::new(), listen(1 << 20));
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "", &relay_to(&listener, "transport: relp, timeout_ms: 500"));
    publish(&engine, numbered(1));
    let session = || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut lines = BufReader::new(socket.try_clone().unwrap()).lines().map(Result::unwrap);
        assert!(lines.any(|line| line == "commands=syslog"));
        socket.write_all(b"1 rsp 6 200 OK\n").unwrap();
        assert_eq!(lines.next().unwrap(), "2 syslog 5 <13>0");
        socket
    };
    let _dead = session();
    wait_until("the timeout", || gateway.readiness().contains("does not respond"));
    gateway.lose_connections(&engine);
    session().write_all(b"2 rsp 6 200 OK\n").unwrap();
    wait_until("the ack", || gateway.metric("possible_duplicates_total") == 1 && group(&engine)["lag"] == 0);
    engine.drain().assert_balanced();
}

#[test]
fn a_stalled_receiver_is_waited_for_until_its_packets_vanish() {
    let (dir, listener) = (DataDir::new(), listen(32 << 10));
    let (engine, target) = (engine(&dir), relay_to(&listener, "transport: tcp, framing: newline, timeout_ms: 200"));
    publish(&engine, numbered(20_000));
    let gateway = Gateway::start(&engine, "", &target);
    let _stalled = listener.accept().unwrap();
    wait_until("a readiness error", || gateway.readiness().contains("the receiver is not reading"));
    // A dead connection would be given up after two or three seconds.
    std::thread::sleep(Duration::from_secs(5));
    assert!(gateway.readiness().contains("the receiver is not reading"));
    assert_eq!(gateway.metric("possible_duplicates_total"), 0);
    gateway.lose_connections(&engine);
    let _new = accept_numbered(&listener, 20_000);
    wait_until("the acks", || group(&engine)["lag"] == 0);
    engine.drain().assert_balanced();
}

/// librelp closes the session at a frame above its limit, if its oversize mode is `abort`.
#[test]
fn a_message_at_which_relp_sessions_keep_closing_becomes_a_dead_letter() {
    let (dir, listener) = (DataDir::new(), listen(1 << 20));
    let engine = engine(&dir);
    publish(&engine, numbered(3).chain(["x".repeat(500)]).chain(numbered(3)));
    let gateway = Gateway::start(&engine, "", &relay_to(&listener, "transport: relp"));
    std::thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            for line in BufReader::new(&socket).lines().map_while(Result::ok).take_while(|line| line.len() < 100) {
                if let Some((number, _)) = line.split_once(' ') {
                    let _ = writeln!(&socket, "{number} rsp 6 200 OK");
                }
            }
        }
    });
    wait_until("all acks", || gateway.metric("events_delivered_total") == 6 && group(&engine)["lag"] == 0);
    assert_eq!(gateway.metric("events_rejected_total"), 1);
}

#[test]
fn a_key_that_does_not_fit_the_transport_is_refused() {
    for (options, expected) in [
        ("transport: relp, confirm: true", "confirm: this key requires the transport tcp or tls"),
        ("transport: tcp, confirm: true, settle_ms: 1s", "settle_ms: this key requires"),
        ("transport: tls, fingerprints: ['sha-256:AB:CD']", "the whole hash in hexadecimal"),
        (&format!("transport: tcp, fingerprints: ['SHA1{}']", ":AB".repeat(20)), "fingerprints: this key requires"),
    ] {
        let bridge = format!("{{name: a, filter: a, target: {{syslog: {{address: 'localhost:514', {options}}}}}}}");
        let (status, output) = check(format!("engine: {{address: 'localhost:1'}}\nbridges: [{bridge}]").as_bytes());
        assert!(!status.success() && output.contains(expected), "{options}: {output}");
    }
}
