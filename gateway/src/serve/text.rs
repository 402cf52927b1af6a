//! Serializes events and notices as server-sent events. The data is in the format of `eventstream tail --json`.
//!
//! ```text
//! id: 3:17                                 the position, if the caller can resume from it
//! data: {"topic":"sensor/temp",...}
//!
//! id: 3:17@5f0c...                         the same id with its log, which a browser stores as its last event id
//!
//! event: notice
//! data: {"dropped":5}
//! ```

use std::io::Write as _;

use eventstream_client::{Delivery, Event};
use eventstream_json::{EventLine, delivery_json};
use serde::Serialize;
use serde_json::json;

use super::problem::{Body, Problem};

/// The blank line that terminates a block. Compact JSON never contains one.
const END: &[u8] = b"\n\n";
const DATA: &[u8] = b"data: ";

pub fn append_event(out: &mut Vec<u8>, event: &Event, id: Option<&str>) {
    if let Some(id) = id {
        // Writing to a `Vec` cannot fail.
        let _ = writeln!(out, "id: {id}");
    }
    append_data(out, &EventLine::from(event));
}

fn append_data(out: &mut Vec<u8>, data: &impl Serialize) {
    out.extend_from_slice(DATA);
    // Serializing these types to a `Vec` cannot fail.
    let _ = serde_json::to_writer(&mut *out, data);
    out.extend_from_slice(END);
}

fn append_notice(out: &mut Vec<u8>, notice: &impl Serialize) {
    out.extend_from_slice(b"event: notice\n");
    append_data(out, notice);
}

pub fn append_log_changed(out: &mut Vec<u8>) {
    append_notice(out, &json!({"reconnected": {"truncated": false, "log_changed": true}}));
}

pub fn append_left_out(out: &mut Vec<u8>, streams: &[String]) {
    append_notice(out, &json!({"left_out": streams}));
}

/// Appends a block that sets the last event id to the event's position and log ID. The block has no data, so it
/// dispatches no event, but the client sends this id when it reconnects. See the [HTML
/// standard](https://html.spec.whatwg.org/multipage/server-sent-events.html#dispatchMessage).
pub fn append_resume_id(out: &mut Vec<u8>, id: &str, log: &str) {
    // Writing to a `Vec` cannot fail.
    let _ = write!(out, "id: {id}@{log}\n\n");
}

pub fn append_problem(out: &mut Vec<u8>, problem: &Problem) {
    append_notice(out, &Body { error: problem });
}

pub fn append(out: &mut Vec<u8>, delivery: &Delivery) {
    match delivery {
        Delivery::Event(event) => append_event(out, event, None),
        notice => append_notice(out, &delivery_json(notice)),
    }
}

/// Extracts the JSON data from each block.
pub fn lines(blocks: &[u8]) -> impl Iterator<Item = &str> {
    let lines = blocks.split(|byte| *byte == b'\n').filter_map(|line| line.strip_prefix(DATA));
    lines.filter_map(|line| std::str::from_utf8(line).ok())
}

#[cfg(test)]
mod tests {
    use eventstream_client::{Class, Priority};

    use super::*;

    fn event(payload: &[u8]) -> Event {
        Event {
            topic: "a\nb".to_owned(),
            payload: payload.to_vec(),
            id: Some([0xab; 16]),
            sent_time_ns: None,
            priority: Priority::High,
            class: Class::Batch,
            delivery_count: 1,
            node: 0,
            epoch: 3,
            offset: Some(17),
            received_time_ns: 5,
            sub: 1,
        }
    }

    #[test]
    fn each_block_has_one_json_line_for_any_payload() {
        let mut out = Vec::new();
        append_event(&mut out, &event(b"data: x\n\ndata: y\r"), Some("3:17"));
        append(&mut out, &Delivery::Event(event(b"\xff")));
        append(&mut out, &Delivery::Dropped(5));
        let text = std::str::from_utf8(&out).unwrap();
        assert!(text.starts_with("id: 3:17\ndata: {") && text.ends_with("event: notice\ndata: {\"dropped\":5}\n\n"));
        let read: Vec<serde_json::Value> = lines(&out).map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(read.len(), 3, "{text}");
        assert_eq!((&read[0]["payload"], &read[0]["topic"]), (&json!("data: x\n\ndata: y\r"), &json!("a\nb")));
        assert_eq!((&read[1]["payload_base64"], read[1].get("payload")), (&json!("/w=="), None));
    }
}
