//! The ledger, which accounts for every datagram and event in exactly one counter, and the equations that verify this.
//!
//! Every term is counted independently. Ingest agents count `accepted`, workers count outcomes, and `in flight` comes
//! from queue occupancy and held events, so the equations are real checks. They hold exactly when nothing is in flight.
//! While the engine is running, they can differ by up to the number of events that moved while the counters were read.

use std::collections::BTreeMap;

use eventstream_core::frame::Class;
use serde::{Deserialize, Deserializer, Serialize};

use super::{Counter, CounterBlock, DeadLetterReason, InputFlow, LostReason, MalformedReason, NO_QUORUM};

/// Counts keyed by reason. Reasons that never occurred are omitted.
pub type ByReason = BTreeMap<&'static str, u64>;

/// Reasons for dropping an event for a subscription: the client was too slow or had disconnected, or its filter ran out
/// of time.
const SUBSCRIPTION_DROPS: [(&str, Counter); 3] = [
    ("slow", Counter::SUBSCRIPTION_DROPPED_SLOW),
    ("gone", Counter::SUBSCRIPTION_DROPPED_GONE),
    ("filter_time", Counter::SUBSCRIPTION_DROPPED_FILTER_TIME),
];

/// Deserializes counts by reason. Unknown reasons from a newer engine are counted as `other`.
fn by_known_reason<'de, D: Deserializer<'de>>(from: D) -> Result<ByReason, D::Error> {
    let names = || {
        let malformed = MalformedReason::ALL.iter().map(|reason| reason.name());
        let dead_letters = DeadLetterReason::ALL.iter().map(|reason| reason.name());
        let lost = LostReason::ALL.iter().map(|reason| reason.name());
        malformed.chain(dead_letters).chain([NO_QUORUM]).chain(lost).chain(SUBSCRIPTION_DROPS.map(|(name, _)| name))
    };
    let mut reasons = ByReason::new();
    for (reason, count) in BTreeMap::<String, u64>::deserialize(from)? {
        *reasons.entry(names().find(|name| *name == reason).unwrap_or("other")).or_default() += count;
    }
    Ok(reasons)
}

/// Packets that the kernel dropped after the XDP program steered them, by cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KernelDrops {
    /// Packets dropped because there was no free UMEM frame, or because they did not fit in a frame.
    pub rx_dropped: u64,
    /// Packets dropped because the rx ring was full.
    pub rx_ring_full: u64,
    /// Packets steered to a socket that could not receive them.
    pub redirect_failed: u64,
    /// Number of times that the fill ring was empty. This helps explain the other counts, and is not part of any total.
    pub fill_ring_empty: u64,
}

/// Packet and datagram counts since startup, for the XDP program, the AF_XDP sockets and the kernel UDP sockets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Datagrams {
    /// Packets that the XDP program saw, including traffic that is not for the engine.
    pub program_runs: u64,
    /// Packets that the XDP program steered to AF_XDP sockets.
    pub steered: u64,
    /// Packets that the XDP program passed to the kernel's network stack.
    pub passed: u64,
    /// Breakdown of `passed` by reason.
    pub passed_reasons: BTreeMap<String, u64>,
    /// Packets that the XDP program dropped while the engine was draining.
    pub refused: u64,
    /// Packets that the XDP program dropped because of a wrong UDP checksum.
    pub filtered: u64,
    /// Packets that the XDP program dropped because the source network is not allowed on the port.
    pub source_refused: u64,
    /// Packets that the XDP program dropped because the sender exceeded `udp.rate_per_source`.
    pub source_over_rate: u64,
    /// Datagrams taken from AF_XDP rings.
    pub consumed: u64,
    /// Datagrams received from kernel sockets.
    pub socket_received: u64,
    /// Datagrams that the kernel dropped because a socket's buffer was full or its filter rejected them.
    pub socket_dropped: u64,
    /// The subset of `socket_dropped` that occurred while the engine was draining. It is informational, and
    /// is not added to any total.
    pub socket_refused: u64,
    /// The subset of `socket_dropped` that was lost between the previous run and this one, because a buffer was full or
    /// a port is no longer configured. It is informational, and is not added to any total.
    pub socket_restart_dropped: u64,
    /// Like [`source_refused`](Self::source_refused), but for datagrams read from kernel sockets.
    ///
    /// Neither this count nor `socket_source_over_rate` is included in `socket_received` or `socket_dropped`.
    pub socket_source_refused: u64,
    /// Datagrams read from kernel sockets and dropped because their sender exceeded `udp.rate_per_source`.
    pub socket_source_over_rate: u64,
    /// Datagrams dropped because they did not fit in their slot.
    pub truncated: u64,
    /// Steered packets that the kernel dropped before the engine could consume them, by cause.
    pub kernel: KernelDrops,
    /// Datagrams in which every frame was valid.
    pub parsed: u64,
    /// Datagrams rejected as invalid, by the name of the [`MalformedReason`].
    #[serde(deserialize_with = "by_known_reason")]
    pub malformed: ByReason,
}

