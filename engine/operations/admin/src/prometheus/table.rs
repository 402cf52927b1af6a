//! Defines every metric. The Prometheus output and the manual are generated from this table and from the descriptions
//! of the [counters](eventstream_metrics::Counter).
//!
//! The manual lists the names, labels and label values, so changing one needs an upgrade step. New
//! metrics use seconds and bytes.

use eventstream_core::runtime::State;
use eventstream_metrics::{
    ByReason, Counter, DeadLetterReason, InputFlow, Latencies, LatencySummary, LostReason, MalformedReason, Report,
};
use eventstream_steer::Verdict;

use super::{Readings, Samples};

/// The Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::AsRefStr)]
#[strum(serialize_all = "lowercase")]
pub enum Kind {
    Counter,
    Gauge,
    /// Quantiles since the engine started.
    Summary,
}

/// The source of a metric's values.
#[derive(Clone, Copy)]
pub enum Source {
    /// The counter of the same name.
    Plain,
    Value(fn(&Report) -> u64),
    Optional(fn(&Report) -> Option<u64>),
    PerInput(fn(&InputFlow) -> Option<u64>),
    Quantiles(fn(&Latencies) -> Option<LatencySummary>),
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

impl Metric {
    /// Returns the name used in `/metrics`, which has the suffix `_total` for counters.
    pub(crate) fn exported_name(&self) -> String {
        let is_counted = self.kind == Kind::Counter || matches!(self.source, Source::Plain);
        format!("eventstream_{}{}", self.name, if is_counted { "_total" } else { "" })
    }

    pub(super) const fn value(self, read: fn(&Report) -> u64) -> Self {
        Self { source: Source::Value(read), ..self }
    }

    /// Has no sample while `read` returns `None`.
    pub(super) const fn optional(self, read: fn(&Report) -> Option<u64>) -> Self {
        Self { source: Source::Optional(read), ..self }
    }

    /// Has a sample for each input that has the value.
    pub(super) const fn per_input(self, read: fn(&InputFlow) -> Option<u64>) -> Self {
        Self { labels: &["input"], source: Source::PerInput(read), ..self }
    }

    const fn quantiles(self, read: fn(&Latencies) -> Option<LatencySummary>) -> Self {
        Self { labels: &["quantile"], source: Source::Quantiles(read), ..self }
    }

    /// Has the samples that `add` adds.
    pub(super) const fn samples(
        self,
        labels: &'static [&'static str],
        add: fn(&Readings<'_>, &mut Samples<'_>),
    ) -> Self {
        Self { labels, source: Source::Read(add), ..self }
    }
}

/// Returns all metrics, in the order in which `/metrics` lists them.
pub fn all() -> impl Iterator<Item = Metric> {
    // The table for pktgen omits this counter while its value is unknown.
    let plain = Counter::plain().filter(|(counter, ..)| *counter != Counter::PKTGEN_MISSING);
    let plain = plain.map(|(counter, name, help)| {
        // Missing events can still arrive later, so this value can decrease.
        let kind = if counter == Counter::GAP_MISSING { Kind::Gauge } else { Kind::Counter };
        let source = match counter {
            // No agent sees these packets. The control thread adds them to the ledger.
            Counter::KERNEL_REDIRECT_FAILED => Source::Value(|report| report.ledger.datagrams.kernel.redirect_failed),
            _ => Source::Plain,
        };
        Metric { name, kind, labels: &[], help, source }
    });
    [
        METRICS,
        super::backlog::METRICS,
        super::bridges::METRICS,
        super::certificates::METRICS,
        super::copies::METRICS,
        super::decoding::METRICS,
        super::senders::METRICS,
        super::alerts::METRICS,
        super::nic::METRICS,
        super::restarts::METRICS,
        super::storage::METRICS,
        super::pktgen::METRICS,
    ]
    .into_iter()
    .flatten()
    .copied()
    .chain(plain)
}

pub(super) const fn counter(name: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: Kind::Counter, labels: &[], help, source: Source::Plain }
}

pub(super) const fn gauge(name: &'static str, help: &'static str) -> Metric {
    Metric { kind: Kind::Gauge, ..counter(name, help) }
}

pub(super) const fn summary(name: &'static str, help: &'static str) -> Metric {
    Metric { kind: Kind::Summary, ..counter(name, help) }
}

