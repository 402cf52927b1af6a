use eventstream_metrics::{
    BridgeReport, ClusterMember, ClusterReport, ClusterTrouble, DiskTrouble, IngestReport, QueueReport, RestartReport,
    RunnerReport, TrafficShare,
};
use eventstream_storage::log::Position;
use eventstream_subscribe::{Listed, NameKind};

use super::bridges::BridgeWatch;
use super::overview::{Overview, Watcher};
use super::*;

/// A simulated engine run that produces a series of reports.
struct Run {
    watcher: Watcher,
    report: Report,
    names: Vec<Listed>,
}

impl Run {
    fn new() -> Self {
        let mut report = Report { run_id: "one".into(), state: "running".into(), ..Report::default() };
        report.capacities = [("dispatcher-0 -> batch-0".to_owned(), 1000)].into();
        report.depths = [("dispatcher-0 -> batch-0".to_owned(), 10)].into();
        Self { watcher: Watcher::default(), report, names: Vec::new() }
    }

    /// Advances time by `seconds`, applies `change` to the report, and returns the overview.
    fn after(&mut self, seconds: f64, change: impl FnOnce(&mut Report)) -> Overview {
        self.report.seconds += seconds;
        change(&mut self.report);
        self.watcher.look(&self.report, self.names.clone())
    }

    fn titles(overview: &Overview) -> Vec<&str> {
        overview.findings.iter().map(|finding| finding.title.as_str()).collect()
    }
}

#[test]
fn rates_cover_the_interval_since_the_last_report() {
    let mut run = Run::new();
    run.after(10.0, |report| report.ledger.events.accepted = 1_000_000);
    let overview = run.after(2.0, |report| report.ledger.events.accepted += 500);
    assert_eq!((overview.stages[1].name, overview.stages[1].per_s), ("accepted", 250.0));
    assert!(overview.findings.is_empty(), "{:?}", overview.findings);
    // Counters start from zero after a restart.
    let overview = run.after(-11.0, |report| {
        report.run_id = "two".into();
        report.ledger.events.accepted = 30;
    });
    assert_eq!(overview.stages[1].per_s, 30.0);
}

#[test]
fn a_shortened_deduplication_window_is_reported_while_ids_are_evicted_early() {
    let mut run = Run::new();
    let mut evict = |evicted_early| {
        let table = eventstream_metrics::DedupLevels { evicted_early, ..Default::default() };
        Run::titles(&run.after(1.0, |report| report.dedup = Some(table))).concat()
    };
    assert_eq!([0, 0, 5, 5].map(&mut evict), ["", "", "The deduplication table is too small for its window", ""]);
}

#[test]
fn missed_live_events_are_reported_while_they_last() {
    let mut run = Run::new();
    run.after(1.0, |_| {});
    let overview = run.after(1.0, |report| _ = report.ledger.subscriptions.dropped.insert("filter_time", 5));
    assert_eq!(Run::titles(&overview), ["Subscription filters are out of time"]);
    let overview = run.after(1.0, |report| report.ledger.subscriptions.overflowed = 5);
    assert_eq!(Run::titles(&overview), ["The thread that serves subscribers is overloaded"]);
}

#[test]
fn a_full_queue_is_blamed_on_the_handler_unless_the_disk_failed() {
    let mut run = Run::new();
    run.after(1.0, |_| {});
    let overview = run.after(1.0, |report| {
        report.depths.insert("dispatcher-0 -> batch-0".into(), 980);
        report.ledger.events.dead_lettered.insert("link_full", 4000);
    });
    assert_eq!(Run::titles(&overview), ["A handler is too slow"]);
    assert_eq!(
        overview.findings[0].detail,
        "The queue to batch-0 is 98 % full. 4000 events/s are being dead-lettered."
    );
    let overview = run.after(1.0, |report| report.is_log_stalled = true);
    assert_eq!(Run::titles(&overview), ["The event log is stalled"]);
    let overview = run.after(1.0, |report| {
        let (what, error) = ("event log default".into(), "No space left on device (os error 28)".into());
        report.disk_troubles.push(DiskTrouble { what, disk_full: true, error });
    });
    assert_eq!(Run::titles(&overview), ["The disk is full", "The event log is stalled"]);
}

