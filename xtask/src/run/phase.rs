//! What the demonstration sends, when and from where, as a table.
//!
//! A phase lasts its share of the time and runs its loads side by side. Its rates and losses are differences of the
//! engine's live ledger, so a phase needs nothing from the engine but that.

use eventstream_support::load::{Kind, Load, Path, Rate};

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Phase {
    pub name: &'static str,
    pub about: &'static str,
    /// Of the run's seconds.
    pub share: f64,
    /// What this phase's first load reaches is what later phases take their shares of.
    pub measures: bool,
    pub loads: &'static [Load],
}

const CEILING: &str = "sending as fast as possible; any loss must show up in a counter";
const PACED: &str = "sending at half of the measured rate, where nothing should be lost";

/// 23 events of 64 bytes fill a datagram of an ordinary MTU; one event in a hundred is a duplicate.
const fn bulk(kind: Kind, path: Path, rate: Rate) -> Load {
    Load { kind, path, queues: "0", rate, events_per_datagram: 23, duplicates: 0.01, tick_ms: None }
}

/// What anybody's own client would do, while the bulk goes by. One that waited for each event's time with the core in use
/// would take half of it from the bulk.
const fn ordinary(kind: Kind, path: Path) -> Load {
    let rate = Rate::EventsPerS(5_000);
    Load { kind, path, queues: "0", rate, events_per_datagram: 1, duplicates: 0.0, tick_ms: Some(2) }
}

/// The TCP client uses loopback although the link would carry it: what the link drops under the ceiling's flood is then
/// only ever a datagram of the load, and sent datagrams equal those that arrived plus those the link dropped.
const ORDINARY_TCP: Load = ordinary(Kind::Tcp, Path::Loopback);

/// On XDP: the most the engine takes, then a pace at which nothing may be lost. Before the pace can be set it has to be
/// known what the sender can do; that is measured in a short phase, which is in the report like any other.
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
        about: "measuring the highest rate of a sender that can be paced",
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

/// Without XDP the kernel's sockets are the ceiling.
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
