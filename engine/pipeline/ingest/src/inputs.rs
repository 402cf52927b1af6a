//! The ingest agents' view of the configured inputs: which ports belong to an input, and how their payloads become
//! events.
//!
//! - **Threads**: the control thread publishes tables through an [`InputCell`]. Each ingest agent has its own
//!   [`InputReader`].
//! - **Invariant**: for each input, datagrams = parsed + malformed.
//!
//! An event needs a frame header in front of its payload: the length, flags, topic and an optional id. The kernel
//! reserves headroom in UMEM frames, and socket reads leave the same kind of space, so the header is added without
//! moving the datagram.

mod carry_over;
mod channels;
mod copying;
mod feed;
mod head;
mod head_cache;
mod senders;
mod totals;
mod traffic;
mod unknown;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use arc_swap::ArcSwap;
use eventstream_collect::copies::{CopyHub, CopyQueue, CopyRoute};
use eventstream_collect::decoding::{AgentDecoder, AgentDecoders, DecodingHub, InputDecoder};
use eventstream_collect::senders::{InputSenders, RecentSenders};
use eventstream_config::{Cluster, Config, Input, InputFormat};
use eventstream_core::frame::{FLAG_DEDUP, ParsedFrame, Parser};
use eventstream_core::memory::{FramePool, Peer, off_data_path};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::lock;
use eventstream_metrics::{Counters, InputDatagrams, InputFlow, InputSequence};

pub use self::carry_over::CarriedFeed;
pub(super) use self::channels::ChannelTable;
pub use self::channels::{Destination, InterfaceId, Multicast};
pub use self::feed::{Feed, GRACE_NS, Gap, PathLoss, Review, Stage, Subject};
pub use self::head::HEAD_BYTES_MAX;
pub(super) use self::head::{Head, Sources};
use self::head_cache::HeadCache;
pub use self::senders::CarriedSenders;
pub(super) use self::totals::InputCounts;
pub use self::totals::InputTotals;
use self::unknown::Sampler;
pub use self::unknown::{UnknownDatagram, UnknownDatagrams};
use super::Datagram;
use super::framing::stream::Refusal;

/// The index that stands for `listen.udp_port` among the inputs. A slot's label has the index plus one.
pub(crate) const FRAME_PORT_INDEX: usize = u8::MAX as usize - 1;

/// A configured input, with its counters and its frame header template.
#[derive(Clone, Debug)]
pub struct InputEntry {
    pub input: Arc<Input>,
    pub totals: Arc<InputTotals>,
    pub(super) head: Arc<Head>,
    pub(crate) decoder: Option<Arc<InputDecoder>>,
    pub(crate) copies: Option<Arc<CopyRoute>>,
    hub: Weak<DecodingHub>,
}

impl InputEntry {
    fn new(input: &Input, totals: Arc<InputTotals>, feed: Option<Arc<Feed>>) -> Self {
        Self {
            input: Arc::new(input.clone()),
            totals,
            head: Arc::new(Head::new(input, feed)),
            decoder: None,
            copies: None,
            hub: Weak::new(),
        }
    }

    /// Returns the input's sequence tracking state, or `None` if its ids are not sequence numbers.
    pub fn feed(&self) -> Option<&Arc<Feed>> {
        self.head.feed.as_ref()
    }

    /// Returns the `input_key` of the input's [`PathLoss`]es.
    pub fn key_in_feed(&self) -> u64 {
        self.head.input_key.load(Ordering::Relaxed)
    }

    pub fn add_sequence_counts(&self, counts: InputSequence) {
        *lock(&self.totals.sequence) += counts;
    }

    /// Counts events received over TCP, and flags them for deduplication if the input assigns ids.
    pub(crate) fn note_events(&self, frames: &mut [ParsedFrame]) {
        // Release: as in `add`.
        self.totals.events.fetch_add(frames.len() as u64, Ordering::Release);
        if self.head.has_ids() {
            frames.iter_mut().for_each(|frame| frame.shape = frame.shape.with(FLAG_DEDUP));
        }
    }

