//! The syslog relay with a receiver that misbehaves. `tests/system` covers rsyslog.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;

use eventstream_tests::bridge::{Gateway, engine, publish, wait_until};
use eventstream_tests::data_directory::DataDir;

#[test]
fn a_receiver_that_closes_or_stalls_gets_each_message_once() {
    let (dir, listener) = (DataDir::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 32 << 10).unwrap();
    rustix::net::sockopt::set_socket_timeout(
        &listener,
        rustix::net::sockopt::Timeout::Recv,
        Some(std::time::Duration::from_secs(60)),
    )
    .unwrap();
    let engine = engine(&dir);
    let target = format!(
        "syslog: {{address: '{}', transport: tcp, framing: lines, timeout_ms: 200}}",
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
