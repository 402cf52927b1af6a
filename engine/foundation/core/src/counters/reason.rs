//! Reasons for rejecting a frame, and for dead-lettering or losing an event.

macro_rules! named {
    ($(#[$meta:meta])* $name:ident { $($(#[doc = $doc:literal])+ $variant:ident = $text:literal,)+ }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum $name { $($(#[doc = $doc])+ $variant,)+ }

        impl $name {
            pub const ALL: &'static [Self] = &[$(Self::$variant,)+];

            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $text,)+ }
            }

            /// Returns the variant's doc comment, which is also the help text in `/metrics` and in the manual.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => concat!($($doc),+).trim_ascii(),)+ }
            }
        }
    };
}

named! {
    /// The reason why a frame was rejected, along with its datagram or stream.
    MalformedReason {
        /// The length field is smaller than the fixed header.
        LengthShort = "length_short",
        /// The length field points past the end of the datagram.
        LengthBeyond = "length_beyond",
        /// The length field exceeds the configured maximum frame size.
        LengthLimit = "length_limit",
        /// The topic is empty.
        TopicEmpty = "topic_empty",
        /// The topic extends past the end of the frame.
        TopicBeyond = "topic_beyond",
        /// The topic is longer than `limits.topic_bytes`.
        TopicLimit = "topic_limit",
        /// The topic is not valid UTF-8.
        TopicUtf8 = "topic_utf8",
        /// The topic contains a NUL byte.
        TopicNul = "topic_nul",
        /// A published topic contains the wildcard `+` or `#` as a level.
        TopicWildcard = "topic_wildcard",
        /// A reserved flag (0x10 or 0x08) is set.
        ReservedFlag = "reserved_flag",
        /// The frame is too short for the id or timestamp that its flags declare.
        MissingField = "missing_field",
        /// The topic is reserved: any `$esc/` topic over UDP, or an unknown `$esc/` topic over TCP.
        ReservedTopic = "reserved_topic",
        /// The datagram has one to three bytes after its last frame, which is too short for a length field.
        TrailingBytes = "trailing_bytes",
        /// The datagram is empty.
        EmptyDatagram = "empty_datagram",
        /// A steered packet is not a complete UDP datagram. The XDP program never steers such packets, so this
        /// indicates a bug.
        PacketHeaders = "packet_headers",
        /// The TCP stream ended in the middle of a frame.
        StreamTruncated = "stream_truncated",
        /// A control frame's JSON payload is not valid for its topic.
        ControlPayload = "control_payload",
    }
}

named! {
    /// The reason why an event was sent to the dead letter queue.
    DeadLetterReason {
        /// The handler rejected the event.
        Rejected = "rejected",
        /// The handler failed `retry.max_attempts` times.
        RetriesExhausted = "retries_exhausted",
        /// Too many events were waiting to be retried.
        RetryOverflow = "retry_overflow",
        /// The handler panicked.
        HandlerPanic = "handler_panic",
        /// The worker had no capacity for the event, and the event could not wait.
        LinkFull = "link_full",
        /// A batch or low-priority event was shed in the DROPPING overload state.
        ShedDropping = "shed_dropping",
        /// A non-critical event was shed in the EMERGENCY overload state.
        ShedEmergency = "shed_emergency",
        /// No consumer group member acknowledged the event. The ledger still counts it as processed, and only the dead
        /// letter queue counts this reason.
        Consumer = "consumer",
    }
}

impl DeadLetterReason {
    /// Returns the stable code that identifies this reason on disk and in acknowledgements. Code 0 means no reason.
    pub const fn code(self) -> u8 {
        match self {
            Self::Rejected => 1,
            Self::RetriesExhausted => 2,
            Self::RetryOverflow => 3,
            Self::HandlerPanic => 4,
            Self::LinkFull => 5,
            Self::ShedDropping => 6,
            Self::ShedEmergency => 7,
            Self::Consumer => 8,
        }
    }

    /// Returns whether the event was dead-lettered by load shedding. Shed events share a write budget.
    pub const fn is_shed(self) -> bool {
        matches!(self, Self::LinkFull | Self::ShedDropping | Self::ShedEmergency)
    }
}

named! {
    /// The reason why an event was lost instead of being dead-lettered.
    LostReason {
        /// The event was shed while the disk had no time to spare, or beyond the dead letter queue's write budget.
        ShedOverBudget = "shed_over_budget",
        /// The in-memory queue to the dead letter writer was full.
        DeadLetterLinkFull = "dead_letter_link_full",
        /// Dead letters could not be written to disk, and the in-memory buffer was full.
        DeadLetterDisk = "dead_letter_disk",
        /// A tick emitted the event while its node stopped leading, or it is larger than an event log segment.
        LogRefused = "log_refused",
        /// The event log was unwritable at a stop, and the dead letters' reserve could not hold the event either.
        LogDisk = "log_disk",
    }
}

/// The dead letter reason for an event on a replicated topic when the cluster has no leader.
pub const NO_QUORUM: &str = "no_quorum";
