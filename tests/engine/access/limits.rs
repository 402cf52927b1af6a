//! Limits on the resources that unauthenticated clients can use.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use eventstream_client::{Error, Options, Publisher};
use eventstream_core::frame::Priority;
use eventstream_tests::client::{WAIT_TIMEOUT, connect, event, read_answers};
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::http::{get, get_as};
use eventstream_tests::users::Users;

use super::{code, endpoint, is_allowed, publish, publisher};

/// Returns the error code that the engine sends before it closes the connection.
fn closing_error_code(mut client: TcpStream) -> String {
    let answers = read_answers(&mut client);
    let (topic, error) = answers.last().expect("a reason");
    assert_eq!(topic, "$esc/error");
    error["code"].as_str().expect("a code").to_owned()
}

#[test]
fn authentication_times_out() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "a"]);
    // The limit also holds for the first client's token, which a busy machine delays by up to half a second.
    let engine = Setup::default().config(&users.section("auth_timeout_ms: 2000")).start();
    let known = publisher(&endpoint(&engine, &token));
    assert!(is_allowed(&known, "a"));
    let silent = connect(engine.tcp_port());
    let mut talks = connect(engine.tcp_port());
    talks.write_all(&event(Priority::Critical, "$esc/hello", br#"{"version":1}"#)).unwrap();
    let mut stalls = connect(engine.tcp_port());
    stalls.write_all(&event(Priority::Critical, "$esc/auth", b"{}")[..9]).unwrap();
    assert_eq!(closing_error_code(silent), "auth_required", "the client sends nothing");
    assert_eq!(closing_error_code(talks), "auth_required", "the client sends only hello");
    assert_eq!(closing_error_code(stalls), "auth_required", "the client stalls mid-frame");
    // The timeout does not apply to the authenticated client.
    assert!(is_allowed(&known, "a"));
    drop(known);
    engine.drain().assert_balanced();
}

#[test]
fn unauthenticated_clients_cannot_send_large_frames() {
    let users = Users::new();
    let engine = Setup::default().config(&users.section("")).start();
    for size in [0, 1000, 100_000, 900_000] {
        let mut client = connect(engine.tcp_port());
        let frame = event(Priority::Low, "a", &vec![0; size]);
        // The engine closes the connection as soon as it reads the header of an oversized frame.
        client.write_all(if size > 1000 { &frame[..18] } else { &frame }).unwrap();
        assert_eq!(closing_error_code(client), "auth_required", "{size} bytes");
    }
    let mut client = connect(engine.tcp_port());
    client.write_all(&event(Priority::Critical, "$esc/auth", br#"{"token":7}"#)).unwrap();
    assert_eq!(closing_error_code(client), "bad_request");
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/tcp_frames/refused"), 4);
}

#[test]
fn stalled_clients_do_not_block_the_tcp_port() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "a"]);
    let config = users.section("auth_timeout_ms: 600000") + "tcp: {max_connections: 8}\n";
    let engine = Setup::default().config(&config).start();
    let mut stalled: Vec<TcpStream> = (0..30).map(|_| connect(engine.tcp_port())).collect();
    let known = publisher(&endpoint(&engine, &token));
    assert!(is_allowed(&known, "a"));
    for client in &mut stalled[..20] {
        let ended = client.read_to_end(&mut Vec::new());
        let is_open = |error: &io::Error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
        assert!(!ended.is_err_and(|error| is_open(&error)), "the oldest connections are closed first");
    }
    drop(stalled);
    assert!(is_allowed(&known, "a"));
    drop(known);
    engine.drain().assert_balanced();
}

