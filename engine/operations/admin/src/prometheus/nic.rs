//! The metrics of the losses and delays before the engine reads a datagram.

use super::table::{Metric, counter, quantiles_ns, summary};

pub(super) const METRICS: &[Metric] = &[
    counter(
        "nic_missed_packets",
        "Packets of any kind that the NIC dropped before XDP. Absent if the driver does not count them.",
    )
    .samples(&["interface"], |all, out| {
        for drops in &all.report.nic_drops {
            drops.missed.into_iter().for_each(|missed| out.add(&[&drops.interface], missed));
        }
    }),
    counter(
        "nic_fill_ring_empty",
        "Times that the driver found a zero-copy fill ring empty. The NIC may then drop packets before XDP.",
    )
    .samples(&["interface"], |all, out| {
        all.report.nic_drops.iter().for_each(|drops| out.add(&[&drops.interface], drops.fill_ring_empty))
    }),
    counter(
        "nic_over_allowance_packets",
        "Packets that EC2 delayed or dropped because they exceeded a limit of the instance.",
    )
    .samples(&["interface", "counter"], |all, out| {
        for drops in &all.report.nic_drops {
            drops.over_allowances().for_each(|(name, count)| out.add(&[&drops.interface, name], count));
        }
    }),
    summary(
        "socket_to_handler_seconds",
        "Latency from a datagram's arrival in the kernel, through a UDP socket, until a worker starts its batch.",
    )
    .samples(&["quantile"], |all, out| {
        for (quantile, ns) in quantiles_ns(all.report.latency_ns.socket_to_handler) {
            out.add(&[quantile], ns as f64 / 1e9);
        }
    }),
];
