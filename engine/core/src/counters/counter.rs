//! Every counter with its released name: subject, then what happened, then unit.

use super::reason::{DeadLetterReason, LostReason, MalformedReason};

named! {
    Scalar {
        /// Datagrams taken from AF_XDP rings.
        DatagramsConsumed = "datagrams_consumed",
        /// Descriptors on the rx ring for frames that the kernel never had. They are ignored.
        RxDescriptorInvalid = "rx_descriptor_invalid",
        /// Datagrams read from kernel sockets.
        DatagramsSocketReceived = "datagrams_socket_received",
        /// Datagrams that the kernel dropped because a socket's buffer was full or its filter refused them.
        DatagramsSocketDropped = "datagrams_socket_dropped",
        /// The part of the dropped datagrams that came while a socket had the filter of a pause or drain.
        // The kernel has one figure for what a filter rejects and what finds no room. The filter decides first, so while it is there
        // all are its doing, but for what was dropped between the last reading and its coming.
        DatagramsSocketRefused = "datagrams_socket_refused",
        /// Datagrams read from kernel sockets and dropped, because their sender's network may not send to the port.
        DatagramsSocketSourceRefused = "datagrams_socket_source_refused",
        /// Datagrams read from kernel sockets and dropped, because their sender sent more than `udp.rate_per_source`.
        DatagramsSocketSourceOverRate = "datagrams_socket_source_over_rate",
        /// Copies of broadcast datagrams that came to further sockets of the port. The first socket has taken the datagrams in.
        DatagramsSocketCopies = "datagrams_socket_copies",
        /// Datagrams that did not fit their slot.
        DatagramsTruncated = "datagrams_truncated",
        /// Datagrams whose frames were all valid.
        DatagramsParsed = "datagrams_parsed",
        /// Gaps in the sequence numbers of the kernel's packet generator, for each of its flows.
        PktgenMissing = "pktgen_missing",
        /// Bytes received over UDP and TCP, without the headers of packets.
        BytesReceived = "bytes_received",
        /// Events over UDP that asked for an acknowledgement, which only TCP has.
        AckFlagIgnored = "ack_flag_ignored",
        /// Frames found in TCP streams.
        TcpFramesFound = "tcp_frames_found",
        /// TCP frames accepted as events.
        TcpFramesAccepted = "tcp_frames_accepted",
        /// TCP frames with requests to the engine, such as subscriptions.
        TcpFramesControl = "tcp_frames_control",
        /// TCP frames refused because their client may not publish to their topic, or has not authenticated.
        TcpFramesRefused = "tcp_frames_refused",
        /// TCP connections accepted.
        TcpConnectionsOpened = "tcp_connections_opened",
        /// TCP connections closed.
        TcpConnectionsClosed = "tcp_connections_closed",
        /// TCP connections refused because of `tcp.max_connections` or too few file descriptors.
        TcpConnectionsRefused = "tcp_connections_refused",
        /// TCP connections closed because no large slot became free for a frame they had announced.
        TcpLargeFrameTimeouts = "tcp_large_frame_timeouts",
        /// TCP connections closed because they had a large slot and did not go on filling it.
        TcpLargeFramesStalled = "tcp_large_frames_stalled",
        /// Times a TCP agent stopped reading because it had no credit left.
        TcpCreditStalls = "tcp_credit_stalls",
        /// Times a TCP connection began to wait because the class of its next frame had its share of slots or credits.
        TcpClassWaits = "tcp_class_waits",
        /// TCP connections closed because they left acknowledgements unread for too long.
        TcpAcksUnread = "tcp_acks_unread",
        /// TCP connections closed because nothing had come from them for `tcp.idle_timeout_ms`.
        TcpConnectionsIdle = "tcp_connections_idle",
        /// TLS handshakes of TCP clients that were finished.
        TlsHandshakes = "tls_handshakes",
        /// TCP clients refused before they were connected: their TLS handshake failed or took too long, or they came without TLS.
        TlsHandshakesFailed = "tls_handshakes_failed",
        /// Clients and requests refused, over TCP and HTTP, because the engine does not know the client.
        AuthFailures = "auth_failures",
        /// Acknowledgements that TCP clients asked for.
        AcksAsked = "acks_asked",
        /// Acknowledgements written to their socket whole.
        AcksSent = "acks_sent",
        /// Acknowledgements whose connection was closed before they were written.
        AcksUndeliverable = "acks_undeliverable",
        /// Bytes of TCP frames copied because the frame arrived in pieces.
        ReassemblyCopiedBytes = "reassembly_copied_bytes",
        /// Events accepted from all sources.
        EventsAccepted = "events_accepted",
        /// Dead letters that entered the data path again.
        EventsReplayed = "events_replayed",
        /// Times an ingest agent waited because the queue to the dispatcher was full.
        MpscBackpressured = "mpsc_backpressured",
        /// System calls that woke the kernel to refill an AF_XDP ring.
        NeedWakeupFill = "need_wakeup_fill",
        /// System calls that woke the kernel to receive on an idle AF_XDP ring.
        NeedWakeupRx = "need_wakeup_rx",
        /// Steered packets that the kernel dropped because it had no free UMEM frame or could not deliver them.
        KernelRxDropped = "kernel_rx_dropped",
        /// Steered packets that the kernel dropped because the AF_XDP ring was full.
        KernelRxRingFull = "kernel_rx_ring_full",
        /// Times the kernel found an AF_XDP fill ring empty. Explains drops that other counters have.
        KernelFillRingEmpty = "kernel_fill_ring_empty",
        /// Steered packets lost on the way to a socket that never got one.
        KernelRedirectFailed = "kernel_redirect_failed",
        /// Events that dispatchers took from ingest.
        DispatcherTaken = "dispatcher_taken",
        /// Events dispatched to realtime workers.
        DispatchedRealtime = "dispatched_realtime",
        /// Events dispatched to transactional workers.
        DispatchedTransactional = "dispatched_transactional",
        /// Events dispatched to batch workers.
        DispatchedBatch = "dispatched_batch",
        /// Events that dispatchers gave to the dead letter queue.
        DispatcherDeadLettered = "dispatcher_dead_lettered",
        /// Events that dispatchers could not even give to the dead letter queue.
        DispatcherLost = "dispatcher_lost",
        /// Events copied out of their slots, so that these can be used again.
        CopiedOut = "copied_out",
        /// Times that a worker fell behind and backpressure was applied to a datagram source.
        DatagramWaits = "datagram_waits",
        /// Events that realtime workers took.
        TakenRealtime = "taken_realtime",
        /// Events that transactional workers took.
        TakenTransactional = "taken_transactional",
        /// Events that batch workers took.
        TakenBatch = "taken_batch",
        /// Events that realtime workers processed.
        ProcessedRealtime = "processed_realtime",
        /// Events that transactional workers processed.
        ProcessedTransactional = "processed_transactional",
        /// Events that batch workers processed.
        ProcessedBatch = "processed_batch",
        /// Events dropped because their id was seen within the deduplication window.
        Duplicate = "duplicate",
        /// Times a handler asked for another attempt.
        HandlerRetries = "handler_retries",
        /// Times a handler panicked.
        HandlerPanics = "handler_panics",
        /// Events that waited behind a retry of their topic. Not an outcome.
        EventsHeldBack = "events_held_back",
        /// Windows closed because they had `max_events`.
        WindowsClosedByCount = "windows_closed_by_count",
        /// Windows closed because they had `max_bytes`.
        WindowsClosedByBytes = "windows_closed_by_bytes",
        /// Windows closed because their first event was `max_ms` old.
        WindowsClosedByTime = "windows_closed_by_time",
        /// Windows closed early, because an event found no room.
        WindowsClosedByMemory = "windows_closed_by_memory",
        /// Windows closed because the engine drained.
        WindowsClosedByDrain = "windows_closed_by_drain",
        /// Events of replicated topics that the cluster's leader has answered.
        EventsForwarded = "events_forwarded",
        /// Events of replicated topics dead-lettered because the cluster had no leader. Part of `events_dead_lettered`.
        EventsNoQuorum = "events_no_quorum",
        /// Events that nodes of the cluster have brought to this one, which led.
        EventsFromNodes = "events_from_nodes",
        /// Of those, events that the lane's worker got.
        NodeEventsAdmitted = "node_events_admitted",
        /// Of those, events that ended before: duplicates, and events given back.
        NodeEventsEnded = "node_events_ended",
        /// Events from nodes that were given back because this one stopped leading. Their node brings them to the next leader.
        EventsReturned = "events_returned",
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
        /// Event log segments begun.
        LogSegmentsBegun = "log_segments_begun",
        /// Event log segments abandoned at their last durable record after a failed write or sync.
        LogSegmentsAbandoned = "log_segments_abandoned",
        /// Event log segments removed by retention.
        LogSegmentsRemoved = "log_segments_removed",
        /// Dead letters that the dead letter queue received.
        DeadLettersReceived = "dead_letters_received",
        /// Dead letters deleted to make room for newer ones.
        DeadLettersEvicted = "dead_letters_evicted",
        /// Dead letters deleted by an operator.
        DeadLettersPurged = "dead_letters_purged",
        /// Dead letters replayed by an operator.
        DeadLettersReplayed = "dead_letters_replayed",
        /// Subscriptions opened.
        SubscriptionsOpened = "subscriptions_opened",
        /// Subscriptions closed.
        SubscriptionsClosed = "subscriptions_closed",
        /// Requests of subscribers answered with an error.
        SubscriptionRequestsRefused = "subscription_requests_refused",
        /// Times that a subscription fell behind the end of the log and began to read by itself.
        SubscriptionsFellBehind = "subscriptions_fell_behind",
        /// TCP connections closed because the client left live events unread (`slow: disconnect`) or answers unread.
        SubscribersDisconnected = "subscribers_disconnected",
        /// Events, counted once for each subscription that they match.
        SubscriptionMatched = "subscription_matched",
        /// Deliveries repeated because the event was not done.
        SubscriptionRedelivered = "subscription_redelivered",
        /// Events written to a subscriber's socket whole.
        SubscriptionDelivered = "subscription_delivered",
        /// Events dropped because the subscriber did not read in time.
        SubscriptionDroppedSlow = "subscription_dropped_slow",
        /// Events dropped because the subscriber had gone.
        SubscriptionDroppedGone = "subscription_dropped_gone",
        /// Live events left out for all subscribers because the sending thread had no room. No other counter has them.
        SubscriptionOverflowed = "subscription_overflowed",
        /// Durable subscriptions and groups refused because of `subscriptions.names`.
        SubscriptionNamesRefused = "subscription_names_refused",
        /// Records that no member of a group did in `max_deliveries` deliveries.
        SubscriptionDeadLettered = "subscription_dead_lettered",
        /// Traces of events that the collector has taken.
        TracesSent = "traces_sent",
        /// Traces of events left out because the collector was late, or did not take them.
        TracesLost = "traces_lost",
        /// Sequence numbers of senders that are missing. Falls when one arrives late.
        GapMissing = "gap_missing",
        /// Events that arrived after a gap had been counted for them.
        GapLate = "gap_late",
        /// Events whose sequence number had arrived before.
        GapRepeated = "gap_repeated",
    }
}