/// Outcomes of the frames received over TCP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TcpFrames {
    /// Total number of frames read from connections. The other fields add up to this.
    pub found: u64,
    /// Frames that became events.
    pub accepted: u64,
    /// Number of control frames.
    pub control: u64,
    /// Valid frames that the client was not authorized to publish.
    pub refused: u64,
    /// Malformed frames, by reason.
    #[serde(deserialize_with = "by_known_reason")]
    pub malformed: ByReason,
}

/// Event counts by class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Processed {
    /// Number of realtime events.
    pub realtime: u64,
    /// Number of transactional events.
    pub transactional: u64,
    /// Number of batch events.
    pub batch: u64,
}

/// Sources and outcomes of events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Events {
    /// Events received over UDP and TCP.
    pub accepted: u64,
    /// Events replayed from the dead letter queue.
    pub replayed: u64,
    /// Events on replicated topics that this node received as the leader, from other nodes or from itself.
    pub from_nodes: u64,
    /// Events that the previous run could not complete, and passed to this one.
    pub inherited: u64,
    /// Events that handlers emitted. They reach no handler, but have the same outcomes as the others.
    pub emitted: u64,
    /// Events that a handler completed, by class.
    pub processed: Processed,
    /// Events that a handler completed and discarded. Not included in `processed`.
    pub discarded: u64,
    /// Events on replicated topics that the leader has acknowledged. Their outcomes are in the leader's ledger.
    pub forwarded: u64,
    /// Events that their sender sends again, because this node lost leadership or could not complete them in a drain.
    pub returned: u64,
    /// Events that a stop or a restart could not complete. Their outcomes are in the next run's ledger.
    pub handed_over: u64,
    /// Events whose id had been seen before.
    pub duplicate: u64,
    /// Events sent to the dead letter queue, by reason.
    #[serde(deserialize_with = "by_known_reason")]
    pub dead_lettered: ByReason,
    /// Events that could be neither processed nor dead-lettered, by reason.
    #[serde(deserialize_with = "by_known_reason")]
    pub lost: ByReason,
    /// Events that have no outcome yet.
    pub in_flight: u64,
}

/// Counts of dead letters entering and leaving the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeadLetters {
    /// Dead letters recovered from disk at startup.
    pub held_at_start: u64,
    /// Dead letters added to the queue since startup.
    pub received: u64,
    /// Dead letters removed from the queue by a replay.
    pub replayed: u64,
    /// Dead letters deleted by a purge.
    pub purged: u64,
    /// Dead letters deleted to free space for newer ones.
    pub evicted: u64,
    /// Dead letters currently in the queue.
    pub held: u64,
}

