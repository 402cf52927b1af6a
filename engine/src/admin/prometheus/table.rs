//! Every metric, once: the text for Prometheus and the manual are made from this table, and from the descriptions of the
//! [counters](crate::metrics::Counter).
//!
//! Released names, labels and values stay as they are. New metrics count in seconds and bytes.

use eventstream_steer::Verdict;

use super::{Readings, Samples};
use crate::metrics::{
    ByReason, Counter, DeadLetterReason, InputDatagrams, InputFlow, InputSequence, InputStream, LatencySummary,
    LostReason, MalformedReason,
};
use crate::runtime::State;

/// Prometheus' type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    /// Quantiles since the start.
    Summary,
}

/// Where the values come from.
#[derive(Clone, Copy)]
pub enum Source {
    /// The counter of the same name.
    Plain,
    Read(fn(&Readings<'_>, &mut Samples<'_>)),
}

#[derive(Clone, Copy)]
pub struct Metric {
    pub name: &'static str,
    pub kind: Kind,
    pub labels: &'static [&'static str],
    pub help: &'static str,
    pub source: Source,
}

impl Kind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Summary => "summary",
        }
    }
}

impl Metric {
    /// The name at `/metrics`. Only here counters get the suffix `_total`.
    pub fn exported_name(&self) -> String {
        let is_counted = self.kind == Kind::Counter || matches!(self.source, Source::Plain);
        format!("eventstream_{}{}", self.name, if is_counted { "_total" } else { "" })
    }
}

/// All metrics in the order of `/metrics`.
pub fn all() -> impl Iterator<Item = Metric> {
    let plain = Counter::plain().map(|(counter, name, help)| {
        // What is missing may still arrive.
        let kind = if counter == Counter::GAP_MISSING { Kind::Gauge } else { Kind::Counter };
        let source = match counter {
            // No agent sees these packets. The control thread adds them to the ledger.
            Counter::KERNEL_REDIRECT_FAILED => {
                Source::Read(|all, out| out.add(&[], all.report.ledger.datagrams.kernel.redirect_failed))
            }
            _ => Source::Plain,
        };
        Metric { name, kind, labels: &[], help, source }
    });
    METRICS.iter().copied().chain(plain)
}

type Read = fn(&Readings<'_>, &mut Samples<'_>);

