//! The baseline: a minimal loop that parses, routes and counts events, with no failure handling.
//!
//! It has the same structure as the data path: a descriptor queue with a sequence number per cell, a topic table, one
//! ring per class, and reference-counted slots. It omits backpressure, the ledger, clocks, topic name comparison, and
//! all validation except length checks.
//!
//! The plain loop also finds its payloads at fixed positions. The *AF_XDP loop* adds the work that no AF_XDP receiver
//! can avoid: it reads descriptors, refills the fill ring, checks the IP and UDP headers, and keeps the sender's
//! address.

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Instant;

use eventstream_core::memory::{CACHE_LINE_BYTES, Slab, prefetch};
use eventstream_nic::Rings as _;
use fastrand::Rng;
use foldhash::fast::FixedState;

use crate::lap::{Candidate, Cost, PACKETS, SLOTS, core_dispatch, core_ingest, core_work};
use crate::rings::{Left, MemoryRings};
use crate::traffic::{HEADERS, INPUT_PORT, Packing, SEED, SOURCE_AT, Traffic};

const SLOT_BYTES: usize = 2048;
const QUEUE: usize = 8192;
const RING: usize = 4096;
/// Number of packets ingested before the other stages run.
const BURST: usize = 32;
/// Number of descriptors to scan ahead of routing, in order to prefetch their topic table entries.
const AHEAD: usize = 128;
/// Size of the id table, in words. Sized for one million ids.
const ID_WORDS: usize = 1 << 21;

/// A queue cell that holds one event. Its three words store the event's slot and offset, its lengths and priority, and
/// its topic hash. The fields are atomic to avoid unsafe code, which costs nothing extra on a single thread.
#[derive(Default)]
struct Cell {
    sequence: AtomicU64,
    words: [AtomicU64; 3],
}

impl Cell {
    fn write(&self, words: [u64; 3]) {
        self.words.iter().zip(words).for_each(|(cell, word)| cell.store(word, Ordering::Relaxed));
    }

    fn read(&self) -> [u64; 3] {
        self.words.each_ref().map(|word| word.load(Ordering::Relaxed))
    }
}

struct Ring {
    cells: Box<[Cell; RING]>,
    produced: AtomicU64,
    consumed: u64,
}

/// The additional state of the AF_XDP loop.
struct Socket {
    rings: MemoryRings,
    left: Left,
    /// The address and port of each slot's sender.
    senders: Vec<[u8; 6]>,
}

pub struct Plain {
    socket: Option<Socket>,
    traffic: Traffic,
    memory: Vec<u8>,
    next_number: u64,
    hasher: FixedState,
    /// Topic table. Each entry has the hash in its high bits and the topic in its low bits. Zero marks a free entry.
    topics: Vec<u64>,
    queue: Box<[Cell; QUEUE]>,
    pushed: AtomicU64,
    taken: u64,
    rings: [Ring; 3],
    references: Vec<AtomicU32>,
    /// Minimal deduplication table, about the size of the engine's bucket array. Empty if the events have no ids.
    ids: Slab<AtomicU64>,
    released: u64,
    counts: [u64; 3],
    sum: u64,
}

const TOPIC_BITS: u64 = (1 << 24) - 1;

impl Plain {
    pub fn new(traffic: Traffic) -> Self {
        Self::with_slots(traffic, PACKETS)
    }

    /// Creates the AF_XDP loop, with as many slots as the engine has.
    pub fn with_socket(traffic: Traffic) -> Self {
        let left = Left::default();
        let mut rings = MemoryRings::new(&traffic, left.clone());
        // SAFETY: the simulated rings never write to the slots.
        unsafe { rings.fill(&Vec::from_iter(0..SLOTS as u32)) };
        Self { socket: Some(Socket { rings, left, senders: vec![[0; 6]; SLOTS] }), ..Self::with_slots(traffic, SLOTS) }
    }