#[test]
fn corruption_and_compression_problems_are_reported() {
    let titles = |storage| Run::titles(&Run::new().after(1.0, |report| report.storage = Some(storage))).join(", ");
    let behind = eventstream_metrics::StorageReport { compression_backlog_segments: 9, ..Default::default() };
    assert_eq!(titles(Default::default()), "");
    assert_eq!(titles(behind.clone()), "Compression is behind");
    let (compression_error, corruption) = (Some("no space".into()), vec!["stream default".into()]);
    let failing = eventstream_metrics::StorageReport { compression_error, corruption, ..behind };
    assert_eq!(titles(failing), "The event log is corrupt, Compression is failing");
    let blocked = eventstream_metrics::StorageReport { retention_problems: vec!["links".into()], ..Default::default() };
    assert_eq!(titles(blocked), "Retention is blocked");
}

#[test]
fn unreachable_nodes_are_reported() {
    let member = |node, connected| ClusterMember { node, connected, address: "b:1".into(), ..ClusterMember::default() };
    let cluster = |leader: Option<u64>| ClusterReport {
        trouble: leader
            .is_none()
            .then(|| ClusterTrouble { reason: "no_leader".into(), message: "node 2 is down".into() }),
        role: "follower".into(),
        leader,
        members: vec![member(1, true), member(2, false)],
        ..ClusterReport::default()
    };
    let mut run = Run::new();
    assert_eq!(
        Run::titles(&run.after(1.0, |report| report.cluster = Some(cluster(Some(1))))),
        ["Node 2 is unreachable"]
    );
    let overview = run.after(1.0, |report| report.cluster = Some(cluster(None)));
    assert_eq!(Run::titles(&overview), ["The cluster has no leader", "Node 2 is unreachable"]);
    assert!(overview.findings[0].detail.ends_with("because node 2 is down."));
    let expired = ClusterReport { certificate_expires_s: Some(1), ..ClusterReport::default() };
    assert_eq!(
        Run::titles(&run.after(1.0, |report| report.cluster = Some(expired))),
        ["The cluster certificate has expired"]
    );
}

#[test]
fn a_queue_with_most_of_the_traffic_is_reported_as_hot() {
    let mut run = Run::new();
    let grow = |report: &mut Report, counts: [u64; 4]| {
        report.ingest.resize(4, IngestReport::default());
        for (queue, (agent, count)) in report.ingest.iter_mut().zip(counts).enumerate() {
            agent.agent = format!("xdp-{queue}");
            agent.datagrams += count;
        }
        let queue = |queue| QueueReport {
            iface: "eth0".into(),
            queue,
            agent: format!("xdp-{queue}"),
            mode: "xdp-native-zerocopy".into(),
            reason: String::new(),
        };
        report.queues = (0..4).map(queue).collect();
        let agents = vec!["xdp-2".to_owned()];
        let busy_ns = report.seconds as u64 * 1_000_000_000;
        report.runners = vec![RunnerReport { agents, busy_ns, elapsed_ns: busy_ns, ..RunnerReport::default() }];
    };
    let even = run.after(1.0, |report| grow(report, [9000, 8000, 9500, 9000]));
    assert!(even.findings.is_empty(), "{:?}", even.findings);
    let hot = run.after(1.0, |report| grow(report, [100, 100, 90_000, 100]));
    assert_eq!(Run::titles(&hot), ["One NIC queue is hot: eth0:2"]);
    assert!(hot.findings[0].detail.contains("100 % busy"), "{:?}", hot.findings);
    let idle = run.after(1.0, |report| grow(report, [90_000, 0, 0, 0]));
    assert!(idle.findings.is_empty(), "this queue's thread is not busy: {:?}", idle.findings);
    let slight = run.after(1.0, |report| grow(report, [0, 0, 900, 0]));
    assert!(slight.findings.is_empty(), "{:?}", slight.findings);
}

