//! The closed vocabularies of the configuration: every value that is one of a few words.
//!
//! A word is written down once, in its enum; reading, printing and the list of allowed words in an error message all
//! come from that table.

use std::fmt;

use serde::{Serialize, Serializer};

pub use crate::frame::{Class, Priority};

/// A type whose values are written in the configuration as one of a few words.
pub(crate) trait Word: Copy + 'static {
    const WORDS: &'static [(&'static str, Self)];

    fn from_word(word: &str) -> Option<Self> {
        Self::WORDS.iter().find(|(known, _)| *known == word).map(|(_, value)| *value)
    }

    /// The allowed words as an error message and the documentation name them.
    fn allowed() -> String {
        let words: Vec<&str> = Self::WORDS.iter().map(|(word, _)| *word).collect();
        words.join(" | ")
    }
}

macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name { $($(#[$variant_doc])* $variant,)+ }

        impl $name {
            /// The word that stands for this value in the configuration.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)+ }
            }
        }

        impl Word for $name {
            const WORDS: &'static [(&'static str, Self)] = &[$(($word, Self::$variant),)+];
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }
    };
}

impl Word for Class {
    const WORDS: &'static [(&'static str, Self)] = &[
        (Self::Realtime.as_str(), Self::Realtime),
        (Self::Transactional.as_str(), Self::Transactional),
        (Self::Batch.as_str(), Self::Batch),
    ];
}

impl Word for Priority {
    const WORDS: &'static [(&'static str, Self)] = &[
        (Self::Batch.as_str(), Self::Batch),
        (Self::Low.as_str(), Self::Low),
        (Self::Medium.as_str(), Self::Medium),
        (Self::High.as_str(), Self::High),
        (Self::Critical.as_str(), Self::Critical),
    ];
}

words! {
    /// Which senders of an input share one id space.
    IdScope {
        /// All senders to all inputs with the same topic pattern.
        Topic = "topic",
        /// Each sender address has its own.
        Sender = "sender",
    }
}

words! {
    /// Encoding of the sequence number in an input's id field.
    SequenceFormat {
        /// Big-endian, if the field has at most 8 bytes and its values turn out to be consecutive.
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
    /// The set of events among which a client's id must be unique.
    DedupScope {
        /// All events, whatever their topics.
        Global = "global",
        /// The events of one topic.
        Topic = "topic",
    }
}

words! {
    /// Whether a topic's later events may overtake one that waits for a retry.
    TopicOrder {
        /// Later events overtake it.
        Relaxed = "relaxed",
        /// Later events wait for it, as far as the retry queue has room.
        Strict = "strict",
    }
}

words! {
    /// Method of finding the end of each message in a TCP stream.
    Framing {
        /// Detects the method for each connection.
        Auto = "auto",
        /// A message ends with LF or CR LF.
        Newline = "newline",
        /// A message ends with a NUL byte.
        Nul = "nul",
        /// A message follows its length and a space (RFC 6587).
        OctetCount = "octet_count",
    }
}

words! {
    /// How the payloads of an input become events.
    InputFormat {
        /// Each datagram is one.
        Datagram = "datagram",
        /// Each line is one.
        Lines = "lines",
    }
}

words! {
    /// UDP_GRO on the kernel socket.
    Gro {
        /// Off: with it the kernel's count of dropped datagrams is a lower bound.
        Auto = "auto",
        /// Enabled. Faster, but the kernel counts a dropped group of datagrams as one drop.
        On = "on",
        /// Disabled, so that every dropped datagram is counted.
        Off = "off",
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
    /// What a user may do over the admin port.
    AdminAction {
        /// Ask for the state and whether the engine is ready.
        Health = "health",
        /// Read the Prometheus metrics at `/metrics`.
        Metrics = "metrics",
        /// Read the report with the ledger.
        Report = "report",
    }
}

words! {
    /// When written records are synced to disk.
    FsyncPolicy {
        /// At once.
        Always = "always",
        /// At intervals.
        Every = "every",
        /// When the kernel decides to.
        Never = "never",
    }
}

words! {
    /// The mode that every queue must reach for the engine to start.
    XdpRequire {
        /// Every fallback is acceptable, down to the kernel socket.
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
        /// In the driver if possible, else in the generic hook.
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
        /// Verified except on veth, where the checksums of local senders are partial.
        Auto = "auto",
        /// Verifies on every interface, and drops datagrams with a wrong checksum.
        Always = "always",
        /// Steers datagrams without verifying their checksum.
        Never = "never",
    }
}

words! {
    /// How agents are spread over threads.
    LayoutMode {
        /// Dedicated where there are CPUs enough, shared where not.
        Auto = "auto",
        /// As few threads as the CPUs given, agents folded onto them in data-path order.
        Shared = "shared",
        /// One agent a thread.
        Dedicated = "dedicated",
        /// As `layout.runners` says.
        Explicit = "explicit",
    }
}

words! {
    /// What a runner does when none of its agents had work.
    Idle {
        /// Spins where the runner has a CPU of its own, backs off where CPUs are shared.
        Auto = "auto",
        /// Spins continuously. Has the lowest latency and uses the whole CPU.
        BusySpin = "busy_spin",
        /// Yields the CPU to other threads between polls, but never blocks.
        Yield = "yield",
        /// Spin, then yield, then block until a descriptor or another runner wakes it.
        Backoff = "backoff",
    }
}

words! {
    /// The least severe message that is still logged.
    LogLevel {
        /// Logs only errors.
        Error = "error",
        /// Logs warnings and errors.
        Warn = "warn",
        /// Logs informational messages, warnings and errors.
        Info = "info",
        /// Logs everything except trace messages.
        Debug = "debug",
        /// Logs all messages.
        Trace = "trace",
    }
}

words! {
    /// What a message looks like.
    LogFormat {
        /// Human-readable lines.
        Text = "text",
        /// An object a line.
        Json = "json",
    }
}