    fn with_slots(traffic: Traffic, slots: usize) -> Self {
        let mut memory = vec![0; slots * SLOT_BYTES];
        let mut random = Rng::with_seed(SEED);
        memory.as_chunks_mut::<SLOT_BYTES>().0.iter_mut().for_each(|slot| traffic.write_packet(slot, &mut random));
        let hasher = FixedState::with_seed(7);
        let mut topics = vec![0; (traffic.topics * 2).next_power_of_two().max(64)];
        for number in 0..traffic.topics {
            let hash = hasher.hash_one(Traffic::topic(number).as_bytes());
            let mut at = place(hash, topics.len());
            while topics[at] != 0 {
                at = (at + 1) & (topics.len() - 1);
            }
            topics[at] = (hash & !TOPIC_BITS) | (number as u64 + 1);
        }
        let queue = cells();
        queue.iter().zip(0..).for_each(|(cell, at)| cell.sequence.store(at, Ordering::Relaxed));
        Self {
            socket: None,
            traffic,
            memory,
            next_number: 0,
            hasher,
            topics,
            queue,
            pushed: AtomicU64::new(0),
            taken: 0,
            rings: std::array::from_fn(|_| Ring { cells: cells(), produced: AtomicU64::new(0), consumed: 0 }),
            references: (0..slots).map(|_| AtomicU32::new(0)).collect(),
            ids: Slab::from_fn(if traffic.has_ids { ID_WORDS } else { 0 }, |_| AtomicU64::new(0)),
            released: 0,
            counts: [0; 3],
            sum: 0,
        }
    }

    /// Takes a burst of packets from the rx ring, and ingests those that are UDP datagrams.
    fn receive(&mut self, socket: &mut Socket, slots: &mut [u32; BURST]) {
        for (index, place) in slots.iter_mut().enumerate().take(socket.rings.receive(BURST)) {
            let descriptor = socket.rings.descriptor(index);
            let slot = descriptor.address as usize / SLOT_BYTES;
            let packet = &self.memory[slot * SLOT_BYTES..][..descriptor.length as usize];
            let head: &[u8; HEADERS] = packet.first_chunk().expect("complete headers");
            let word = |at: usize| usize::from(u16::from_be_bytes([head[at], head[at + 1]]));
            assert!(head[12..15] == [0x08, 0x00, 0x45] && word(20) & 0x3fff == 0 && head[23] == 17, "not UDP");
            assert!(word(38) + 20 == word(16) && word(38) + 34 <= packet.len(), "wrong lengths");
            socket.senders[slot] = [26, 27, 28, 29, 34, 35].map(|at| head[at]);
            if word(36) == usize::from(INPUT_PORT) {
                self.ingest_payload(slot)
            } else {
                self.ingest::<false>(slot)
            }
            *place = slot as u32;
        }
    }

    /// Prefetches the next packet and claims queue cells for this one. Returns the position of the first cell.
    #[inline(always)]
    fn claim_cells(&self, slot: usize) -> u64 {
        let next = &self.memory[((slot + 1) * SLOT_BYTES) & (self.memory.len() - 1)..];
        next[..self.traffic.packet_bytes()].chunks(CACHE_LINE_BYTES).for_each(|line| prefetch(&line[0]));
        let count = self.traffic.events_in_packet() as u64;
        let first = self.pushed.load(Ordering::Relaxed);
        let last = first + count - 1;
        assert_eq!(self.queue[last as usize % QUEUE].sequence.load(Ordering::Acquire), last, "the queue is full");
        let claimed = self.pushed.compare_exchange(first, first + count, Ordering::Relaxed, Ordering::Relaxed);
        assert!(claimed.is_ok(), "the claim cannot fail with a single producer");
        first
    }

    /// Queues a packet's payload as one event, using the hash of the sender's address as the topic hash.
    fn ingest_payload(&mut self, slot: usize) {
        let position = self.claim_cells(slot);
        let hash = self.hasher.hash_one(&self.memory[slot * SLOT_BYTES + SOURCE_AT..][..4]);
        let cell = &self.queue[position as usize % QUEUE];
        cell.write([(slot as u64) << 32 | HEADERS as u64, (self.traffic.event_bytes as u64) << 32 | 2, hash]);
        cell.sequence.store(position + 1, Ordering::Release);
        self.references[slot].store(1, Ordering::Release);
    }