#[test]
fn a_dominant_sender_is_reported_as_a_flood() {
    let mut run = Run::new();
    let share = |name: &str, events_per_s| TrafficShare { name: name.into(), events_per_s };
    let traffic = |senders: Vec<TrafficShare>| eventstream_metrics::Traffic {
        events_per_s: senders.iter().map(|sender| sender.events_per_s).sum(),
        sender_count: senders.len() as u64,
        senders,
        ..eventstream_metrics::Traffic::default()
    };
    let flood = traffic(vec![share("10.0.0.9", 90_000.0), share("10.0.0.1", 100.0), share("10.0.0.2", 100.0)]);
    let overview = run.after(1.0, |report| report.traffic = flood);
    assert_eq!(Run::titles(&overview), ["One sender is flooding the engine: 10.0.0.9"]);
    let alone = traffic(vec![share("10.0.0.9", 90_000.0)]);
    assert!(run.after(1.0, |report| report.traffic = alone).findings.is_empty(), "a single sender is not a flood");
}

#[test]
fn a_consumer_that_acknowledges_nothing_is_reported_as_stalled() {
    let mut run = Run::new();
    let position = Position { epoch: 1, offset: 7 };
    run.names = vec![Listed {
        kind: NameKind::Group,
        name: "billing".into(),
        owner: None,
        filter: "#".into(),
        payload_filter: None,
        classes: Vec::new(),
        stream: "default".into(),
        by_topic: false,
        position,
        lag: Some(300),
        members: 2,
        in_flight: 50,
        delayed: 0,
        responded_at: 0,
        late_members: 0,
        hold_ms: 0,
        unread_streams: Vec::new(),
        unseen_fields: Vec::new(),
        bridges: Vec::new(),
        offsets: Default::default(),
        is_of_bridge: false,
        has_rival: false,
        excluded: (0, 0),
    }];
    assert!(run.after(1.0, |_| {}).findings.is_empty());
    assert!(run.after(4.0, |_| {}).findings.is_empty(), "the consumer may just be slow");
    assert_eq!(Run::titles(&run.after(2.0, |_| {})), ["A consumer is stalled: group billing"]);
    run.names[0].position.offset += 1;
    assert!(run.after(1.0, |_| {}).findings.is_empty(), "the consumer made progress");
    for lag in [0, 300] {
        (run.names[0].lag, run.names[0].in_flight) = (Some(lag), 0);
        run.after(60.0, |_| {});
        (run.names[0].lag, run.names[0].in_flight) = (Some(300), 50);
        assert!(run.after(60.0, |_| {}).findings.is_empty(), "the time before a delivery does not count");
    }
    run.names[0].delayed = 1;
    for responded_at in 1..=3 {
        run.names[0].responded_at = responded_at;
        assert!(run.after(6.0, |_| {}).findings.is_empty(), "the position waits for a retry");
    }
    run.names[0].hold_ms = 60_000;
    assert!(run.after(64.0, |_| {}).findings.is_empty(), "the consumer holds its events");
    assert_eq!(Run::titles(&run.after(2.0, |_| {})), ["A consumer is stalled: group billing"]);
    run.names[0].position.offset += 1;
    run.names[0].late_members = 1;
    assert_eq!(Run::titles(&run.after(1.0, |_| {})), ["A consumer is stalled: group billing"]);
    (run.names[0].lag, run.names[0].in_flight) = (Some(0), 0);
    assert_eq!(
        Run::titles(&run.after(1.0, |_| {})),
        ["A consumer is stalled: group billing"],
        "all events were dead-lettered"
    );
    run.names[0].lag = Some(300);
    let mut with_bridge = |group: &str, state: &str| {
        let mut bridge = BridgeReport::default();
        bridge.state = state.into();
        let groups = [Listed { name: group.into(), bridges: vec![bridge], ..run.names[0].clone() }];
        let overview = run.after(1.0, |report| report.bridges = BridgeWatch::default().states(report, &groups));
        let has = |start: &str| Run::titles(&overview).iter().any(|title| title.starts_with(start));
        [has("A consumer is stalled"), has("A bridge is not delivering")]
    };
    assert_eq!(with_bridge("billing", "running"), [true, false]);
    assert_eq!(with_bridge("other", "failing"), [true, true]);
    assert_eq!(with_bridge("billing", "failing"), [false, true]);
    assert_eq!(with_bridge("billing", "running"), [false, false], "its acks may still be on their way");
    assert_eq!(Run::titles(&run.after(60.0, |_| {})), ["A consumer is stalled: group billing"]);
    run.report.bridges.clear();
    (run.names[0].members, run.names[0].late_members) = (0, 0);
    assert_eq!(Run::titles(&run.after(1.0, |_| {})), ["No consumer is connected: group billing"]);
    run.names[0].unread_streams.push("orders".into());
    assert_eq!(Run::titles(&run.after(1.0, |_| {})), ["A consumer misses moved topics: group billing"]);
}