    /// Counts and logs a refused connection.
    pub fn refuse_connection(&self, sender: Peer, refusal: Refusal) {
        self.totals.stream.connections_refused.fetch_add(1, Ordering::Relaxed);
        self.totals.stream.warn(&self.input.name, sender, refusal);
    }

    /// Queues the start of an oversized message for the dead letter queue. Returns `false` if it must wait.
    #[cold]
    pub(crate) fn dead_letter(&self, sender: Peer, message: &[u8]) -> bool {
        let total = &self.totals.lines_dead_lettered;
        self.hub.upgrade().is_none_or(|hub| hub.push_oversized(&self.input, sender, message, total))
    }

    /// Returns the input's counters for the ledger.
    pub fn flow(&self) -> InputFlow {
        // Acquire: pairs with the Release in `add`. The outcomes are read before the datagram count.
        let read = |total: &AtomicU64| total.load(Ordering::Acquire);
        let InputTotals {
            datagrams, parsed, malformed, events, sequence, lines_refused, stream, copies, decoding, ..
        } = &*self.totals;
        let (events, parsed, malformed) = (read(events), read(parsed), read(malformed));
        let datagrams = InputDatagrams { parsed, malformed, received: read(datagrams) };
        InputFlow {
            name: self.input.name.to_string(),
            format: self.input.format.as_str().to_owned(),
            topic: self.input.topic.as_str().to_owned(),
            datagrams: self.input.udp_port.map(|_| datagrams),
            events,
            sequence: self.feed().map(|_| *lock(sequence)),
            lines_refused: read(lines_refused),
            lines_dead_lettered: read(&self.totals.lines_dead_lettered),
            stream: self.input.tcp_port.map(|_| stream.read()),
            records: decoding.get().map(|state| state.records()),
            copies: copies.report(),
        }
    }

    /// Creates a placeholder entry that does not appear in reports. A published entry replaces it later.
    pub fn unpublished(input: &Input) -> Self {
        Self::new(input, Arc::default(), None)
    }

    fn only_aggregates(&self) -> bool {
        self.copies.is_none() && self.decoder.as_ref().is_some_and(|decoder| decoder.only_aggregates())
    }

    fn is_for(&self, input: &Input) -> bool {
        (self.input.udp_port, self.input.tcp_port) == (input.udp_port, input.tcp_port)
    }
}

/// A snapshot of the configured inputs.
#[derive(Debug, Default)]
pub struct InputTable {
    /// The configured inputs, followed by the inputs that the last reload removed or moved to other multicast groups.
    /// The latter are kept because their datagrams may still be in flight.
    entries: Vec<InputEntry>,
    configured: usize,
    has_decoders: bool,
    /// UDP port and format of each entry, stored compactly because the list is searched for every datagram. The port is
    /// `None` if unicast traffic on that port goes to a different entry.
    ports: Vec<(Option<u16>, InputFormat)>,
    channels: ChannelTable<(usize, InputFormat)>,
    frame_port: Option<InputEntry>,
}

impl InputTable {
    pub fn configured(&self) -> &[InputEntry] {
        &self.entries[..self.configured]
    }

    /// Returns the entry for `listen.udp_port`. Its `input` has the settings with which the engine started.
    pub fn frame_port(&self) -> Option<&InputEntry> {
        self.frame_port.as_ref()
    }

    /// Returns the entries that have senders and feeds: the configured inputs, and then `listen.udp_port`.
    pub fn with_frame_port(&self) -> impl Iterator<Item = &InputEntry> + Clone {
        self.configured().iter().chain(&self.frame_port)
    }

    #[inline]
    fn index_of(&self, port: u16) -> Option<(usize, InputFormat)> {
        let index = self.ports.iter().position(|(known, _)| *known == Some(port))?;
        Some((index, self.ports[index].1))
    }
}

