//! Tests that the equations detect any count that is off by one.

use super::*;

fn balanced() -> Ledger {
    let datagrams = Datagrams {
        program_runs: 15,
        source_refused: 3,
        source_over_rate: 2,
        steered: 8,
        passed: 2,
        consumed: 7,
        parsed: 6,
        malformed: BTreeMap::from([("topic_nul", 1)]),
        kernel: KernelDrops { rx_dropped: 1, ..KernelDrops::default() },
        ..Datagrams::default()
    };
    let events = Events {
        accepted: 9,
        processed: Processed { realtime: 4, transactional: 2, batch: 1 },
        duplicate: 1,
        dead_lettered: BTreeMap::from([("link_full", 1)]),
        ..Events::default()
    };
    let stages = Stages {
        dispatcher_taken: 9,
        dispatched: Processed { realtime: 4, transactional: 3, batch: 1 },
        dispatcher_dead_lettered: 1,
        taken: Processed { realtime: 4, transactional: 3, batch: 1 },
        ..Stages::default()
    };
    let dlq = DeadLetters { received: 1, held: 1, ..DeadLetters::default() };
    let acks = Acks { asked: 5, sent: 4, undeliverable: 1, outstanding: 0 };
    let mut ledger = Ledger { datagrams, events, stages, dlq, acks, ..Ledger::default() };
    ledger.settle();
    ledger
}

#[test]
fn a_run_that_adds_up_is_balanced() {
    assert_eq!(balanced().imbalances, Vec::<String>::new());
    assert!(balanced().balanced);
}

#[test]
fn a_ledger_round_trips_through_json() {
    let mut ledger = balanced();
    ledger.subscriptions.dropped = ByReason::from([("slow", 3)]);
    let written = serde_json::to_value(&ledger).unwrap();
    assert_eq!(serde_json::from_value::<Ledger>(written).unwrap(), ledger);
    let newer = r#"{"events": {"lost": {"log_disk": 1, "stolen": 2, "melted": 3}, "novel": 4}}"#;
    let read: Ledger = serde_json::from_str(newer).unwrap();
    assert_eq!(read.events.lost, ByReason::from([("log_disk", 1), ("other", 5)]));
}

#[test]
fn any_count_that_is_off_by_one_is_detected() {
    let tampers: &[fn(&mut Ledger)] = &[
        |l| l.datagrams.program_runs += 1,
        |l| l.datagrams.steered += 1,
        |l| l.datagrams.source_refused += 1,
        |l| l.datagrams.source_over_rate -= 1,
        |l| l.datagrams.consumed -= 1,
        |l| l.datagrams.parsed += 1,
        |l| l.tcp_frames.found += 1,
        |l| l.tcp_frames.refused += 1,
        |l| l.events.accepted += 1,
        |l| l.events.processed.batch -= 1,
        |l| l.events.duplicate += 1,
        |l| l.stages.dispatcher_taken += 1,
        |l| l.stages.dispatched.realtime += 1,
        |l| l.stages.taken.transactional += 1,
        |l| l.stages.worker_queues.realtime += 1,
        |l| l.dlq.received -= 1,
        |l| l.dlq.held += 1,
        |l| l.subscriptions.dead_lettered += 1,
        |l| l.subscriptions.redelivered += 1,
        |l| l.acks.asked += 1,
        |l| (l.acks.asked, l.acks.outstanding) = (6, 1),
    ];
    for (index, tamper) in tampers.iter().enumerate() {
        let mut ledger = balanced();
        tamper(&mut ledger);
        ledger.settle();
        assert!(!ledger.balanced, "tamper {index}");
    }
}
