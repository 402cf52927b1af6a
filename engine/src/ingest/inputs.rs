//! What ingest agents know of the configured inputs: which port is one, and how its payloads become events.
//!
//! - **Threads**: control publishes a new table ([`InputCell`]); each ingest agent reads it through an [`InputReader`] of its own.
//! - **Invariant**: for each input, datagrams = parsed + malformed, as its agents count them.
//!
//! An event needs a frame's head before its payload: length, flags, topic, perhaps an id. A UMEM frame has room there, which the kernel
//! reserves, and slots for sockets are read into behind such room. So a datagram stays where the kernel wrote it.

mod channels;
mod feed;
mod head;
mod unknown;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;

pub(super) use self::channels::ChannelTable;
pub use self::channels::{Destination, InterfaceId, Multicast};
use self::feed::is_same_feed;
pub(crate) use self::feed::{Feed, Review};
pub use self::head::HEAD_BYTES_MAX;
pub(super) use self::head::{Head, Sources};
use self::unknown::Noted;
pub use self::unknown::{UnknownDatagram, UnknownDatagrams};
use super::framing::stream::{Refusal, StreamTotals};
use crate::config::{Input, InputFormat};
use crate::frame::{FLAG_DEDUP, ParsedFrame, Parser};
use crate::memory::{Peer, off_data_path};
use crate::metrics::{InputDatagrams, InputFlow, InputSequence};
use crate::runtime::clock::Nanos;

/// What has come in for one input, over all agents and reloads.
#[derive(Debug, Default)]
pub struct InputTotals {
    pub datagrams: AtomicU64,
    pub parsed: AtomicU64,
    pub malformed: AtomicU64,
    pub events: AtomicU64,
    /// Counted by the control thread.
    pub sequence: Mutex<InputSequence>,
    pub lines_refused: AtomicU64,
    pub stream: StreamTotals,
}

/// What one agent has counted since it last published.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InputCounts {
    pub datagrams: u64,
    pub parsed: u64,
    pub malformed: u64,
    pub events: u64,
}

impl InputTotals {
    fn add(&self, counts: InputCounts) {
        // Outcomes before what they are of, for a reader that comes in between. Release: paired with the Acquire in `read`.
        for (total, count) in [
            (&self.datagrams, counts.datagrams),
            (&self.parsed, counts.parsed),
            (&self.malformed, counts.malformed),
            (&self.events, counts.events),
        ] {
            if count > 0 {
                total.fetch_add(count, Ordering::Release);
            }
        }
    }
}

/// An input as the agents use it.
#[derive(Clone, Debug)]
pub struct InputEntry {
    pub input: Arc<Input>,
    pub totals: Arc<InputTotals>,
    pub(super) head: Arc<Head>,
}

impl InputEntry {
    fn new(input: &Input, totals: Arc<InputTotals>, feed: Option<Arc<Feed>>) -> Self {
        Self { input: Arc::new(input.clone()), totals, head: Arc::new(Head::new(input, feed)) }
    }

    /// Returns the input's feed, if its ids are sequence numbers.
    pub(crate) fn feed(&self) -> Option<&Arc<Feed>> {
        self.head.feed.as_ref()
    }

    pub(crate) fn add_sequence_counts(&self, counts: InputSequence) {
        *self.totals.sequence.lock().unwrap_or_else(PoisonError::into_inner) += counts;
    }

    /// Takes note of events that came over TCP, and has them deduplicated if the input wants that.
    pub(crate) fn note_events(&self, frames: &mut [ParsedFrame]) {
        // Release: as in `add`.
        self.totals.events.fetch_add(frames.len() as u64, Ordering::Release);
        if self.head.has_ids() {
            frames.iter_mut().for_each(|frame| frame.shape = frame.shape.with(FLAG_DEDUP));
        }
    }

    /// Counts and logs a refused connection.
    pub(crate) fn refuse_connection(&self, sender: Peer, refusal: Refusal) {
        self.totals.stream.connections_refused.fetch_add(1, Ordering::Relaxed);
        self.totals.stream.warn(&self.input.name, sender, refusal);
    }

