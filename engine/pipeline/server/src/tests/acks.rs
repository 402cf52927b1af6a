//! Tests that every frame that requests an ack gets exactly one, regardless of other frames and connections.

use std::net::Shutdown;

use eventstream_core::frame::FLAG_ACK;
use eventstream_core::runtime::agent::Blocking;

use super::*;

const ACK_BYTES: usize = 26;

/// An ack as decoded by a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DecodedAck {
    pub(super) status: u8,
    pub(super) reason: u8,
    pub(super) ordinal: u64,
    pub(super) id: [u8; 16],
}

/// Encodes numbered frames that request an ack.
fn ack_requests(numbers: std::ops::Range<usize>) -> Vec<u8> {
    numbers.flat_map(|number| with_flag(frame("t", format!("{number:08}").as_bytes()))).collect()
}

pub(super) fn with_flag(mut frame: Vec<u8>) -> Vec<u8> {
    frame[4] |= FLAG_ACK;
    frame
}

/// A test client that decodes the frames that it receives.
pub(super) struct TestClient {
    pub(super) client: TcpStream,
    bytes: Vec<u8>,
    pub(super) ended: bool,
    /// Number of acks in each received ack frame.
    frames: Vec<usize>,
    pub(super) answers: Vec<DecodedAck>,
    /// The received frames other than acks, as topic and JSON payload.
    pub(super) others: Vec<(String, serde_json::Value)>,
}

impl TestClient {
    pub(super) fn new(client: TcpStream) -> Self {
        client.set_nonblocking(true).unwrap();
        Self { client, bytes: Vec::new(), ended: false, frames: Vec::new(), answers: Vec::new(), others: Vec::new() }
    }

    /// Reads and decodes all available data.
    pub(super) fn read(&mut self) {
        let mut part = [0; 65_536];
        loop {
            match self.client.read(&mut part) {
                Ok(0) => {
                    self.ended = true;
                    break;
                }
                Ok(count) => self.bytes.extend_from_slice(&part[..count]),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                Err(error) => panic!("{error}"),
            }
        }
        while let Some((length, rest)) = self.bytes.split_first_chunk::<4>() {
            let length = u32::from_be_bytes(*length) as usize;
            if rest.len() < length {
                break;
            }
            let body = rest[..length].to_vec();
            self.bytes.drain(..4 + length);
            self.take(&body);
        }
    }

    fn take(&mut self, body: &[u8]) {
        let view = FrameView::new(body, Shape::from_header([body[0], body[1], body[2]]));
        if view.topic() != "$esc/ack" {
            let payload = serde_json::from_slice(view.payload()).unwrap();
            return self.others.push((view.topic().to_owned(), payload));
        }
        assert_eq!((view.payload().len() % ACK_BYTES, view.priority()), (0, Priority::Critical));
        self.frames.push(view.payload().len() / ACK_BYTES);
        self.answers.extend(view.payload().chunks(ACK_BYTES).map(|ack| DecodedAck {
            status: ack[0],
            reason: ack[1],
            ordinal: u64::from_be_bytes(*ack[2..].first_chunk().unwrap()),
            id: *ack[10..].first_chunk().unwrap(),
        }));
    }

    fn ordinals(&self) -> Vec<u64> {
        self.answers.iter().map(|answer| answer.ordinal).collect()
    }
}

pub(super) fn until_acked(bench: &mut Bench, reading: &mut TestClient, count: usize) {
    bench.until("answers", |_| {
        reading.read();
        reading.answers.len() >= count
    });
    assert_eq!(reading.answers.len(), count);
}

#[test]
fn each_request_is_acked_with_its_ordinal_and_id() {
    let mut bench = Setup::default().start();
    let mut reading = TestClient::new(bench.connect());
    let header = FrameHeader { id: Some([7; 16]), flags: FLAG_ACK, ..FrameHeader::new(Priority::High) };
    let mut stream = [ack_requests(0..2), numbered(2..4)].concat();
    encode(&mut stream, &header, b"t", b"with an id");
    reading.client.write_all(&stream).unwrap();
    until_acked(&mut bench, &mut reading, 3);
    let answer = |ordinal, id| DecodedAck { status: 3, reason: 0, ordinal, id };
    assert_eq!(reading.answers, [answer(0, [0; 16]), answer(1, [0; 16]), answer(2, [7; 16])]);
    assert_eq!(bench.count(Counter::ACKS_SENT), 3);
    assert_eq!(bench.count(Counter::ACK_FLAG_IGNORED), 0);
    bench.check();
}

