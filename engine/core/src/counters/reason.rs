//! Why frames are refused, and events dead-lettered or lost.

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

            /// Its documentation, which operators read at `/metrics` and in the manual, too.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => concat!($($doc),+).trim_ascii(),)+ }
            }
        }
    };
}

named! {
    /// Why a frame, and with it its datagram or stream, was refused.
    MalformedReason {
        /// The length field is smaller than the fixed header.
        LengthShort = "length_short",
        /// The length field points past the end of the datagram.
        LengthBeyond = "length_beyond",
        /// The length field is above the configured frame limit.
        LengthLimit = "length_limit",
        /// The topic is empty.
        TopicEmpty = "topic_empty",
        /// The topic would reach past the frame's end.
        TopicBeyond = "topic_beyond",
        /// The topic is longer than `limits.topic_bytes`.
        TopicLimit = "topic_limit",
        /// The topic is not UTF-8.
        TopicUtf8 = "topic_utf8",
        /// The topic contains a NUL byte.
        TopicNul = "topic_nul",
        /// `+` or `#` as a level of a published topic.
        TopicWildcard = "topic_wildcard",
        /// Flag 0x10 or 0x08.
        ReservedFlag = "reserved_flag",
        /// The frame is too short for the id or time that a flag announces.
        MissingField = "missing_field",
        /// `$esc/` over UDP, or an unknown `$esc/` topic over TCP.
        ReservedTopic = "reserved_topic",
        /// One to three bytes after the last frame of a datagram: no length field fits.
        TrailingBytes = "trailing_bytes",
        /// The datagram is empty.
        EmptyDatagram = "empty_datagram",
        /// A steered packet that is not one whole UDP datagram. The XDP program steers no such packet, so this is a defect.
        PacketHeaders = "packet_headers",
        /// A TCP stream ended inside a frame.
        StreamTruncated = "stream_truncated",
        /// A control frame whose JSON is not what its topic asks for.
        ControlPayload = "control_payload",
    }
}

named! {
    /// Why an event went to the dead letter queue.
    DeadLetterReason {
        /// The handler refused the event.
        Rejected = "rejected",
        /// The handler failed `retry.max_attempts` times.
        RetriesExhausted = "retries_exhausted",
        /// Too many events waited for their next attempt.
        RetryOverflow = "retry_overflow",
        /// The handler panicked.
        HandlerPanic = "handler_panic",
        /// Its worker's link, the class's share of frames and the spill pool were all full.
        LinkFull = "link_full",
        /// Batch or low priority while the state was DROPPING.
        ShedDropping = "shed_dropping",
        /// Anything but critical while the state was EMERGENCY.
        ShedEmergency = "shed_emergency",
        /// No member of a group has done the event. It was processed, and stays so in the ledger; only the dead letter queue counts it.
        Consumer = "consumer",
    }
}

impl DeadLetterReason {
    /// The reason's number on disk and in acknowledgements. It never changes. 0 means none.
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

    /// Shed by load, not refused on its merits: these share a write budget.
    pub const fn is_shed(self) -> bool {
        matches!(self, Self::LinkFull | Self::ShedDropping | Self::ShedEmergency)
    }
}

named! {
    /// Why an event could not even be dead-lettered.
    LostReason {
        /// Shed above the dead letter queue's budget.
        ShedOverBudget = "shed_over_budget",
        /// The link to the dead letter queue had no room.
        DeadLetterLinkFull = "dead_letter_link_full",
        /// The disk took no dead letters, and the memory for waiting ones was full.
        DeadLetterDisk = "dead_letter_disk",
        /// The event is larger than a segment of the event log. Validated configurations do not allow that.
        LogRefused = "log_refused",
        /// The event log could not be written up to the end of a drain.
        LogDisk = "log_disk",
    }
}

/// The reason of an event of a replicated topic that was dead-lettered because the cluster had no leader.
pub const NO_QUORUM: &str = "no_quorum";
