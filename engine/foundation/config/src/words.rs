//! Enums for configuration values that are one of a fixed set of keywords.
//!
//! Each keyword is defined once, in its enum. Parsing, printing and the list of allowed values in error messages all
//! use that definition.

pub use eventstream_core::frame::{Class, Priority};
pub use eventstream_decode::Decoder;
use eventstream_settings::{Words, words};

pub(super) const CLASS: Words<Class> = {
    use Class::{Batch, Realtime, Transactional};
    Words::new(&[Realtime.as_str(), Transactional.as_str(), Batch.as_str()], &[Realtime, Transactional, Batch])
};

/// The keywords of the priorities.
pub const PRIORITY: Words<Priority> = {
    use Priority::{Batch, Critical, High, Low, Medium};
    Words::new(
        &[Batch.as_str(), Low.as_str(), Medium.as_str(), High.as_str(), Critical.as_str()],
        &[Batch, Low, Medium, High, Critical],
    )
};

words! {
    /// Determines which of an input's messages share an id space.
    IdScope {
        /// All senders share one id space, across all inputs with the same topic pattern.
        Topic = "topic",
        /// Each sender address has its own id space.
        Sender = "sender",
        /// Each `key` has its own id space, across all senders.
        Key = "key",
        /// Each `key` of each sender has its own id space.
        SenderAndKey = "sender_and_key",
    }
}

words! {
    /// Encoding of the sequence number in an input's id field.
    SequenceFormat {
        /// Treats the field as a big-endian sequence number if it is at most 8 bytes long and consecutive values are
        /// observed.
        Auto = "auto",
        /// An unsigned integer with the most significant byte first.
        BigEndian = "big_endian",
        /// An unsigned integer with the least significant byte first.
        LittleEndian = "little_endian",
        /// ASCII digits, padded with zeros or spaces.
        Decimal = "decimal",
        /// The field is not a sequence number.
        Off = "off",
    }
}

words! {
    /// Encoding of an input's key.
    #[non_exhaustive]
    KeyFormat {
        /// Text. Spaces and zero bytes around it are removed, and other bytes that a topic's level cannot have become `_`.
        Text = "text",
        /// An unsigned integer with the most significant byte first. The topic has it in decimal.
        BigEndian = "big_endian",
        /// An unsigned integer with the least significant byte first.
        LittleEndian = "little_endian",
    }
}

words! {
    /// The scope within which client-supplied event ids must be unique.
    DedupScope {
        /// Ids must be unique across all topics.
        Global = "global",
        /// Ids must be unique within each topic.
        Topic = "topic",
    }
}

words! {
    /// Whether a topic's later events may overtake an event that is waiting for a retry.
    TopicOrder {
        /// Later events may overtake an event that is waiting for a retry.
        Relaxed = "relaxed",
        /// Later events wait for the retried event, as long as the retry queue has capacity.
        Strict = "strict",
    }
}

words! {
    /// How messages are delimited in a TCP stream.
    Framing {
        /// Detects the framing of each connection.
        Auto = "auto",
        /// A message ends with LF or CR LF.
        Newline = "newline",
        /// A message ends with a NUL byte.
        Nul = "nul",
        /// Each message is preceded by its length and a space (RFC 6587).
        OctetCount = "octet_count",
    }
}

words! {
    /// How an input splits the data that it receives into events.
    InputFormat {
        /// Each datagram is one event.
        Datagram = "datagram",
        /// Each line is one event.
        Lines = "lines",
    }
}

words! {
    /// Whether the kernel socket uses UDP_GRO.
    Gro {
        /// Same as `Off`, because GRO makes the kernel undercount dropped datagrams.
        Auto = "auto",
        /// Enabled. Faster, but the kernel counts a dropped group of datagrams as one drop.
        On = "on",
        /// Disabled, so that every dropped datagram is counted.
        Off = "off",
    }
}

words! {
    /// The part of a datagram's source that chooses among an input's sockets.
    UdpSpread {
        /// Same as `Address`.
        Auto = "auto",
        /// Only the address, so that each host's datagrams stay in order.
        Address = "address",
        /// The address and the port, so that a single relay can use all sockets.
        Port = "port",
    }
}

words! {
    /// The oldest version of TLS that clients may use.
    TlsVersion {
        /// Accepts TLS 1.2 and TLS 1.3.
        V12 = "TLSv1.2",
        /// Accepts only TLS 1.3.
        V13 = "TLSv1.3",
    }
}

words! {
    /// An action that a user may be allowed to perform on the admin port.
    AdminAction {
        /// Query the engine's state and readiness.
        Health = "health",
        /// Read the Prometheus metrics at `/metrics`.
        Metrics = "metrics",
        /// Read the report, including the ledger.
        Report = "report",
        /// Modify the running engine.
        Control = "control",
    }
}

words! {
    /// How the closed segments of the event log are compressed.
    Compression {
        /// In blocks, with zstd.
        Zstd = "zstd",
        /// Not at all. Segments that are already compressed stay readable.
        None = "none",
    }
}

words! {
    /// When written records are synced to disk.
    FsyncPolicy {
        /// Syncs immediately after writing.
        Always = "always",
        /// Syncs at a fixed interval.
        Every = "every",
        /// Leaves syncing to the kernel.
        Never = "never",
    }
}

words! {
    /// The slowest XDP mode with which the engine may start. Applies to every queue.
    XdpRequire {
        /// Accepts any mode, including the fallback to the kernel socket.
        Any = "any",
        /// Requires XDP in the driver, with or without zero-copy.
        Native = "native",
        /// Requires XDP in the driver with zero-copy.
        Zerocopy = "zerocopy",
    }
}

words! {
    /// Where the XDP program may be attached.
    XdpMode {
        /// Attaches in the driver if possible, and otherwise in the generic hook.
        Auto = "auto",
        /// Attaches only in the driver.
        Native = "native",
        /// Attaches only in the kernel's generic hook, which needs no driver support but is slower.
        Generic = "generic",
    }
}

words! {
    /// Whether the engine verifies the UDP checksum of steered datagrams itself.
    ChecksumPolicy {
        /// Verifies every checksum, unless a sender on a virtual link has left it incomplete.
        Auto = "auto",
        /// Verifies on every interface, and drops datagrams with a wrong checksum.
        Always = "always",
        /// Steers datagrams without verifying their checksum.
        Never = "never",
    }
}

words! {
    /// How agents are assigned to threads.
    LayoutMode {
        /// Uses `Dedicated` if there are enough CPUs, and otherwise `Shared`.
        Auto = "auto",
        /// Uses at most one thread per CPU, and assigns agents to the threads in data-path order.
        Shared = "shared",
        /// Runs each agent on its own thread.
        Dedicated = "dedicated",
        /// Uses the assignment in `layout.runners`.
        Explicit = "explicit",
    }
}

words! {
    /// The strategy that a runner uses when none of its agents has work.
    Idle {
        /// Spins if the runner has a dedicated CPU, and backs off if the CPU is shared.
        Auto = "auto",
        /// Spins continuously. Has the lowest latency and uses the whole CPU.
        BusySpin = "busy_spin",
        /// Yields the CPU to other threads between polls, but never blocks.
        Yield = "yield",
        /// Spins, then yields, then blocks until a file descriptor or another runner wakes it up.
        Backoff = "backoff",
    }
}