#[test]
fn acks_of_one_cycle_share_a_frame() {
    let mut bench = Setup::default().start();
    bench.answers = false;
    let mut reading = TestClient::new(bench.connect());
    reading.client.write_all(&ack_requests(0..12)).unwrap();
    bench.until("all ack requests", |bench| bench.asked.len() == 12);
    bench.asked.reverse();
    bench.answer(5);
    until_acked(&mut bench, &mut reading, 5);
    bench.answer(7);
    until_acked(&mut bench, &mut reading, 12);
    assert_eq!((reading.frames.as_slice(), reading.ordinals()), (&[5, 7][..], (0..12).rev().collect::<Vec<_>>()));
    bench.check();
}

#[test]
fn each_connection_gets_its_own_acknowledgements() {
    let mut bench = Setup::default().start();
    bench.answers = false;
    let mut readings: Vec<_> = (0..3).map(|_| TestClient::new(bench.connect())).collect();
    for (index, reading) in readings.iter_mut().enumerate() {
        reading.client.write_all(&ack_requests(0..index + 1)).unwrap();
    }
    bench.until("all ack requests", |bench| bench.asked.len() == 6);
    bench.answer(6);
    for (index, reading) in readings.iter_mut().enumerate() {
        until_acked(&mut bench, reading, index + 1);
        assert_eq!(reading.ordinals(), (0..=index as u64).collect::<Vec<_>>());
    }
    bench.check();
}

#[test]
fn large_and_fragmented_frames_are_acked() {
    let mut bench = Setup::default().start();
    let mut reading = TestClient::new(bench.connect());
    let large = with_flag(frame("t", &[9; 3 * SLOT_BYTES]));
    let stream = [ack_requests(0..1), large, ack_requests(1..2)].concat();
    for piece in stream.chunks(501) {
        reading.client.write_all(piece).unwrap();
        bench.step();
    }
    until_acked(&mut bench, &mut reading, 3);
    assert_eq!(reading.ordinals(), [0, 1, 2]);
    bench.check();
}