    /// As the ledger has it.
    pub fn flow(&self) -> InputFlow {
        // Acquire: paired with the Release in `add`. What datagrams became is read before how many there were.
        let read = |total: &AtomicU64| total.load(Ordering::Acquire);
        let InputTotals { datagrams, parsed, malformed, events, sequence, lines_refused, stream } = &*self.totals;
        let (events, parsed, malformed) = (read(events), read(parsed), read(malformed));
        let datagrams = InputDatagrams { parsed, malformed, received: read(datagrams) };
        InputFlow {
            name: self.input.name.to_string(),
            format: self.input.format.as_str().to_owned(),
            topic: self.input.topic.as_str().to_owned(),
            datagrams: self.input.udp_port.map(|_| datagrams),
            events,
            sequence: self.feed().map(|_| *sequence.lock().unwrap_or_else(PoisonError::into_inner)),
            lines_refused: read(lines_refused),
            stream: self.input.tcp_port.map(|_| stream.read()),
        }
    }

    /// One that no report shows yet; a published one replaces it.
    pub(crate) fn unpublished(input: &Input) -> Self {
        Self::new(input, Arc::default(), None)
    }

    fn is_for(&self, input: &Input) -> bool {
        (self.input.udp_port, self.input.tcp_port) == (input.udp_port, input.tcp_port)
    }
}

/// One state of the configuration.
#[derive(Debug, Default)]
pub struct InputTable {
    /// Behind the configured ones stand those that the last reload took away or gave other groups: datagrams for them may still be on the way.
    entries: Vec<InputEntry>,
    configured: usize,
    /// UDP port and format of each entry, close together: they are searched for every datagram. An entry that shares its port and does
    /// not take its unicast has no port here.
    ports: Vec<(Option<u16>, InputFormat)>,
    channels: ChannelTable<(usize, InputFormat)>,
}

impl InputTable {
    pub fn configured(&self) -> &[InputEntry] {
        &self.entries[..self.configured]
    }

    /// Also former inputs.
    pub fn entries(&self) -> &[InputEntry] {
        &self.entries
    }

    #[inline]
    fn place_of(&self, port: u16) -> Option<(usize, InputFormat)> {
        let place = self.ports.iter().position(|(known, _)| *known == Some(port))?;
        Some((place, self.ports[place].1))
    }
}

/// The newest table, and whether there is one.
pub struct InputCell {
    version: AtomicU64,
    current: ArcSwap<InputTable>,
    /// Totals of all inputs that there ever were: what was counted stays counted.
    known: Mutex<Vec<InputEntry>>,
    unknown: UnknownDatagrams,
}

impl InputCell {
    pub fn new(inputs: &[Input]) -> Arc<Self> {
        let cell = Self {
            version: AtomicU64::new(0),
            current: ArcSwap::default(),
            known: Mutex::default(),
            unknown: UnknownDatagrams::default(),
        };
        cell.publish(inputs);
        Arc::new(cell)
    }

    /// Puts a new list into force. Control side only.
    pub fn publish(&self, inputs: &[Input]) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let mut entries: Vec<InputEntry> = Vec::with_capacity(inputs.len());
        let current = self.current.load();
        for input in inputs {
            // Inputs that share a port are told apart by name. A name that has disappeared from the port was changed.
            let is_same = |entry: &InputEntry, input: &Input| entry.is_for(input) && entry.input.name == input.name;
            let is_renamed = |entry: &InputEntry| entry.is_for(input) && !inputs.iter().any(|new| is_same(entry, new));
            let before =
                known.iter().position(|entry| is_same(entry, input)).or_else(|| known.iter().position(is_renamed));
            let totals = before.map(|place| known[place].totals.clone()).unwrap_or_default();
            let peer = entries.iter().chain(current.entries()).find(|entry| is_same_feed(&entry.input, input));
            let feed = peer.and_then(|entry| entry.feed().cloned()).or_else(|| Feed::new(input).map(Arc::new));
            let entry = InputEntry::new(input, totals, feed);
            match before {
                Some(place) => known[place] = entry.clone(),
                None => known.push(entry.clone()),
            }
            entries.push(entry);
        }
        let configured = entries.len();
        let port = |input: &Input| (input.udp_port.filter(|_| input.takes_unicast(inputs)), input.format);
        let mut ports: Vec<_> = inputs.iter().map(port).collect();
        for (old, port) in current.configured().iter().zip(&current.ports) {
            let channels = |input: &Input| (input.channels(), input.multicast_interface.clone());
            if !inputs.iter().any(|input| old.is_for(input) && channels(input) == channels(&old.input)) {
                entries.push(old.clone());
                ports.push(*port);
            }
        }
        let places = entries.iter().enumerate().map(|(place, entry)| (&*entry.input, (place, entry.input.format)));
        let channels = ChannelTable::new(places);
        self.current.store(Arc::new(InputTable { entries, configured, ports, channels }));
        // Release: paired with the Acquire in `newer_than`.
        self.version.fetch_add(1, Ordering::Release);
    }

    /// What agents show of datagrams that are neither frames nor an input's.
    pub fn unknown(&self) -> UnknownDatagrams {
        self.unknown.clone()
    }

    pub fn load(&self) -> Arc<InputTable> {
        self.current.load_full()
    }

    /// All inputs that there ever were, for reports.
    pub fn known(&self) -> Vec<InputEntry> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// One agent's view of the inputs.