const fn counter(name: &'static str, labels: &'static [&'static str], help: &'static str, read: Read) -> Metric {
    Metric { name, kind: Kind::Counter, labels, help, source: Source::Read(read) }
}

const fn gauge(name: &'static str, labels: &'static [&'static str], help: &'static str, read: Read) -> Metric {
    Metric { name, kind: Kind::Gauge, labels, help, source: Source::Read(read) }
}

const fn summary(name: &'static str, help: &'static str, read: Read) -> Metric {
    Metric { name, kind: Kind::Summary, labels: &["quantile"], help, source: Source::Read(read) }
}

const METRICS: &[Metric] = &[
    gauge("build_info", &["version"], "Always 1; the label has the engine's version.", |_, out| {
        out.add(&[env!("CARGO_PKG_VERSION")], 1);
    }),
    gauge("uptime_seconds", &[], "Time since the engine started.", |all, out| {
        out.add(&[], format_args!("{:.3}", all.report.seconds));
    }),
    gauge("state", &["state"], "1 for the state that the engine is in, 0 for the others.", |all, out| {
        for state in State::ALL {
            out.add(&[state.name()], u8::from(state.name() == all.report.state));
        }
    }),
    counter("state_transitions", &[], "Changes of the state.", |all, out| out.add(&[], all.report.state_transitions)),
    gauge(
        "queue_mode",
        &["interface", "queue", "mode"],
        "Always 1; the label has the mode that a receive queue got. Without an interface there is one queue of the interface `any`.",
        |all, out| {
            for queue in &all.report.queues {
                out.add(&[&queue.iface, &queue.queue.to_string(), &queue.mode], 1);
            }
        },
    ),
    gauge(
        "interface_up",
        &["interface"],
        "1 if the interface is up and has a carrier. Covers `xdp.interface` and the interfaces of multicast groups.",
        |all, out| {
            for interface in &all.report.interfaces {
                out.add(&[&interface.name], u8::from(interface.state == "up"));
            }
        },
    ),
    gauge(
        "multicast_groups_unjoined",
        &[],
        "Configured multicast groups that are not joined at present.",
        |all, out| {
            out.add(&[], all.report.multicast_failures.len());
        },
    ),
    counter("datagrams_program_runs", &[], "Packets that the XDP program saw.", |all, out| {
        out.add(&[], all.report.ledger.datagrams.program_runs);
    }),
    counter("datagrams_steered", &[], "Packets that the XDP program steered into AF_XDP sockets.", |all, out| {
        out.add(&[], all.report.ledger.datagrams.steered);
    }),
    counter(
        "datagrams_refused",
        &[],
        "Packets that the XDP program dropped while the engine was paused or draining.",
        |all, out| {
            out.add(&[], all.report.ledger.datagrams.refused);
        },
    ),
    counter(
        "datagrams_filtered",
        &[],
        "Packets that the XDP program dropped because of a wrong UDP checksum.",
        |all, out| {
            out.add(&[], all.report.ledger.datagrams.filtered);
        },
    ),
    counter(
        "datagrams_source_refused",
        &[],
        "Packets that the XDP program dropped because their sender's network may not send to the port.",
        |all, out| {
            out.add(&[], all.report.ledger.datagrams.source_refused);
        },
    ),
    counter(
        "datagrams_source_over_rate",
        &[],
        "Packets that the XDP program dropped because their sender sent more than `udp.rate_per_source`.",
        |all, out| {
            out.add(&[], all.report.ledger.datagrams.source_over_rate);
        },
    ),
    counter("datagrams_passed", &["reason"], "Packets that the XDP program left to the kernel.", |all, out| {
        for verdict in Verdict::PASSED {
            let count = all.report.ledger.datagrams.passed_reasons.get(verdict.name());
            out.add(&[verdict.name()], count.copied().unwrap_or(0));
        }
    }),
    counter(
        "datagrams_malformed",
        &["reason"],
        "Datagrams refused because a frame in them was not valid.",
        |all, out| {
            malformed(&all.report.ledger.datagrams.malformed, out);
        },
    ),
    counter(
        "tcp_frames_malformed",
        &["reason"],
        "TCP frames that were not valid; each ends its connection.",
        |all, out| {
            malformed(&all.report.ledger.tcp_frames.malformed, out);
        },
    ),
    counter(
        "events_dead_lettered",
        &["reason"],
        "Events that went to the dead letter queue instead of being processed.",
        |all, out| {
            // What a group has not done counts as processed, and has `subscription_dead_lettered`.
            let reasons = DeadLetterReason::ALL.iter().filter(|reason| **reason != DeadLetterReason::Consumer);
            by_reason(reasons.map(|reason| reason.name()), &all.report.ledger.events.dead_lettered, out);
        },
    ),
    counter(
        "events_lost",
        &["reason"],
        "Accepted events that were neither processed nor kept as dead letters.",
        |all, out| {
            by_reason(LostReason::ALL.iter().map(|reason| reason.name()), &all.report.ledger.events.lost, out);
        },
    ),
    counter("input_events", &["input"], "Events accepted from an input.", |all, out| {
        of_inputs(all, out, |input| input.events);
    }),
    counter("input_lines_refused", &["input"], "Lines of an input that were too long or unfinished.", |all, out| {
        of_inputs(all, out, |input| input.lines_refused);
    }),
    counter("input_received_bytes", &["input"], "Bytes read from the connections of a TCP input.", |all, out| {
        of_streams(all, out, |stream| stream.received_bytes);
    }),
    counter(
        "input_refused_bytes",
        &["input"],
        "Bytes of a TCP input's refused messages and connections.",
        |all, out| {
            of_streams(all, out, |stream| stream.refused_bytes);
        },
    ),
    counter("input_connections_refused", &["input"], "Connections that a TCP input refused.", |all, out| {
        of_streams(all, out, |stream| stream.connections_refused);
    }),
    counter(
        "input_connections_interrupted",
        &["input"],
        "Connections to a TCP input that their sender did not close normally.",
        |all, out| {
            of_streams(all, out, |stream| stream.connections_interrupted);
        },
    ),
    counter("input_datagrams", &["input"], "Datagrams received for an input.", |all, out| {
        of_datagrams(all, out, |datagrams| datagrams.received);
    }),
    counter("input_datagrams_malformed", &["input"], "Datagrams of an input that were not valid.", |all, out| {
        of_datagrams(all, out, |datagrams| datagrams.malformed);
    }),
    counter("input_sequence_gaps", &["input"], "Runs of missing sequence numbers in an input's feed.", |all, out| {
        of_sequences(all, out, |sequence| sequence.gaps);
    }),
    counter(
        "input_sequence_missing",
        &["input"],
        "Sequence numbers that no input of a feed has delivered.",
        |all, out| {
            of_sequences(all, out, |sequence| sequence.missing);
        },
    ),
    counter(
        "input_sequence_resets",
        &["input"],
        "Times that the sequence of an input's feed started over.",
        |all, out| {
            of_sequences(all, out, |sequence| sequence.resets);
        },
    ),
    counter(
        "input_sequence_untracked",
        &["input"],
        "Messages and gaps of a feed that could not be tracked.",
        |all, out| {
            of_sequences(all, out, |sequence| sequence.untracked);
        },
    ),
    gauge("events_in_flight", &[], "Events accepted and not ended yet.", |all, out| {
        out.add(&[], all.report.ledger.events.in_flight);
    }),
    gauge("acks_outstanding", &[], "Acknowledgements asked for and not sent yet.", |all, out| {
        out.add(&[], all.report.ledger.acks.outstanding);
    }),
    gauge("dead_letters_held", &[], "Dead letters in the dead letter queue.", |all, out| {
        out.add(&[], all.report.ledger.dlq.held);
    }),
    gauge(
        "subscription_lag_events",
        &["kind", "name"],
        "Records from the first that a durable subscription or group has not done to the end of its stream, whether they match or not.",
        |all, out| {
            for name in &all.names {
                name.lag.into_iter().for_each(|lag| out.add(&[name.kind.as_str(), &name.name], lag));
            }
        },
    ),
    gauge(
        "subscription_members",
        &["kind", "name"],
        "Connections that a durable subscription or group has.",
        |all, out| {
            all.names.iter().for_each(|name| out.add(&[name.kind.as_str(), &name.name], name.members));
        },
    ),
    gauge("data_disk_free_bytes", &[], "Room left on the file system of `storage.directory`.", |all, out| {
        all.disk.iter().for_each(|disk| out.add(&[], disk.free_bytes));
    }),
    gauge("data_disk_size_bytes", &[], "Size of the file system of `storage.directory`.", |all, out| {
        all.disk.iter().for_each(|disk| out.add(&[], disk.size_bytes));
    }),
    gauge(
        "disk_troubles",
        &[],
        "Parts of the engine, such as the event log, that cannot write to disk now.",
        |all, out| {
            out.add(&[], all.report.disk_troubles.len());
        },
    ),
    gauge("disk_full", &[], "1 if one of them has no room, otherwise 0.", |all, out| {
        out.add(&[], u8::from(all.report.disk_troubles.iter().any(|trouble| trouble.disk_full)));
    }),
    gauge(
        "links_stalled",
        &[],
        "Links to workers that had events and finished none for `workers.stall_ms`.",
        |all, out| {
            out.add(&[], all.report.stalled_links);
        },
    ),
    gauge("cluster_leader", &[], "Id of the node that leads the cluster; 0 if this one knows none.", |all, out| {
        all.report.cluster.iter().for_each(|cluster| out.add(&[], cluster.leader.unwrap_or(0)));
    }),
    gauge(
        "cluster_unavailable",
        &["reason"],
        "1 while this node cannot serve the replicated stream for this reason, otherwise 0.",
        |all, out| {
            for trouble in all.report.cluster.iter().map(|cluster| cluster.trouble.as_ref()) {
                for reason in ["waiting", "failed", "stalled", "not_member", "no_leader", "corrupt"] {
                    out.add(&[reason], u8::from(trouble.is_some_and(|trouble| trouble.reason == reason)));
                }
            }
        },
    ),
    gauge(
        "cluster_certificate_expiry_timestamp_seconds",
        &[],
        "When the certificate of `cluster.tls` expires, in seconds since the UNIX epoch.",
        |all, out| {
            all.report
                .cluster
                .iter()
                .filter_map(|cluster| cluster.certificate_expires_s)
                .for_each(|at| out.add(&[], at))
        },
    ),
    gauge("cluster_next_offset", &[], "Offset that the replicated stream's next event gets.", |all, out| {
        all.report.cluster.iter().for_each(|cluster| out.add(&[], cluster.next_offset));
    }),
    gauge("cluster_member_connected", &["node"], "1 if this node reaches the member, otherwise 0.", |all, out| {
        let members = all.report.cluster.iter().flat_map(|cluster| &cluster.members);
        members.for_each(|member| out.add(&[&member.node.to_string()], u8::from(member.connected)));
    }),
    gauge(
        "cluster_member_lag_entries",
        &["node"],
        "Entries of the log that the member has not confirmed. Only the leader knows.",
        |all, out| {
            let members = all.report.cluster.iter().flat_map(|cluster| &cluster.members);
            let known = members.filter_map(|member| Some((member.node, member.lag?)));
            known.for_each(|(node, lag)| out.add(&[&node.to_string()], lag));
        },
    ),
    gauge("queue_depth", &["link"], "Events on a link between two agents.", |all, out| {
        all.report.depths.iter().for_each(|(link, depth)| out.add(&[link], *depth));
    }),
    gauge(
        "frames",
        &["pool", "where"],
        "Slots of a frame pool that are free, with the kernel, or in flight.",
        |all, out| {
            for pool in &all.report.frames.pools {
                for (place, slots) in [("free", pool.free), ("kernel", pool.kernel), ("in_flight", pool.in_flight)] {
                    out.add(&[&pool.owner, place], slots);
                }
            }
        },
    ),
    counter("dedup_ids_evicted_early", &[], "Ids forgotten before their deduplication window was over.", |all, out| {
        all.report.dedup.iter().for_each(|dedup| out.add(&[], dedup.evicted_early));
    }),
    counter("dedup_events_unremembered", &[], "Events whose id could not be remembered.", |all, out| {
        all.report.dedup.iter().for_each(|dedup| out.add(&[], dedup.unremembered));
    }),
    gauge(
        "dedup_effective_window_ns",
        &[],
        "How far back ids were remembered when one was last forgotten.",
        |all, out| {
            all.report.dedup.iter().for_each(|dedup| out.add(&[], dedup.effective_window_ns));
        },
    ),
    gauge("dedup_ids_occupied", &[], "Ids remembered now.", |all, out| {
        all.report.dedup.iter().for_each(|dedup| out.add(&[], dedup.occupied));
    }),
    counter("runner_busy_ns", &["runner"], "Time that a data thread worked.", |all, out| {
        all.report.runners.iter().for_each(|runner| out.add(&[&runner.name], runner.busy_ns));
    }),
    counter("runner_elapsed_ns", &["runner"], "Time since a data thread started.", |all, out| {
        all.report.runners.iter().for_each(|runner| out.add(&[&runner.name], runner.elapsed_ns));
    }),
    gauge("busy_ns_per_event", &[], "Busy time of all data threads divided by the events accepted.", |all, out| {
        out.add(&[], format_args!("{:.1}", all.report.busy_ns_per_event));
    }),
    summary("rx_to_consumed_ns", "From the XDP program to the ingest agent.", |all, out| {
        quantiles(all.report.latency_ns.rx_to_consumed, out);
    }),
    summary(
        "consumed_to_dispatched_ns",
        "From the ingest agent to the dispatcher's hand-over to a worker.",
        |all, out| {
            quantiles(all.report.latency_ns.consumed_to_dispatched, out);
        },
    ),
    summary("consumed_to_handler_ns", "From the ingest agent to the worker's burst with the event.", |all, out| {
        quantiles(all.report.latency_ns.consumed_to_handler, out);
    }),
    summary(
        "rx_to_handler_ns",
        "From the place that `eventstream_rx_is` names to the worker's burst with the event.",
        |all, out| {
            quantiles(Some(all.report.latency_ns.rx_to_handler), out);
        },
    ),
    summary("send_to_handler_ns", "From the frame's sent time to the worker's burst with the event.", |all, out| {
        quantiles(all.report.latency_ns.send_to_handler, out);
    }),
    summary("log_sync_ns", "Duration of a sync of the event log.", |all, out| {
        quantiles(all.report.latency_ns.log_sync, out);
    }),
    gauge(
        "rx_is",
        &["from"],
        "Always 1; the label has where `eventstream_rx_to_handler_ns` begins: `xdp_program` or `consumed`.",
        |all, out| {
            out.add(&[all.report.latency_ns.rx_is.as_str()], 1);
        },
    ),
];

fn by_reason(reasons: impl Iterator<Item = &'static str>, counts: &ByReason, out: &mut Samples<'_>) {
    reasons.for_each(|reason| out.add(&[reason], counts.get(reason).copied().unwrap_or(0)));
}

fn malformed(counts: &ByReason, out: &mut Samples<'_>) {
    by_reason(MalformedReason::ALL.iter().map(|reason| reason.name()), counts, out);
}

fn of_inputs(all: &Readings<'_>, out: &mut Samples<'_>, value: fn(&InputFlow) -> u64) {
    all.report.ledger.inputs.iter().for_each(|input| out.add(&[&input.name], value(input)));
}

fn of_streams(all: &Readings<'_>, out: &mut Samples<'_>, value: fn(&InputStream) -> u64) {
    for input in &all.report.ledger.inputs {
        input.stream.iter().for_each(|stream| out.add(&[&input.name], value(stream)));
    }
}

fn of_datagrams(all: &Readings<'_>, out: &mut Samples<'_>, value: fn(&InputDatagrams) -> u64) {
    for input in &all.report.ledger.inputs {
        input.datagrams.iter().for_each(|datagrams| out.add(&[&input.name], value(datagrams)));
    }
}

fn of_sequences(all: &Readings<'_>, out: &mut Samples<'_>, value: fn(&InputSequence) -> u64) {
    for input in &all.report.ledger.inputs {
        input.sequence.iter().for_each(|sequence| out.add(&[&input.name], value(sequence)));
    }
}

fn quantiles(latency: Option<LatencySummary>, out: &mut Samples<'_>) {
    let Some(latency) = latency.filter(|latency| latency.count > 0) else { return };
    for (quantile, value) in [("0.5", latency.p50), ("0.99", latency.p99), ("0.999", latency.p999), ("1", latency.max)]
    {
        out.add(&[quantile], value);
    }
}
