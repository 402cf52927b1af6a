//! Counter definitions. Names are stable, and consist of a subject, an action and an optional unit.

use super::reason::{DeadLetterReason, LostReason, MalformedReason};

named! {
    Scalar {
        /// Datagrams read from AF_XDP rings.
        DatagramsConsumed = "datagrams_consumed",
        /// Invalid rx ring descriptors, which refer to frames that were never given to the kernel. They are ignored.
        RxDescriptorInvalid = "rx_descriptor_invalid",
        /// Datagrams read from kernel sockets.
        DatagramsSocketReceived = "datagrams_socket_received",
        /// Datagrams dropped by the kernel because a socket's receive buffer was full or its filter rejected them.
        DatagramsSocketDropped = "datagrams_socket_dropped",
        /// Datagrams dropped by the socket filter while the engine was draining. Included in
        /// `datagrams_socket_dropped`.
        // The kernel uses one counter for both filter drops and buffer overflows. The filter runs first, so all drops
        // are attributed to it while it is attached. This also includes any overflows between the last poll and
        // attaching the filter.
        DatagramsSocketRefused = "datagrams_socket_refused",
        /// Datagrams read from kernel sockets and dropped because the source address is not allowed to send to the
        /// port.
        DatagramsSocketSourceRefused = "datagrams_socket_source_refused",
        /// Datagrams read from kernel sockets and dropped because the sender exceeded `udp.rate_per_source`.
        DatagramsSocketSourceOverRate = "datagrams_socket_source_over_rate",
        /// Extra copies of broadcast datagrams delivered to other sockets on the same port. Only the first socket's
        /// copy is ingested.
        DatagramsSocketCopies = "datagrams_socket_copies",
        /// Datagrams that were too large for a frame pool slot.
        DatagramsTruncated = "datagrams_truncated",
        /// Datagrams whose frames were all valid.
        DatagramsParsed = "datagrams_parsed",
        /// Bytes received over UDP and TCP, excluding packet headers.
        BytesReceived = "bytes_received",
        /// UDP events whose ack flag was ignored, because acknowledgements are only supported over TCP.
        AckFlagIgnored = "ack_flag_ignored",
        /// Frames read from TCP streams.
        TcpFramesFound = "tcp_frames_found",
        /// TCP frames accepted as events.
        TcpFramesAccepted = "tcp_frames_accepted",
        /// TCP control frames, such as subscription requests.
        TcpFramesControl = "tcp_frames_control",
        /// TCP frames rejected because the client is not authenticated or is not allowed to publish to the topic.
        TcpFramesRefused = "tcp_frames_refused",
        /// TCP connections accepted.
        TcpConnectionsOpened = "tcp_connections_opened",
        /// TCP connections closed.
        TcpConnectionsClosed = "tcp_connections_closed",
        /// TCP connections refused because of `tcp.max_connections` or too few file descriptors.
        TcpConnectionsRefused = "tcp_connections_refused",
        /// TCP connections closed after timing out while waiting for a free buffer for a large frame.
        TcpLargeFrameTimeouts = "tcp_large_frame_timeouts",
        /// TCP connections closed because the client stalled while sending a large frame.
        TcpLargeFramesStalled = "tcp_large_frames_stalled",
        /// Times a TCP agent stopped reading because it had no credit left.
        TcpCreditStalls = "tcp_credit_stalls",
        /// Times a TCP connection was paused because the class of its next frame had used up its quota of slots or
        /// credits.
        TcpClassWaits = "tcp_class_waits",
        /// TCP connections closed because the client did not read its acknowledgements in time.
        TcpAcksUnread = "tcp_acks_unread",
        /// TCP connections closed after being idle for `tcp.idle_timeout_ms`.
        TcpConnectionsIdle = "tcp_connections_idle",
        /// TLS handshakes completed with TCP clients.
        TlsHandshakes = "tls_handshakes",
        /// TCP clients rejected because the TLS handshake failed or timed out, or because the client did not use TLS.
        TlsHandshakesFailed = "tls_handshakes_failed",
        /// TCP clients and HTTP requests rejected because authentication failed.
        AuthFailures = "auth_failures",
        /// Acknowledgements requested by TCP clients.
        AcksAsked = "acks_asked",
        /// Acknowledgements fully written to the client's socket.
        AcksSent = "acks_sent",
        /// Acknowledgements discarded because the connection closed before they could be sent.
        AcksUndeliverable = "acks_undeliverable",
        /// Bytes copied to reassemble TCP frames that arrived in multiple reads.
        ReassemblyCopiedBytes = "reassembly_copied_bytes",
        /// Events accepted from all sources.
        EventsAccepted = "events_accepted",
        /// Dead letters that re-entered the data path through a replay.
        EventsReplayed = "events_replayed",
        /// Times an ingest agent waited because the queue to the dispatcher was full.
        MpscBackpressured = "mpsc_backpressured",
        /// System calls that woke the kernel to refill an AF_XDP ring.
        NeedWakeupFill = "need_wakeup_fill",
        /// System calls that woke the kernel to receive packets on an idle AF_XDP ring.
        NeedWakeupRx = "need_wakeup_rx",
        /// Steered packets that the kernel dropped because it had no free UMEM frame or could not deliver them.
        KernelRxDropped = "kernel_rx_dropped",
        /// Steered packets that the kernel dropped because the AF_XDP ring was full.
        KernelRxRingFull = "kernel_rx_ring_full",
        /// Times the kernel found an AF_XDP fill ring empty. The resulting drops are included in other counters.
        KernelFillRingEmpty = "kernel_fill_ring_empty",
        /// Steered packets lost because the redirect failed, while nothing at all reached their AF_XDP socket.
        KernelRedirectFailed = "kernel_redirect_failed",
        /// Events that dispatchers received from ingest agents.
        DispatcherTaken = "dispatcher_taken",
        /// Events dispatched to realtime workers.
        DispatchedRealtime = "dispatched_realtime",
        /// Events dispatched to transactional workers.
        DispatchedTransactional = "dispatched_transactional",
        /// Events dispatched to batch workers.
        DispatchedBatch = "dispatched_batch",
        /// Events that dispatchers sent to the dead letter queue.
        DispatcherDeadLettered = "dispatcher_dead_lettered",
        /// Events lost because a dispatcher could not send them to the dead letter queue.
        DispatcherLost = "dispatcher_lost",
        /// Events copied out of their receive slots so that the slots can be reused.
        CopiedOut = "copied_out",
        /// Times that a worker fell behind and datagram events started to wait in the backlog.
        DatagramWaits = "datagram_waits",
        /// Events received by realtime workers.
        TakenRealtime = "taken_realtime",
        /// Events received by transactional workers.
        TakenTransactional = "taken_transactional",
        /// Events received by batch workers.
        TakenBatch = "taken_batch",
        /// Events that realtime workers processed.
        ProcessedRealtime = "processed_realtime",
        /// Events that transactional workers processed.
        ProcessedTransactional = "processed_transactional",
        /// Events that batch workers processed.
        ProcessedBatch = "processed_batch",
        /// Events dropped because their id was seen within the deduplication window.
        Duplicate = "duplicate",
        /// Retries requested by a handler.
        HandlerRetries = "handler_retries",
        /// Times a handler panicked.
        HandlerPanics = "handler_panics",
        /// Ticks in which a handler panicked. Included in `handler_panics`.
        HandlerTickPanics = "handler_tick_panics",
        /// Events delayed because an earlier event on the same topic was being retried. This is not a final outcome.
        EventsHeldBack = "events_held_back",
        /// Windows closed because they reached `max_events`.
        WindowsClosedByCount = "windows_closed_by_count",
        /// Windows closed because they reached `max_bytes`.
        WindowsClosedByBytes = "windows_closed_by_bytes",
        /// Windows closed because their oldest event reached the age of `max_ms`.
        WindowsClosedByTime = "windows_closed_by_time",
        /// Windows closed early to free memory for a new event.
        WindowsClosedByMemory = "windows_closed_by_memory",
        /// Windows closed because the engine was draining.
        WindowsClosedByDrain = "windows_closed_by_drain",
        /// Events on replicated topics that were forwarded to the cluster leader and received a response.
        EventsForwarded = "events_forwarded",
        /// Events on replicated topics that were dead-lettered because the cluster had no leader. Included in
        /// `events_dead_lettered`.
        EventsNoQuorum = "events_no_quorum",
        /// Events that cluster nodes forwarded to this node while it was the leader.
        EventsFromNodes = "events_from_nodes",
        /// Events forwarded by cluster nodes that were passed to the worker for replicated topics.
        NodeEventsAdmitted = "node_events_admitted",
        /// Events forwarded by cluster nodes that did not reach the worker, because they were duplicates or were
        /// returned to the sender.
        NodeEventsEnded = "node_events_ended",
        /// Events left to their sender to send again: to a node because this one lost leadership, or to a publisher
        /// because a stop or a restart could not complete them.
        EventsReturned = "events_returned",
        /// Events that a stop or a restart could not complete, and passed to the next run.
        EventsHandedOver = "events_handed_over",
        /// Events that the previous run could not complete, and passed to this one.
        EventsInherited = "events_inherited",
        /// Inherited events that no handler had seen, and that a dispatcher has put in its backlog.
        DispatcherInherited = "dispatcher_inherited",
        /// Events that a handler emitted in a tick, or for an event that it completed.
        EventsEmitted = "events_emitted",
        /// Events that a realtime worker emitted to a logged topic, and so did not store. Included in `events_emitted`.
        EventsEmittedUnstored = "events_emitted_unstored",
        /// Events that a handler completed and discarded, so that they were neither stored nor delivered.
        EventsDiscarded = "events_discarded",
        /// Events written to broadcast buffers. An event counts once for each buffer.
        BroadcastEvents = "broadcast_events",
        /// Events written to a broadcast buffer without their payload, because they exceed a quarter of `ring_bytes`.
        BroadcastEventsTooLarge = "broadcast_events_too_large",
        /// Payload bytes that the default handler has read.
        HandledBytes = "handled_bytes",
        /// Records appended to the event log.
        LogRecordsAppended = "log_records_appended",
        /// Bytes written to the event log.
        LogBytesWritten = "log_bytes_written",
        /// Syncs of the event log to disk.
        LogSyncs = "log_syncs",
        /// Failed writes and syncs of the event log.
        LogFailures = "log_failures",
        /// Event log segments created.
        LogSegmentsBegun = "log_segments_begun",
        /// Event log segments closed at their last durable record after a failed write or sync.
        LogSegmentsAbandoned = "log_segments_abandoned",
        /// Event log segments removed by retention.
        LogSegmentsRemoved = "log_segments_removed",
        /// Events received by the dead letter queue.
        DeadLettersReceived = "dead_letters_received",
        /// Dead letters evicted to free space for newer ones.
        DeadLettersEvicted = "dead_letters_evicted",
        /// Dead letters deleted by an operator.
        DeadLettersPurged = "dead_letters_purged",
        /// Dead letters replayed by an operator.
        DeadLettersReplayed = "dead_letters_replayed",
        /// Subscriptions opened.
        SubscriptionsOpened = "subscriptions_opened",
        /// Subscriptions closed.
        SubscriptionsClosed = "subscriptions_closed",
        /// Subscriber requests rejected with an error.
        SubscriptionRequestsRefused = "subscription_requests_refused",
        /// Times a subscription fell behind the tail of the log and switched to its own reader.
        SubscriptionsFellBehind = "subscriptions_fell_behind",
        /// TCP connections closed because the subscriber was too slow to read live events (`slow: disconnect`) or
        /// responses.
        SubscribersDisconnected = "subscribers_disconnected",
        /// Events matched by subscriptions. An event is counted once for each matching subscription.
        SubscriptionMatched = "subscription_matched",
        /// Events on a subscription's topics that did not pass its `where` filter. They are not counted as matched.
        SubscriptionFiltered = "subscription_filtered",
        /// Events redelivered because the consumer did not acknowledge them.
        SubscriptionRedelivered = "subscription_redelivered",
        /// Events fully written to a subscriber's socket.
        SubscriptionDelivered = "subscription_delivered",
        /// Events dropped because the subscriber did not read in time.
        SubscriptionDroppedSlow = "subscription_dropped_slow",
        /// Events dropped because the subscriber had disconnected.
        SubscriptionDroppedGone = "subscription_dropped_gone",
        /// Live events dropped because the subscription's `where` filter had used up its time.
        SubscriptionDroppedFilterTime = "subscription_dropped_filter_time",
        /// Live events dropped for all subscribers because the sending thread's queue was full. Not included in any
        /// other counter.
        SubscriptionOverflowed = "subscription_overflowed",
        /// Durable subscriptions and consumer groups rejected because the `subscriptions.names` limit was reached.
        SubscriptionNamesRefused = "subscription_names_refused",
        /// Plain subscriptions to a single stream that were opened after topics of their filter had left that stream.
        SubscriptionsMissingMovedTopics = "subscriptions_missing_moved_topics",
        /// Records dead-lettered because no consumer group member acknowledged them within `max_deliveries` deliveries.
        SubscriptionDeadLettered = "subscription_dead_lettered",
        /// Searches accepted. Each later counts as complete, incomplete or stopped.
        SearchesStarted = "searches_started",
        /// Searches that returned their whole result.
        SearchesComplete = "searches_complete",
        /// Searches whose result lacks events, because of corruption, retention, a limit or topics that are not stored.
        SearchesIncomplete = "searches_incomplete",
        /// Searches stopped because the client disconnected, stopped reading or lost its permission, or at shutdown.
        SearchesStopped = "searches_stopped",
        /// Searches refused because they were invalid, there is no event log, or the user had too many waiting.
        SearchesRefused = "searches_refused",
        /// Records read by the searches that ran to their end.
        SearchRecordsScanned = "search_records_scanned",
        /// Event traces accepted by the OpenTelemetry collector.
        TracesSent = "traces_sent",
        /// Event traces dropped because the OpenTelemetry collector was too slow or rejected them.
        TracesLost = "traces_lost",
        /// Producer sequence numbers that are currently missing. Decreases when a missing event arrives late.
        GapMissing = "gap_missing",
        /// Events that arrived out of order, after their sequence number had been counted as missing.
        GapLate = "gap_late",
        /// Events with a sequence number that had already been received.
        GapRepeated = "gap_repeated",
        /// Packets missing from runs of the kernel's packet generator. A run spans agents, so only the report has it.
        PktgenMissing = "pktgen_missing",
    }
}

