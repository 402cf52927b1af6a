//! A client that requests and reads acknowledgements.

use std::io::{self, BufReader, ErrorKind, Read as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::frame::{FLAG_ACK, FrameHeader, Priority, encode};
use serde_json::Value;

/// Size of one ack (status, reason, ordinal and ID), in bytes.
const ACK_BYTES: usize = 26;

/// Returns a frame that requests an acknowledgement.
pub fn frame_with_ack(priority: Priority, id: Option<u64>, topic: &str, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let header = FrameHeader { id: id.map(wire_id), flags: FLAG_ACK, ..FrameHeader::new(priority) };
    encode(&mut bytes, &header, topic.as_bytes(), payload);
    bytes
}

pub fn wire_id(id: u64) -> [u8; 16] {
    u128::from(id).to_be_bytes()
}

/// One acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ack {
    pub ordinal: u64,
    pub status: u8,
    pub reason: u8,
    pub id: [u8; 16],
}

/// The responses that a client has received.
#[derive(Debug, Default)]
pub struct Responses {
    pub acks: Vec<Ack>,
    /// Payloads of other frames.
    pub others: Vec<Value>,
}

impl Responses {
    pub fn ordinals(&self) -> Vec<u64> {
        let mut ordinals: Vec<u64> = self.acks.iter().map(|ack| ack.ordinal).collect();
        ordinals.sort_unstable();
        ordinals
    }

    /// Asserts that each ordinal in `0..count` was acked exactly once.
    pub fn assert_each_once(&self, count: u64) {
        let ordinals = self.ordinals();
        let wrong = ordinals.iter().zip(0..).find(|(ordinal, expected)| *ordinal != expected);
        assert_eq!((ordinals.len() as u64, wrong), (count, None));
    }
}

/// Reads response frames from a connection.
pub struct Reader {
    stream: BufReader<TcpStream>,
    count: Arc<AtomicU64>,
}

impl Reader {
    pub fn new(stream: &TcpStream) -> Self {
        Self { stream: BufReader::new(stream.try_clone().expect("a descriptor")), count: Arc::default() }
    }

    /// Returns a shared counter of the acks read so far, for the writing thread.
    pub fn count(&self) -> Arc<AtomicU64> {
        self.count.clone()
    }

    /// Reads until `count` acks have arrived.
    pub fn read(&mut self, count: usize) -> Responses {
        let mut acked = Responses::default();
        while acked.acks.len() < count {
            assert!(self.next(&mut acked), "the engine closed the connection: {acked:?}");
        }
        assert_eq!(acked.acks.len(), count, "{acked:?}");
        acked
    }

    /// Reads until the engine closes the connection.
    pub fn read_to_end(&mut self) -> Responses {
        let mut acked = Responses::default();
        while self.next(&mut acked) {}
        acked
    }

    fn next(&mut self, acked: &mut Responses) -> bool {
        self.try_next(acked).unwrap_or_else(|error| panic!("{error}: {acked:?}"))
    }

    /// Reads one frame. Returns false if the engine has closed the connection, or an error if the frame is truncated,
    /// as can happen when the engine is killed.
    pub fn try_next(&mut self, acked: &mut Responses) -> io::Result<bool> {
        let mut length = [0; 4];
        match self.stream.read_exact(&mut length) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(false),
            read => read?,
        }
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut body)?;
        let topic_bytes = usize::from(u16::from_be_bytes([body[1], body[2]]));
        let (topic, payload) = body[3..].split_at(topic_bytes);
        if topic != b"$esc/ack" {
            acked.others.push(serde_json::from_slice(payload).expect("responses are JSON"));
            return Ok(true);
        }
        self.count.fetch_add((payload.len() / ACK_BYTES) as u64, Ordering::Relaxed);
        let (acks, rest) = payload.as_chunks::<ACK_BYTES>();
        assert!(rest.is_empty() && !payload.is_empty());
        acked.acks.extend(acks.iter().map(|ack| Ack {
            status: ack[0],
            reason: ack[1],
            ordinal: u64::from_be_bytes(ack[2..10].try_into().expect("eight bytes")),
            id: ack[10..].try_into().expect("sixteen bytes"),
        }));
        Ok(true)
    }
}
