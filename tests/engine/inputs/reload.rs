//! A reload can add, change and remove inputs without any loss on the other inputs.

use std::io::Write as _;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::held::Held;
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;

use super::{flow, wait_for_events};

const BASE: &str = "udp: {sockets: 2}\ntcp: {agents: 2}\n";

/// Reloads the engine with new inputs, which are active when this returns.
fn reload(engine: &Engine, inputs: &str) {
    engine.rewrite_config(&format!("{BASE}inputs: [{inputs}]\n"));
    engine.ask(&["reload"]);
}

/// Stops the load on drop, even if the test fails.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_reload_changes_inputs_and_the_others_lose_nothing() {
    let [steady, second, stream] = free_ports();
    let input = |port, topic: &str| format!("{{udp_port: {port}, format: datagram, topic: {topic}, name: n{port}}}");
    let lines = |topic: &str| format!("{{tcp_port: {stream}, format: lines, topic: {topic}, name: stream}}");
    let engine = Setup::default().config(&format!("{BASE}inputs: [{}]\n", input(steady, "steady"))).start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r#"{"sub":1,"filter":"changed/#"}"#);
    let (is_over, sent) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                // Use many source ports, so that every socket of the input receives traffic.
                let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
                for _ in 0..10 {
                    socket.send_to(b"message", (Ipv4Addr::LOCALHOST, steady)).unwrap();
                    sent.fetch_add(1, Ordering::Relaxed);
                }
                std::thread::sleep(std::time::Duration::from_micros(500));
            }
        });
        let _over = Over(&is_over);
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let send = || socket.send_to(b"datagram", (Ipv4Addr::LOCALHOST, second)).unwrap();
        for round in 0..5_u64 {
            let topic = format!("changed/{round}");
            reload(&engine, &[input(steady, "steady"), input(second, &topic), lines(&topic)].join(", "));
            let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, stream)).unwrap();
            client.write_all(b"before\n").unwrap();
            send();
            let heard = subscriber.events(2);
            assert!(heard.iter().all(|event| event.topic == topic), "{heard:?}");
            // An open connection gets the new topic too.
            reload(
                &engine,
                &[input(steady, "steady"), input(second, "changed/again"), lines("changed/again")].join(", "),
            );
            let mut topic = String::new();
            while topic != "changed/again" {
                client.write_all(b"after\n").unwrap();
                topic = subscriber.event().topic;
            }
            client.write_all(b"the last").unwrap();
            reload(&engine, &input(steady, "steady"));
            // A removed input's port closes after its pending data has been ingested.
            engine.wait_until("the TCP port to close", |_| TcpStream::connect((Ipv4Addr::LOCALHOST, stream)).is_err());
            engine.wait_until("the UDP port to close", |_| UdpSocket::bind(("::", second)).is_ok());
        }
    });
    let sent = sent.into_inner();
    wait_for_events(&engine, &format!("n{steady}"), sent);
    drop(subscriber);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(flow(&ended.report, &format!("n{steady}")), [sent, sent, 0, sent]);
    assert_eq!(flow(&ended.report, &format!("n{second}"))[0], 5);
}

#[test]
fn a_reload_that_cannot_be_served_changes_nothing() {
    let [port, taken] = free_ports();
    let _holder = UdpSocket::bind(("::", taken)).unwrap();
    let good = format!("{{udp_port: {port}, format: datagram, topic: good, name: good}}");
    let engine = Setup::default().config(&format!("{BASE}inputs: [{good}]\n")).start();
    engine.rewrite_config(&format!("{BASE}inputs: [{{udp_port: {taken}, format: datagram, topic: bad}}]\n"));
    let refused = engine.command(&["reload"]).output().unwrap();
    let why = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(2) && why.contains(&format!("input udp-{taken}: ")), "{why}");
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().send_to(b"still", (Ipv4Addr::LOCALHOST, port)).unwrap();
    wait_for_events(&engine, "good", 1);
    engine.drain().assert_balanced();
}

#[test]
fn a_reload_that_a_stalled_thread_misses_finishes_and_warns() {
    let [port] = free_ports();
    let config = |name: &str| {
        format!(
            "layout: {{mode: shared, cpus: [0]}}\ninputs: [{{udp_port: {port}, format: datagram, topic: t, name: {name}}}]\n"
        )
    };
    let engine = Setup::default().config(&config("old")).start();
    let held = Held::data_thread(&engine);
    engine.rewrite_config(&config("new"));
    let warning = "the threads [data] did not respond within 1s, so they may still use earlier inputs";
    for attempt in ["the change", "a repetition"] {
        assert_eq!(engine.ask(&["reload"]), format!("configuration reloaded; warning: {warning}\n"), "{attempt}");
    }
    assert!(engine.wait_for_log(warning, WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
    drop(held);
    engine.wait_until("an event of the new input", |report| {
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().send_to(b"message", (Ipv4Addr::LOCALHOST, port)).unwrap();
        flow(report, "new")[3] > 0
    });
    engine.drain().assert_balanced();
}
