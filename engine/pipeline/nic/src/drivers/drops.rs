//! Reads the number of packets that a NIC dropped before XDP ran.
//!
//! - **Thread**: control, once a second. Some drivers query their firmware for `ethtool -S`, so the call can block.
//! - **Invariant**: the link's `rx_dropped` is never counted. It includes packets of unknown protocols and, with some
//!   drivers, those that XDP dropped. The `rx_dropped` of `ethtool -S` is a different counter, which only the driver
//!   writes.

use std::io;

use crate::ethtool::Driver;
use crate::interface::Interface;
use crate::link_status::LinkMessage;
use crate::netlink::Request;
use crate::profile::{Counter, Profile};

/// Names and indexes of the fields of `struct rtnl_link_stats64` that count missed packets.
const LINK_FIELDS: [(&str, usize); 3] = [("rx_over_errors", 11), ("rx_fifo_errors", 14), ("rx_missed_errors", 15)];

/// A device's drop counters. They cover all of its traffic, and can decrease when the driver recreates its queues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct InterfaceDrops {
    /// Number of packets that were dropped before XDP ran, for lack of buffers or FIFO space.
    pub missed: u64,
    /// Whether the driver is known to count these packets. Otherwise, a `missed` of zero means nothing.
    pub counts_missed: bool,
    /// The counters that `missed` comes from, and those of a cloud's limits, by their names in the link statistics or
    /// in `ethtool -S`. Those of individual queues are summed.
    pub counters: Vec<(String, u64)>,
    /// The link's `rx_packets`. Some drivers leave out the packets that XDP has redirected or dropped.
    pub(crate) received: u64,
}

impl Interface {
    /// Reads the device's drop counters. Needs no privileges.
    pub fn drops(&self) -> io::Result<InterfaceDrops> {
        let link = LinkMessage::query(Request::new(libc::RTM_GETLINK, 0).link(self.index))?;
        let (name, fields) = link.name().zip(link.attribute(libc::IFLA_STATS64)).ok_or(io::ErrorKind::InvalidData)?;
        let fields: Vec<u64> = fields.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect();
        let Profile { missed, allowances, .. } = self.profile;
        let needs_ethtool = !allowances.is_empty() || missed.iter().any(|source| matches!(source, Counter::Ethtool(_)));
        Ok(count(self.profile, &fields, &if needs_ethtool { Driver::of(&name)?.statistics()? } else { Vec::new() }))
    }
}

fn count(profile: &Profile, fields: &[u64], statistics: &[(String, u64)]) -> InterfaceDrops {
    let link: Vec<(String, u64)> =
        LINK_FIELDS.iter().filter_map(|(name, index)| Some(((*name).to_owned(), *fields.get(*index)?))).collect();
    let allowances = profile.allowances.iter().filter_map(|name| total(statistics, name));
    let received = fields.first().copied().unwrap_or(0);
    let Some(first) = profile.missed.first() else {
        // Some drivers report one hardware counter in several of these fields.
        let missed = link.iter().map(|(_, value)| *value).max().unwrap_or(0);
        return InterfaceDrops {
            missed,
            counts_missed: missed > 0,
            counters: link.into_iter().chain(allowances).collect(),
            received,
        };
    };
    let read = |source: &Counter| match source {
        Counter::Link(name) => total(&link, name),
        Counter::Ethtool(names) => names.iter().find_map(|name| total(statistics, name)),
    };
    let counters: Vec<(String, u64)> = profile.missed.iter().filter_map(read).collect();
    let missed = counters.iter().map(|(_, value)| *value).fold(0, u64::saturating_add);
    InterfaceDrops {
        missed,
        counts_missed: read(first).is_some(),
        counters: counters.into_iter().chain(allowances).collect(),
        received,
    }
}

/// Sums a counter over all queues. gve appends `[queue]` to the name, and vmxnet3 repeats it with an indent.
fn total(counters: &[(String, u64)], wanted: &str) -> Option<(String, u64)> {
    let matching = counters.iter().filter(|(name, _)| name.trim_start().split('[').next() == Some(wanted));
    Some((wanted.to_owned(), matching.map(|(_, value)| *value).reduce(u64::saturating_add)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_missed_packet_is_counted_once() {
        let missed = |driver, version, statistics: &[(&str, u64)]| {
            let mut fields = [0; 24];
            // dropped, over, fifo, missed
            (fields[6], fields[11], fields[14], fields[15]) = (9000, 100, 200, 400);
            let statistics: Vec<_> = statistics.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
            let drops = count(Profile::of(driver, version, "6.12.0"), &fields, &statistics);
            drops.counts_missed.then_some(drops.missed)
        };
        let mlx5 = [("rx_out_of_buffer", 400), ("rx_discards_phy", 2), ("rx_xdp_drop", 4)];
        assert_eq!(missed("mlx5_core", "", &mlx5), Some(402));
        assert_eq!(missed("mlx5_core", "", &mlx5[1..]), None, "nothing counts an empty ring");
        assert_eq!(missed("ice", "", &[("rx_dropped", 1), ("rx_dropped.nic", 2)]), Some(3));
        assert_eq!(missed("i40e", "", &[("rx_dropped", 1), ("port.rx_dropped", 2)]), Some(3));
        assert_eq!(missed("i40e", "", &[("rx_dropped", 1), ("rx_missed_errors", 400)]), Some(400));
        assert_eq!(missed("ixgbe", "", &[("rx_no_dma_resources", 1), ("rx_missed_errors", 400)]), Some(401));
        assert_eq!(missed("igb", "", &[]), Some(600));
        assert_eq!(missed("ena", "2.13.0g", &[("pps_allowance_exceeded", 7)]), Some(100));
        assert_eq!(missed("ena", "6.12.0", &[]), Some(400), "the in-tree driver has no counter of its own");
        let exceeded = ["pps_allowance_exceeded", "conntrack_allowance_exceeded"].map(|name| (name.to_owned(), 7));
        for version in ["2.13.0g", "3.0.0g", "6.12.0"] {
            assert!(count(Profile::of("ena", version, "6.12.0"), &[0; 24], &exceeded).counters.ends_with(&exceeded));
        }
        assert_eq!(missed("gve", "", &[("rx_no_buffers_posted[0]", 1), ("rx_no_buffers_posted[1]", 2)]), Some(3));
        assert_eq!(missed("vmxnet3", "", &[("  pkts rx OOB", 1), ("  pkts rx OOB", 2)]), Some(3));
        assert_eq!(missed("unknown", "", &[]), Some(400));
    }

    #[test]
    fn a_driver_without_a_counter_does_not_claim_zero_loss() {
        let mut interface = Interface::named("lo").unwrap();
        let drops = interface.drops().unwrap();
        assert_eq!((drops.missed, drops.counts_missed, drops.counters.len()), (0, false, 3));
        interface.index = i32::MAX as u32;
        assert_eq!(interface.drops().unwrap_err().raw_os_error(), Some(libc::ENODEV));
    }
}