/// Delivery counts for subscriptions. An event is counted once for each subscription that it matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Subscriptions {
    /// Events that matched a subscription.
    pub matched: u64,
    /// Events on a subscription's topics that did not pass its `where` filter. Not included in `matched`.
    pub filtered: u64,
    /// Number of redeliveries.
    pub redelivered: u64,
    /// Events sent to a subscriber.
    pub delivered: u64,
    /// Events that were not sent, by reason.
    #[serde(deserialize_with = "by_known_reason")]
    pub dropped: ByReason,
    /// Events waiting to be sent.
    pub waiting: u64,
    /// Live events that were dropped for all subscribers because the queue to the subscriber thread was full. Not
    /// included in the other counts.
    pub overflowed: u64,
    /// Records that were dead-lettered because a consumer group failed to process them. These events are also counted
    /// under their original outcome.
    pub dead_lettered: u64,
}

/// Counts of the acknowledgements that TCP clients requested.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Acks {
    /// Acknowledgements that clients requested.
    pub asked: u64,
    /// Acknowledgements completely written to the client's socket.
    pub sent: u64,
    /// Acknowledgements whose connection closed before they were written.
    pub undeliverable: u64,
    /// Acknowledgements not yet sent, because the event has not completed or the client is not reading.
    pub outstanding: u64,
}

/// Event counts at the boundaries between stages. If the totals do not balance, these show where events went missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stages {
    pub waiting_at_ingest: u64,
    pub ingest_queue: u64,
    pub dispatcher_taken: u64,
    /// The part of `dispatcher_taken` that came from the previous run.
    pub dispatcher_inherited: u64,
    /// Datagram events that are waiting in the backlog.
    pub backlog: u64,
    pub dispatched: Processed,
    pub dispatcher_dead_lettered: u64,
    pub dispatcher_lost: u64,
    /// Events from cluster nodes that are waiting for the replication worker.
    pub waiting_from_nodes: u64,
    /// Events forwarded by cluster nodes that reached a final outcome without being passed to the replication worker.
    pub node_events_ended: u64,
    pub node_events_admitted: u64,
    pub worker_queues: Processed,
    pub taken: Processed,
    /// Events waiting for a retry, including events queued behind them and events in a window.
    pub waiting_for_retry: u64,
    pub dead_letter_queues: u64,
}

/// The accounting of all datagrams and events in one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// Whether all of the ledger's equations hold and nothing is in flight.
    pub balanced: bool,
    /// The equations that do not hold, with the values of both sides.
    pub imbalances: Vec<String>,
    /// Outcomes of UDP packets and datagrams.
    pub datagrams: Datagrams,
    /// Outcomes of the frames read from TCP connections.
    pub tcp_frames: TcpFrames,
    /// Datagram and event counts of each input.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<InputFlow>,
    /// Events that entered the pipeline, and their outcomes.
    pub events: Events,
    /// Dead letters that entered and left the dead letter queue.
    pub dlq: DeadLetters,
    /// Acknowledgements requested by TCP clients, and their outcomes.
    pub acks: Acks,
    /// Deliveries to subscribers. An event counts once for each subscription that it matches.
    pub subscriptions: Subscriptions,
    /// Event counts at the boundaries between stages, for locating an imbalance.
    pub stages: Stages,
}

/// Sums counters across all agents.
pub struct Totals<'a>(pub &'a [std::sync::Arc<CounterBlock>]);

