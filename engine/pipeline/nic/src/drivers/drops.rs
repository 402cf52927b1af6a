//! Reads the number of packets that a NIC dropped before XDP ran.
//!
//! - **Thread**: control, once a second. Some drivers query their firmware for `ethtool -S`, so the call can block.
//! - **Invariant**: the link's `rx_dropped` is never counted. It includes packets of unknown protocols and, with some
//!   drivers, those that XDP dropped. The `rx_dropped` of `ethtool -S` is a different counter, which only the driver
//!   writes.

use std::io;

use super::facts::{LinkMessage, amazon_release};
use crate::ethtool::Driver;
use crate::interface::Interface;

/// Names and indexes of the fields of `struct rtnl_link_stats64` that count missed packets.
const LINK_FIELDS: [(&str, usize); 3] = [("rx_over_errors", 11), ("rx_fifo_errors", 14), ("rx_missed_errors", 15)];

/// ena's counters of the packets that exceeded an EC2 instance's limits. The hypervisor either delays or drops such a
/// packet, and the first counter covers both directions, so they are not added to the missed packets.
const ALLOWANCES: [&str; 2] = ["pps_allowance_exceeded", "bw_in_allowance_exceeded"];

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

/// The location of one counter.
#[derive(Clone, Copy)]
enum Source {
    Link(&'static str),
    /// The first of these names that the driver's version has.
    Ethtool(&'static [&'static str]),
}

/// Returns a driver's counters, which do not overlap. The first one counts the packets that found the ring empty, and
/// the second those that overflowed the port's buffer.
fn sources(driver: &str, version: &str) -> &'static [Source] {
    use Source::{Ethtool, Link};
    match driver {
        // mlx5e_get_stats reports the first as `rx_dropped` or `rx_missed_errors`, depending on the kernel.
        "mlx5_core" => &[Ethtool(&["rx_out_of_buffer"]), Ethtool(&["rx_discards_phy"])],
        // mlx4_en_DUMP_ETH_STATS
        "mlx4_en" => &[Ethtool(&["rx_dropped"]), Link("rx_fifo_errors")],
        // ice_update_vsi_stats
        "ice" => &[Ethtool(&["rx_dropped"]), Ethtool(&["rx_dropped.nic"])],
        // i40e_update_vsi_stats
        "i40e" => &[Ethtool(&["rx_missed_errors", "rx_dropped"]), Ethtool(&["port.rx_discards", "port.rx_dropped"])],
        // ixgbe_update_stats
        "ixgbe" => &[Ethtool(&["rx_no_dma_resources"]), Link("rx_missed_errors")],
        // igb_update_stats, igc_update_stats
        "igb" | "igc" => &[Link("rx_fifo_errors"), Link("rx_missed_errors")],
        // bnxt_get_ring_stats
        "bnxt_en" => &[Link("rx_missed_errors")],
        // ena_get_stats64. The in-tree driver has only the link's `rx_dropped`.
        "ena" if amazon_release(version) >= 9 => &[Link("rx_over_errors")],
        // gve_get_ethtool_stats
        "gve" => &[Ethtool(&["rx_no_buffers_posted"])],
        // vmxnet3_rq_dev_stats
        "vmxnet3" => &[Ethtool(&["pkts rx OOB"])],
        _ => &[],
    }
}

impl Interface {
    /// Returns whether the link's `rx_packets` comes from the port, and so includes packets for other hosts. See
    /// `efx_ef10_update_stats_common`.
    pub(crate) fn counts_filtered_packets(&self) -> bool {
        self.driver.starts_with("sfc")
    }

    /// Reads the device's drop counters. Needs no privileges.
    pub fn drops(&self) -> io::Result<InterfaceDrops> {
        let link = LinkMessage::at(self.index)?;
        let (name, fields) = link.name().zip(link.attribute(libc::IFLA_STATS64)).ok_or(io::ErrorKind::InvalidData)?;
        let fields: Vec<u64> = fields.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect();
        let driver = Driver::of(&name)?;
        let version = if self.driver == "ena" { driver.version() } else { String::new() };
        let sources = sources(&self.driver, &version);
        let needs_ethtool = self.driver == "ena" || sources.iter().any(|source| matches!(source, Source::Ethtool(_)));
        Ok(count(sources, &fields, &if needs_ethtool { driver.statistics()? } else { Vec::new() }))
    }
}

fn count(sources: &[Source], fields: &[u64], statistics: &[(String, u64)]) -> InterfaceDrops {
    let link: Vec<(String, u64)> =
        LINK_FIELDS.iter().filter_map(|(name, index)| Some(((*name).to_owned(), *fields.get(*index)?))).collect();
    let allowances = ALLOWANCES.iter().filter_map(|name| total(statistics, name));
    let received = fields.first().copied().unwrap_or(0);
    let Some(first) = sources.first() else {
        // Some drivers report one hardware counter in several of these fields.
        let missed = link.iter().map(|(_, value)| *value).max().unwrap_or(0);
        return InterfaceDrops {
            missed,
            counts_missed: missed > 0,
            counters: link.into_iter().chain(allowances).collect(),
            received,
        };
    };
    let read = |source: &Source| match source {
        Source::Link(name) => total(&link, name),
        Source::Ethtool(names) => names.iter().find_map(|name| total(statistics, name)),
    };
    let counters: Vec<(String, u64)> = sources.iter().filter_map(read).collect();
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
            let drops = count(sources(driver, version), &fields, &statistics);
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
        let exceeded = [("pps_allowance_exceeded".to_owned(), 7)];
        for version in ["2.13.0g", "6.12.0"] {
            assert!(count(sources("ena", version), &[0; 24], &exceeded).counters.ends_with(&exceeded));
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