/// A counter: one of the plain ones, or one of a family with a reason.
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
    PKTGEN_MISSING = PktgenMissing;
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
    SUBSCRIPTION_REDELIVERED = SubscriptionRedelivered;
    SUBSCRIPTION_DELIVERED = SubscriptionDelivered;
    SUBSCRIPTION_DROPPED_SLOW = SubscriptionDroppedSlow;
    SUBSCRIPTION_DROPPED_GONE = SubscriptionDroppedGone;
    SUBSCRIPTION_OVERFLOWED = SubscriptionOverflowed;
    SUBSCRIPTION_NAMES_REFUSED = SubscriptionNamesRefused;
    SUBSCRIPTION_DEAD_LETTERED = SubscriptionDeadLettered;
    TRACES_SENT = TracesSent;
    TRACES_LOST = TracesLost;
    GAP_MISSING = GapMissing;
    GAP_LATE = GapLate;
    GAP_REPEATED = GapRepeated;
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

    /// The plain counters with their exported names and descriptions.
    pub fn plain() -> impl Iterator<Item = (Self, &'static str, &'static str)> {
        Scalar::ALL.iter().map(|scalar| (Self(*scalar as u8), scalar.name(), scalar.description()))
    }

    /// All counters with their exported names and, for families, the reason.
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
    fn each_counter_has_a_place_and_a_name_of_its_own() {
        let places: std::collections::BTreeSet<_> = Counter::all().map(|(c, ..)| c.index()).collect();
        assert_eq!(places, (0..Counter::COUNT).collect());
        let names: std::collections::BTreeSet<_> = Counter::all().map(|(_, name, reason)| (name, reason)).collect();
        assert_eq!(names.len(), Counter::COUNT);
    }
}
