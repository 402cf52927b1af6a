//! Kinds of load, and the parameters of one load.

/// The network path from the senders to the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// The veth link, from the senders' namespace.
    Link,
    /// Loopback, from the engine's own namespace.
    Loopback,
}

/// The load generator's modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Frames that are built and transmitted inside the kernel. This is the fastest mode, but it cannot be paced.
    TestRun,
    AfXdp,
    /// Packets from the kernel's pktgen, which do not contain valid event frames.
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

    /// Returns whether this mode writes raw packets, bypassing kernel sockets.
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
    /// A fraction of the reference rate. The reference is the rate reached by the first load in the most recent phase
    /// that has `measures` set.
    OfMeasured(f64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Load {
    pub kind: Kind,
    pub path: Path,
    /// Transmit queues, with a weight for each if there are several. Only AF_XDP uses this.
    pub queues: &'static str,
    pub rate: Rate,
    pub events_per_datagram: u32,
    pub duplicates: f64,
    /// Interval between bursts, in milliseconds. The generator sleeps between them.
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
