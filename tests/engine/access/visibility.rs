//! The admin port shows a user only the topics and senders that it may read, and everyone the same totals.

use std::net::UdpSocket;

use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Setup, finding};
use eventstream_tests::http::get_as;
use eventstream_tests::ports::free_ports;
use eventstream_tests::users::Users;

use crate::inputs::decoding::netflow5;

/// The topics of two inputs, and the addresses of their senders.
const SECRETS: [&str; 5] = ["payroll", "backbone", "127.0.0.71", "127.0.0.72", "127.0.0.73"];
const PUBLIC: [&str; 2] = ["weather", "127.0.0.70"];

#[test]
fn responses_name_only_readable_topics_and_senders() {
    let users = Users::new();
    let admin = ["--admin", "report", "--admin", "metrics", "--admin", "health"];
    let all = users.add("all", &[&admin[..], &["--subscribe", "#"]].concat());
    let some = users.add("some", &[&admin[..], &["--subscribe", "weather/#"]].concat());
    let none = users.add("none", &admin);
    let [weather, payroll, flows] = free_ports();
    let config = users.section("")
        + &format!(
            "inputs: [{{udp_port: {weather}, format: datagram, topic: 'weather/{{source}}'}}, \
             {{udp_port: {payroll}, format: datagram, topic: 'payroll/{{source}}'}}, \
             {{udp_port: {flows}, decode: flow, topic: backbone, name: flows}}]\n"
        );
    let engine = Setup::default().config(&config).with_http().start();
    // The error quotes the invalid topic.
    engine.rewrite_config(&config.replace("payroll/", "payroll/#/"));
    assert!(!engine.command(&["reload"]).output().unwrap().status.success());

    let get = |path: &str, token: &str| get_as(engine.http_port(), path, token).unwrap();
    let sockets = [70, 71, 72, 73].map(|host| UdpSocket::bind(format!("127.0.0.{host}:0")).unwrap());
    let mut sequence = 0;
    // Returns the response of the first request that passes `is_complete`. The traffic continues until then.
    let mut poll = |path: &str, token: &str, is_complete: &dyn Fn(&str) -> bool| {
        let found = wait::poll(WAIT_TIMEOUT, 50, || {
            // Each exporter skips nine flows.
            sequence += 10;
            let flow = netflow5(sequence, 1..2);
            let datagrams = [(weather, &b"1"[..]), (payroll, b"1"), (flows, &flow), (flows, &flow)];
            for (socket, (port, datagram)) in sockets.iter().zip(datagrams) {
                socket.send_to(datagram, ("127.0.0.1", port)).unwrap();
            }
            let body = get(path, token).body;
            if is_complete(&body) { Ok(body) } else { Err(body) }
        });
        found.unwrap_or_else(|body| panic!("{path} is incomplete: {body}"))
    };
    let has_all = |body: &str| SECRETS.iter().chain(&PUBLIC).all(|name| body.contains(name));
    // Holds for every user, once the samples and the findings cover the traffic.
    let is_measured = |body: &str| {
        let body = serde_json::from_str::<serde_json::Value>(body).unwrap();
        body["traffic"]["sender_count"] == 4 && finding(&body, "exporter_loss").is_some()
    };
    let assert_hidden = |body: &str, names: &[&str]| {
        names.iter().for_each(|name| assert!(!body.contains(name), "{name} is in {body}"));
    };
    for path in ["/report", "/overview"] {
        // This also fills the overview's cache, which the other users then share.
        poll(path, &all, &|body| is_measured(body) && has_all(body));
        let body = poll(path, &some, &is_measured);
        assert_hidden(&body, &SECRETS);
        for shown in [r#""name":"weather/127.0.0.70""#, r#""name":"127.0.0.70""#, "reload_failed"] {
            assert!(body.contains(shown), "{shown} is not in {body}");
        }
        assert_hidden(&poll(path, &none, &is_measured), &[&SECRETS[..], &PUBLIC].concat());
    }
    poll("/metrics", &all, &|body| SECRETS[2..].iter().all(|address| body.contains(address)));
    for path in ["/metrics", "/readyz", "/senders/data"] {
        assert_hidden(&get(path, &some).body, &SECRETS);
        assert_hidden(&get(path, &none).body, &[&SECRETS[..], &PUBLIC].concat());
    }

    // Both exporters have skipped nine flows before each datagram but the first.
    let lost = 2 * 9 * (sequence / 10 - 1);
    let totals = [
        format!(
            r#"exporter_lost{{input="flows",source="",agent="",format="netflow5",domain="0",unit="records"}} {lost}"#
        ),
        format!(r#"sender_lost{{input="flows",source="",kind="sequence_records"}} {lost}"#),
        r#"condition{condition="reload_failed"} 1"#.to_owned(),
    ];
    let found = wait::poll(WAIT_TIMEOUT, 50, || {
        let body = get("/metrics", &none).body;
        if totals.iter().all(|line| body.contains(&format!("{line}\n"))) { Ok(()) } else { Err(body) }
    });
    found.unwrap_or_else(|body| panic!("{totals:#?} are not in {body}"));
    engine.drain().assert_balanced();
}
