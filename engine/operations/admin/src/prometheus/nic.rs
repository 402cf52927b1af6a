//! The metrics of the losses in network devices.

use super::table::{Metric, counter};

pub(super) const METRICS: &[Metric] = &[
    counter(
        "nic_missed_packets",
        &["interface"],
        "Packets of any kind that the NIC dropped before XDP. Absent if the driver does not count them.",
        |all, out| {
            for drops in &all.report.nic_drops {
                drops.missed.into_iter().for_each(|missed| out.add(&[&drops.interface], missed));
            }
        },
    ),
    counter(
        "nic_fill_ring_empty",
        &["interface"],
        "Times that the driver found a zero-copy fill ring empty. The NIC may then drop packets before XDP.",
        |all, out| all.report.nic_drops.iter().for_each(|drops| out.add(&[&drops.interface], drops.fill_ring_empty)),
    ),
];
