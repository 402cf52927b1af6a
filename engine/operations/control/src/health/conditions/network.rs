//! Conditions of network interfaces, NIC queues, sockets and multicast groups.

use eventstream_metrics::{EventData, NicDrops, QueueReport};

use super::{
    Alert, Condition, Evidence, Findings, LARGE_SHARE, MIN_RATE_PER_S, PROBLEM, Severity, WARNING, at_least_one,
};
use crate::health::overview::Ingest;
use crate::health::overview::stages::{SOURCE_OVER_RATE, SOURCE_REFUSED};

/// Reasons for datagram drops that are intentional, because of the configuration or an operator's command.
const DELIBERATE: [&str; 4] = ["filtered", "refused", SOURCE_REFUSED, SOURCE_OVER_RATE];
/// Load of its thread from which an uneven share matters, even without drops.
const HOT_BUSY_PERCENT: f64 = 50.0;
/// More sockets do not help if one already gets this many times the datagrams of another.
const UNEVEN_FACTOR: f64 = 4.0;

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "queue_hot",
        title: "One NIC queue is hot: {}",
        remedy: "There are too few flows to spread evenly. Hash on ports too (`ethtool -N IFACE rx-flow-hash udp4 \
                 sdfn`), or send from several source ports. A host's ports then have no common order.",
        alert: Alert::AfterMinutes(30),
        detect: hot_queues,
        ..WARNING
    },
    Condition {
        name: "datagrams_dropped",
        is_loss: true,
        title: "Datagrams are being lost before the engine reads them",
        remedy: "Traffic is arriving faster than the engine can read it. If a thread is saturated, raise udp.sockets, \
                 or add NIC queues for XDP. Otherwise, raise udp.receive_buffer_bytes, or xdp.frames and xdp.rx_ring.",
        alert: Alert::Rules(&["SocketBufferFull", "RingFull", "FramesExhausted", "RedirectFailed"]),
        detect: kernel_drops,
        ..PROBLEM
    },
    Condition {
        name: "port_shared",
        title: "Another program may be taking an input's datagrams",
        remedy: "Stop that program, because the engine cannot count what it takes. To keep others off the port, run \
                 the engine as its own user.",
        detect: |all, out| all.report.shared_ports.iter().for_each(|rival| _ = out.add(rival, rival)),
        ..PROBLEM
    },
    Condition {
        name: "interface_no_carrier",
        title: "Interface {} has no carrier",
        remedy: "Check the cable and the switch port.",
        alert: Alert::Rules(&["InterfaceDown"]),
        detect: |all, out| {
            if !all.report.is_link_resetting {
                interfaces(all, out, "no_carrier", "has no carrier");
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "interface_down",
        title: "Interface {} is down",
        remedy: "Bring the interface up with `ip link set NAME up`.",
        alert: Alert::Rules(&["InterfaceDown"]),
        detect: |all, out| interfaces(all, out, "down", "is down"),
        ..PROBLEM
    },
    Condition {
        name: "interface_missing",
        title: "Interface {} does not exist",
        remedy: "The interface was renamed, moved or removed. The engine resumes using it when it reappears, unless \
                 XDP has not started.",
        alert: Alert::Rules(&["InterfaceDown"]),
        detect: |all, out| interfaces(all, out, "missing", "no longer exists under this name"),
        ..PROBLEM
    },
    Condition {
        name: "nic_dropped",
        is_loss: true,
        title: "NIC {} has dropped packets",
        remedy: "Run `eventstream doctor` to check the hardware rings, the interrupts and xdp.frames.",
        alert: Alert::Rules(&["NicDropping", "NicLossUnknown", "NicOverAllowance"]),
        detect: nic_drops,
        ..WARNING
    },
    Condition {
        name: "multicast_not_joined",
        title: "A multicast group could not be joined",
        remedy: "Fix the cause; the engine retries every second.",
        alert: Alert::Rules(&["MulticastNotJoined"]),
        detect: |all, out| {
            let failures = &all.report.multicast_failures;
            // The subject changes with the cause, so that each cause is logged.
            for failure in failures {
                let finding = out.add(failure, failure);
                finding.title = format!("Multicast groups that could not be joined: {}", failures.len());
                // A source-specific channel names its sender.
                finding.reveals([EventData::Any]).subject.clear();
            }
        },
        ..PROBLEM
    },
    Condition {
        name: "queue_below_require",
        unready_reason: Some("queue_below_require"),
        title: "A receive queue no longer meets xdp.require",
        remedy: "Run `eventstream doctor` to see what is missing.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| all.report.queues_below_require.iter().for_each(|(queue, why)| _ = out.add(queue, why)),
        ..PROBLEM
    },
    Condition {
        name: "xdp_not_in_use",
        title: "XDP is not in use on {}",
        remedy: "Run `eventstream doctor` to see what is missing, or set `xdp.require: native` to make this an error.",
        alert: Alert::Rules(&["QueueWithoutXdp"]),
        detect: socket_fallbacks,
        ..WARNING
    },
    Condition {
        name: "xdp_not_running",
        title: "The driver of {} does not run the XDP program",
        remedy: "The engine attaches the program again, and uses a slower mode after three attempts. If this recurs, \
                 set xdp.mode to generic.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| {
            let detail = "The device receives packets, but the program sees none. Only datagrams for the kernel \
                          socket's address arrive.";
            all.report.xdp_not_running.iter().for_each(|device| _ = out.add(device, detail));
        },
        ..PROBLEM
    },
    Condition {
        name: "xdp_packets_cut",
        is_loss: true,
        title: "Packets arrive incomplete on {}",
        remedy: "Set xdp.frame_bytes to 4096, or xdp.zero_copy to false. If `xdp.mode: generic` does not help either, \
                 a sender makes such packets.",
        detect: |all, out| {
            for (interface, count) in &all.report.xdp_cut_packets {
                let detail = format!(
                    "{count} recent packets did not have the length that their headers state. The driver may be \
                     cutting or splitting large packets, including the host's own."
                );
                out.add(interface, detail);
            }
        },
        ..PROBLEM
    },
];

