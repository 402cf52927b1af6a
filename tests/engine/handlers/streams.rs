//! Handlers that emit across streams, and in a cluster.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use eventstream_client::{Message, Status};
use eventstream_control::engine::Engine;
use eventstream_subscribe::Subscription;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::ports::free_ports;
use eventstream_worker::{EmitError, Handler, HandlerContext, Outcome, handler_fn};

use super::rules::read;
use super::{cluster, eventually, numbers, publish, sleep_ms, start, stored, text};

fn earliest(engine: &Engine, filter: &str, count: usize) -> Vec<String> {
    read(&mut engine.control().events(Subscription::to(filter).from_earliest()).unwrap(), count)
}

#[test]
fn an_input_emits_once_to_every_kind_of_stream() {
    let (dir, call_count) = (DataDir::new(), Arc::new(AtomicU64::new(0)));
    let yaml = dir.storage("streams: [{name: other, topics: ['other/#']}]") + &cluster(1, &free_ports::<1>());
    let engine = start(&yaml, || {
        let call_count = call_count.clone();
        handler_fn(move |event, context| {
            call_count.fetch_add(1, Relaxed);
            let emit = |stream| context.emit(&format!("{stream}/from/{}", event.topic()), event.payload());
            ["app", "other", "local"].into_iter().try_for_each(emit).into()
        })
    });
    for topic in ["app/in", "other/in", "local/in"] {
        let inputs = Vec::from_iter(numbers(500).iter().map(|number| format!("{topic}{number}")));
        assert!(publish(&engine.control(), topic, &inputs).iter().all(|ack| ack.status == Status::Durable));
        for filter in
            [topic.to_owned()].into_iter().chain(["app", "other", "local"].map(|it| format!("{it}/from/{topic}")))
        {
            assert_eq!(earliest(&engine, &filter, 500), inputs, "{filter}");
        }
    }
    let ledger = engine.drain().ledger;
    assert!(ledger.balanced, "{ledger:#?}");
    assert_eq!([call_count.load(Relaxed), ledger.events.emitted, ledger.events.processed.total()], [1500, 4500, 6000]);
}

#[test]
fn an_input_is_neither_stored_nor_acknowledged_before_its_replicated_output() {
    let (dirs, ports) = ([DataDir::new(), DataDir::new()], free_ports::<2>());
    let node = |index: usize| {
        let yaml = dirs[index].storage("") + &cluster(index + 1, &ports);
        start(&yaml, || handler_fn(|event, context| context.emit("app/out", event.payload()).into()))
    };
    let first = node(0);
    let publisher = first.control().publisher().unwrap();
    let receipt = publisher.publish(Message::new("local", "1").id([1; 16])).unwrap();
    eventually(|| first.control().report().ledger.events.emitted == 1);
    sleep_ms(300);
    assert!(receipt.wait_for(Duration::ZERO).is_none() && stored(&dirs[0], "local").is_empty());
    let second = node(1);
    assert_eq!(receipt.wait_for(WAIT_TIMEOUT).unwrap().unwrap().status, Status::Durable);
    assert_eq!([earliest(&second, "app/out", 1), earliest(&first, "local", 1)], [["1"], ["1"]]);
    for ledger in [first, second].map(|engine| engine.drain().ledger) {
        assert!(ledger.balanced, "{ledger:#?}");
    }
}

#[test]
fn a_discarded_replicated_input_leaves_its_id_and_needs_replicated_outputs() {
    let dir = DataDir::new();
    let yaml = dir.storage("") + &cluster(1, &free_ports::<1>());
    for is_resent in [false, true] {
        let engine = start(&yaml, || {
            handler_fn(|event, context| {
                if event.payload() == b"keep" {
                    context.emit("local", "").unwrap();
                    assert_eq!(context.discard_input(), Err(EmitError::OtherStream));
                    return Outcome::Done;
                }
                context.discard_input().unwrap();
                assert_eq!(context.emit("local", ""), Err(EmitError::OtherStream));
                if event.payload() == b"drop" { Outcome::Done } else { context.emit("app/out", "new").into() }
            })
        });
        for input in ["drop", "replace", "keep"] {
            let ack = &publish(&engine.control(), "app/in", &[input])[0];
            assert_eq!((ack.status, ack.is_duplicate), (Status::Durable, is_resent), "{input}");
        }
        assert_eq!(earliest(&engine, "app/#", 2), ["new", "keep"]);
        let ledger = engine.drain().ledger;
        assert!(ledger.balanced && ledger.events.discarded == if is_resent { 0 } else { 2 }, "{ledger:#?}");
    }
}

#[test]
fn the_leader_sees_the_sender_of_a_datagram() {
    let (dir, socket) = (DataDir::new(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let [port, peer_port] = free_ports();
    let input = format!("inputs: [{{udp_port: {port}, format: lines, topic: app/in}}]\n");
    let engine = start(&(dir.storage("") + &input + &cluster(1, &[peer_port])), || {
        handler_fn(|event, context| {
            let port = if event.source().ip().is_loopback() { event.source().port() } else { 0 };
            context.emit("app/out", format!("{} {port}", text(event.payload()))).into()
        })
    });
    socket.send_to(b"udp", ("127.0.0.1", port)).unwrap();
    assert_eq!(earliest(&engine, "app/out", 1), [format!("udp {}", socket.local_addr().unwrap().port())]);
    publish(&engine.control(), "app/in", &["tcp"]);
    assert_eq!(earliest(&engine, "app/out", 2)[1], "tcp 0");
    assert!(engine.drain().ledger.balanced);
}

struct BadTopic;

impl Handler for BadTopic {
    fn tick_interval(&self) -> Option<Duration> {
        Some(Duration::from_millis(10))
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        let _ = context.emit("alarms/#", "");
    }
}

#[test]
fn a_failed_emit_in_a_tick_is_a_finding() {
    let engine = start("", || BadTopic);
    eventually(|| {
        super::ticks::finding(&engine.control(), "handler_tick_failing").is_some_and(|it| it.contains("emit"))
    });
    assert!(engine.drain().counters["handler_tick_emits_failed"] > 0);
}
