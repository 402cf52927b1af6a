//! Runs seeded simulations, and checks that disabling each safeguard makes some seed fail.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use super::world::TICK;
use super::{Fault, Profile, Summary, run};
use crate::safeguard::{Safeguard, without};

const GENERAL: Profile = Profile::GENERAL;
/// A profile with membership changes and little traffic, so that event entries rarely record that a change has been
/// committed.
const SHRINKING: Profile = Profile {
    nodes: &[3],
    faults: &[(Fault::Resize, 2), (Fault::PowerCutEverywhere, 1)],
    send_interval: 200,
    ..GENERAL
};
/// Frequent elections combined with vote file corruption.
const VOTING: Profile = Profile {
    faults: &[(Fault::VoteFlips, 3), (Fault::Isolate, 1), (Fault::LinkFlaps, 1)],
    fault_interval: 15,
    downtime: 5,
    send_interval: 50,
    ..GENERAL
};
/// Leadership changes while events are being handled.
const HANDLING: Profile = Profile {
    nodes: &[3],
    faults: &[(Fault::Isolate, 2), (Fault::Pause, 2), (Fault::CutLink, 1)],
    handler_delay: 300 * TICK,
    window: 1000,
    ..GENERAL
};
/// Pauses that are too short for the leader to lose leadership.
const PAUSING: Profile =
    Profile { nodes: &[3], faults: &[(Fault::Pause, 1)], fault_interval: 20, send_interval: 3, window: 100, ..GENERAL };
/// Nodes are partitioned for longer than the deduplication window while feeds keep arriving.
const WAITING: Profile = Profile { faults: &[(Fault::IsolateLong, 1)], fault_interval: 300, window: 150, ..GENERAL };
/// Disks that lose entries while other nodes are behind or down.
const LOSING: Profile = Profile {
    nodes: &[3],
    faults: &[(Fault::TailIsLost, 2), (Fault::FileFlips, 1), (Fault::Isolate, 4), (Fault::Kill, 2)],
    fault_interval: 30,
    downtime: 30,
    ticks: 800,
    segment_bytes: &[10_000],
    ..GENERAL
};
/// Leaders are cut off while they replicate many small entries.
const SPLITTING: Profile =
    Profile { nodes: &[3], faults: &[(Fault::Isolate, 1)], send_interval: 3, losses: 100, ..GENERAL };
/// New nodes join over a lossy network.
const JOINING: Profile =
    Profile { faults: &[(Fault::Resize, 2), (Fault::DiskIsWiped, 1)], fault_interval: 100, losses: 100, ..GENERAL };

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

/// Returns the general profile, with names for every other seed.
const fn general(seed: u64) -> Profile {
    Profile { has_names: seed % 2 == 1, ..GENERAL }
}

/// Runs the number of simulations given by the `SEEDS` environment variable, or replays the seed in `SEED`.
#[test]
fn seeds() {
    if let Some(seed) = variable("SEED") {
        let summary = run(seed, &general(seed), true);
        println!("{summary:?}");
        summary.unwrap();
        return;
    }
    let (count, started, next) = (variable("SEEDS").unwrap_or(200), Instant::now(), AtomicU64::new(0));
    let work = || {
        let mut total = Summary::default();
        loop {
            let seed = next.fetch_add(1, Relaxed);
            if seed >= count {
                return total;
            }
            match run(seed, &general(seed), false) {
                Ok(summary) => total += summary,
                Err(error) => panic!(
                    "seed {seed} fails: {error}\nTo replay it: SEED={seed} cargo test -p eventstream-cluster --lib simulator::tests::seeds -- --nocapture"
                ),
            }
        }
    };
    let total = std::thread::scope(|scope| {
        let workers = [scope.spawn(work), scope.spawn(work)];
        workers.into_iter().map(|worker| worker.join().unwrap()).fold(Summary::default(), |mut total, part| {
            total += part;
            total
        })
    });
    println!("{count} clusters in {:.1} s: {total:?}", started.elapsed().as_secs_f64());
    assert!(count < 20 || (total.leases > count && total.name_changes > count), "the names were hardly exercised");
}

#[test]
fn long_outages_expire_events_without_duplicates() {
    let expired = |seed| run(seed, &WAITING, false).unwrap_or_else(|error| panic!("seed {seed}: {error}")).expired;
    assert!((0..20).map(expired).sum::<u64>() > 0);
}