/// Compares each queue only with those of its own interface, because no setting spreads traffic over interfaces.
fn hot_queues(all: &Evidence<'_>, out: &mut Findings) {
    fn interface(agent: &Ingest) -> Option<&str> {
        agent.name.split(':').next()
    }
    for agents in all.overview.ingest.chunk_by(|one, other| interface(one) == interface(other)) {
        hot_queue(agents, out);
    }
}

fn hot_queue(agents: &[Ingest], out: &mut Findings) {
    let queues = || agents.iter().filter(|agent| !agent.mode.is_empty());
    let (count, total) = (queues().count(), queues().map(|queue| queue.datagrams_per_s).sum::<f64>());
    // With two queues, one can get more than half of the traffic by chance. A single queue never reaches the limit.
    let limit = total * LARGE_SHARE.max(1.5 / count as f64);
    let mut strained = queues().filter(|queue| queue.busy_percent >= HOT_BUSY_PERCENT || queue.dropped_per_s > 0.0);
    let Some(hot) = strained.find(|queue| total >= MIN_RATE_PER_S && queue.datagrams_per_s > limit) else { return };
    let (share, busy, others) = (hot.datagrams_per_s * 100.0 / total, hot.busy_percent, count - 1);
    let detail = format!(
        "This queue receives {share:.0} % of the datagrams and its thread is {busy:.0} % busy, while {others} other \
         queues are mostly idle."
    );
    out.add(&hot.name, detail).severity = if hot.dropped_per_s > 0.0 { Severity::Problem } else { Severity::Warning };
}

fn kernel_drops(all: &Evidence<'_>, out: &mut Findings) {
    let losses = all.losses("received").filter(|loss| !DELIBERATE.contains(&loss.reason.as_str()));
    let Some(worst) = losses.max_by(|one, other| one.per_s.total_cmp(&other.per_s)) else { return };
    let mut detail = format!("{} datagrams/s are being dropped (reason: {}).", at_least_one(worst.per_s), worst.reason);
    let busiest = all.overview.threads.iter().max_by(|one, other| one.busy_percent.total_cmp(&other.busy_percent));
    detail.extend(busiest.map(|one| format!(" The busiest thread, {}, is {:.0} % busy.", one.name, one.busy_percent)));
    let finding = out.add("", detail);
    if let Some(remedy) = drop_remedy(all, worst.reason == "socket_dropped") {
        finding.remedy = remedy.to_owned();
    }
}