impl Totals<'_> {
    /// Returns a counter's sum over all blocks.
    pub fn sum(&self, counter: Counter) -> u64 {
        self.0.iter().map(|block| block.get(counter)).sum()
    }

    fn by_class(&self, counter: impl Fn(Class) -> Counter) -> Processed {
        Processed {
            realtime: self.sum(counter(Class::Realtime)),
            transactional: self.sum(counter(Class::Transactional)),
            batch: self.sum(counter(Class::Batch)),
        }
    }

    fn malformed(&self, counter: impl Fn(MalformedReason) -> Counter) -> ByReason {
        reasons(MalformedReason::ALL, |reason| (reason.name(), self.sum(counter(reason))))
    }

    fn dead_letters(&self) -> DeadLetters {
        DeadLetters {
            held_at_start: 0,
            replayed: self.sum(Counter::DEAD_LETTERS_REPLAYED),
            purged: self.sum(Counter::DEAD_LETTERS_PURGED),
            evicted: self.sum(Counter::DEAD_LETTERS_EVICTED),
            received: self.sum(Counter::DEAD_LETTERS_RECEIVED),
            held: 0,
        }
    }

    fn outcomes(&self) -> Events {
        let dead = |reason: DeadLetterReason| (reason.name(), self.sum(Counter::dead_lettered(reason)));
        let lost = |reason: LostReason| (reason.name(), self.sum(Counter::lost(reason)));
        let mut dead_lettered = reasons(DeadLetterReason::ALL, dead);
        let no_quorum = self.sum(Counter::EVENTS_NO_QUORUM);
        dead_lettered.extend((no_quorum > 0).then_some((NO_QUORUM, no_quorum)));
        Events {
            processed: self.by_class(Counter::processed),
            discarded: self.sum(Counter::EVENTS_DISCARDED),
            forwarded: self.sum(Counter::EVENTS_FORWARDED),
            returned: self.sum(Counter::EVENTS_RETURNED),
            handed_over: self.sum(Counter::EVENTS_HANDED_OVER),
            duplicate: self.sum(Counter::DUPLICATE),
            dead_lettered,
            lost: reasons(LostReason::ALL, lost),
            ..Events::default()
        }
    }

    fn stages(&self) -> Stages {
        Stages {
            taken: self.by_class(Counter::taken),
            dispatched: self.by_class(Counter::dispatched),
            dispatcher_dead_lettered: self.sum(Counter::DISPATCHER_DEAD_LETTERED),
            dispatcher_lost: self.sum(Counter::DISPATCHER_LOST),
            dispatcher_inherited: self.sum(Counter::DISPATCHER_INHERITED),
            dispatcher_taken: self.sum(Counter::DISPATCHER_TAKEN),
            node_events_ended: self.sum(Counter::NODE_EVENTS_ENDED),
            node_events_admitted: self.sum(Counter::NODE_EVENTS_ADMITTED),
            ..Stages::default()
        }
    }

    fn acks(&self) -> Acks {
        Acks {
            sent: self.sum(Counter::ACKS_SENT),
            undeliverable: self.sum(Counter::ACKS_UNDELIVERABLE),
            asked: self.sum(Counter::ACKS_ASKED),
            outstanding: 0,
        }
    }

    fn subscriptions(&self) -> Subscriptions {
        Subscriptions {
            delivered: self.sum(Counter::SUBSCRIPTION_DELIVERED),
            dropped: reasons(&SUBSCRIPTION_DROPS, |(name, counter)| (name, self.sum(counter))),
            redelivered: self.sum(Counter::SUBSCRIPTION_REDELIVERED),
            matched: self.sum(Counter::SUBSCRIPTION_MATCHED),
            filtered: self.sum(Counter::SUBSCRIPTION_FILTERED),
            waiting: 0,
            overflowed: self.sum(Counter::SUBSCRIPTION_OVERFLOWED),
            dead_lettered: self.sum(Counter::SUBSCRIPTION_DEAD_LETTERED),
        }
    }

    fn tcp_frames(&self) -> TcpFrames {
        TcpFrames {
            accepted: self.sum(Counter::TCP_FRAMES_ACCEPTED),
            control: self.sum(Counter::TCP_FRAMES_CONTROL),
            refused: self.sum(Counter::TCP_FRAMES_REFUSED),
            malformed: self.malformed(Counter::tcp_malformed),
            found: self.sum(Counter::TCP_FRAMES_FOUND),
        }
    }

    fn datagrams(&self) -> Datagrams {
        Datagrams {
            parsed: self.sum(Counter::DATAGRAMS_PARSED),
            malformed: self.malformed(Counter::datagram_malformed),
            consumed: self.sum(Counter::DATAGRAMS_CONSUMED),
            socket_received: self.sum(Counter::DATAGRAMS_SOCKET_RECEIVED),
            // Read this before `socket_dropped`, which includes it.
            socket_refused: self.sum(Counter::DATAGRAMS_SOCKET_REFUSED),
            socket_dropped: self.sum(Counter::DATAGRAMS_SOCKET_DROPPED),
            socket_source_refused: self.sum(Counter::DATAGRAMS_SOCKET_SOURCE_REFUSED),
            socket_source_over_rate: self.sum(Counter::DATAGRAMS_SOCKET_SOURCE_OVER_RATE),
            truncated: self.sum(Counter::DATAGRAMS_TRUNCATED),
            kernel: KernelDrops {
                rx_dropped: self.sum(Counter::KERNEL_RX_DROPPED),
                rx_ring_full: self.sum(Counter::KERNEL_RX_RING_FULL),
                redirect_failed: self.sum(Counter::KERNEL_REDIRECT_FAILED),
                fill_ring_empty: self.sum(Counter::KERNEL_FILL_RING_EMPTY),
            },
            ..Datagrams::default()
        }
    }
}