pub struct InputReader {
    cell: Arc<InputCell>,
    /// Datagrams to it have frames of the engine's own.
    frame_port: u16,
    version: u64,
    table: Arc<InputTable>,
    counts: Vec<InputCounts>,
    sources: Sources,
    /// As the agent's own, without a cap: the operator has chosen the priority.
    pub(super) parser: Parser,
    unknown: Noted,
}

impl InputReader {
    pub fn new(cell: Arc<InputCell>, frame_port: u16, parser: Parser) -> Self {
        let unknown = Noted::new(cell.unknown());
        let (table, counts, sources) = (Arc::default(), Vec::new(), Sources::default());
        let mut reader = Self { cell, frame_port, version: 0, table, counts, sources, parser, unknown };
        reader.refresh();
        reader
    }

    #[inline]
    pub(super) fn frame_port(&self) -> u16 {
        self.frame_port
    }

    /// Place and format of a port's input. Looks for a newer table before it says that there is none.
    #[inline]
    pub(super) fn find(&mut self, to: Destination<'_>) -> Option<(usize, InputFormat)> {
        let port = to.port;
        if let Some(multicast) = to.multicast {
            return self.find_multicast(port, multicast);
        }
        let found = self.table.place_of(port);
        if found.is_some() { found } else { self.find_in_newer(port) }
    }

    fn find_multicast(&mut self, port: u16, multicast: &Multicast) -> Option<(usize, InputFormat)> {
        // A reload publishes its table before it steers a new group. Acquire: paired with the Release in `publish`.
        if self.cell.version.load(Ordering::Acquire) != self.version {
            self.housekeeping();
        }
        let table = &self.table;
        // An input without groups of its own receives those of `xdp.multicast_groups`.
        let has_no_groups = |(place, _): &(usize, InputFormat)| table.entries[*place].input.multicast_groups.is_empty();
        table.channels.find(port, multicast).copied().or_else(|| table.place_of(port).filter(has_no_groups))
    }

    #[cold]
    fn find_in_newer(&mut self, port: u16) -> Option<(usize, InputFormat)> {
        self.housekeeping();
        self.table.place_of(port)
    }

    /// Takes note of a datagram on the port for frames that holds none.
    pub(super) fn note_unknown(&mut self, peer: Peer, bytes: &[u8], now: Nanos) {
        self.unknown.note(peer, bytes, now);
    }

    pub(super) fn count(&mut self, place: usize) -> &mut InputCounts {
        &mut self.counts[place]
    }

    /// See [`Head::write`].
    #[inline]
    pub(super) fn write_head(
        &mut self,
        place: usize,
        peer: &Peer,
        bytes: &mut [u8],
        at: usize,
        length: usize,
    ) -> Option<usize> {
        self.table.entries[place].head.write(&mut self.sources, peer, bytes, at, length)
    }

    pub(super) fn head_bytes_max(&mut self, place: usize, peer: &Peer) -> usize {
        self.table.entries[place].head.bytes_max(&mut self.sources, peer)
    }

    #[inline]
    pub(super) fn has_ids(&self, place: usize) -> bool {
        self.table.entries[place].head.has_ids()
    }

    /// Publishes the counts, and takes a newer table if there is one.
    pub(super) fn housekeeping(&mut self) {
        self.publish_counts();
        self.unknown.publish();
        // Acquire: paired with the Release in `publish`.
        if self.cell.version.load(Ordering::Acquire) != self.version {
            off_data_path(|| self.refresh());
        }
    }

    fn publish_counts(&mut self) {
        for (entry, counts) in self.table.entries.iter().zip(&mut self.counts) {
            if counts.datagrams + counts.events > 0 {
                entry.totals.add(std::mem::take(counts));
            }
        }
    }

    #[cold]
    fn refresh(&mut self) {
        self.publish_counts();
        self.version = self.cell.version.load(Ordering::Acquire);
        self.table = self.cell.load();
        self.counts = vec![InputCounts::default(); self.table.entries.len()];
    }
}