#[test]
fn a_half_closed_client_gets_all_acks() {
    let mut bench = Setup::default().start();
    bench.answers = false;
    let mut reading = TestClient::new(bench.connect());
    let mut stream = ack_requests(0..3);
    stream.extend(frame("$esc/hello", br#"{"version":1}"#));
    reading.client.write_all(&stream).unwrap();
    reading.client.shutdown(Shutdown::Write).unwrap();
    bench.until("all ack requests", |bench| bench.asked.len() == 3);
    bench.settle();
    reading.read();
    assert!(!reading.ended && reading.answers.is_empty());
    assert_eq!(bench.backend.blocking(), Blocking::Allowed, "the agent has no work while it waits");
    bench.answer(3);
    until_acked(&mut bench, &mut reading, 3);
    bench.until("EOF", |_| {
        reading.read();
        reading.ended
    });
    assert_eq!(reading.others.len(), 1);
    bench.until_closed(1);
    bench.check();
}

#[test]
fn acks_precede_a_fatal_error() {
    let mut bench = Setup::default().start();
    bench.answers = false;
    let mut reading = TestClient::new(bench.connect());
    let mut bad = frame("t", b"x");
    bad[4] |= 0x08;
    reading.client.write_all(&[ack_requests(0..2), bad].concat()).unwrap();
    bench.until("all ack requests", |bench| bench.asked.len() == 2);
    bench.settle();
    reading.read();
    assert!(reading.others.is_empty(), "{:?}", reading.others);
    bench.answer(2);
    bench.until("EOF", |_| {
        reading.read();
        reading.ended
    });
    assert_eq!((reading.ordinals(), reading.others.len()), (vec![0, 1], 1));
    assert_eq!(reading.others[0].1["code"], "malformed");
    bench.check();
}

#[test]
fn only_acknowledgements_for_a_closed_connection_are_undeliverable() {
    let mut bench = Setup::default().start();
    bench.answers = false;
    let mut gone = bench.connect();
    gone.write_all(&ack_requests(0..5)).unwrap();
    bench.until("all ack requests", |bench| bench.asked.len() == 5);
    rustix::net::sockopt::set_socket_linger(&gone, Some(Duration::ZERO)).unwrap();
    drop(gone);
    bench.until_closed(1);
    // This new connection would reuse the slab entry if it were free.
    let mut reading = TestClient::new(bench.connect());
    reading.client.write_all(&ack_requests(5..6)).unwrap();
    bench.until("one more ack request", |bench| bench.asked.len() == 6);
    bench.answer(6);
    until_acked(&mut bench, &mut reading, 1);
    assert_eq!(reading.ordinals(), [0]);
    assert_eq!(bench.count(Counter::ACKS_UNDELIVERABLE), 5);
    // The entry is free now, so the next connection reuses it.
    let places = bench.backend.connections.capacity();
    let mut late = TestClient::new(bench.connect());
    late.client.write_all(&ack_requests(6..7)).unwrap();
    bench.until("the last ack request", |bench| bench.asked.len() == 1);
    assert_eq!(bench.backend.connections.capacity(), places);
    bench.answer(1);
    until_acked(&mut bench, &mut late, 1);
    bench.check();
}

#[test]
fn the_ack_limit_blocks_only_frames_that_request_acks() {
    let mut bench = Setup { ack_depth: 16, ..Setup::default() }.start();
    bench.answers = false;
    let mut readings: Vec<_> = (0..5).map(|_| TestClient::new(bench.connect())).collect();
    for reading in &mut readings {
        reading.client.write_all(&ack_requests(0..6)).unwrap();
    }
    bench.until("as many ack requests as fit", |bench| bench.asked.len() == 16);
    bench.settle();
    assert_eq!(bench.asked.len(), 16, "four connections get a quarter each, and the fifth gets none");
    let mut other = bench.connect();
    other.write_all(&numbered(0..100)).unwrap();
    bench.until_taken(116);
    assert_eq!(bench.asked.len(), 16);
    bench.answers = true;
    for reading in &mut readings {
        until_acked(&mut bench, reading, 6);
        assert_eq!(reading.ordinals(), (0..6).collect::<Vec<_>>());
    }
    bench.check();
}

/// Sends ack requests without reading any acks, until the engine stops reading. Returns the number of frames sent.
fn fill(bench: &mut Bench, client: &mut TcpStream) -> u64 {
    client.set_nonblocking(true).unwrap();
    let stream = ack_requests(0..1000);
    let (mut written, mut idle) = (0, 0);
    while idle < 200 {
        match client.write(&stream[written % stream.len()..]) {
            Ok(count) => (written, idle) = (written + count, 0),
            Err(_) => {
                idle += 1;
                std::thread::sleep(Duration::from_micros(200));
            }
        }
        bench.step();
    }
    (written / (stream.len() / 1000)) as u64
}

#[test]
fn a_client_that_leaves_acknowledgements_unread_is_not_read_until_it_reads() {
    let mut bench = Setup { ack_depth: 1024, ..Setup::default() }.start();
    let mut reading = TestClient::new(bench.connect());
    // Fill the kernel's socket buffers in both directions.
    let written = fill(&mut bench, &mut reading.client);
    assert!(bench.count(Counter::ACKS_ASKED) < written, "the engine should not have read all {written} frames");
    assert!(bench.backend.blocking() != Blocking::Forbidden);
    let mut other = TestClient::new(bench.connect());
    other.client.write_all(&ack_requests(0..10)).unwrap();
    until_acked(&mut bench, &mut other, 10);
    until_acked(&mut bench, &mut reading, written as usize);
    assert_eq!(reading.ordinals(), (0..written).collect::<Vec<_>>());
    assert_eq!(bench.count(Counter::TCP_ACKS_UNREAD), 0);
    drop((reading, other));
    bench.until_closed(2);
    bench.check();
}

#[test]
fn a_client_that_never_reads_acknowledgements_is_closed_with_an_error() {
    let mut bench = Setup { ack_depth: 1024, ..Setup::default() }.start();
    let mut reading = TestClient::new(bench.connect());
    fill(&mut bench, &mut reading.client);
    bench.now += 3_000_000_000;
    bench.until("the unread-acks timeout", |bench| bench.count(Counter::TCP_ACKS_UNREAD) == 1);
    assert!(bench.count(Counter::ACKS_UNDELIVERABLE) > 0);
    // When the client finally reads, it gets complete frames, and the last one is the error.
    bench.until("EOF", |_| {
        reading.read();
        reading.ended
    });
    assert_eq!((reading.bytes.len(), reading.others.len()), (0, 1));
    assert_eq!(reading.others[0].1["code"], "acks_unread");
    let sent = bench.count(Counter::ACKS_SENT);
    assert!((sent..=sent + 512).contains(&(reading.answers.len() as u64)), "{sent} {}", reading.answers.len());
    drop(reading);
    bench.until_closed(1);
    bench.check();
}

#[test]
fn a_pause_acknowledges_events_accepted_before_it() {
    let mut bench = Setup::default().start();
    bench.answers = false;
    let mut reading = TestClient::new(bench.connect());
    reading.client.write_all(&ack_requests(0..3)).unwrap();
    bench.until("all ack requests", |bench| bench.asked.len() == 3);
    bench.set(State::Paused);
    reading.client.write_all(&ack_requests(3..4)).unwrap();
    bench.answer(3);
    until_acked(&mut bench, &mut reading, 3);
    bench.answers = true;
    bench.set(State::Running);
    until_acked(&mut bench, &mut reading, 4);
    bench.check();
}

#[test]
fn a_drain_acknowledges_accepted_events_and_then_closes() {
    let mut bench = Setup::default().start();
    bench.answers = false;
    let mut reading = TestClient::new(bench.connect());
    reading.client.write_all(&ack_requests(0..3)).unwrap();
    bench.until("all ack requests", |bench| bench.asked.len() == 3);
    reading.client.write_all(&ack_requests(3..5)).unwrap();
    std::thread::sleep(Duration::from_millis(20));
    bench.set(State::Draining);
    bench.until("the remaining ack requests", |bench| bench.asked.len() == 5);
    assert!(!bench.backend.drained());
    bench.answer(5);
    until_acked(&mut bench, &mut reading, 5);
    bench.until("EOF", |_| {
        reading.read();
        reading.ended
    });
    // The connection must stay open, because a reset could discard acks that are still in transit.
    assert!(!bench.backend.drained());
    drop(reading);
    bench.until("the end of the drain", |bench| bench.backend.drained());
    bench.check();
}

#[test]
fn a_drain_does_not_reset_a_client_that_was_just_acked() {
    let mut bench = Setup::default().start();
    let mut reading = TestClient::new(bench.connect());
    reading.client.write_all(&ack_requests(0..3)).unwrap();
    bench.until("the acks", |bench| bench.count(Counter::ACKS_SENT) == 3);
    bench.set(State::Draining);
    bench.settle();
    // If the engine had closed the socket, the first write would trigger a reset and the second would fail.
    for number in 3..5 {
        reading.client.write_all(&ack_requests(number..number + 1)).unwrap();
        bench.settle();
    }
    reading.read();
    assert_eq!((reading.ordinals(), reading.ended), (vec![0, 1, 2], true));
    drop(reading);
    bench.until("the end of the drain", |bench| bench.backend.drained());
    bench.check();
}

#[test]
fn a_drain_does_not_wait_for_a_client_that_was_acked_long_ago() {
    let mut bench = Setup::default().start();
    let mut reading = TestClient::new(bench.connect());
    reading.client.write_all(&ack_requests(0..3)).unwrap();
    until_acked(&mut bench, &mut reading, 3);
    bench.now += super::super::reader::LINGER_NS;
    bench.set(State::Draining);
    bench.settle();
    assert!(bench.backend.drained());
    bench.check();
}

#[test]
fn a_drain_times_out_on_a_client_that_does_not_read() {
    let mut bench = Setup { ack_depth: 1024, ..Setup::default() }.start();
    let mut slow_reader = bench.connect();
    fill(&mut bench, &mut slow_reader);
    bench.set(State::Draining);
    bench.settle();
    assert!(!bench.backend.drained());
    bench.now += 1_000_000_000;
    bench.until("the end of the drain", |bench| bench.backend.drained());
    assert!(bench.count(Counter::ACKS_UNDELIVERABLE) > 0);
    bench.check();
}

#[test]
fn a_warm_stream_with_acks_allocates_nothing() {
    use eventstream_core::memory::{data_path_allocations, on_data_path};
    if data_path_allocations().is_none() {
        return; // This test needs the counting allocator.
    }
    let mut bench = Setup { slots: 16, ..Setup::default() }.start();
    let mut reading = TestClient::new(bench.connect());
    let stream = ack_requests(0..10);
    let mut watched = 0;
    for round in 1..=50 {
        reading.client.write_all(&stream).unwrap();
        while reading.answers.len() < 10 * round {
            let cycle = Cycle { now: bench.now, busy: false, is_urgent: false };
            bench.now += 1000;
            let before = data_path_allocations().unwrap_or_default();
            on_data_path(|| bench.backend.receive(&mut bench.intake, State::Running, &cycle));
            watched += data_path_allocations().unwrap_or_default() - before;
            bench.take();
            reading.read();
        }
    }
    assert_eq!(watched, 0);
    bench.check();
}
