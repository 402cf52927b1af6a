//! Counter definitions. Names are stable, and consist of a subject, an action and an optional unit.

use super::reason::{DeadLetterReason, LostReason, MalformedReason};

/// Declares the standalone counters, each as a variant of `Scalar` and a constant of [`Counter`].
macro_rules! scalars {
    ($($(#[doc = $doc:literal])+ $constant:ident = $text:literal,)+) => {
        named! {
            #[allow(non_camel_case_types, clippy::upper_case_acronyms)]
            Scalar { $($(#[doc = $doc])+ $constant = $text,)+ }
        }

        impl Counter {
            $($(#[doc = $doc])+ pub const $constant: Self = Self(Scalar::$constant as u8);)+
        }
    };
}

scalars! {
    /// Datagrams read from AF_XDP rings.
    DATAGRAMS_CONSUMED = "datagrams_consumed",
    /// Invalid rx ring descriptors, which refer to frames that were never given to the kernel. They are ignored.
    RX_DESCRIPTOR_INVALID = "rx_descriptor_invalid",
    /// Datagrams read from kernel sockets.
    DATAGRAMS_SOCKET_RECEIVED = "datagrams_socket_received",
    /// Datagrams dropped by the kernel because a socket's receive buffer was full or its filter rejected them.
    DATAGRAMS_SOCKET_DROPPED = "datagrams_socket_dropped",
    /// Datagrams dropped by the socket filter while the engine was draining. Included in
    /// `datagrams_socket_dropped`.
    // The kernel uses one counter for both filter drops and buffer overflows. The filter runs first, so all drops
    // are attributed to it while it is attached. This also includes any overflows between the last poll and
    // attaching the filter.
    DATAGRAMS_SOCKET_REFUSED = "datagrams_socket_refused",
    /// Datagrams read from kernel sockets and dropped because the source address is not allowed to send to the
    /// port.
    DATAGRAMS_SOCKET_SOURCE_REFUSED = "datagrams_socket_source_refused",
    /// Datagrams read from kernel sockets and dropped because the sender exceeded `udp.rate_per_source`.
    DATAGRAMS_SOCKET_SOURCE_OVER_RATE = "datagrams_socket_source_over_rate",
    /// Extra copies of broadcast datagrams delivered to other sockets on the same port. Only the first socket's
    /// copy is ingested.
    DATAGRAMS_SOCKET_COPIES = "datagrams_socket_copies",
    /// Datagrams that were too large for a frame pool slot.
    DATAGRAMS_TRUNCATED = "datagrams_truncated",
    /// Datagrams whose frames were all valid.
    DATAGRAMS_PARSED = "datagrams_parsed",
    /// Bytes received over UDP and TCP, excluding packet headers.
    BYTES_RECEIVED = "bytes_received",
    /// UDP events whose ack flag was ignored, because acknowledgements are only supported over TCP.
    ACK_FLAG_IGNORED = "ack_flag_ignored",
    /// Frames read from TCP streams.
    TCP_FRAMES_FOUND = "tcp_frames_found",
    /// TCP frames accepted as events.
    TCP_FRAMES_ACCEPTED = "tcp_frames_accepted",
    /// TCP control frames, such as subscription requests.
    TCP_FRAMES_CONTROL = "tcp_frames_control",
    /// TCP frames rejected because the client is not authenticated or is not allowed to publish to the topic.
    TCP_FRAMES_REFUSED = "tcp_frames_refused",
    /// TCP connections accepted.
    TCP_CONNECTIONS_OPENED = "tcp_connections_opened",
    /// TCP connections closed.
    TCP_CONNECTIONS_CLOSED = "tcp_connections_closed",
    /// TCP connections refused because of `tcp.max_connections` or too few file descriptors.
    TCP_CONNECTIONS_REFUSED = "tcp_connections_refused",
    /// TCP connections closed after timing out while waiting for a free buffer for a large frame.
    TCP_LARGE_FRAME_TIMEOUTS = "tcp_large_frame_timeouts",
    /// TCP connections closed because the client stalled while sending a large frame.
    TCP_LARGE_FRAMES_STALLED = "tcp_large_frames_stalled",
    /// Times a TCP agent stopped reading because it had no credit left.
    TCP_CREDIT_STALLS = "tcp_credit_stalls",
    /// Times a TCP connection was paused because the class of its next frame had used up its quota of slots or
    /// credits.
    TCP_CLASS_WAITS = "tcp_class_waits",
    /// TCP connections closed because the client did not read its acknowledgements in time.
    TCP_ACKS_UNREAD = "tcp_acks_unread",
    /// TCP connections closed after being idle for `tcp.idle_timeout_ms`.
    TCP_CONNECTIONS_IDLE = "tcp_connections_idle",
    /// TLS handshakes completed with TCP clients.
    TLS_HANDSHAKES = "tls_handshakes",
    /// TCP clients rejected because the TLS handshake failed or timed out, or because the client did not use TLS.
    TLS_HANDSHAKES_FAILED = "tls_handshakes_failed",
    /// TCP clients and HTTP requests rejected because authentication failed.
    AUTH_FAILURES = "auth_failures",
    /// Acknowledgements requested by TCP clients.
    ACKS_ASKED = "acks_asked",
    /// Acknowledgements fully written to the client's socket.
    ACKS_SENT = "acks_sent",
    /// Acknowledgements discarded because the connection closed before they could be sent.
    ACKS_UNDELIVERABLE = "acks_undeliverable",
    /// Bytes copied to reassemble TCP frames that arrived in multiple reads.
    REASSEMBLY_COPIED_BYTES = "reassembly_copied_bytes",
    /// Events accepted from all sources.
    EVENTS_ACCEPTED = "events_accepted",
    /// Dead letters that re-entered the data path through a replay.
    EVENTS_REPLAYED = "events_replayed",
    /// Times an ingest agent waited because the queue to the dispatcher was full.
    MPSC_BACKPRESSURED = "mpsc_backpressured",
    /// System calls that woke the kernel to refill an AF_XDP ring.
    NEED_WAKEUP_FILL = "need_wakeup_fill",
    /// System calls that woke the kernel to receive packets on an idle AF_XDP ring.
    NEED_WAKEUP_RX = "need_wakeup_rx",
    /// Steered packets that the kernel dropped because it had no free UMEM frame or could not deliver them.
    KERNEL_RX_DROPPED = "kernel_rx_dropped",
    /// Steered packets that the kernel dropped because the AF_XDP ring was full.
    KERNEL_RX_RING_FULL = "kernel_rx_ring_full",
    /// Times the kernel found an AF_XDP fill ring empty. The resulting drops are included in other counters.
    KERNEL_FILL_RING_EMPTY = "kernel_fill_ring_empty",
    /// Steered packets lost because the redirect failed, while nothing at all reached their AF_XDP socket.
    KERNEL_REDIRECT_FAILED = "kernel_redirect_failed",
    /// Events that dispatchers received from ingest agents.
    DISPATCHER_TAKEN = "dispatcher_taken",
    /// Events dispatched to realtime workers.
    DISPATCHED_REALTIME = "dispatched_realtime",
    /// Events dispatched to transactional workers.
    DISPATCHED_TRANSACTIONAL = "dispatched_transactional",
    /// Events dispatched to batch workers.
    DISPATCHED_BATCH = "dispatched_batch",
    /// Events that dispatchers sent to the dead letter queue.
    DISPATCHER_DEAD_LETTERED = "dispatcher_dead_lettered",
    /// Events lost because a dispatcher could not send them to the dead letter queue.
    DISPATCHER_LOST = "dispatcher_lost",
    /// Events copied out of their receive slots so that the slots can be reused.
    COPIED_OUT = "copied_out",
    /// Times that a worker fell behind and datagram events started to wait in the backlog.
    DATAGRAM_WAITS = "datagram_waits",
    /// Events received by realtime workers.
    TAKEN_REALTIME = "taken_realtime",
    /// Events received by transactional workers.
    TAKEN_TRANSACTIONAL = "taken_transactional",
    /// Events received by batch workers.
    TAKEN_BATCH = "taken_batch",
    /// Events that realtime workers processed.
    PROCESSED_REALTIME = "processed_realtime",
    /// Events that transactional workers processed.
    PROCESSED_TRANSACTIONAL = "processed_transactional",
    /// Events that batch workers processed.
    PROCESSED_BATCH = "processed_batch",
    /// Events dropped because their id was seen within the deduplication window.
    DUPLICATE = "duplicate",
    /// Retries requested by a handler.
    HANDLER_RETRIES = "handler_retries",
    /// Times a handler panicked.
    HANDLER_PANICS = "handler_panics",
    /// Ticks in which a handler panicked. Included in `handler_panics`.
    HANDLER_TICK_PANICS = "handler_tick_panics",
    /// Calls of `emit` that failed in a tick. No dead letter shows these.
    HANDLER_TICK_EMITS_FAILED = "handler_tick_emits_failed",
    /// Events delayed because an earlier event on the same topic was being retried. This is not a final outcome.
    EVENTS_HELD_BACK = "events_held_back",
    /// Windows closed because they reached `max_events`.
    WINDOWS_CLOSED_BY_COUNT = "windows_closed_by_count",
    /// Windows closed because they reached `max_bytes`.
    WINDOWS_CLOSED_BY_BYTES = "windows_closed_by_bytes",
    /// Windows closed because their oldest event reached the age of `max_ms`.
    WINDOWS_CLOSED_BY_TIME = "windows_closed_by_time",
    /// Windows closed early to free memory for a new event.
    WINDOWS_CLOSED_BY_MEMORY = "windows_closed_by_memory",
    /// Windows closed because the engine was draining.
    WINDOWS_CLOSED_BY_DRAIN = "windows_closed_by_drain",
    /// Events on replicated topics that were forwarded to the cluster leader and received a response.
    EVENTS_FORWARDED = "events_forwarded",
    /// Events on replicated topics that were dead-lettered because the cluster had no leader. Included in
    /// `events_dead_lettered`.
    EVENTS_NO_QUORUM = "events_no_quorum",
    /// Events that cluster nodes forwarded to this node while it was the leader.
    EVENTS_FROM_NODES = "events_from_nodes",
    /// Events forwarded by cluster nodes that were passed to the worker for replicated topics.
    NODE_EVENTS_ADMITTED = "node_events_admitted",
    /// Events forwarded by cluster nodes that did not reach the worker, because they were duplicates or were
    /// returned to the sender.
    NODE_EVENTS_ENDED = "node_events_ended",
    /// Events left to their sender to send again: to a node because this one lost leadership, or to a publisher
    /// because a stop or a restart could not complete them.
    EVENTS_RETURNED = "events_returned",
    /// Events that a stop or a restart could not complete, and passed to the next run.
    EVENTS_HANDED_OVER = "events_handed_over",
    /// Events that the previous run could not complete, and passed to this one.
    EVENTS_INHERITED = "events_inherited",
    /// Inherited events that no handler had seen, and that a dispatcher has put in its backlog.
    DISPATCHER_INHERITED = "dispatcher_inherited",
    /// Events that a handler emitted in a tick, or for an event that it completed.
    EVENTS_EMITTED = "events_emitted",
    /// Events that a realtime worker emitted to a logged topic, and so did not store. Included in `events_emitted`.
    EVENTS_EMITTED_UNSTORED = "events_emitted_unstored",
    /// Events that a handler completed and discarded, so that they were neither stored nor delivered.
    EVENTS_DISCARDED = "events_discarded",
    /// Events written to broadcast buffers. An event counts once for each buffer.
    BROADCAST_EVENTS = "broadcast_events",
    /// Events written to a broadcast buffer without their payload, because they exceed a quarter of `ring_bytes`.
    BROADCAST_EVENTS_TOO_LARGE = "broadcast_events_too_large",
    /// Payload bytes that the default handler has read.
    HANDLED_BYTES = "handled_bytes",
    /// Records appended to the event log.
    LOG_RECORDS_APPENDED = "log_records_appended",
    /// Bytes written to the event log.
    LOG_BYTES_WRITTEN = "log_bytes_written",
    /// Syncs of the event log to disk.
    LOG_SYNCS = "log_syncs",
    /// Failed writes and syncs of the event log.
    LOG_FAILURES = "log_failures",
    /// Event log segments created.
    LOG_SEGMENTS_BEGUN = "log_segments_begun",
    /// Event log segments closed at their last durable record after a failed write or sync.
    LOG_SEGMENTS_ABANDONED = "log_segments_abandoned",
    /// Event log segments removed by retention.
    LOG_SEGMENTS_REMOVED = "log_segments_removed",
    /// Events received by the dead letter queue.
    DEAD_LETTERS_RECEIVED = "dead_letters_received",
    /// Dead letters evicted to free space for newer ones.
    DEAD_LETTERS_EVICTED = "dead_letters_evicted",
    /// Dead letters deleted by an operator.
    DEAD_LETTERS_PURGED = "dead_letters_purged",
    /// Dead letters replayed by an operator.
    DEAD_LETTERS_REPLAYED = "dead_letters_replayed",
    /// Subscriptions opened.
    SUBSCRIPTIONS_OPENED = "subscriptions_opened",
    /// Subscriptions closed.
    SUBSCRIPTIONS_CLOSED = "subscriptions_closed",
    /// Subscriber requests rejected with an error.
    SUBSCRIPTION_REQUESTS_REFUSED = "subscription_requests_refused",
    /// Times a subscription fell behind the tail of the log and switched to its own reader.
    SUBSCRIPTIONS_FELL_BEHIND = "subscriptions_fell_behind",
    /// TCP connections closed because the subscriber was too slow to read live events (`slow: disconnect`) or
    /// responses.
    SUBSCRIBERS_DISCONNECTED = "subscribers_disconnected",
    /// Events matched by subscriptions. An event is counted once for each matching subscription.
    SUBSCRIPTION_MATCHED = "subscription_matched",
    /// Events on a subscription's topics that did not pass its `where` filter. They are not counted as matched.
    SUBSCRIPTION_FILTERED = "subscription_filtered",
    /// Events redelivered because the consumer did not acknowledge them.
    SUBSCRIPTION_REDELIVERED = "subscription_redelivered",
    /// Events fully written to a subscriber's socket.
    SUBSCRIPTION_DELIVERED = "subscription_delivered",
    /// Events dropped because the subscriber did not read in time.
    SUBSCRIPTION_DROPPED_SLOW = "subscription_dropped_slow",
    /// Events dropped because the subscriber had disconnected.
    SUBSCRIPTION_DROPPED_GONE = "subscription_dropped_gone",
    /// Live events dropped because the subscription's `where` filter had used up its time.
    SUBSCRIPTION_DROPPED_FILTER_TIME = "subscription_dropped_filter_time",
    /// Live events dropped for all subscribers because the sending thread's queue was full. Not included in any
    /// other counter.
    SUBSCRIPTION_OVERFLOWED = "subscription_overflowed",
    /// Durable subscriptions and consumer groups rejected because the `subscriptions.names` limit was reached.
    SUBSCRIPTION_NAMES_REFUSED = "subscription_names_refused",
    /// Plain subscriptions to a single stream that were opened after topics of their filter had left that stream.
    SUBSCRIPTIONS_MISSING_MOVED_TOPICS = "subscriptions_missing_moved_topics",
    /// Records dead-lettered because no consumer group member acknowledged them within `max_deliveries` deliveries.
    SUBSCRIPTION_DEAD_LETTERED = "subscription_dead_lettered",
    /// Searches accepted. Each later counts as complete, incomplete or stopped.
    SEARCHES_STARTED = "searches_started",
    /// Searches that returned their whole result.
    SEARCHES_COMPLETE = "searches_complete",
    /// Searches whose result lacks events, because of corruption, retention, a limit or topics that are not stored.
    SEARCHES_INCOMPLETE = "searches_incomplete",
    /// Searches stopped because the client disconnected, stopped reading or lost its permission, or at shutdown.
    SEARCHES_STOPPED = "searches_stopped",
    /// Searches refused because they were invalid, there is no event log, or the user had too many waiting.
    SEARCHES_REFUSED = "searches_refused",
    /// Records read by the searches that ran to their end.
    SEARCH_RECORDS_SCANNED = "search_records_scanned",
    /// Event traces accepted by the OpenTelemetry collector.
    TRACES_SENT = "traces_sent",
    /// Event traces dropped because the OpenTelemetry collector was too slow or rejected them.
    TRACES_LOST = "traces_lost",
    /// Producer sequence numbers that are currently missing. Decreases when a missing event arrives late.
    GAP_MISSING = "gap_missing",
    /// Events that arrived out of order, after their sequence number had been counted as missing.
    GAP_LATE = "gap_late",
    /// Events with a sequence number that had already been received.
    GAP_REPEATED = "gap_repeated",
    /// Packets missing from runs of the kernel's packet generator. A run spans agents, so only the report has it.
    PKTGEN_MISSING = "pktgen_missing",
}

/// Identifies a counter, which is either standalone or part of a family labeled by reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counter(u8);

const SCALARS: usize = Scalar::ALL.len();
const MALFORMED: usize = MalformedReason::ALL.len();
const DEAD: usize = DeadLetterReason::ALL.len();

impl Counter {
    pub const COUNT: usize = SCALARS + 2 * MALFORMED + DEAD + LostReason::ALL.len();

    #[inline]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    pub const fn dispatched(class: eventstream_protocol::Class) -> Self {
        Self(Self::DISPATCHED_REALTIME.0 + class as u8)
    }

    pub const fn taken(class: eventstream_protocol::Class) -> Self {
        Self(Self::TAKEN_REALTIME.0 + class as u8)
    }

    pub const fn processed(class: eventstream_protocol::Class) -> Self {
        Self(Self::PROCESSED_REALTIME.0 + class as u8)
    }

    pub const fn datagram_malformed(reason: MalformedReason) -> Self {
        Self(SCALARS as u8 + reason as u8)
    }

    pub const fn tcp_malformed(reason: MalformedReason) -> Self {
        Self((SCALARS + MALFORMED) as u8 + reason as u8)
    }

    pub const fn dead_lettered(reason: DeadLetterReason) -> Self {
        Self((SCALARS + 2 * MALFORMED) as u8 + reason as u8)
    }

    pub const fn lost(reason: LostReason) -> Self {
        Self((SCALARS + 2 * MALFORMED + DEAD) as u8 + reason as u8)
    }

    /// Returns the standalone counters, with their exported names and descriptions.
    pub fn plain() -> impl Iterator<Item = (Self, &'static str, &'static str)> {
        Scalar::ALL.iter().map(|scalar| (Self(*scalar as u8), scalar.name(), scalar.description()))
    }

    /// Returns all counters, with their exported names and optional reason labels.
    pub fn all() -> impl Iterator<Item = (Self, &'static str, Option<&'static str>)> {
        let scalars = Scalar::ALL.iter().map(|s| (Self(*s as u8), s.name(), None));
        let datagrams =
            MalformedReason::ALL.iter().map(|r| (Self::datagram_malformed(*r), "datagrams_malformed", Some(r.name())));
        let tcp =
            MalformedReason::ALL.iter().map(|r| (Self::tcp_malformed(*r), "tcp_frames_malformed", Some(r.name())));
        let dead =
            DeadLetterReason::ALL.iter().map(|r| (Self::dead_lettered(*r), "events_dead_lettered", Some(r.name())));
        let lost = LostReason::ALL.iter().map(|r| (Self::lost(*r), "events_lost", Some(r.name())));
        scalars.chain(datagrams).chain(tcp).chain(dead).chain(lost)
    }
}

const _: () = assert!(Counter::COUNT <= u8::MAX as usize);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_indices_and_names_are_unique() {
        let places: std::collections::BTreeSet<_> = Counter::all().map(|(c, ..)| c.index()).collect();
        assert_eq!(places, (0..Counter::COUNT).collect());
        let names: std::collections::BTreeSet<_> = Counter::all().map(|(_, name, reason)| (name, reason)).collect();
        assert_eq!(names.len(), Counter::COUNT);
    }
}
