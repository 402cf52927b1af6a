//! TCP inputs: TLS, the PROXY protocol, `allow`, and the ways in which a connection can close.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::time::Duration;

use eventstream_tests::certificates::{Signed, TestCa};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;
use rustix::net::{AddressFamily, SocketType, sockopt};
use serde_json::Value;

use crate::tls::secure;

const PROXY_HEADER: &[u8] = b"PROXY TCP4 198.18.0.7 127.0.0.1 40000 601\r\n";

fn config(port: u16, keys: &str) -> String {
    format!("inputs: [{{tcp_port: {port}, format: lines, topic: '{{source}}', {keys}}}]\n")
}

fn start(keys: &str) -> (Engine, Subscriber, u16) {
    let [port] = free_ports();
    let engine = Setup::default().config(&config(port, keys)).start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
    (engine, subscriber, port)
}

/// Connects from 127.0.0.`host`, and sends `bytes`.
fn send(host: u8, port: u16, bytes: &[u8]) -> TcpStream {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    rustix::net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, host), 0)).unwrap();
    rustix::net::connect(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)).unwrap();
    let mut socket = TcpStream::from(socket);
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.write_all(bytes).unwrap();
    socket
}

fn tls_keys(server: &Signed, more: &str) -> String {
    server.section(more).trim_end().to_owned()
}

#[track_caller]
fn assert_event(subscriber: &mut Subscriber, topic: &str, payload: &str) {
    let event = subscriber.event();
    assert_eq!((event.topic.as_str(), &*String::from_utf8_lossy(&event.payload)), (topic, payload));
}

#[track_caller]
fn assert_closed(mut socket: TcpStream) {
    let read = socket.read_to_end(&mut Vec::new());
    assert!(
        read.as_ref().map_or_else(|error| error.kind() == std::io::ErrorKind::ConnectionReset, |_| true),
        "{read:?}"
    );
}

#[track_caller]
fn assert_logged(engine: &Engine, text: &str) {
    assert!(engine.wait_for_log(text, WAIT_TIMEOUT).is_some(), "no `{text}` in {:?}", engine.log());
}

fn stream(report: &Value, name: &str) -> u64 {
    count(report, &format!("/inputs/0/stream/{name}"))
}

#[test]
fn only_configured_proxies_name_the_sender_and_allow_applies_to_that_sender() {
    let (engine, mut subscriber, port) = start("proxies: [127.0.0.2], allow: [198.18.0.0/24, 127.0.0.3]");
    // Health checks, with and without a header, are not refusals.
    drop((send(2, port, b""), send(2, port, b"PROXY UNKNOWN\r\n")));
    let _proxied = send(2, port, &[PROXY_HEADER, b"proxied\n"].concat());
    assert_event(&mut subscriber, "198.18.0.7", "proxied");
    let _direct = send(3, port, b"direct\n");
    assert_event(&mut subscriber, "127.0.0.3", "direct");

    assert_closed(send(2, port, b"PROXY TCP4 198.18.1.7 127.0.0.1 40000 601\r\nnot allowed\n"));
    assert_closed(send(4, port, b"not allowed\n"));
    assert_logged(&engine, "not in the input's `allow`");
    assert_closed(send(2, port, b"<13>no header\n"));
    assert_logged(&engine, "did not send a valid PROXY protocol header");
    assert_closed(send(3, port, &[PROXY_HEADER, b"not a proxy\n"].concat()));
    assert_logged(&engine, "add the proxy to the input's `proxies`");
    drop(subscriber);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/events/accepted"), stream(&ended.report, "connections_refused")), (2, 4));
}