/// Holds the current input table, and a version number that lets agents detect updates.
pub struct InputCell {
    version: AtomicU64,
    current: ArcSwap<InputTable>,
    /// Every input configured since startup, so that counters survive the removal of an input.
    known: Mutex<Vec<InputEntry>>,
    unknown: UnknownDatagrams,
    pub decoding: Arc<DecodingHub>,
    pub copies: Arc<CopyHub>,
    max_senders: usize,
    frame_port: InputEntry,
    /// The counts of `gap_tracking`, which the control thread writes.
    pub gap_counters: Mutex<Counters>,
    cluster: Cluster,
    dedup_window: std::time::Duration,
    is_frame_port_closed: AtomicBool,
}

impl InputCell {
    pub fn new(inputs: &[Input]) -> Arc<Self> {
        Self::with_limits(inputs, &Config::default())
    }

    /// Like [`new`](Self::new), with the limits in `config`.
    pub fn with_limits(inputs: &[Input], config: &Config) -> Arc<Self> {
        let cell = Self {
            version: AtomicU64::new(0),
            current: ArcSwap::default(),
            known: Mutex::default(),
            unknown: UnknownDatagrams::default(),
            decoding: DecodingHub::new(config.limits.clone()),
            max_senders: config.senders.max_per_input as usize,
            frame_port: InputEntry::of_frame_port(config),
            gap_counters: Mutex::default(),
            cluster: config.cluster.clone(),
            dedup_window: config.dedup.window,
            copies: Arc::default(),
            is_frame_port_closed: AtomicBool::new(false),
        };
        cell.publish(inputs);
        Arc::new(cell)
    }

