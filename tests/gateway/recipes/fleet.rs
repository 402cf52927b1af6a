//! The recipe `fleet`, from a device's frames to a consumer group.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;

use eventstream_core::dedup::EventId;
use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_support::process::capture;
use eventstream_support::recipe::ENGINE_FILE;
use eventstream_tests::binaries;
use eventstream_tests::recipe::Recipe;
use eventstream_tests::subscriber::Subscriber;
use serde_json::{Value, json};

#[test]
fn a_group_gets_each_frame_once_and_a_lost_one_is_reported() {
    let recipe = Recipe::install("fleet");
    let engine = recipe.engine().start();
    // The device repeats frame 2, and frame 4 is lost.
    let mut datagram = Vec::new();
    for sequence in [1_u64, 2, 2, 3, 5] {
        let header = FrameHeader { id: Some(EventId::from_parts(7, sequence).0), ..FrameHeader::new(Priority::Medium) };
        encode(&mut datagram, &header, b"fleet/truck-7", &sequence.to_be_bytes());
    }
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&datagram, ("127.0.0.1", engine.udp_port())).unwrap();

    let group = json!({"sub": 1, "filter": "fleet/#", "group": "cooling", "start": "earliest"});
    let events = Subscriber::subscribed(engine.tcp_port(), group).events(4);
    assert_eq!(Vec::from_iter(events.iter().map(|event| event.number())), [1, 2, 3, 5]);
    let gaps = json!({"sub": 1, "filter": "gaps/#", "start": "earliest"});
    let gap: Value = serde_json::from_slice(&Subscriber::subscribed(engine.tcp_port(), gaps).event().payload).unwrap();
    assert_eq!([&gap["first"], &gap["last"]], [4, 4], "{gap}");
    engine.drain().assert_balanced();
}

#[test]
fn the_settings_in_its_comments_are_valid() {
    let recipe = Recipe::install("fleet");
    for start in ["listen:", "access:", "cluster:", "  "] {
        recipe.replace(&format!("\n# {start}"), &format!("\n{start}"));
    }
    fs::write(recipe.file("users.yaml"), "users: []\n").unwrap();
    capture(Command::new(binaries::engine()).args(["check", "--config"]).arg(recipe.file(ENGINE_FILE))).unwrap();
}