/// Returns the advice for the socket or the NIC queue that drops the most.
fn drop_remedy(all: &Evidence<'_>, is_socket: bool) -> Option<&'static str> {
    let is_alike = |agent: &&Ingest| if is_socket { agent.name.starts_with("socket") } else { !agent.mode.is_empty() };
    let agents = Vec::from_iter(all.overview.ingest.iter().filter(is_alike));
    let dropping = agents.iter().filter(|agent| agent.dropped_per_s > 0.0);
    let worst = dropping.max_by(|one, other| one.dropped_per_s.total_cmp(&other.dropped_per_s))?;
    let is_uneven = agents.iter().any(|agent| agent.datagrams_per_s < worst.datagrams_per_s / UNEVEN_FACTOR);
    Some(match (is_socket, worst.busy_percent >= HOT_BUSY_PERCENT) {
        (true, false) => {
            "Bursts overflow a socket's buffer. Raise udp.receive_buffer_bytes, and without CAP_NET_ADMIN also \
             net.core.rmem_max. If the drops never stop, raise udp.sockets."
        }
        (true, true) if is_uneven => {
            "One socket gets most of the traffic. If that comes from a relay with several source ports, set \
             `udp.spread: port`. For listen.udp_port, set udp.sockets, and for statsd, xdp.interface."
        }
        (true, true) => {
            "A socket's thread cannot keep up. If the host has idle cores, raise udp.sockets. Otherwise, and for statsd, \
             set xdp.interface."
        }
        (false, false) => {
            "Bursts overflow a queue's buffer. Raise xdp.frames and xdp.rx_ring, or use fewer NIC queues, which then \
             get more frames each."
        }
        (false, true) => {
            "A queue's thread cannot keep up. If the host has idle cores, add NIC queues with `ethtool -L`, or raise \
             layout.shards if queues share a thread."
        }
    })
}

fn interfaces(all: &Evidence<'_>, out: &mut Findings, state: &str, description: &str) {
    for interface in all.report.interfaces.iter().filter(|interface| interface.state == state) {
        out.add(&interface.name, format!("The configured traffic cannot arrive, because the interface {description}."));
    }
}

/// Reports a loss before XDP. It remains a warning after it has stopped, because the ledger does not show it.
fn nic_drops(all: &Evidence<'_>, out: &mut Findings) {
    let count = |drops: &NicDrops| drops.missed.unwrap_or(drops.fill_ring_empty);
    for drops in all.report.nic_drops.iter().filter(|drops| drops.has_loss()) {
        let effect = "This can affect all of the host's traffic, and is not in the ledger.";
        let finding = out.add(&drops.interface, format!("Since startup, {drops}. {effect}"));
        if all.step.before.nic_drops.iter().any(|old| old.interface == drops.interface && count(old) < count(drops)) {
            finding.severity = Severity::Problem;
        }
        if drops.missed.unwrap_or(0) == 0 {
            finding.title = format!("NIC {} may have dropped packets", drops.interface);
        }
    }
}

fn socket_fallbacks(all: &Evidence<'_>, out: &mut Findings) {
    // Without `xdp.interface`, the report has a single queue on the interface `any`.
    let fallbacks: Vec<&QueueReport> =
        all.report.queues.iter().filter(|queue| queue.mode == "socket" && queue.iface != "any").collect();
    for same in fallbacks.chunk_by(|one, other| (&one.iface, &one.reason) == (&other.iface, &other.reason)) {
        let QueueReport { iface, reason, .. } = same[0];
        let queues: Vec<String> = same.iter().map(|queue| queue.queue.to_string()).collect();
        let noun = if same.len() == 1 { "queue" } else { "queues" };
        let detail = format!("XDP is configured but not in use, so the slower kernel UDP socket takes over: {reason}.");
        out.add(&format!("{iface}, {noun} {}", queues.join(", ")), detail);
    }
}
