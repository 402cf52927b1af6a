//! Helpers for a raw TCP client.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use eventstream_control::engine::Control;
use eventstream_core::frame::{FrameHeader, Priority, encode};
use serde_json::Value;

/// Timeout for operations that should succeed. Only a failing test waits this long.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub fn connect(port: u16) -> TcpStream {
    try_connect(port).expect("the engine listens")
}

/// Like [`connect`], but returns an error if the engine is down.
pub fn try_connect(port: u16) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(stream)
}

/// Encodes one event as a frame.
pub fn event(priority: Priority, topic: &str, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&mut bytes, &FrameHeader::new(priority), topic.as_bytes(), payload);
    bytes
}

/// Publishes `count` events on one connection. Waits until the engine closes the connection, which shows that it has
/// read every byte. Unread bytes would not appear in its ledger.
pub fn publish(port: u16, priority: Priority, count: u64) {
    let mut stream = connect(port);
    let mut bytes = Vec::new();
    for number in 0..count {
        bytes.extend(event(priority, "good/client", &number.to_be_bytes()));
        if bytes.len() > 1 << 16 {
            stream.write_all(&bytes).expect("the write succeeds");
            bytes.clear();
        }
    }
    stream.write_all(&bytes).expect("the write succeeds");
    stream.shutdown(Shutdown::Write).expect("an open connection");
    let answers = stream.read_to_end(&mut bytes).expect("the engine closes the connection cleanly");
    assert_eq!(answers, 0, "well-formed events are not answered");
}

/// Reads until the engine closes the connection. Returns the topic and JSON payload of each frame.
pub fn read_answers(stream: &mut TcpStream) -> Vec<(String, Value)> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).expect("the engine closes the connection cleanly");
    let mut answers = Vec::new();
    let mut rest = &bytes[..];
    while let Some((length, body)) = rest.split_first_chunk::<4>() {
        let (frame, after) = body.split_at(u32::from_be_bytes(*length) as usize);
        let topic_bytes = usize::from(u16::from_be_bytes([frame[1], frame[2]]));
        let (topic, payload) = frame[3..].split_at(topic_bytes);
        let payload = serde_json::from_slice(payload).expect("responses are JSON");
        answers.push((String::from_utf8(topic.to_vec()).expect("topics are UTF-8"), payload));
        rest = after;
    }
    assert!(rest.is_empty(), "truncated response: {rest:?}");
    answers
}

/// Polls an engine in this process until `done`. Fails with its ledger.
pub fn wait_for(control: &Control, what: &str, mut done: impl FnMut(&Control) -> bool) {
    assert!(eventstream_support::wait::until(2 * WAIT_TIMEOUT, 1, || done(control)), "{what}: {:#?}", control.ledger());
}