fn reasons<R: Copy>(all: &[R], count: impl Fn(R) -> (&'static str, u64)) -> ByReason {
    all.iter().map(|reason| count(*reason)).filter(|(_, count)| *count > 0).collect()
}

impl Processed {
    /// Returns the sum over all classes.
    pub fn total(&self) -> u64 {
        self.realtime + self.transactional + self.batch
    }
}

impl Ledger {
    /// Reads the agents' counters.
    ///
    /// Outcomes are read before accepted events. While the engine is running, outcomes can therefore be undercounted
    /// but never overcounted. The caller must add the kernel counts and queue occupancy before calling
    /// [`settle`](Self::settle).
    #[doc(hidden)]
    pub fn read(totals: &Totals<'_>) -> Self {
        let dlq = totals.dead_letters();
        let acks = totals.acks();
        let subscriptions = totals.subscriptions();
        let mut events = totals.outcomes();
        let stages = totals.stages();
        events.accepted = totals.sum(Counter::EVENTS_ACCEPTED);
        events.replayed = totals.sum(Counter::EVENTS_REPLAYED);
        events.from_nodes = totals.sum(Counter::EVENTS_FROM_NODES);
        events.inherited = totals.sum(Counter::EVENTS_INHERITED);
        events.emitted = totals.sum(Counter::EVENTS_EMITTED);
        let tcp_frames = totals.tcp_frames();
        let datagrams = totals.datagrams();
        Self { datagrams, tcp_frames, events, dlq, acks, subscriptions, stages, ..Self::default() }
    }

    /// Computes `in_flight` from the queue occupancy, checks the equations, and sets `imbalances` and `balanced`.
    pub fn settle(&mut self) {
        let stages = &self.stages;
        let before_workers =
            stages.waiting_at_ingest + stages.ingest_queue + stages.backlog + stages.waiting_from_nodes;
        self.events.in_flight = before_workers + stages.worker_queues.total() + stages.waiting_for_retry;
        self.imbalances = self
            .equations()
            .into_iter()
            .filter(|(_, left, right)| left != right)
            .map(|(name, left, right)| format!("{name}: {left} is not {right}"))
            .collect();
        self.imbalances.extend(self.inputs.iter().filter_map(InputFlow::imbalance));
        let of_records = |input: &InputFlow| Some(input.records.as_ref()?.imbalances(&input.name));
        self.imbalances.extend(self.inputs.iter().filter_map(of_records).flatten());
        for input in &self.inputs {
            self.imbalances.extend(input.copies.iter().filter_map(|copies| copies.imbalance(&input.name)));
        }
        if self.events.in_flight > 0 {
            self.imbalances.push(format!("{} events are still in flight", self.events.in_flight));
        }
        if self.acks.outstanding > 0 {
            self.imbalances.push(format!("{} acknowledgements are still outstanding", self.acks.outstanding));
        }
        self.balanced = self.imbalances.is_empty();
    }

    /// Returns the name, left side and right side of each equation.
    fn equations(&self) -> Vec<(&'static str, u64, u64)> {
        let sum = |reasons: &ByReason| reasons.values().sum::<u64>();
        let (d, t, e, s) = (&self.datagrams, &self.tcp_frames, &self.events, &self.stages);
        let dead = sum(&e.dead_lettered);
        let samples: u64 = self.inputs.iter().filter_map(|input| Some(input.records.as_ref()?.dead_lettered)).sum();
        let samples = samples + self.inputs.iter().map(|input| input.lines_dead_lettered).sum::<u64>();
        let kernel = d.kernel.rx_dropped + d.kernel.rx_ring_full + d.kernel.redirect_failed;
        let handled = e.processed.total() + e.discarded;
        let outcomes = handled + e.duplicate + dead + sum(&e.lost) + e.forwarded + e.returned + e.handed_over;
        let at_dispatcher = s.dispatcher_dead_lettered + s.dispatcher_lost;
        let dispatched = s.backlog + s.dispatched.total() + at_dispatcher;
        let before_workers = at_dispatcher + s.node_events_ended;
        let on_rings = s.taken.total() + s.worker_queues.total();
        vec![
            (
                "program runs = steered + passed + refused + filtered + source refused + source over rate",
                d.program_runs,
                { d.steered + d.passed + d.refused + d.filtered + d.source_refused + d.source_over_rate },
            ),
            ("steered = consumed + rx dropped + rx ring full + redirect failed", d.steered, d.consumed + kernel),
            ("consumed + received = parsed + malformed", d.consumed + d.socket_received, d.parsed + sum(&d.malformed)),
            ("tcp frames = accepted + control + refused + malformed", t.found, {
                t.accepted + t.control + t.refused + sum(&t.malformed)
            }),
            (
                "accepted + replayed + from nodes + inherited + emitted = processed + discarded + forwarded + \
                 returned + handed over + duplicate + dead-lettered + lost + in flight",
                e.accepted + e.replayed + e.from_nodes + e.inherited + e.emitted,
                outcomes + e.in_flight,
            ),
            (
                "accepted = waiting at ingest + ingest queue + taken by dispatchers",
                e.accepted + e.replayed + s.dispatcher_inherited,
                s.waiting_at_ingest + s.ingest_queue + s.dispatcher_taken,
            ),
            (
                "taken by dispatchers = backlog + dispatched + dead-lettered + lost in dispatchers",
                s.dispatcher_taken,
                dispatched,
            ),
            (
                "from nodes = waiting + ended before the worker + admitted",
                e.from_nodes,
                s.waiting_from_nodes + s.node_events_ended + s.node_events_admitted,
            ),
            (
                "dispatched + admitted from nodes = worker queues + taken by workers",
                s.dispatched.total() + s.node_events_admitted,
                on_rings,
            ),
            (
                "taken by workers + inherited + emitted = outcomes in workers + waiting for retry or in windows",
                (s.taken.total() + e.inherited + e.emitted).saturating_sub(s.dispatcher_inherited),
                (outcomes + s.waiting_for_retry).saturating_sub(before_workers),
            ),
            (
                "dead-lettered + dead-lettered by groups + undecodable samples = received + in transit",
                dead + self.subscriptions.dead_lettered + samples,
                self.dlq.received + s.dead_letter_queues,
            ),
            (
                "held at start + received = replayed + purged + evicted + held",
                self.dlq.held_at_start + self.dlq.received,
                self.dlq.replayed + self.dlq.purged + self.dlq.evicted + self.dlq.held,
            ),
            (
                "matched + redelivered = delivered + dropped + waiting",
                self.subscriptions.matched + self.subscriptions.redelivered,
                self.subscriptions.delivered + sum(&self.subscriptions.dropped) + self.subscriptions.waiting,
            ),
            ("acks requested = sent + undeliverable + outstanding", self.acks.asked, {
                self.acks.sent + self.acks.undeliverable + self.acks.outstanding
            }),
        ]
    }
}

#[cfg(test)]
mod tests;
