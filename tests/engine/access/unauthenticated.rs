//! An unauthenticated client on another network that can reach every port of the engine.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpStream};

use eventstream_client::{Endpoint, Message};
use eventstream_core::frame::Priority;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::Setup;
use eventstream_tests::http::{self, Answer};
use eventstream_tests::users::Users;
use eventstream_tests::veth::Veth;

use super::publisher;

const SECRET: &str = "secret-topic";

/// Sends `bytes` and returns everything that the engine replies before the connection closes.
fn answer(to: Ipv4Addr, port: u16, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect((to, port)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(bytes).unwrap();
    let _ = stream.shutdown(Shutdown::Write);
    let mut reported = Vec::new();
    match stream.read_to_end(&mut reported) {
        Err(error) if error.kind() != ErrorKind::ConnectionReset => panic!("{error}"),
        _ => String::from_utf8_lossy(&reported).into_owned(),
    }
}

#[test]
fn an_unauthenticated_client_cannot_publish_read_or_probe() {
    let Some(link) = Veth::create("an_unauthenticated_client_cannot_publish_read_or_probe") else { return };
    let users = Users::new();
    let token = users.add("owner", &["--publish", "#", "--subscribe", "#", "--admin", "report"]);
    let (listen, admin) = (format!("tcp_address: {}", link.engine_ip), format!("address: {}", link.engine_ip));
    let engine = Setup::default().listen(&listen).admin(&admin).config(&users.section("")).with_http().start();
    let (to, tcp, http) = (link.engine_ip, engine.tcp_port(), engine.http_port());
    let owner = publisher(&Endpoint::new(format!("{to}:{tcp}")).token(&token));
    let publish = || owner.publish(Message::new(SECRET, SECRET)).unwrap().wait_for(WAIT_TIMEOUT).expect("a response");
    assert!(publish().unwrap().is_ok());
    let run_id = engine.status()["run_id"].as_str().expect("a run ID").to_owned();

    let request = |topic: &str, payload: &str| event(Priority::Critical, topic, payload.as_bytes());
    let hello = request("$esc/hello", r#"{"version":1,"features":["taken_over"]}"#);
    let subscribe = request("$esc/subscribe", r##"{"sub":1,"filter":"#"}"##);
    let guess = request("$esc/auth", r#"{"token":"esc_0"}"#);
    let own = event(Priority::Critical, "intruder", b"1");
    let attempts = [
        hello.clone(),
        own.clone(),
        subscribe.clone(),
        [&hello[..], &own].concat(),
        [&hello[..], &subscribe].concat(),
        [&guess[..], &own, &subscribe].concat(),
        request("$esc/done", "1234"),
        request("$esc/else", "{}"),
        b"GET /report HTTP/1.1\r\n\r\n".to_vec(),
    ];
    let paths = ["/metrics", "/report", "/health", "/readyz", "/livez", "/", "/version"];
    let (response, answers) = link
        .in_namespace(|| {
            let response: Vec<String> = attempts.iter().map(|bytes| answer(to, tcp, bytes)).collect();
            let get =
                |path| http::request(http::config(), "GET", &format!("http://{to}:{http}{path}"), &[], "").unwrap();
            (response, paths.map(get))
        })
        .unwrap();
    assert!(publish().unwrap().is_ok());

    let version = env!("CARGO_PKG_VERSION");
    for reported in response.iter().chain(answers.iter().map(|answer| &answer.body)) {
        for fact in [SECRET, "owner", &run_id, version, "eventstream", "max_frame", "subscribe\"", "running"] {
            assert!(!reported.contains(fact), "{fact}: {reported}");
        }
    }
    assert!(response[1..].iter().all(|reported| reported.contains("$esc/error")), "{response:#?}");
    let refused = &answers[0];
    assert_eq!(refused.status, 401);
    for (path, answer) in paths.iter().zip(&answers) {
        let alive = Answer { status: 200, body: "alive".to_owned() };
        assert_eq!(answer, if *path == "/livez" { &alive } else { refused }, "{path}");
    }
    drop(owner);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/accepted"), 2, "only the owner's events");
    assert_eq!(ended.report["counters"]["subscriptions_opened"].as_u64().unwrap_or(0), 0);
}
