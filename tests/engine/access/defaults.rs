//! Behavior when no users are configured, and the effect of `allow_anonymous`.

use std::io::Write as _;
use std::net::{TcpStream, UdpSocket};
use std::process::{Command, Output};

use eventstream_client::{Endpoint, Publisher, Subscription};
use eventstream_core::frame::Priority;
use eventstream_tests::certificates::TestCa;
use eventstream_tests::client::event;
use eventstream_tests::engine_process::{Setup, count, finding};
use eventstream_tests::users::Users;
use eventstream_tests::{binaries, http, ports};

use super::{code, endpoint, is_allowed, publish, publisher, subscriber};

/// Runs `--check-config` on a configuration. No port is opened.
fn checked(config: &str) -> Output {
    let users = Users::new();
    let path = users.file().with_file_name("config.yaml");
    std::fs::write(&path, config).unwrap();
    Command::new(binaries::engine()).args(["run", "--check-config", "--config"]).arg(path).output().unwrap()
}

#[test]
fn access_is_unrestricted_without_users() {
    let engine = Setup::default().with_http().start();
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    // The engine ignores the token.
    for client in [Endpoint::new(&address), Endpoint::new(&address).token("esc_0")] {
        assert!(is_allowed(&publisher(&client), "a"));
        assert!(subscriber(&client, Subscription::new("#")).is_ok());
    }
    assert_eq!(http::get(engine.http_port(), "/report").unwrap().status, 200);
    let ended = engine.drain();
    ended.assert_balanced();
    assert!(!ended.log.iter().any(|line| line.contains("allow_anonymous")), "{:#?}", ended.log);
}

#[test]
fn udp_and_inputs_need_no_authentication() {
    let users = Users::new();
    let port = ports::reserved();
    let inputs = format!("inputs: [{{tcp_port: {port}, format: lines, topic: lines}}]\n");
    let engine = Setup::default().config(&(users.section("") + &inputs)).start();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(&event(Priority::Low, "datagram", b"1"), ("127.0.0.1", engine.udp_port())).unwrap();
    TcpStream::connect(("127.0.0.1", port)).unwrap().write_all(b"a line\n").unwrap();
    engine.wait_until("both events", |status| count(status, "/events/accepted") == 2);
    engine.drain().assert_balanced();
}

#[test]
fn allow_anonymous_decides_whether_an_open_port_warns_or_fails() {
    let (authority, users) = (TestCa::new(), Users::new());
    let open = "listen: {tcp_address: 0.0.0.0}\nadmin: {address: '::'}\n";
    let certificates = authority.sign("127.0.0.1").section(&format!("client_ca_file: {}", authority.file().display()));
    let tcp = "listen: {tcp_address: 0.0.0.0}\n";
    for (config, warnings) in [
        (String::new(), &[][..]),
        (open.to_owned(), &["listen.tcp_address", "admin.address"]),
        (tcp.to_owned() + &certificates, &[]),
        (tcp.to_owned() + &users.section(""), &[]),
    ] {
        let of = |allow: &str| match config.contains("access:") {
            true => config.replace("yaml, ", &format!("yaml, allow_anonymous: {allow}")),
            false => format!("{config}access: {{allow_anonymous: {allow}}}\n"),
        };
        let output = checked(&of("null"));
        let reported = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{config}{reported}");
        assert_eq!(reported.matches("access.allow_anonymous: true").count(), warnings.len(), "{config}{reported}");
        assert!(warnings.iter().all(|key| reported.contains(key)), "{config}{reported}");

        let output = checked(&of("true"));
        let reported = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{config}{reported}");
        assert_eq!(reported.contains("allow_anonymous has no effect"), config.contains("users_file"), "{reported}");

        let output = checked(&of("false"));
        let reported = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.success(), warnings.is_empty(), "{config}{reported}");
        assert!(warnings.iter().all(|key| reported.contains(key)), "{config}{reported}");
    }
}

#[test]
fn allow_anonymous_has_no_effect_with_users() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "press", "--admin", "report"]);
    let engine = Setup::default().config(&users.section("allow_anonymous: true")).with_http().start();
    let known = publisher(&endpoint(&engine, &token));
    assert!(is_allowed(&known, "press") && !is_allowed(&known, "other"));
    // An older client that does not support tokens.
    let old = Publisher::new(&format!("127.0.0.1:{}", engine.tcp_port())).unwrap();
    assert_eq!(code(publish(&old, "other")), "auth_required");
    assert_eq!(http::get(engine.http_port(), "/report").unwrap().status, 401);
    let headers = [("host", "other.example"), ("authorization", &format!("Bearer {token}"))];
    let status = |headers| http::get_with(engine.http_port(), "/report", headers).unwrap().status;
    assert_eq!([status(&headers[..1]), status(&headers)], [401, 200]);

    engine.wait_until("the finding", |report| finding(report, "allow_anonymous_ignored").is_some());
    let check = engine.command(&["check"]).output().unwrap();
    assert!(!check.status.success() && String::from_utf8_lossy(&check.stderr).contains("access.allow_anonymous"));
    engine.rewrite_config(&users.section(""));
    engine.ask(&["reload", "--strict"]);
    engine.wait_until("no finding", |report| finding(report, "allow_anonymous_ignored").is_none());
    drop((known, old));
    engine.drain().assert_balanced();
}

#[test]
fn the_user_anonymous_limits_clients_without_a_token_and_the_udp_port_can_be_closed() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "press"]);
    users.add("anonymous", &["--no-token", "--publish", "old", "--admin", "metrics"]);
    let engine = Setup::default().config(&(users.section("") + "udp: {allow: none}\n")).with_http().start();
    let anonymous = Endpoint::new(format!("127.0.0.1:{}", engine.tcp_port()));
    for (client, expected) in [(&anonymous, [false, true]), (&endpoint(&engine, &token), [true, false])] {
        assert_eq!(["press", "old"].map(|topic| is_allowed(&publisher(client), topic)), expected);
    }
    assert_eq!(code(subscriber(&anonymous, Subscription::new("old"))), "not_allowed");
    assert_eq!(["/metrics", "/report"].map(|path| http::get(engine.http_port(), path).unwrap().status), [200, 401]);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(b"any", ("127.0.0.1", engine.udp_port())).unwrap();
    engine.wait_until("the refusal", |status| count(status, "/datagrams/socket_source_refused") == 1);
    engine.drain().assert_balanced();
}

#[test]
fn idle_connections_do_not_block_the_liveness_probe() {
    let engine = Setup::default().with_http().start();
    let idle = Vec::from_iter((0..300).map(|_| TcpStream::connect(("127.0.0.1", engine.http_port())).unwrap()));
    assert_eq!(http::get(engine.http_port(), "/livez").unwrap().status, 200);
    drop(idle);
    engine.drain().assert_balanced();
}