#[test]
fn datagrams_refused_while_paused_are_not_losses() {
    let mut run = Run::new();
    run.after(1.0, |_| {});
    let paused = run.after(1.0, |report| {
        report.state = "paused".into();
        (report.ledger.datagrams.socket_dropped, report.ledger.datagrams.socket_refused) = (500, 500);
    });
    assert_eq!(Run::titles(&paused), ["The engine is paused"]);
    let full = run.after(1.0, |report| {
        report.state = "running".into();
        report.ledger.datagrams.socket_dropped += 20;
    });
    assert_eq!(Run::titles(&full), ["Datagrams are being lost before the engine reads them"]);
}

#[test]
fn a_finding_about_drops_names_the_setting_that_helps() {
    for (busy_percent, datagram_counts, expected) in [
        (10, &[900][..], "Raise udp.receive_buffer_bytes"),
        (99, &[900], "idle cores, raise udp.sockets"),
        (99, &[900, 800], "idle cores, raise udp.sockets"),
        (99, &[900, 10], "udp.spread: port"),
    ] {
        let mut run = Run::new();
        run.report.runners = vec![RunnerReport { agents: vec!["udp-0".into()], ..RunnerReport::default() }];
        run.after(1.0, |_| {});
        let overview = run.after(1.0, |report| {
            let agent =
                |(index, &datagrams)| IngestReport { agent: format!("udp-{index}"), datagrams, ..Default::default() };
            report.ingest = datagram_counts.iter().enumerate().map(agent).collect();
            report.ingest[0].dropped = 20;
            report.ledger.datagrams.socket_dropped = 20;
            report.runners[0].elapsed_ns = 1_000_000_000;
            report.runners[0].busy_ns = busy_percent * 10_000_000;
        });
        assert!(overview.findings[0].remedy.contains(expected), "{:?}", overview.findings);
    }
}

#[test]
fn refused_and_malformed_frames_are_reported_separately() {
    let mut run = Run::new();
    run.after(1.0, |_| {});
    let refused = run.after(1.0, |report| report.ledger.tcp_frames.refused = 7);
    assert_eq!(Run::titles(&refused), ["Clients are publishing without permission"]);
    let malformed = run.after(1.0, |report| report.ledger.datagrams.malformed = [("topic_utf8", 3)].into());
    assert_eq!(Run::titles(&malformed), ["Malformed data is arriving"]);
}

