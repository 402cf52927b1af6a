//! The phases of the demo and the loads that each one sends.
//!
//! Each phase takes a fixed fraction of the total time and runs its loads concurrently. Its rates and losses are
//! computed from the engine's ledger before and after the phase.

use eventstream_support::load::{Kind, Load, Path, Rate};

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Phase {
    pub name: &'static str,
    pub about: &'static str,
    /// Fraction of the total run time.
    pub share: f64,
    /// Whether this phase measures the reference rate for later phases. The reference is the rate that its first load
    /// reaches.
    pub measures: bool,
    pub loads: &'static [Load],
}

const CEILING: &str = "overloading the engine on purpose, to check that it counts every drop";
const PACED: &str = "sending at half of the measured rate, where nothing should be lost";

/// Returns a bulk load of 23 64-byte events per datagram, which fills a standard MTU. 1% of the events are duplicates.
const fn bulk(kind: Kind, path: Path, rate: Rate) -> Load {
    Load { kind, path, queues: "0", rate, events_per_datagram: 23, duplicates: 0.01, tick_ms: None }
}

/// Returns a light load that imitates a typical client. It sleeps between ticks, because spinning would take half of
/// the core from the bulk load.
const fn ordinary(kind: Kind, path: Path) -> Load {
    let rate = Rate::EventsPerS(5_000);
    Load { kind, path, queues: "0", rate, events_per_datagram: 1, duplicates: 0.0, tick_ms: Some(2) }
}

/// The TCP client load. It uses loopback so that every packet the link drops under flood is a UDP datagram, which keeps
/// the datagram accounting exact.
const ORDINARY_TCP: Load = ordinary(Kind::Tcp, Path::Loopback);

/// Phases for XDP: maximum load, a short calibration that measures the sender's top rate, and then a fixed rate at
/// which nothing should be lost.
pub const XDP: &[Phase] = &[
    Phase {
        name: "ceiling",
        about: CEILING,
        share: 0.4,
        measures: false,
        loads: &[bulk(Kind::TestRun, Path::Link, Rate::Max), ordinary(Kind::Udp, Path::Link), ORDINARY_TCP],
    },
    Phase {
        name: "calibration",
        about: "overloading it with the sender of the next phase, to measure the maximum rate",
        share: 0.1,
        measures: true,
        loads: &[bulk(Kind::Gso, Path::Link, Rate::Max)],
    },
    Phase {
        name: "paced",
        about: PACED,
        share: 0.5,
        measures: false,
        loads: &[bulk(Kind::Gso, Path::Link, Rate::OfMeasured(0.5)), ordinary(Kind::Udp, Path::Link), ORDINARY_TCP],
    },
];

/// Phases for a link without XDP, where the kernel's sockets limit the throughput.
pub const SOCKETS_ON_LINK: &[Phase] = &[
    Phase {
        name: "ceiling",
        about: CEILING,
        share: 0.5,
        measures: true,
        loads: &[bulk(Kind::Udp, Path::Link, Rate::Max), ORDINARY_TCP],
    },
    Phase {
        name: "paced",
        about: PACED,
        share: 0.5,
        measures: false,
        loads: &[bulk(Kind::Udp, Path::Link, Rate::OfMeasured(0.5)), ordinary(Kind::Udp, Path::Link), ORDINARY_TCP],
    },
];

pub const SOCKETS_ON_LOOPBACK: &[Phase] = &[
    Phase {
        name: "ceiling",
        about: CEILING,
        share: 0.5,
        measures: true,
        loads: &[bulk(Kind::Udp, Path::Loopback, Rate::Max), ORDINARY_TCP],
    },
    Phase {
        name: "paced",
        about: PACED,
        share: 0.5,
        measures: false,
        loads: &[
            bulk(Kind::Udp, Path::Loopback, Rate::OfMeasured(0.5)),
            ordinary(Kind::Udp, Path::Loopback),
            ORDINARY_TCP,
        ],
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_demonstration_fills_its_time_and_measures_before_it_paces() {
        for phases in [XDP, SOCKETS_ON_LINK, SOCKETS_ON_LOOPBACK] {
            let share: f64 = phases.iter().map(|phase| phase.share).sum();
            assert!((share - 1.0).abs() < 1e-9);
            let mut measured = false;
            for phase in phases {
                let relative = phase.loads.iter().any(|load| matches!(load.rate, Rate::OfMeasured(_)));
                assert!(!relative || measured, "{}", phase.name);
                measured |= phase.measures;
            }
        }
    }

    #[test]
    fn the_paced_phase_is_half_the_rate() {
        let paced = XDP.iter().find(|phase| phase.name == "paced").unwrap();
        let bulk: Vec<&Load> = paced.loads.iter().filter(|load| load.kind == Kind::Gso).collect();
        assert_eq!(bulk.len(), 1);
        assert_eq!(bulk[0].rate, Rate::OfMeasured(0.5));
    }
}