#[test]
fn stalled_clients_do_not_block_the_admin_port() {
    let users = Users::new();
    let token = users.add("prometheus", &["--admin", "health"]);
    let engine = Setup::default().config(&users.section("")).with_http().start();
    let stalled: Vec<TcpStream> = (0..300).map(|_| connect(engine.http_port())).collect();
    assert_eq!(get_as(engine.http_port(), "/health", &token).unwrap().status, 200);
    // The request succeeded before the stalled connections timed out.
    let mut later = &stalled[200];
    later.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
    let read = later.read(&mut [0; 64]);
    assert!(read.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "{read:?}");
    assert!(matches!((&stalled[0]).read(&mut [0; 64]), Ok(0)), "the oldest connections are closed first");
    drop(stalled);
    engine.drain().assert_balanced();
}

fn assert_too_many_attempts(engine: &Engine, token: &str) {
    // The error is temporary, so the client retries until `give_up_after`.
    let options = Options { give_up_after: Some(Duration::from_millis(300)), ..Options::default() };
    let late = Publisher::connect(&endpoint(engine, token), options).unwrap();
    match publish(&late, "a") {
        Err(Error::Unreachable(why)) => assert!(why.contains("too_many_attempts"), "{why}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn failed_attempts_are_limited_per_address_across_both_ports() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "a", "--admin", "health"]);
    let engine = Setup::default().config(&users.section("max_auth_failures: 4")).with_http().start();
    let known = publisher(&endpoint(&engine, &token));
    assert!(is_allowed(&known, "a"));
    for _ in 0..2 {
        assert_eq!(code(publish(&publisher(&endpoint(&engine, "esc_0")), "a")), "auth_failed");
        assert_eq!(get_as(engine.http_port(), "/health", "esc_0").unwrap().status, 401);
    }
    assert_too_many_attempts(&engine, &token);
    assert_eq!(get_as(engine.http_port(), "/health", &token).unwrap().status, 429);
    assert_eq!(get(engine.http_port(), "/livez").unwrap().status, 200);
    assert!(is_allowed(&known, "a"), "this client is already authenticated");

    engine.rewrite_config(&users.section("max_auth_failures: 0"));
    engine.ask(&["reload"]);
    assert!(is_allowed(&publisher(&endpoint(&engine, &token)), "a"));
    assert_eq!(get_as(engine.http_port(), "/health", &token).unwrap().status, 200);
    drop(known);
    engine.drain().assert_balanced();
}

#[test]
fn messages_never_contain_secrets() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "a", "--admin", "report"]);
    let hash = users.run(&["list", "--json"]);
    let hash =
        serde_json::from_str::<serde_json::Value>(&hash).unwrap()[0]["token_sha256"].as_str().unwrap().to_owned();
    let engine = Setup::default().config(&users.section("")).environment("RUST_LOG", "trace").with_http().start();
    let wrong = format!("{}0", &token[..token.len() - 1]);
    let wrong = if wrong == token { format!("{}1", &token[..token.len() - 1]) } else { wrong };
    assert!(is_allowed(&publisher(&endpoint(&engine, &token)), "a"));
    let refused = publish(&publisher(&endpoint(&engine, &wrong)), "a").unwrap_err().to_string();
    let report = get_as(engine.http_port(), "/report", &token).unwrap().body;
    let answer = get_as(engine.http_port(), "/report", &wrong).unwrap().body;
    let status = engine.status().to_string();
    let mut check = engine.command(&["run", "--check-config", "--json"]);
    let checked = String::from_utf8_lossy(&check.output().unwrap().stdout).into_owned();
    assert!(checked.contains("users_file"), "{checked}");
    let mut client = connect(engine.tcp_port());
    client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    client.write_all(&event(Priority::Critical, "$esc/auth", format!("{{\"token\":\"{token}").as_bytes())).unwrap();
    let malformed = format!("{:?}", read_answers(&mut client));
    assert!(malformed.contains("bad_request"), "{malformed}");
    let ended = engine.drain();
    ended.assert_balanced();
    let log = ended.log.join("\n");
    let secret = &token["esc_".len()..][..40];
    for reported in [refused, report, answer, status, checked, malformed, log, ended.report.to_string()] {
        assert!(!reported.contains(secret) && !reported.contains(&hash), "{reported}");
    }
}