#[test]
fn refused_sources_are_not_overload_losses() {
    let mut run = Run::new();
    run.after(1.0, |_| {});
    let refused = run.after(1.0, |report| {
        (report.ledger.datagrams.source_refused, report.ledger.datagrams.socket_source_refused) = (500, 20);
    });
    assert_eq!(Run::titles(&refused), ["Datagrams are arriving from networks that are not allowed"]);
    assert!(refused.findings[0].detail.starts_with("520 datagrams/s"), "{:?}", refused.findings);
    let fast = run.after(1.0, |report| report.ledger.datagrams.source_over_rate = 7);
    assert_eq!(Run::titles(&fast), ["Senders are exceeding udp.rate_per_source"]);
}

#[test]
fn decoders_report_their_rates_and_current_losses() {
    use eventstream_metrics::{ExporterReport, InputFlow, InputRecords};
    fn records(report: &mut Report) -> &mut InputRecords {
        report.ledger.inputs[0].records.get_or_insert_default()
    }
    let mut run = Run::new();
    run.report.ledger.inputs = vec![InputFlow { name: "a".into(), ..InputFlow::default() }];
    run.after(1.0, |report| records(report).filtered = 10);
    let overview = run.after(2.0, |report| {
        (records(report).filtered, records(report).waiting_for_template, records(report).dead_lettered) = (50, 1, 2);
        records(report).undecodable.insert("truncated".into(), 4);
        records(report).refused.insert("templates".into(), 1);
        report.ledger.events.dead_lettered.insert("rejected", 2);
        report.exporters = [0, 6].map(|lost| ExporterReport { domain: lost as u32, lost, ..Default::default() }).into();
    });
    assert_eq!((overview.decoders[0].filtered_per_s, overview.decoders[0].undecodable), (20.0, 4));
    assert_eq!(Vec::from_iter(overview.exporter_losses.iter().map(|exporter| exporter.lost_per_s)), [3.0]);
    let expected = [
        "Input a has reached a limit: templates",
        "Flows are being lost before they reach the decoder",
        "Input a cannot decode some messages",
        "Input a has flows without a template or sampling rate",
    ];
    assert_eq!(Run::titles(&overview), expected);
    let overview = run.after(1.0, |report| {
        records(report).waiting_for_template = 0;
        report.ledger.events.dead_lettered.insert("rejected", 3);
    });
    assert_eq!(Run::titles(&overview), ["The handler is failing"]);
}

#[test]
fn the_monitor_measures_rates_over_its_own_interval() {
    let mut monitor = Monitor::default();
    let mut is_found = |seconds, refused| {
        let mut report = Report { seconds, ..Report::default() };
        report.ledger.tcp_frames.refused = refused;
        !monitor.check(report, None, Vec::new).findings.unwrap().is_empty()
    };
    assert!(!is_found(10.0, 7), "an earlier run counted these");
    assert!(!is_found(10.5, 8) && is_found(11.0, 8));
    assert!(is_found(11.5, 8), "a second viewer sees the same finding");
    assert!(!is_found(12.0, 8));
}

#[test]
fn viewers_show_a_condition_that_only_a_newer_engine_knows() {
    let report = r#"{"findings": [{"condition": "new_one", "severity": "notice", "title": "New\u001b", "more": 1}]}"#;
    let report: Report = serde_json::from_str(report).unwrap();
    assert_eq!(Run::titles(&Watcher::default().look(&report, Vec::new())), ["New\x1b"]);
}

#[test]
fn reset_queues_are_reported_beside_other_restart_losses_for_a_while() {
    let restart = RestartReport { reset_queues: 2, previous_run_lost_events: 1, ..RestartReport::default() };
    let mut run = Run::new();
    let overview = run.after(1.0, |report| report.restart = Some(restart));
    assert_eq!(Run::titles(&overview), ["The last restart lost data", "The last restart may have lost packets"]);
    assert!(overview.findings.iter().all(|finding| finding.unready_reason.is_none()));
    assert_eq!(run.after(900.0, |_| {}).findings, []);
}