const METRICS: &[Metric] = &[
    gauge("build_info", "Always 1. The label contains the engine's version.")
        .samples(&["version"], |_, out| out.add(&[env!("CARGO_PKG_VERSION")], 1)),
    gauge("uptime_seconds", "Time since the engine started.")
        .samples(&[], |all, out| out.add(&[], format_args!("{:.3}", all.report.seconds))),
    gauge("state", "1 for the engine's current state, 0 for the other states.").samples(&["state"], |all, out| {
        for state in State::ALL {
            out.add(&[state.name()], u8::from(state.name() == all.report.state));
        }
    }),
    gauge("condition", "1 while the health condition is active, otherwise 0.").samples(&["condition"], |all, out| {
        let findings = eventstream_control::health::findings(all.report);
        for name in eventstream_control::health::condition_names() {
            out.add(&[name], u8::from(findings.iter().any(|finding| finding.condition == name)));
        }
    }),
    counter("state_transitions", "Number of state transitions.").value(|report| report.state_transitions),
    gauge(
        "queue_mode",
        "Always 1. The labels give the mode of each NIC queue. If no interface is configured, there is a single \
         queue on the interface `any`.",
    )
    .samples(&["interface", "queue", "mode"], |all, out| {
        for queue in &all.report.queues {
            out.add(&[&queue.iface, &queue.queue.to_string(), &queue.mode], 1);
        }
    }),
    gauge(
        "interface_up",
        "1 if the interface is up and has a carrier. Covers `xdp.interface` and the interfaces of multicast groups.",
    )
    .samples(&["interface"], |all, out| {
        for interface in &all.report.interfaces {
            out.add(&[&interface.name], u8::from(interface.state == "up"));
        }
    }),
    gauge("multicast_groups_unjoined", "Configured multicast groups that are not currently joined.")
        .value(|report| report.multicast_failures.len() as u64),
    counter("datagrams_program_runs", "Packets seen by the XDP program.")
        .value(|report| report.ledger.datagrams.program_runs),
    counter("datagrams_steered", "Packets that the XDP program steered into AF_XDP sockets.")
        .value(|report| report.ledger.datagrams.steered),
    counter("datagrams_refused", "Packets that the XDP program dropped while the engine was draining.")
        .value(|report| report.ledger.datagrams.refused),
    counter("datagrams_filtered", "Packets that the XDP program dropped because of a wrong UDP checksum.")
        .value(|report| report.ledger.datagrams.filtered),
    counter(
        "datagrams_source_refused",
        "Packets that the XDP program dropped because the source network is not allowed on the port.",
    )
    .value(|report| report.ledger.datagrams.source_refused),
    counter(
        "datagrams_source_over_rate",
        "Packets that the XDP program dropped because the sender exceeded `udp.rate_per_source`.",
    )
    .value(|report| report.ledger.datagrams.source_over_rate),
    counter("datagrams_passed", "Packets that the XDP program passed to the kernel.").samples(
        &["reason"],
        |all, out| {
            for verdict in Verdict::PASSED {
                let count = all.report.ledger.datagrams.passed_reasons.get(verdict.name());
                out.add(&[verdict.name()], count.copied().unwrap_or(0));
            }
        },
    ),
    counter("datagrams_malformed", "Datagrams rejected because they contained an invalid frame.")
        .samples(&["reason"], |all, out| malformed(&all.report.ledger.datagrams.malformed, out)),
    counter("tcp_frames_malformed", "Invalid TCP frames. An invalid frame closes the connection.")
        .samples(&["reason"], |all, out| malformed(&all.report.ledger.tcp_frames.malformed, out)),
    counter("events_dead_lettered", "Events that went to the dead letter queue instead of being processed.").samples(
        &["reason"],
        |all, out| {
            // Events that a consumer group dead-letters count as processed, and appear in `subscription_dead_lettered`
            // instead.
            let reasons = DeadLetterReason::ALL.iter().filter(|reason| **reason != DeadLetterReason::Consumer);
            by_reason(reasons.map(|reason| reason.name()), &all.report.ledger.events.dead_lettered, out);
        },
    ),
    counter("events_lost", "Accepted events that were neither processed nor stored as dead letters.")
        .samples(&["reason"], |all, out| {
            by_reason(LostReason::ALL.iter().map(|reason| reason.name()), &all.report.ledger.events.lost, out)
        }),
    counter("input_events", "Events accepted from an input.").per_input(|input| Some(input.events)),
    counter("input_lines_refused", "Lines that an input rejected as too long or incomplete.")
        .per_input(|input| Some(input.lines_refused)),
    counter("input_received_bytes", "Bytes read from the connections of a TCP input.")
        .per_input(|input| Some(input.stream?.received_bytes)),
    counter("input_refused_bytes", "Bytes in the messages and connections that a TCP input refused.")
        .per_input(|input| Some(input.stream?.refused_bytes)),
    counter("input_connections_refused", "Connections that a TCP input refused.")
        .per_input(|input| Some(input.stream?.connections_refused)),
    counter("input_connections_interrupted", "Connections to a TCP input that the sender did not close cleanly.")
        .per_input(|input| Some(input.stream?.connections_interrupted)),
    counter("input_datagrams", "Datagrams received for an input.").per_input(|input| Some(input.datagrams?.received)),
    counter("input_datagrams_malformed", "Invalid datagrams received for an input.")
        .per_input(|input| Some(input.datagrams?.malformed)),
    counter("input_sequence_gaps", "Gaps in the sequence numbers of an input's feed.")
        .per_input(|input| Some(input.sequence?.gaps)),
    counter("input_sequence_missing", "Sequence numbers that were not received on any of the feed's inputs.")
        .per_input(|input| Some(input.sequence?.missing)),
    counter("input_sequence_resets", "Number of sequence number resets in an input's feed.")
        .per_input(|input| Some(input.sequence?.resets)),
    counter("input_sequence_untracked", "Feed messages and gaps for which sequence tracking was not possible.")
        .per_input(|input| Some(input.sequence?.untracked)),
    gauge("events_in_flight", "Events that have been accepted but have not completed.")
        .value(|report| report.ledger.events.in_flight),
    gauge("acks_outstanding", "Acknowledgements that have been requested but not yet sent.")
        .value(|report| report.ledger.acks.outstanding),
    gauge("dead_letters_held", "Number of events currently in the dead letter queue.")
        .value(|report| report.ledger.dlq.held),
    gauge(
        "subscription_lag_events",
        "Records between the first unacknowledged record of a durable subscription or consumer group and the end \
         of its streams, including records that do not match its filter.",
    )
    .samples(&["kind", "name"], |all, out| {
        for name in &all.slow.names {
            name.lag.into_iter().for_each(|lag| out.add(&[name.kind.as_str(), &name.name], lag));
        }
    }),
    gauge(
        "subscription_unread_streams",
        "Streams that topics of a durable subscription or consumer group have moved to, but that it does not read.",
    )
    .samples(&["kind", "name"], |all, out| {
        all.slow.names.iter().for_each(|name| out.add(&[name.kind.as_str(), &name.name], name.unread_streams.len()))
    }),
    gauge("subscription_members", "Number of clients connected to a durable subscription or consumer group.")
        .samples(&["kind", "name"], |all, out| {
            all.slow.names.iter().for_each(|name| out.add(&[name.kind.as_str(), &name.name], name.members))
        }),
    gauge("data_disk_free_bytes", "Free space on the file system that holds `storage.directory`.")
        .samples(&[], |all, out| all.slow.disk.iter().for_each(|disk| out.add(&[], disk.f_bavail * disk.f_frsize))),
    gauge("data_disk_size_bytes", "Size of the file system that holds `storage.directory`.")
        .samples(&[], |all, out| all.slow.disk.iter().for_each(|disk| out.add(&[], disk.f_blocks * disk.f_frsize))),
    gauge("disk_troubles", "Number of components, such as the event log, that currently cannot write to disk.")
        .value(|report| report.disk_troubles.len() as u64),
    gauge("disk_full", "1 if a component cannot write because the disk is full, otherwise 0.")
        .value(|report| u64::from(report.disk_troubles.iter().any(|trouble| trouble.disk_full))),
    gauge("hung_threads", "Data threads that have made no progress for 5 s.")
        .value(|report| report.hung_threads.len() as u64),
    gauge("log_stalled", "1 if workers are blocked on an event log that makes no progress.")
        .value(|report| u64::from(report.is_log_stalled)),
    gauge("links_stalled", "Non-empty worker queues that have made no progress for `workers.stall_ms`.")
        .value(|report| report.stalled_links),
    gauge("cluster_leader", "Id of the cluster's leader, or 0 if this node has no known leader.")
        .optional(|report| Some(report.cluster.as_ref()?.leader.unwrap_or(0))),
    gauge(
        "cluster_unavailable",
        "1 if this node cannot serve the replicated stream for the given reason, otherwise 0.",
    )
    .samples(&["reason"], |all, out| {
        for trouble in all.report.cluster.iter().map(|cluster| cluster.trouble.as_ref()) {
            for reason in ["waiting", "failed", "stalled", "not_member", "no_leader", "corrupt"] {
                out.add(&[reason], u8::from(trouble.is_some_and(|trouble| trouble.reason == reason)));
            }
        }
    }),
    gauge(
        "cluster_certificate_expiry_timestamp_seconds",
        "Expiry time of the certificate in `cluster.tls`, in seconds since the UNIX epoch.",
    )
    .optional(|report| report.cluster.as_ref()?.certificate_expires_s),
    gauge("cluster_next_offset", "Offset of the next event in the replicated stream.")
        .optional(|report| Some(report.cluster.as_ref()?.next_offset)),
    gauge("cluster_member_connected", "1 if this node is connected to the member, otherwise 0.").samples(
        &["node"],
        |all, out| {
            let members = all.report.cluster.iter().flat_map(|cluster| &cluster.members);
            members.for_each(|member| out.add(&[&member.node.to_string()], u8::from(member.connected)));
        },
    ),
    gauge(
        "cluster_member_lag_entries",
        "Log entries that the member has not acknowledged. Reported only by the leader.",
    )
    .samples(&["node"], |all, out| {
        let members = all.report.cluster.iter().flat_map(|cluster| &cluster.members);
        let known = members.filter_map(|member| Some((member.node, member.lag?)));
        known.for_each(|(node, lag)| out.add(&[&node.to_string()], lag));
    }),
    gauge("queue_depth", "Number of events in the queue between two agents.")
        .samples(&["link"], |all, out| all.report.depths.iter().for_each(|(link, depth)| out.add(&[link], *depth))),
    gauge("frames", "Frame pool slots that are free, owned by the kernel, or in flight.").samples(
        &["pool", "where"],
        |all, out| {
            for pool in &all.report.frames.pools {
                for (place, slots) in [("free", pool.free), ("kernel", pool.kernel), ("in_flight", pool.in_flight)] {
                    out.add(&[&pool.owner, place], slots);
                }
            }
        },
    ),
    counter("dedup_ids_evicted_early", "Event ids evicted before the end of their deduplication window.")
        .optional(|report| Some(report.dedup?.evicted_early)),
    counter("dedup_events_unremembered", "Events whose id could not be stored in the deduplication table.")
        .optional(|report| Some(report.dedup?.unremembered)),
    gauge(
        "dedup_effective_window_ns",
        "Effective length of the deduplication window, measured when an id was last evicted.",
    )
    .optional(|report| Some(report.dedup?.effective_window_ns)),
    gauge("dedup_ids_occupied", "Number of ids currently in the deduplication table.")
        .optional(|report| Some(report.dedup?.occupied)),
    counter("runner_busy_ns", "Time that a data thread has spent working.").samples(&["runner"], |all, out| {
        all.report.runners.iter().for_each(|runner| out.add(&[&runner.name], runner.busy_ns))
    }),
    counter("runner_elapsed_ns", "Time since a data thread started.").samples(&["runner"], |all, out| {
        all.report.runners.iter().for_each(|runner| out.add(&[&runner.name], runner.elapsed_ns))
    }),
    gauge("busy_ns_per_event", "Total busy time of the data threads, divided by the number of accepted events.")
        .samples(&[], |all, out| out.add(&[], format_args!("{:.1}", all.report.busy_ns_per_event))),
    summary("rx_to_consumed_ns", "Latency from the XDP program to the ingest agent.")
        .quantiles(|latency| latency.rx_to_consumed),
    summary(
        "consumed_to_dispatched_ns",
        "Latency from the ingest agent until the dispatcher hands the event to a worker.",
    )
    .quantiles(|latency| latency.consumed_to_dispatched),
    summary(
        "consumed_to_handler_ns",
        "Latency from the ingest agent until a worker starts processing the event's batch.",
    )
    .quantiles(|latency| latency.consumed_to_handler),
    summary(
        "rx_to_handler_ns",
        "Latency from the point given by `eventstream_rx_is` until a worker starts processing the event's batch.",
    )
    .quantiles(|latency| Some(latency.rx_to_handler)),
    summary(
        "send_to_handler_ns",
        "Latency from the frame's send timestamp until a worker starts processing the event's batch.",
    )
    .quantiles(|latency| latency.send_to_handler),
    summary("log_sync_ns", "Time taken to sync the event log to disk.").quantiles(|latency| latency.log_sync),
    gauge(
        "rx_is",
        "Always 1. The label gives the starting point of `eventstream_rx_to_handler_ns`: `xdp_program` or \
         `consumed`.",
    )
    .samples(&["from"], |all, out| out.add(&[all.report.latency_ns.rx_is.as_ref()], 1)),
];

fn by_reason(reasons: impl Iterator<Item = &'static str>, counts: &ByReason, out: &mut Samples<'_>) {
    reasons.for_each(|reason| out.add(&[reason], counts.get(reason).copied().unwrap_or(0)));
}

fn malformed(counts: &ByReason, out: &mut Samples<'_>) {
    by_reason(MalformedReason::ALL.iter().map(|reason| reason.name()), counts, out);
}

pub(super) fn quantiles_ns(latency: Option<LatencySummary>) -> impl Iterator<Item = (&'static str, u64)> {
    let sampled = latency.into_iter().filter(|latency| latency.count > 0);
    sampled.flat_map(|span| [("0.5", span.p50), ("0.99", span.p99), ("0.999", span.p999), ("1", span.max)])
}