    /// Publishes a new list of inputs. Only the control thread may call this.
    pub fn publish(&self, inputs: &[Input]) {
        let mut known = lock(&self.known);
        let mut entries: Vec<InputEntry> = Vec::with_capacity(inputs.len());
        let current = self.current.load();
        let predecessors = carry_over::predecessors(&known, inputs);
        let feeds = carry_over::feeds(&known, inputs, &predecessors, &self.cluster);
        for ((input, before), feed) in inputs.iter().zip(predecessors).zip(feeds) {
            let totals = before.map(|index| known[index].totals.clone()).unwrap_or_else(|| {
                Arc::new(InputTotals { senders: InputSenders::new(self.max_senders).into(), ..InputTotals::default() })
            });
            let previous = before.and_then(|index| known[index].decoder.as_ref());
            let decoder = self.decoding.decoder(input, &totals.decoding, &totals.senders, previous);
            let copies = CopyRoute::new(input, &totals.copies, before.and_then(|index| known[index].copies.as_ref()));
            let hub = Arc::downgrade(&self.decoding);
            let entry = InputEntry { decoder, copies, hub, ..InputEntry::new(input, totals, feed) };
            match before {
                Some(index) => {
                    entry.head.input_key.store(known[index].head.input_key.load(Ordering::Relaxed), Ordering::Relaxed);
                    known[index] = entry.clone();
                }
                None => known.push(entry.clone()),
            }
            entries.push(entry);
        }
        for old in current.configured().iter().filter_map(|entry| entry.decoder.as_ref()) {
            if !entries.iter().filter_map(|entry| entry.decoder.as_ref()).any(|new| Arc::ptr_eq(new, old)) {
                old.retire();
            }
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
        let indexed = entries.iter().enumerate().map(|(index, entry)| (&*entry.input, (index, entry.input.format)));
        let channels = ChannelTable::new(indexed);
        let has_decoders = entries.iter().any(|entry| entry.decoder.is_some());
        let frame_port = Some(self.frame_port.clone());
        self.current.store(Arc::new(InputTable { entries, configured, has_decoders, ports, channels, frame_port }));
        // Release: pairs with the Acquire loads in `InputReader`.
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Returns the queue of sampled datagrams that were not recognized, because they neither contained valid frames nor
    /// belonged to an input.
    pub fn unknown(&self) -> UnknownDatagrams {
        self.unknown.clone()
    }

    pub fn load(&self) -> Arc<InputTable> {
        self.current.load_full()
    }

    /// Returns every input configured since startup, for reports.
    pub fn known(&self) -> Vec<InputEntry> {
        lock(&self.known).clone()
    }
}

/// One agent's view of the inputs.
pub struct InputReader {
    cell: Arc<InputCell>,
    /// The port that receives frames in the engine's native protocol.
    frame_port: u16,
    version: u64,
    table: Arc<InputTable>,
    counts: Vec<InputCounts>,
    sources: Sources,
    heads: HeadCache,
    recent: RecentSenders,
    decoders: AgentDecoders,
    /// The queue of each entry. The list is empty if no input has `copy_to`.
    copy_queues: Vec<Option<CopyQueue>>,
    /// The parser for input frames. Unlike the agent's parser, it does not cap priorities, because an input's priority
    /// is set by the operator.
    pub(super) parser: Parser,
    unknown: Sampler,
}

impl InputReader {
    pub fn new(cell: Arc<InputCell>, frame_port: u16, parser: Parser) -> Self {
        let unknown = Sampler::new(cell.unknown());
        let (table, counts, sources) = (Arc::default(), Vec::new(), Sources::default());
        let mut reader = Self {
            cell,
            frame_port,
            version: 0,
            table,
            counts,
            sources,
            heads: HeadCache::default(),
            recent: RecentSenders::default(),
            decoders: AgentDecoders::new(),
            copy_queues: Vec::new(),
            parser,
            unknown,
        };
        reader.refresh();
        reader
    }

    #[inline]
    pub(super) fn frame_port(&self) -> u16 {
        self.frame_port
    }

    /// Returns the index and format of the input for a destination. Checks for a newer table before returning `None`.
    #[inline]
    pub(super) fn find(&mut self, to: Destination<'_>) -> Option<(usize, InputFormat)> {
        let port = to.port;
        if let Some(multicast) = to.multicast {
            return self.find_multicast(port, multicast);
        }
        let found = self.table.index_of(port);
        if found.is_some() { found } else { self.find_in_newer(port) }
    }

    fn find_multicast(&mut self, port: u16, multicast: &Multicast) -> Option<(usize, InputFormat)> {
        // A reload publishes its table before it steers a new group. Acquire: paired with the Release in `publish`.
        if self.cell.version.load(Ordering::Acquire) != self.version {
            self.housekeeping();
        }
        let table = &self.table;
        // An input with no groups configured receives the groups in `xdp.multicast_groups`.
        let has_no_groups = |(index, _): &(usize, InputFormat)| table.entries[*index].input.multicast_groups.is_empty();
        table.channels.find(port, multicast).copied().or_else(|| table.index_of(port).filter(has_no_groups))
    }

    #[cold]
    fn find_in_newer(&mut self, port: u16) -> Option<(usize, InputFormat)> {
        self.housekeeping();
        self.table.index_of(port)
    }

    /// Records a datagram that arrived on the native port but contains no valid frames.
    pub(super) fn note_unknown(&mut self, peer: Peer, bytes: &[u8], now: Nanos) {
        self.unknown.note(peer, bytes, now);
    }

    /// Counts a unicast datagram, and converts it to a frame by writing a cached header in front of it. Returns the
    /// frame, with an offset in the slot, and the input's index.
    ///
    /// Returns `None` unless the input produces one event per datagram, and has neither ids nor a key.
    #[inline(always)]
    pub(super) fn add_cached_header(
        &mut self,
        pool: &FramePool,
        datagram: &mut Datagram,
    ) -> Option<(ParsedFrame, usize)> {
        if datagram.payload.is_empty() || datagram.multicast.is_some() {
            return None;
        }
        let address = u128::from_le_bytes(datagram.peer.address);
        let headroom = pool.bytes_mut(&mut datagram.slot).get_mut(..datagram.payload.start)?;
        let length = datagram.payload.len() as u32;
        let (frame, index) =
            self.heads.write((datagram.port, address), headroom, length, &mut self.sources, &self.parser)?;
        self.count_sender(index, address, datagram.arrival.consumed_ns);
        Some((frame, index))
    }

    pub(super) fn count(&mut self, index: usize) -> &mut InputCounts {
        &mut self.counts[index]
    }

    #[inline]
    pub(super) fn decodes(&self, index: usize) -> bool {
        self.table.entries[index].decoder.is_some()
    }

    #[inline]
    pub(super) fn has_decoders(&self) -> bool {
        self.table.has_decoders
    }

    pub(super) fn note_progress(&self, now: Nanos, is_blocked: bool) {
        self.decoders.note_progress(now, is_blocked);
    }

    /// Marks the open windows of the UDP inputs on `port`, or on any port, as partial.
    pub(super) fn note_missed(&self, port: Option<u16>, now: Nanos) {
        let is_affected = |entry: &&InputEntry| entry.input.udp_port.is_some_and(|own| port.unwrap_or(own) == own);
        let decoders = self.table.entries.iter().filter(is_affected).filter_map(|entry| entry.decoder.as_ref());
        decoders.for_each(|decoder| decoder.note_missed(self.cell.decoding.unix_ns(now)));
    }

    /// Returns an input's decoder, with its counts.
    #[inline]
    pub(super) fn decoder(&mut self, index: usize) -> Option<(&mut AgentDecoder, &mut InputCounts)> {
        let decoder = self.decoders.get(self.table.entries[index].decoder.as_ref()?)?;
        Some((decoder, &mut self.counts[index]))
    }

    /// See [`Head::write`].
    #[inline]
    pub(super) fn write_head(
        &mut self,
        index: usize,
        peer: &Peer,
        bytes: &mut [u8],
        at: usize,
        length: usize,
    ) -> Option<usize> {
        self.table.entries[index].head.write(&mut self.sources, peer, bytes, at, length)
    }

    pub(super) fn head_bytes_max(&mut self, index: usize, peer: &Peer) -> usize {
        self.table.entries[index].head.bytes_max(&mut self.sources, peer)
    }

    #[inline]
    pub(super) fn has_ids(&self, index: usize) -> bool {
        self.table.entries[index].head.has_ids()
    }

    /// Publishes the counts, and switches to a newer table if there is one.
    pub(super) fn housekeeping(&mut self) {
        self.publish();
        // Acquire: paired with the Release in `publish`.
        if self.cell.version.load(Ordering::Acquire) != self.version {
            off_data_path(|| self.refresh());
        }
    }

    /// Publishes the counts, samples and summary tables. Indices into the table stay valid.
    pub(super) fn publish(&mut self) {
        self.publish_counts();
        self.unknown.publish();
        self.decoders.housekeeping();
    }

    fn publish_counts(&mut self) {
        self.heads.move_counts(&mut self.counts);
        self.copy_queues.iter_mut().flatten().for_each(CopyQueue::publish);
        for (entry, counts) in self.table.entries.iter().zip(&mut self.counts) {
            if counts.datagrams + counts.events > 0 {
                entry.totals.add(std::mem::take(counts));
            }
        }
    }

    #[cold]
    fn refresh(&mut self) {
        self.publish_senders(Nanos::MAX);
        self.publish_counts();
        self.version = self.cell.version.load(Ordering::Acquire);
        self.table = self.cell.load();
        self.heads.reset(&self.table);
        self.renew_copy_queues();
        self.counts = vec![InputCounts::default(); self.table.entries.len()];
    }
}