    /// Parses a packet's frames into queue cells.
    fn ingest<const HAS_IDS: bool>(&mut self, slot: usize) {
        let first = self.claim_cells(slot);
        let packet = &self.memory[slot * SLOT_BYTES..][..self.traffic.packet_bytes()];
        let (mut at, mut position, topic_at) = (HEADERS, first, if HAS_IDS { 7 + 16 } else { 7 });
        while let Some(header) = packet.get(at..).and_then(|rest| rest.first_chunk::<7>()) {
            let length = u32::from_be_bytes([header[0], header[1], header[2], header[3]]) as usize;
            let topic_length = usize::from(u16::from_be_bytes([header[5], header[6]]));
            let Some(topic) = packet.get(at + topic_at..at + topic_at + topic_length).filter(|topic| topic.is_ascii())
            else {
                break;
            };
            let hash = self.hasher.hash_one(topic);
            let cell = &self.queue[position as usize % QUEUE];
            let place = (slot as u64) << 32 | at as u64;
            cell.write([place, (length as u64) << 32 | (topic_length as u64) << 8 | u64::from(header[4]), hash]);
            position += 1;
            cell.sequence.store(position, Ordering::Release);
            at += 4 + length;
        }
        self.references[slot].store((position - first) as u32, Ordering::Release);
    }

    /// Routes up to [`AHEAD`] queued events and returns the number routed.
    fn dispatch(&mut self) -> usize {
        let mut count = 0;
        while count < AHEAD {
            let position = self.taken + count as u64;
            let cell = &self.queue[position as usize % QUEUE];
            if cell.sequence.load(Ordering::Acquire) != position + 1 {
                break;
            }
            prefetch(&self.topics[place(cell.words[2].load(Ordering::Relaxed), self.topics.len())]);
            count += 1;
        }
        let mut produced = self.rings.each_ref().map(|ring| ring.produced.load(Ordering::Relaxed));
        for _ in 0..count {
            let cell = &self.queue[self.taken as usize % QUEUE];
            let [slot, lengths, hash] = cell.read();
            let topic = self.find(hash);
            let class = [2, 1, 1, 0, 0, 0, 0, 0][(lengths & 7) as usize];
            self.rings[class].cells[produced[class] as usize % RING].write([slot, lengths, topic]);
            produced[class] += 1;
            cell.sequence.store(self.taken + QUEUE as u64, Ordering::Release);
            self.taken += 1;
        }
        self.rings.iter().zip(produced).for_each(|(ring, produced)| ring.produced.store(produced, Ordering::Release));
        count
    }

    fn find(&self, hash: u64) -> u64 {
        let mut at = place(hash, self.topics.len());
        while self.topics[at] & !TOPIC_BITS != hash & !TOPIC_BITS && self.topics[at] != 0 {
            at = (at + 1) & (self.topics.len() - 1);
        }
        self.topics[at] & TOPIC_BITS
    }

    /// Performs minimal deduplication by swapping the hash of each queued event's id into one word of the table. The
    /// table stores no ids, outcomes or timestamps. A collision overwrites the older entry.
    #[inline(never)]
    fn claim(&mut self) {
        let waiting = self.rings.iter().flat_map(|ring| {
            (ring.consumed..ring.produced.load(Ordering::Acquire)).map(|at| ring.cells[at as usize % RING].read()[0])
        });
        let (mut hashes, mut count) = ([0; AHEAD], 0);
        waiting.for_each(|event| {
            let id = &self.memory[(event >> 32) as usize * SLOT_BYTES + event as u32 as usize + 7..][..16];
            hashes[count] = self.hasher.hash_one(id);
            prefetch(&self.ids[place(hashes[count], ID_WORDS)]);
            count += 1;
        });
        for hash in &hashes[..count] {
            self.sum += u64::from(self.ids[place(*hash, ID_WORDS)].swap(*hash, Ordering::AcqRel) == *hash);
        }
    }

