//! The syslog relay with a receiver that misbehaves. `tests/system` covers rsyslog.

use std::io::{BufRead as _, BufReader};
use std::net::{Shutdown, TcpListener};
use std::time::Duration;

use eventstream_tests::bridge::{Gateway, engine, publish, wait_until};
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
