//! A client that requests an ack for every event, and resends unacknowledged events after reconnecting.

use std::collections::{BTreeMap, HashSet};
use std::io::Write as _;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use eventstream_core::frame::Priority;
use fastrand::Rng;

use crate::acks::{Ack, Reader, Responses, frame_with_ack};
use crate::client::try_connect;

pub const DURABLE: u8 = 1;
pub const WRITTEN: u8 = 2;
pub const PROCESSED: u8 = 3;
pub const DEAD_LETTERED: u8 = 4;
pub const DUPLICATE: u8 = 0x80;

/// Maximum number of unacknowledged events.
const WINDOW: usize = 256;
/// On average, one acknowledged event is resent for every this many events. The engine must ack the resent event as a
/// duplicate.
const REPEATS_ONE_IN: usize = 100;
/// Number of recent events from which repeats are drawn. Older IDs may have left the deduplication window.
const REPEATS_OF: usize = 5000;

/// Returns a payload that is derived from `id`, so that a reader of the log can verify it.
pub fn payload_of(id: u64) -> Vec<u8> {
    let mut random = Rng::with_seed(id);
    let bound = if random.usize(..50) == 0 { 4000 } else { 120 };
    let bytes = 8 + random.usize(..bound);
    let mut payload = id.to_be_bytes().to_vec();
    payload.resize(bytes, random.u8(..));
    payload
}

/// Acknowledged IDs, with one entry per ack.
#[derive(Clone, Default)]
pub struct Acknowledged(Arc<Mutex<Vec<u64>>>);

impl Acknowledged {
    pub fn ids(&self) -> Vec<u64> {
        self.with(|ids| ids.clone())
    }

    pub fn count(&self) -> usize {
        self.with(|ids| ids.len())
    }

    fn any_recent(&self, random: &mut Rng) -> Option<u64> {
        self.with(|ids| {
            let last = &ids[ids.len().saturating_sub(REPEATS_OF)..];
            random.choice(last).copied()
        })
    }

    fn add(&self, id: u64) {
        self.with(|ids| ids.push(id));
    }

    fn with<R>(&self, work: impl FnOnce(&mut Vec<u64>) -> R) -> R {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

pub struct Publisher {
    number: u64,
    topics: Vec<&'static str>,
    random: Rng,
    made: u64,
    limit: u64,
    /// IDs that were sent but not yet acknowledged. A repeated event is both here and in `acknowledged`.
    waiting: HashSet<u64>,
    acknowledged: Acknowledged,
    statuses: BTreeMap<u8, u64>,
}

impl Publisher {
    /// Creates a publisher whose IDs are prefixed with `number` and which cycles through `topics`.
    pub fn new(number: u64, seed: u64, topics: &[&'static str]) -> Self {
        Self {
            number,
            topics: topics.to_vec(),
            random: Rng::with_seed(seed ^ number),
            made: 0,
            limit: u64::MAX,
            waiting: HashSet::new(),
            acknowledged: Acknowledged::default(),
            statuses: BTreeMap::new(),
        }
    }

    /// Limits the number of distinct events.
    pub fn limited(mut self, limit: u64) -> Self {
        self.limit = limit;
        self
    }

    fn id(&self, sequence: u64) -> u64 {
        self.number << 32 | sequence
    }

    /// Returns every ID that was sent.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        (0..self.made).map(|sequence| self.id(sequence))
    }

    /// Returns a handle through which other threads can read the acknowledged IDs.
    pub fn acknowledged(&self) -> Acknowledged {
        self.acknowledged.clone()
    }

    /// Returns the number of acks for each status.
    pub fn statuses(&self) -> &BTreeMap<u8, u64> {
        &self.statuses
    }

    /// Resends unacknowledged events, then sends new ones until `stop` is set or the limit is reached. Returns true
    /// once all are acknowledged, or false if the connection fails.
    pub fn publish(&mut self, port: u16, stop: &AtomicBool) -> bool {
        let Ok(mut stream) = try_connect(port) else { return false };
        let mut reader = Reader::new(&stream);
        let mut again: Vec<u64> = self.waiting.iter().copied().collect();
        again.sort_unstable();
        if self.send(&mut stream, &again).is_err() {
            return false;
        }
        loop {
            let stops = stop.load(Ordering::Relaxed) || self.made == self.limit;
            if stops && self.waiting.is_empty() {
                return true;
            }
            let fresh = if stops { Vec::new() } else { self.make() };
            let mut acked = Responses::default();
            if self.send(&mut stream, &fresh).is_err() || !matches!(reader.try_next(&mut acked), Ok(true)) {
                return false;
            }
            assert!(acked.others.is_empty(), "{acked:?}");
            acked.acks.iter().for_each(|ack| self.take(ack));
        }
    }

    /// Generates enough events to fill the window.
    fn make(&mut self) -> Vec<u64> {
        let mut ids = Vec::new();
        while self.waiting.len() < WINDOW && self.made < self.limit {
            let repeated =
                (self.random.usize(..REPEATS_ONE_IN) == 0).then(|| self.acknowledged.any_recent(&mut self.random));
            let id = repeated.flatten().unwrap_or_else(|| {
                self.made += 1;
                self.id(self.made - 1)
            });
            if self.waiting.insert(id) {
                ids.push(id);
            }
        }
        ids
    }

    fn send(&self, stream: &mut TcpStream, ids: &[u64]) -> std::io::Result<()> {
        let frame = |id: &u64| {
            let topic = self.topics[*id as usize % self.topics.len()];
            frame_with_ack(Priority::Medium, Some(*id), topic, &payload_of(*id))
        };
        stream.write_all(&ids.iter().flat_map(frame).collect::<Vec<u8>>())
    }

    fn take(&mut self, ack: &Ack) {
        let id = u128::from_be_bytes(ack.id) as u64;
        assert!(self.waiting.remove(&id), "unexpected or repeated ack: {ack:?}");
        let kept = ack.status & !DUPLICATE;
        assert!(matches!(kept, DURABLE | WRITTEN | DEAD_LETTERED), "{ack:?}");
        self.acknowledged.add(id);
        *self.statuses.entry(ack.status).or_default() += 1;
    }
}