/// Identifies a counter, which is either standalone or part of a family labeled by reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counter(u8);

const SCALARS: usize = Scalar::ALL.len();
const MALFORMED: usize = MalformedReason::ALL.len();
const DEAD: usize = DeadLetterReason::ALL.len();

macro_rules! scalars {
    ($($constant:ident = $variant:ident;)+) => {
        #[allow(missing_docs)]
        impl Counter { $(pub const $constant: Self = Self(Scalar::$variant as u8);)+ }
    };
}

scalars! {
    DATAGRAMS_CONSUMED = DatagramsConsumed;
    RX_DESCRIPTOR_INVALID = RxDescriptorInvalid;
    DATAGRAMS_SOCKET_RECEIVED = DatagramsSocketReceived;
    DATAGRAMS_SOCKET_DROPPED = DatagramsSocketDropped;
    DATAGRAMS_SOCKET_REFUSED = DatagramsSocketRefused;
    DATAGRAMS_SOCKET_SOURCE_REFUSED = DatagramsSocketSourceRefused;
    DATAGRAMS_SOCKET_SOURCE_OVER_RATE = DatagramsSocketSourceOverRate;
    DATAGRAMS_SOCKET_COPIES = DatagramsSocketCopies;
    DATAGRAMS_TRUNCATED = DatagramsTruncated;
    DATAGRAMS_PARSED = DatagramsParsed;
    BYTES_RECEIVED = BytesReceived;
    ACK_FLAG_IGNORED = AckFlagIgnored;
    TCP_FRAMES_FOUND = TcpFramesFound;
    TCP_FRAMES_ACCEPTED = TcpFramesAccepted;
    TCP_FRAMES_CONTROL = TcpFramesControl;
    TCP_FRAMES_REFUSED = TcpFramesRefused;
    TCP_CONNECTIONS_OPENED = TcpConnectionsOpened;
    TCP_CONNECTIONS_CLOSED = TcpConnectionsClosed;
    TCP_CONNECTIONS_REFUSED = TcpConnectionsRefused;
    TCP_LARGE_FRAME_TIMEOUTS = TcpLargeFrameTimeouts;
    TCP_LARGE_FRAMES_STALLED = TcpLargeFramesStalled;
    TCP_CREDIT_STALLS = TcpCreditStalls;
    TCP_CLASS_WAITS = TcpClassWaits;
    TCP_ACKS_UNREAD = TcpAcksUnread;
    TCP_CONNECTIONS_IDLE = TcpConnectionsIdle;
    TLS_HANDSHAKES = TlsHandshakes;
    TLS_HANDSHAKES_FAILED = TlsHandshakesFailed;
    AUTH_FAILURES = AuthFailures;
    ACKS_ASKED = AcksAsked;
    ACKS_SENT = AcksSent;
    ACKS_UNDELIVERABLE = AcksUndeliverable;
    REASSEMBLY_COPIED_BYTES = ReassemblyCopiedBytes;
    EVENTS_ACCEPTED = EventsAccepted;
    EVENTS_REPLAYED = EventsReplayed;
    MPSC_BACKPRESSURED = MpscBackpressured;
    NEED_WAKEUP_FILL = NeedWakeupFill;
    NEED_WAKEUP_RX = NeedWakeupRx;
    KERNEL_RX_DROPPED = KernelRxDropped;
    KERNEL_RX_RING_FULL = KernelRxRingFull;
    KERNEL_FILL_RING_EMPTY = KernelFillRingEmpty;
    KERNEL_REDIRECT_FAILED = KernelRedirectFailed;
    DISPATCHER_TAKEN = DispatcherTaken;
    DISPATCHED_REALTIME = DispatchedRealtime;
    DISPATCHER_DEAD_LETTERED = DispatcherDeadLettered;
    DISPATCHER_LOST = DispatcherLost;
    COPIED_OUT = CopiedOut;
    DATAGRAM_WAITS = DatagramWaits;
    DUPLICATE = Duplicate;
    HANDLER_RETRIES = HandlerRetries;
    HANDLER_PANICS = HandlerPanics;
    HANDLER_TICK_PANICS = HandlerTickPanics;
    EVENTS_HELD_BACK = EventsHeldBack;
    WINDOWS_CLOSED_BY_COUNT = WindowsClosedByCount;
    WINDOWS_CLOSED_BY_BYTES = WindowsClosedByBytes;
    WINDOWS_CLOSED_BY_TIME = WindowsClosedByTime;
    WINDOWS_CLOSED_BY_MEMORY = WindowsClosedByMemory;
    WINDOWS_CLOSED_BY_DRAIN = WindowsClosedByDrain;
    EVENTS_FORWARDED = EventsForwarded;
    EVENTS_NO_QUORUM = EventsNoQuorum;
    EVENTS_FROM_NODES = EventsFromNodes;
    NODE_EVENTS_ADMITTED = NodeEventsAdmitted;
    NODE_EVENTS_ENDED = NodeEventsEnded;
    EVENTS_RETURNED = EventsReturned;
    EVENTS_HANDED_OVER = EventsHandedOver;
    EVENTS_INHERITED = EventsInherited;
    DISPATCHER_INHERITED = DispatcherInherited;
    EVENTS_EMITTED = EventsEmitted;
    EVENTS_EMITTED_UNSTORED = EventsEmittedUnstored;
    EVENTS_DISCARDED = EventsDiscarded;
    BROADCAST_EVENTS = BroadcastEvents;
    BROADCAST_EVENTS_TOO_LARGE = BroadcastEventsTooLarge;
    HANDLED_BYTES = HandledBytes;
    LOG_RECORDS_APPENDED = LogRecordsAppended;
    LOG_BYTES_WRITTEN = LogBytesWritten;
    LOG_SYNCS = LogSyncs;
    LOG_FAILURES = LogFailures;
    LOG_SEGMENTS_BEGUN = LogSegmentsBegun;
    LOG_SEGMENTS_ABANDONED = LogSegmentsAbandoned;
    LOG_SEGMENTS_REMOVED = LogSegmentsRemoved;
    DEAD_LETTERS_RECEIVED = DeadLettersReceived;
    DEAD_LETTERS_EVICTED = DeadLettersEvicted;
    DEAD_LETTERS_PURGED = DeadLettersPurged;
    DEAD_LETTERS_REPLAYED = DeadLettersReplayed;
    SUBSCRIPTIONS_OPENED = SubscriptionsOpened;
    SUBSCRIPTIONS_CLOSED = SubscriptionsClosed;
    SUBSCRIPTION_REQUESTS_REFUSED = SubscriptionRequestsRefused;
    SUBSCRIPTIONS_FELL_BEHIND = SubscriptionsFellBehind;
    SUBSCRIBERS_DISCONNECTED = SubscribersDisconnected;
    SUBSCRIPTION_MATCHED = SubscriptionMatched;
    SUBSCRIPTION_FILTERED = SubscriptionFiltered;
    SUBSCRIPTION_REDELIVERED = SubscriptionRedelivered;
    SUBSCRIPTION_DELIVERED = SubscriptionDelivered;
    SUBSCRIPTION_DROPPED_SLOW = SubscriptionDroppedSlow;
    SUBSCRIPTION_DROPPED_GONE = SubscriptionDroppedGone;
    SUBSCRIPTION_DROPPED_FILTER_TIME = SubscriptionDroppedFilterTime;
    SUBSCRIPTION_OVERFLOWED = SubscriptionOverflowed;
    SUBSCRIPTION_NAMES_REFUSED = SubscriptionNamesRefused;
    SUBSCRIPTIONS_MISSING_MOVED_TOPICS = SubscriptionsMissingMovedTopics;
    SUBSCRIPTION_DEAD_LETTERED = SubscriptionDeadLettered;
    SEARCHES_STARTED = SearchesStarted;
    SEARCHES_COMPLETE = SearchesComplete;
    SEARCHES_INCOMPLETE = SearchesIncomplete;
    SEARCHES_STOPPED = SearchesStopped;
    SEARCHES_REFUSED = SearchesRefused;
    SEARCH_RECORDS_SCANNED = SearchRecordsScanned;
    TRACES_SENT = TracesSent;
    TRACES_LOST = TracesLost;
    GAP_MISSING = GapMissing;
    GAP_LATE = GapLate;
    GAP_REPEATED = GapRepeated;
    PKTGEN_MISSING = PktgenMissing;
}

impl Counter {
    pub const COUNT: usize = SCALARS + 2 * MALFORMED + DEAD + LostReason::ALL.len();

    #[inline]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    pub const fn dispatched(class: eventstream_protocol::Class) -> Self {
        Self(Scalar::DispatchedRealtime as u8 + class as u8)
    }

    pub const fn taken(class: eventstream_protocol::Class) -> Self {
        Self(Scalar::TakenRealtime as u8 + class as u8)
    }

    pub const fn processed(class: eventstream_protocol::Class) -> Self {
        Self(Scalar::ProcessedRealtime as u8 + class as u8)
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