#[test]
fn nodes_recover_from_corruption_and_lost_entries() {
    let mut total = super::Summary::default();
    for seed in 0..60 {
        total += run(seed, &LOSING, false).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    assert!(total.repairs > 0 && total.stream_repairs > 0 && total.fetches > 0, "{total:?}");
}

/// Failures must be reproducible, even though raft draws random numbers that the seed does not control.
#[test]
fn a_seed_gives_the_same_run_each_time() {
    for seed in 0..20 {
        assert_eq!(run(seed, &general(seed), false), run(seed, &general(seed), false), "seed {seed}");
    }
}

/// Number of seeds to try with a safeguard disabled before concluding that it has no effect.
const TRIED: u64 = 1000;

const TWICE: &str = "is logged again";
const DOUBLED: &str = "doubles an event without an id";
const STUCK: &str = "did not converge";
const FALSE_DATA_LOSS: &str = "reports data loss on an intact disk";

/// Finds a seed that fails in the expected way with the safeguard disabled, and passes with it enabled.
fn is_needed(safeguard: Safeguard, how: &str, profile: &Profile) {
    for seed in 0..TRIED {
        let Err(what) = without(Some(safeguard), || run(seed, profile, false)) else { continue };
        if !what.contains(how) {
            continue;
        }
        if let Err(error) = run(seed, profile, false) {
            panic!("seed {seed} fails with {safeguard:?} too: {error}");
        }
        println!("seed {seed} fails without {safeguard:?}: {what}");
        return;
    }
    panic!("none of {TRIED} runs without {safeguard:?} failed with `{how}`");
}

macro_rules! needed {
    ($($name:ident: $safeguard:ident, $how:expr, $profile:expr;)*) => {
        $(#[test]
        fn $name() {
            is_needed(Safeguard::$safeguard, $how, &$profile);
        })*
    };
}

needed! {
    acks_wait_for_a_majority_to_sync: AcksFollowSync, "not durable on a majority", GENERAL;
    a_new_leader_admits_nothing_before_its_first_entry_is_applied: AdmissionFollowsFirstEntry, TWICE, GENERAL;
    acks_use_index_and_term_instead_of_offset: AcksByTerm, "was acknowledged but is not committed", GENERAL;
    startup_applies_only_committed_entries: StartKnowsCommitted, "has applied", GENERAL;
    startup_rewrites_the_unsynced_tail: StartRewritesTail, FALSE_DATA_LOSS, GENERAL;
    truncated_entries_are_never_overwritten: CutBeginsSegment, FALSE_DATA_LOSS, GENERAL;
    startup_detects_a_lost_tail: LostTailIsNoticed, "has applied", LOSING;
    a_node_that_lost_entries_does_not_vote: LostTailForbidsVoting, "has applied", LOSING;
    corrupt_vote_does_not_cause_a_double_vote: BothVoteCopies, "votes for", VOTING;
    a_claim_of_an_old_term_is_not_proposed: ClaimsHaveTerms, TWICE, HANDLING;
    releasing_a_claim_forgets_no_committed_id: ClaimsApart, TWICE, HANDLING;
    claims_end_with_their_term: ClaimsEndWithTerm, STUCK, HANDLING;
    a_batch_of_duplicates_and_events_without_ids_has_a_term: BatchesHaveTerms, STUCK, GENERAL;
    a_backlog_is_not_logged_again: WaitingCounts, "after a wait", WAITING;
    resent_events_without_ids_are_logged_once: ReceiptsAreChecked, DOUBLED, GENERAL;
    a_resend_does_not_overtake_the_commit_of_its_original: ProposedReceiptsCount, DOUBLED, GENERAL;
    a_receipt_without_its_events_has_no_effect: ReceiptsNeedTheirEvents, "has a receipt but is not logged", SPLITTING;
    receipts_survive_restarts_and_snapshots: ReceiptsAreSaved, "is in state", GENERAL;
    checkpoints_restore_the_ids: CheckpointsHaveIds, TWICE, GENERAL;
    ids_expire_by_the_time_in_the_log: LogTime, TWICE, GENERAL;
    entries_are_dated_by_the_clock_and_not_by_the_last_tick: EntriesAreDated, TWICE, PAUSING;
    nothing_younger_than_the_window_is_deleted: WindowIsKept, TWICE, Profile { retention_bytes: 25_000, window: 2000, ..GENERAL };
    a_segment_may_end_with_uncommitted_entries: SegmentsEndUncommitted, STUCK, GENERAL;
    a_removed_leader_steps_down_at_once: RemovedLeaderStepsDown, "panic", GENERAL;
    removal_is_durable_before_the_node_shuts_down: ChangesAreConfirmed, STUCK, SHRINKING;
    startup_commit_index_is_within_the_log: StartWithinLog, "panic: hs.commit 0 is out of range", GENERAL;
    a_leader_whose_disk_hangs_hands_over: HangingLeaderHandsOver, STUCK, GENERAL;
    the_log_is_cut_only_behind_the_synced_streams: CutsFollowStreams, "gives up events", GENERAL;
    sent_snapshots_are_reported_to_raft: SnapshotsAreReported, STUCK, JOINING;
}
