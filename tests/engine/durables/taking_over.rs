//! A durable subscription belongs to one connection at a time. These tests cover takeovers and dead owners.

use std::process::Stdio;
use std::time::{Duration, Instant};

use eventstream_support::process::{Process, child_command};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::subscriber::{Incoming, Subscriber};
use serde_json::{Value, json};

use super::{publish, start};

fn durable(more: &Value) -> Value {
    let mut asked = json!({"sub": 1, "filter": "a/+", "durable": "books", "start": "earliest"});
    more.as_object().expect("an object").iter().for_each(|(key, value)| asked[key] = value.clone());
    asked
}

#[test]
fn a_client_can_take_over_a_name_and_the_other_gets_a_notice() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let port = engine.tcp_port();
    publish(&engine, "a/b", &[b"1", b"2"]);
    let mut first = Subscriber::subscribed(port, durable(&json!({})));
    assert_eq!(first.take(1, 1)[0].payload, b"1");
    // `done` has no response. The response to a later request proves that the engine processed it before the takeover.
    first.request("$esc/count", json!({"sub": 1})).unwrap();

    let mut second = Subscriber::connect(port);
    let announced = json!({"version": 1, "features": ["taken_over"]});
    let features = second.request("$esc/hello", &announced).unwrap()["features"].clone();
    assert!(features.as_array().unwrap().contains(&json!("take_over")), "{features}");
    assert_eq!(second.refusal("$esc/subscribe", durable(&json!({}))), "durable_in_use");
    // An invalid takeover does not affect the current owner.
    let wrong = durable(&json!({"filter": "#", "take_over": true}));
    assert_eq!(second.refusal("$esc/subscribe", &wrong), "durable_mismatch");
    second.request("$esc/subscribe", durable(&json!({"take_over": true}))).unwrap();
    let again = second.next_event().unwrap();
    assert_eq!((&again.payload[..], again.delivery), (&b"2"[..], 2));
    // The first client reads its unacknowledged event, and then its connection closes.
    assert!(matches!(first.try_receive(), Ok(Incoming::Event(event)) if event.payload == b"2"));
    assert!(first.try_receive().is_err());

    let mut third = Subscriber::subscribed(port, durable(&json!({"take_over": true})));
    assert_eq!(third.take(1, 1)[0].payload, b"2");
    let Ok(Incoming::Control(topic, notice)) = second.try_receive() else { panic!("no notice") };
    assert_eq!((&topic[..], notice), ("$esc/taken_over", json!({"sub": 1, "name": "books"})));
    assert!(second.try_receive().is_err());
    drop(third);
    engine.drain().assert_balanced();
}

/// A client that subscribes and then drops all incoming packets, like a machine that has lost power.
const DEAF: &str = r#"
import ctypes, json, socket, struct, sys, time
def frame(topic, payload):
    return struct.pack(">IBH", 3 + len(topic) + len(payload), 4, len(topic)) + topic + payload
client = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
client.sendall(frame(b"$esc/subscribe", sys.argv[2].encode()))
client.recv(1 << 16)
nothing = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF: return 0
client.setsockopt(socket.SOL_SOCKET, 26, struct.pack("HP", 1, ctypes.addressof(nothing)))  # SO_ATTACH_FILTER
print("deaf", flush=True)
time.sleep(1000)
"#;

fn deaf_subscriber(port: u16, subscription: &Value) -> Process {
    let mut command = child_command("python3");
    command.args(["-c", DEAF, &port.to_string(), &subscription.to_string()]).stdout(Stdio::piped());
    let mut client = Process::spawn(&mut command).unwrap();
    assert_eq!(client.expect_line("deaf", WAIT_TIMEOUT).unwrap(), "deaf");
    client
}

#[test]
fn a_dead_clients_subscription_is_released_after_45_seconds() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let deaf = deaf_subscriber(engine.tcp_port(), &durable(&json!({})));
    // An idle client keeps its subscription indefinitely.
    let mut idle = Subscriber::subscribed(engine.tcp_port(), durable(&json!({"durable": "idle", "filter": "b"})));
    let began = Instant::now();
    publish(&engine, "a/b", &[b"1"]);
    let mut other = Subscriber::connect(engine.tcp_port());
    while let Err(refused) = other.request("$esc/subscribe", durable(&json!({}))) {
        assert_eq!(refused["code"], "durable_in_use");
        assert!(began.elapsed() < Duration::from_secs(60), "the name stays locked");
        std::thread::sleep(Duration::from_millis(500));
    }
    assert!(began.elapsed() > Duration::from_secs(40), "after {:?}", began.elapsed());
    let event = other.next_event().unwrap();
    assert_eq!((&event.payload[..], event.delivery), (&b"1"[..], 2));
    let wants_idle = durable(&json!({"sub": 2, "durable": "idle", "filter": "b"}));
    assert_eq!(other.refusal("$esc/subscribe", &wants_idle), "durable_in_use");
    idle.request("$esc/count", json!({"sub": 1})).unwrap();
    drop((deaf, other, idle));
    engine.drain().assert_balanced();
}