    /// Processes the queued events by reading one byte of each payload. Consecutive events from the same slot release
    /// their references together.
    fn work(&mut self) {
        if self.traffic.has_ids {
            self.claim();
        }
        for (ring, count) in self.rings.iter_mut().zip(&mut self.counts) {
            let produced = ring.produced.load(Ordering::Acquire);
            let (mut slot, mut run) = (0, 0);
            while ring.consumed < produced {
                let [place, lengths, _] = ring.cells[ring.consumed as usize % RING].read();
                ring.consumed += 1;
                let payload = place as u32 as usize + 7 + (lengths >> 8 & 0xffff) as usize;
                self.sum = self.sum.wrapping_add(self.memory[(place >> 32) as usize * SLOT_BYTES + payload].into());
                *count += 1;
                if place >> 32 != slot {
                    self.released += release(&self.references[slot as usize], run);
                    (slot, run) = (place >> 32, 0);
                }
                run += 1;
            }
            self.released += release(&self.references[slot as usize], run);
        }
    }
}

fn cells<const COUNT: usize>() -> Box<[Cell; COUNT]> {
    let cells: Vec<Cell> = std::iter::repeat_with(Cell::default).take(COUNT).collect();
    cells.try_into().unwrap_or_else(|_| unreachable!("the vector has exactly COUNT cells"))
}

/// Releases `run` references. Returns 1 if that freed the slot, and 0 otherwise.
fn release(references: &AtomicU32, run: u32) -> u64 {
    u64::from(run > 0 && references.fetch_sub(run, Ordering::AcqRel) == run)
}

fn place(hash: u64, places: usize) -> usize {
    (hash >> 32) as usize & (places - 1)
}

impl Candidate for Plain {
    fn lap(&mut self) -> Cost {
        for slot in self.memory.as_chunks_mut::<SLOT_BYTES>().0 {
            self.traffic.renew_packet(slot, &mut self.next_number);
        }
        let (handled, released) = (self.counts.iter().sum::<u64>(), self.released);
        let (mut socket, mut slots) = (self.socket.take(), [0; BURST]);
        socket.iter().for_each(|socket| socket.left.store(PACKETS, Ordering::Relaxed));
        let started = Instant::now();
        let mut stages_ns = [0; 3];
        for first in (0..PACKETS).step_by(BURST) {
            let begun = started.elapsed();
            core_ingest(|| match (&mut socket, self.traffic.has_ids) {
                (Some(socket), _) => {
                    self.receive(socket, &mut slots);
                    // SAFETY: the simulated rings never write to the slots.
                    unsafe { socket.rings.fill(&slots) };
                }
                _ if self.traffic.packing == Packing::Input => {
                    (first..first + BURST).for_each(|slot| self.ingest_payload(slot))
                }
                (None, false) => (first..first + BURST).for_each(|slot| self.ingest::<false>(slot)),
                (None, true) => (first..first + BURST).for_each(|slot| self.ingest::<true>(slot)),
            });
            let mut ended = started.elapsed();
            stages_ns[0] += (ended - begun).as_nanos() as u64;
            loop {
                let dispatched = core_dispatch(|| self.dispatch());
                let between = started.elapsed();
                core_work(|| self.work());
                stages_ns[1] += (between - ended).as_nanos() as u64;
                ended = started.elapsed();
                stages_ns[2] += (ended - between).as_nanos() as u64;
                if dispatched == 0 {
                    break;
                }
            }
        }
        let total_ns = started.elapsed().as_nanos() as u64;
        let events = (PACKETS * self.traffic.events_in_packet()) as u64;
        self.socket = socket;
        std::hint::black_box(&self);
        assert_eq!((self.counts.iter().sum::<u64>() - handled, self.released - released), (events, PACKETS as u64));
        Cost { events, total_ns, stages_ns }
    }
}
