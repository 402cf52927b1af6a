//! Kinds of load, and the parameters of one load.

/// The path by which the senders reach the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// The veth link, from the senders' namespace.
    Link,
    /// Loopback, from the engine's own namespace.
    Loopback,
}

/// The kinds of load the generator knows, by its names for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Frames made and transmitted inside the kernel: the highest rate there is, and no way to pace it.
    TestRun,
    AfXdp,
    /// Packets of the kernel's own generator, which are no frames.
    Pktgen,
    Gso,
    Udp,
    Tcp,
}

const KINDS: [Kind; 6] = [Kind::TestRun, Kind::AfXdp, Kind::Pktgen, Kind::Gso, Kind::Udp, Kind::Tcp];

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::TestRun => "testrun",
            Kind::AfXdp => "afxdp",
            Kind::Pktgen => "pktgen",
            Kind::Gso => "gso",
            Kind::Udp => "udp",
            Kind::Tcp => "tcp",
        }
    }

    /// Whether it writes whole packets, past the kernel's sockets.
    pub fn writes_packets(self) -> bool {
        matches!(self, Kind::TestRun | Kind::AfXdp | Kind::Pktgen)
    }

    pub fn of_name(name: &str) -> Option<Self> {
        KINDS.into_iter().find(|kind| kind.name() == name)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rate {
    Max,
    EventsPerS(u64),
    /// A share of the rate that the first load of the last phase marked `measures` reached.
    OfMeasured(f64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Load {
    pub kind: Kind,
    pub path: Path,
    /// Transmit queues, with each one's share where there are several; only AF_XDP chooses.
    pub queues: &'static str,
    pub rate: Rate,
    pub events_per_datagram: u32,
    pub duplicates: f64,
    /// Sends everything that is due once in this many milliseconds, and sleeps in between.
    pub tick_ms: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_found_by_their_names() {
        assert_eq!(Kind::of_name("afxdp"), Some(Kind::AfXdp));
        assert_eq!(Kind::of_name("pigeon"), None);
    }
}
