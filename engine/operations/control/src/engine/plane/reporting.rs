//! Builds the live report: the ledger and the other metrics that operators see.

use std::sync::atomic::Ordering;

use eventstream_ingest::inputs::InputEntry;
use eventstream_metrics::{Counter, ExporterReport, Latencies, Ledger, LookupTableReport, Rates, Report};
use eventstream_replication::NodeLink;
use eventstream_worker::WorkerSetup;

use super::{ControlPlane, ControlState, parts};

pub(super) fn ledger(plane: &ControlPlane, guarded: &mut ControlState) -> Ledger {
    // Read the event counters before the datagram counters, so that concurrent traffic cannot make outputs exceed
    // inputs.
    let mut ledger = plane.observers.ledger();
    guarded.pipeline.interface.count_in(&mut ledger);
    ledger.inputs = plane.services.inputs.known().iter().map(InputEntry::flow).collect();
    ledger.datagrams.socket_restart_dropped = guarded.restarts.dropped_count;
    guarded.restarts.earlier.iter().for_each(|earlier| ledger.add_earlier(&earlier.ledger));
    ledger.settle();
    ledger
}

pub(super) fn report(plane: &ControlPlane, guarded: &mut ControlState) -> Report {
    let report = check_health(plane, guarded);
    let exporters = ExporterReport::with_most_loss(&plane.services.decoding.exporters());
    let latency_ns = plane.observers.latencies();
    let latency_histogram = latency_ns.histogram(&plane.observers.spans);
    let socket_latency_histogram = Latencies::buckets(&plane.observers.socket_spans);
    let mut application = WorkerSetup::report(&plane.observers.handlers.workers);
    guarded.restarts.earlier.iter().for_each(|earlier| application.add_earlier(&earlier.application));
    Report { latency_ns, latency_histogram, socket_latency_histogram, exporters, application, ..report }
}

/// Returns every exporter with losses, because the one that is losing now may not be among those that have lost most.
fn exporter_losses(plane: &ControlPlane) -> Vec<ExporterReport> {
    let inputs = plane.services.decoding.exporter_losses();
    inputs.iter().flat_map(|(input, list)| list.iter().map(move |one| ExporterReport::new(input, one))).collect()
}

fn missing_broadcast_files(ControlState { config, pipeline, .. }: &ControlState) -> Vec<String> {
    let paths = config.broadcast.iter().filter(|_| !pipeline.runners.are_stopped()).map(|buffer| buffer.path());
    let missing =
        paths.filter(|path| !pipeline.background.broadcast_locks.iter().any(|lock| lock.is_readable_at(path)));
    missing.map(|path| path.display().to_string()).collect()
}

/// Detects and logs the health conditions. Returns the report without its costly parts, such as latencies.
pub(super) fn check_health(plane: &ControlPlane, guarded: &mut ControlState) -> Report {
    let ledger = ledger(plane, guarded);
    let (mut seconds, mut counters) =
        (guarded.pipeline.runners.started.elapsed().as_secs_f64(), plane.observers.counters());
    let mut bytes = plane.observers.sum(Counter::BYTES_RECEIVED);
    let pktgen = plane.observers.pktgen().collect();
    let missing = pktgen.as_ref().map(|pktgen| pktgen.missing_total).filter(|count| *count > 0);
    counters.extend(missing.map(|count| ("pktgen_missing".to_owned(), count)));
    if let Some(earlier) = &guarded.restarts.earlier {
        seconds += earlier.seconds;
        bytes += earlier.counters.get("bytes_received").unwrap_or(&0);
        earlier.counters.iter().for_each(|(name, count)| *counters.entry(name.clone()).or_default() += count);
    }
    let datagrams = ledger.datagrams.consumed + ledger.datagrams.socket_received;
    let runners = guarded.pipeline.runners.reports(ledger.events.accepted, plane.run.clock.now());
    let report = Report {
        run_id: plane.run.id.clone(),
        seconds,
        state: plane.run.reported_state().name().into(),
        state_seconds: guarded.states.entered_at.elapsed().as_secs_f64(),
        state_transitions: guarded.states.transitions,
        queues: guarded.pipeline.interface.queue_reports(&guarded.config),
        queues_below_require: super::readiness::queues_below_require(guarded),
        interfaces: guarded.pipeline.interface.links.reports(),
        is_link_resetting: guarded.pipeline.interface.links.is_resetting,
        xdp_not_running: guarded.pipeline.interface.devices_without_runs(),
        xdp_cut_packets: guarded.pipeline.interface.cut_packets(),
        nic_drops: guarded.pipeline.interface.nic_drops(guarded.restarts.earlier.as_ref()),
        down_parts: parts::down(plane, guarded),
        ignores_allow_anonymous: guarded.config.access.ignores_allow_anonymous(),
        local_only_ports: guarded.config.local_only_ports().into_iter().map(str::to_owned).collect(),
        certificates: parts::certificates(plane, guarded),
        multicast_failures: guarded.pipeline.inputs.groups.failures(),
        shared_ports: guarded.watches.shared_ports.rivals.clone(),
        busy_ns_per_event: runners.iter().map(|runner| runner.busy_ns_per_event).sum(),
        runners,
        napi_threads: plane.napi_reports.clone(),
        rates: Rates {
            datagrams_per_s: datagrams as f64 / seconds,
            events_per_s: ledger.events.accepted as f64 / seconds,
            bits_per_s: bytes as f64 * 8.0 / seconds,
        },
        memory: plane.observers.memory.clone(),
        frames: plane.observers.frames(),
        backlog: guarded.states.overload.report(plane.observers.backlog()),
        dedup: plane.observers.dedup(),
        hung_threads: plane.liveness.hung_threads(),
        unfinished_threads: guarded.pipeline.runners.unfinished.clone(),
        stalled_links: plane.observers.stalled_links(),
        disk_troubles: plane.observers.disk.list(),
        is_log_stalled: guarded.watches.log.is_stalled(),
        storage: plane.observers.maintenance.as_ref().map(|status| status.report()),
        cluster: plane.services.cluster.as_ref().map(NodeLink::report),
        counters,
        depths: plane.observers.depths(),
        capacities: plane.observers.capacities(),
        ingest: plane.observers.ingest(),
        workers: plane.observers.workers(),
        alerts: plane.services.decoding.alerts.report(),
        overflowing_summaries: plane.services.decoding.overflowing_summaries(),
        has_unsaved_templates: plane.services.decoding.has_unsaved_templates.load(Ordering::Relaxed),
        lookup_tables: LookupTableReport::all(&guarded.config),
        reverse_dns_error: guarded.config.resolver().and_then(|resolver| resolver.failure()),
        senders: guarded.pipeline.inputs.table().with_senders().map(|entry| entry.sender_counts()).collect(),
        sequence_losses: guarded.watches.feeds.recent_losses(),
        senders_save_error: guarded.pipeline.background.senders.as_ref().and_then(|file| file.saver.error.clone()),
        missing_broadcast_files: missing_broadcast_files(guarded),
        pktgen,
        traffic: guarded.watches.traffic.shown.clone(),
        restart: guarded.restarts.report.clone(),
        failed_takeovers: guarded.restarts.failed_takeovers,
        udp_buffer_bytes: plane.observers.udp_buffer_bytes,
        data_path_allocations: eventstream_core::memory::data_path_allocations(),
        ledger,
        ..Report::default()
    };
    guarded.watches.health.check(report, plane.services.subscriptions.as_ref(), || exporter_losses(plane))
}
