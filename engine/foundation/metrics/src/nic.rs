//! The losses that occur in a network device, before the ledger can count them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The packets that `xdp.interface`, or a member of that bond, has dropped since startup. They never reached the XDP
/// program, so they are in no term of the ledger, and may include traffic that was not for the engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NicDrops {
    /// Name of the device.
    pub interface: String,
    /// Packets dropped for lack of a receive buffer. `None` if the driver does not count them.
    pub missed: Option<u64>,
    /// Number of times that the driver found a zero-copy fill ring empty.
    pub fill_ring_empty: u64,
    /// Whether a fill ring ran empty and the driver has no counter, so that any number of packets may be lost.
    pub is_loss_unknown: bool,
    /// The driver's drop counters, under the names that `ip` and `ethtool` use.
    pub counters: BTreeMap<String, u64>,
}

impl NicDrops {
    /// Returns whether the NIC has dropped packets, or may have.
    pub fn has_loss(&self) -> bool {
        self.is_loss_unknown || self.missed > Some(0) || self.over_allowances().any(|(_, count)| *count > 0)
    }

    /// Returns the counters of the packets that a cloud has delayed or dropped because of the instance's limits.
    pub fn over_allowances(&self) -> impl Iterator<Item = (&String, &u64)> {
        self.counters.iter().filter(|(name, _)| name.ends_with("_allowance_exceeded"))
    }

    /// Adds the device's losses during an earlier run of this process.
    pub fn add_earlier(&mut self, earlier: &Self) {
        self.missed = self.missed.into_iter().chain(earlier.missed).reduce(|sum, more| sum + more);
        self.fill_ring_empty += earlier.fill_ring_empty;
        self.is_loss_unknown |= earlier.is_loss_unknown;
        earlier.counters.iter().for_each(|(name, count)| *self.counters.entry(name.clone()).or_default() += count);
    }
}

impl fmt::Display for NicDrops {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { interface, fill_ring_empty, .. } = self;
        match self.missed {
            Some(missed) => write!(f, "{interface} dropped {missed} packets before XDP"),
            None if *fill_ring_empty == 0 => write!(f, "{interface} does not count drops"),
            None => write!(
                f,
                "{interface} found its fill ring empty {fill_ring_empty} times and does not count drops, so the loss \
                 is unknown"
            ),
        }?;
        self.over_allowances().filter(|(_, count)| **count > 0).try_for_each(|(name, count)| {
            write!(f, "; the instance's limit delayed or dropped {count} packets ({name})")
        })
    }
}
