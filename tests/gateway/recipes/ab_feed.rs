//! The recipe `ab-feed`, with two lines that lose different packets.

use eventstream_tests::engine_process::count;
use eventstream_tests::recipe::Recipe;
use eventstream_tests::subscriber::Subscriber;
use serde_json::{Value, json};

/// Returns a MoldUDP64 packet with two messages of one byte each, of which the first has the number `first`.
fn packet(first: u64) -> Vec<u8> {
    [b"SESSION001".as_slice(), &first.to_be_bytes(), &2_u16.to_be_bytes(), b"\0\x01x\0\x01y"].concat()
}

#[test]
fn each_packet_is_stored_once_and_a_loss_on_both_lines_is_reported() {
    let recipe = Recipe::install("ab-feed");
    let engine = recipe.engine().start();
    // Only B delivers messages 7 and 8, and neither line delivers 9 and 10. A starts to send once B's packets are
    // accepted, which fixes their order in the log.
    for (port, numbers, total) in [(30002, &[1, 3, 5, 7, 11][..], 5), (30001, &[1, 3, 5, 11, 13], 10)] {
        numbers.iter().for_each(|&first| recipe.send(port, &packet(first)));
        engine.wait_until("the line's packets", |report| count(report, "/events/accepted") >= total);
    }

    let subscribe =
        |filter| Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": filter, "start": "earliest"}));
    let stored = Vec::from_iter(subscribe("feed").events(6).into_iter().map(|event| event.payload));
    assert_eq!(stored, [1, 3, 5, 7, 11, 13].map(packet));
    let gap: Value = serde_json::from_slice(&subscribe("gaps/line-a").event().payload).unwrap();
    assert_eq!([&gap["first"], &gap["last"]], [9, 10], "{gap}");
    engine.drain().assert_balanced();
}