#[test]
fn tls_senders_need_a_certificate_and_close_notify_completes_the_last_line() {
    let ca = TestCa::new();
    let tls = tls_keys(&ca.sign("127.0.0.1"), &format!("client_ca_file: {}", ca.file().display()));
    let (engine, mut subscriber, port) = start(&format!("proxies: [127.0.0.2], {tls}"));
    let identity = ca.sign("sender");
    drop(send(3, port, b""));

    let mut proxied = secure(send(2, port, PROXY_HEADER), &ca, Some(&identity));
    proxied.write_all(b"9 <13>first<13>last").unwrap();
    proxied.conn.send_close_notify();
    proxied.flush().unwrap();
    assert_event(&mut subscriber, "198.18.0.7", "<13>first");
    assert_event(&mut subscriber, "198.18.0.7", "<13>last");

    let mut cut = secure(send(3, port, b""), &ca, Some(&identity));
    cut.write_all(b"whole\ntrunc").unwrap();
    cut.flush().unwrap();
    assert_event(&mut subscriber, "127.0.0.3", "whole");
    // An unread session ticket would make this a reset.
    cut.sock.set_nonblocking(true).unwrap();
    assert!(cut.sock.peek(&mut [0]).is_err());
    drop(cut);
    assert_logged(&engine, "refused a truncated message");

    let mut anonymous = secure(send(3, port, b""), &ca, None);
    assert!(anonymous.write_all(b"no\n").and_then(|()| anonymous.read(&mut [0])).is_err());
    assert_logged(&engine, "inputs[0].tls.client_ca_file requires one");
    assert_closed(send(3, port, b"<13>plain\n"));
    assert_logged(&engine, "`inputs[0].tls` is configured");

    let mut open = secure(send(3, port, b""), &ca, Some(&identity));
    open.write_all(b"before\n").unwrap();
    open.flush().unwrap();
    assert_event(&mut subscriber, "127.0.0.3", "before");
    drop(subscriber);
    engine.set_state("paused");
    open.write_all(b"during the pause\nunfinished").unwrap();
    open.flush().unwrap();
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/events/accepted"), ended.count("/inputs/0/lines_refused")), (5, 2));
    assert_eq!((stream(&ended.report, "connections_refused"), stream(&ended.report, "refused_bytes")), (2, 15));
}

#[test]
fn a_reload_turns_tls_on_renews_certificates_and_closes_connections_that_are_no_longer_allowed() {
    let (engine, mut subscriber, port) = start("");
    let plain = send(3, port, b"plain\n");
    assert_event(&mut subscriber, "127.0.0.3", "plain");
    let (old_ca, new_ca) = (TestCa::new(), TestCa::new());
    let (server, renewed) = (old_ca.sign("127.0.0.1"), new_ca.sign("127.0.0.1"));
    assert_closed(send(3, port, b"\x16\x03\x01\x00\x05hello\n"));
    assert_logged(&engine, "add `tls` to the input");

    engine.rewrite_config(&config(port, &tls_keys(&server, "")));
    engine.ask(&["reload"]);
    assert_closed(plain);
    let mut connect = |host: u8, ca: &TestCa| {
        let mut sender = secure(send(host, port, b""), ca, None);
        sender.write_all(b"secure\n").and_then(|()| sender.flush()).unwrap();
        assert_event(&mut subscriber, &format!("127.0.0.{host}"), "secure");
        sender
    };
    let mut kept = connect(3, &old_ca);
    std::fs::copy(renewed.certificate, &server.certificate).unwrap();
    std::fs::copy(renewed.key, &server.key).unwrap();
    engine.ask(&["reload"]);
    let revoked = connect(4, &new_ca);

    engine.rewrite_config(&config(port, &format!("allow: [127.0.0.3], {}", tls_keys(&server, ""))));
    engine.ask(&["reload"]);
    assert_closed(revoked.sock);
    kept.write_all(b"still here\n").and_then(|()| kept.flush()).unwrap();
    assert_event(&mut subscriber, "127.0.0.3", "still here");
    engine.rewrite_config(&config(port, &tls_keys(&server, &format!("client_ca_file: {}", new_ca.file().display()))));
    engine.ask(&["reload"]);
    assert_closed(kept.sock);
    drop(subscriber);
    engine.drain().assert_balanced();
}

/// With TLS 1.3, a sender writes its first lines before the engine has completed the handshake.
#[test]
fn a_handshake_survives_a_reload_unless_the_new_settings_refuse_it() {
    let ca = TestCa::new();
    let server = ca.sign("127.0.0.1");
    let (engine, mut subscriber, port) = start(&tls_keys(&server, ""));
    let send_across_reload = |more: &str| {
        let mut sender = secure(send(3, port, b""), &ca, None);
        sender.conn.write_tls(&mut sender.sock).unwrap();
        while sender.conn.is_handshaking() {
            assert!(sender.conn.read_tls(&mut sender.sock).unwrap() > 0);
            sender.conn.process_new_packets().unwrap();
        }
        sender.conn.writer().write_all(b"early\n").unwrap();
        engine.rewrite_config(&config(port, &tls_keys(&server, more)));
        engine.ask(&["reload"]);
        sender.flush().unwrap();
        sender.sock
    };
    let kept = send_across_reload("");
    assert_event(&mut subscriber, "127.0.0.3", "early");
    drop((kept, subscriber));
    assert_closed(send_across_reload(&format!("client_ca_file: {}", ca.file().display())));
    assert_logged(&engine, "was reloaded during the handshake");
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/events/accepted"), stream(&ended.report, "connections_refused")), (1, 1));
}

