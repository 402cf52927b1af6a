//! The generators, one per file. Each runs on the calling thread and returns counts of what it sent.
//!
//! Invariant: a datagram counts as sent if and only if the kernel has accepted it. Stamped datagrams that were not
//! accepted are not counted, and occur only at the end of a flow.

#[cfg_attr(not(feature = "afxdp"), path = "afxdp/absent.rs")]
mod afxdp;
mod packet_ring;
mod pktgen;
pub mod programs;
mod tcp;
mod testrun;
mod turns;
mod udp;

use std::fmt;

pub use afxdp::afxdp;
pub use pktgen::{has_pktgen, pktgen};
pub use tcp::{TcpFlows, tcp};
pub use testrun::testrun;
pub use turns::turns;
pub use udp::{UdpFlow, gso, udp};

use crate::mix::{Stamper, Tally};
use crate::report::FlowOutcome;

/// Formats an error with its chain of sources, because some libraries report the errno only in the innermost source.
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}

/// Returns a closure that prefixes an I/O error with context.
fn during(what: impl fmt::Display) -> impl FnOnce(std::io::Error) -> String {
    move |error| format!("{what}: {error}")
}

fn flow_outcome(name: String, stamper: &Stamper, tally: Tally, completed: Option<u64>) -> FlowOutcome {
    FlowOutcome { name, producer: stamper.producer(), next_sequence: stamper.sequence(), tally, completed }
}