#[test]
fn every_byte_is_counted_after_a_reset_a_timeout_and_a_shutdown() {
    let [port] = free_ports();
    let engine = Setup::default().config(&format!("tcp: {{idle_timeout_ms: 1000}}\n{}", config(port, ""))).start();
    let listed = format!("input tcp-{port} listens on tcp 127.0.0.1:{port} (this host only");
    assert!(engine.printed().iter().any(|line| line.starts_with(&listed)), "{:?}", engine.printed());
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
    const BYTES: &[u8] = b"whole\ntrunc";
    assert_closed(send(3, port, BYTES));
    assert_event(&mut subscriber, "127.0.0.3", "whole");

    // While the engine is paused, connections wait in the listener's backlog.
    engine.set_state("paused");
    let reset = send(4, port, BYTES);
    sockopt::set_socket_linger(&reset, Some(Duration::ZERO)).unwrap();
    drop(reset);
    engine.set_state("running");
    assert_event(&mut subscriber, "127.0.0.4", "whole");
    drop(subscriber);
    engine.set_state("paused");
    let _open = send(5, port, BYTES);

    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((ended.count("/events/accepted"), ended.count("/inputs/0/lines_refused")), (3, 3));
    let names = ["received_bytes", "event_bytes", "framing_bytes", "refused_bytes", "connections_interrupted"];
    assert_eq!(names.map(|name| stream(&ended.report, name)), [3 * BYTES.len() as u64, 15, 3, 15, 3]);
}

#[test]
fn a_sender_over_the_connection_limit_is_counted_and_not_read() {
    let [port] = free_ports();
    let engine = Setup::default().config(&format!("tcp: {{max_connections: 1}}\n{}", config(port, ""))).start();
    let _first = send(3, port, b"first\n");
    super::wait_for_events(&engine, &format!("tcp-{port}"), 1);
    assert_closed(send(3, port, b"second\n"));
    assert_logged(&engine, "tcp.max_connections");
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((stream(&ended.report, "received_bytes"), stream(&ended.report, "connections_refused")), (6, 1));
}

/// The engine must keep reading a connection that uses up its read budget while frames are still buffered, even if the
/// sender's TCP window fills in the meantime.
#[test]
fn senders_that_fill_their_windows_are_read_to_the_end() {
    const SENDERS: u64 = 10;
    const LINES: usize = 300;
    let [port] = free_ports();
    let engine = Setup::default().config(&config(port, "")).start();
    let lines = [&[b'x'; 9_999][..], b"\n"].concat().repeat(LINES);
    for sender in 1..=SENDERS {
        let mut socket = send(3, port, b"");
        socket.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        socket.write_all(&lines).unwrap();
        super::wait_for_events(&engine, &format!("tcp-{port}"), sender * LINES as u64);
    }
    engine.drain().assert_balanced();
}

#[test]
fn lines_that_wait_behind_tls_keep_their_topic_in_a_reload_and_survive_a_shutdown() {
    let (dir, ca, [port]) = (DataDir::new(), TestCa::new(), free_ports());
    let before = dir.storage("fsync_every_ms: 200") + &config(port, &tls_keys(&ca.sign("127.0.0.1"), ""));
    let engine = Setup::default().config(&before).start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let mut sender = secure(send(3, port, b""), &ca, None);
    // A connection starts to wait after one second.
    let mut send_steadily = || {
        for number in 0..120 {
            std::thread::sleep(Duration::from_millis(10));
            sender.write_all(format!("{number}\n").as_bytes()).and_then(|()| sender.flush()).unwrap();
        }
    };
    engine.rewrite_config(&before.replace("{source}", "renamed"));
    send_steadily();
    engine.ask(&["reload"]);
    (0..120).for_each(|number| assert_event(&mut subscriber, "127.0.0.3", &number.to_string()));
    drop(subscriber);
    send_steadily();
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!((exited.processed(), exited.count("/inputs/0/lines_refused")), (240, 0));
}
