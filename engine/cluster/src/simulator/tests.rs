//! Seeds that must pass, and mends without which some of them fail.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use super::world::TICK;
use super::{Fault, Profile, Summary, run};
use crate::mend::{Mend, without};

const GENERAL: Profile = Profile::GENERAL;
/// Few events, so that nothing else tells members that a change is committed.
const SHRINKING: Profile = Profile {
    nodes: &[3],
    faults: &[(Fault::Resize, 2), (Fault::PowerCutEverywhere, 1)],
    send_interval: 200,
    ..GENERAL
};
/// Elections while votes are damaged.
const VOTING: Profile = Profile {
    faults: &[(Fault::VoteFlips, 3), (Fault::Isolate, 1), (Fault::LinkFlaps, 1)],
    fault_interval: 15,
    downtime: 5,
    send_interval: 50,
    ..GENERAL
};
/// The lead changes while events are handled.
const HANDLING: Profile = Profile {
    nodes: &[3],
    faults: &[(Fault::Isolate, 2), (Fault::Pause, 2), (Fault::CutLink, 1)],
    handler_delay: 300 * TICK,
    window: 1000,
    ..GENERAL
};
/// Leaders that are paused for so short a time that they stay leaders.
const PAUSING: Profile =
    Profile { nodes: &[3], faults: &[(Fault::Pause, 1)], fault_interval: 20, send_interval: 3, window: 100, ..GENERAL };
/// Nodes that are cut off for longer than the window, while feeds keep arriving.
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
/// New nodes over a bad network.
const JOINING: Profile =
    Profile { faults: &[(Fault::Resize, 2), (Fault::DiskIsWiped, 1)], fault_interval: 100, losses: 100, ..GENERAL };

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

/// Runs as many clusters as the variable SEEDS says, or replays the one of the variable SEED.
#[test]
fn seeds() {
    if let Some(seed) = variable("SEED") {
        let summary = run(seed, &GENERAL, true);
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
            match run(seed, &GENERAL, false) {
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
}

#[test]
fn outages_longer_than_the_window_expire_events_and_double_none() {
    let expired = |seed| run(seed, &WAITING, false).unwrap_or_else(|error| panic!("seed {seed}: {error}")).expired;
    assert!((0..20).map(expired).sum::<u64>() > 0);
}

#[test]
fn nodes_recover_from_corruption_and_lost_entries() {
    let repairs = |seed| run(seed, &LOSING, false).unwrap_or_else(|error| panic!("seed {seed}: {error}")).repairs;
    assert!((0..60).map(repairs).sum::<u64>() > 0);
}

/// A failure that does not replay is hard to mend: raft itself draws numbers that no seed decides.
#[test]
fn a_seed_gives_the_same_run_each_time() {
    for seed in 0..20 {
        assert_eq!(run(seed, &GENERAL, false), run(seed, &GENERAL, false), "seed {seed}");
    }
}

/// Clusters without a mend that are tried before it is taken for useless.
const TRIED: u64 = 1000;

const TWICE: &str = "is logged again";
const STUCK: &str = "does not come to an end";
const DAMAGED: &str = "takes a whole disk for damaged";

/// Finds a seed that fails without the mend, in the way that is expected, and passes with it.
fn is_needed(mend: Mend, how: &str, profile: &Profile) {
    for seed in 0..TRIED {
        let Err(what) = without(Some(mend), || run(seed, profile, false)) else { continue };
        if !what.contains(how) {
            continue;
        }
        if let Err(error) = run(seed, profile, false) {
            panic!("seed {seed} fails with {mend:?} too: {error}");
        }
        println!("seed {seed} fails without {mend:?}: {what}");
        return;
    }
    panic!("none of {TRIED} clusters without {mend:?} ends with `{how}`");
}

macro_rules! needed {
    ($($name:ident: $mend:ident, $how:expr, $profile:expr;)*) => {
        $(#[test]
        fn $name() {
            is_needed(Mend::$mend, $how, &$profile);
        })*
    };
}

needed! {
    answers_follow_the_sync_of_a_majority: AnswersFollowSync, "not durable on a majority", GENERAL;
    a_new_leader_admits_nothing_before_its_first_entry_is_applied: AdmissionFollowsFirstEntry, TWICE, GENERAL;
    an_offset_does_not_tell_which_event_is_committed: AnswersByTerm, "was answered and is not committed", GENERAL;
    a_start_takes_no_uncommitted_entry_for_committed: StartKnowsCommitted, "has applied", GENERAL;
    a_start_writes_again_what_may_be_in_the_page_cache_only: StartWritesAgain, DAMAGED, GENERAL;
    nothing_is_written_over_a_cut_tail: CutBeginsSegment, DAMAGED, GENERAL;
    a_start_notices_a_lost_tail: LostTailIsNoticed, "has applied", LOSING;
    a_node_that_lost_entries_does_not_vote: LostTailForbidsVoting, "has applied", LOSING;
    a_damaged_vote_is_not_given_twice: BothVoteCopies, "votes for", VOTING;
    a_claim_of_an_old_term_is_not_proposed: ClaimsHaveTerms, TWICE, HANDLING;
    releasing_a_claim_forgets_no_committed_id: ClaimsApart, TWICE, HANDLING;
    claims_end_with_their_term: ClaimsEndWithTerm, STUCK, HANDLING;
    a_batch_of_duplicates_and_events_without_ids_has_a_term: BatchesHaveTerms, STUCK, GENERAL;
    a_backlog_is_not_logged_again: WaitingCounts, "after a wait", WAITING;
    ids_expire_by_the_time_in_the_log: LogTime, TWICE, GENERAL;
    entries_are_dated_by_the_clock_and_not_by_the_last_tick: EntriesAreDated, TWICE, PAUSING;
    nothing_younger_than_the_window_is_deleted: WindowIsKept, TWICE, Profile { retention_bytes: 25_000, window: 2000, ..GENERAL };
    a_full_table_shortens_the_promised_window: WindowIsHonest, TWICE, Profile { ids_max: 20, ..GENERAL };
    a_segment_may_end_with_uncommitted_entries: SegmentsEndUncommitted, STUCK, GENERAL;
    a_removed_leader_steps_down_at_once: RemovedLeaderStepsDown, "panic", GENERAL;
    a_change_of_members_is_known_on_disk_before_a_node_may_go: ChangesAreConfirmed, STUCK, SHRINKING;
    a_start_tells_raft_a_commit_index_within_the_log: StartWithinLog, "panic: hs.commit 0 is out of range", GENERAL;
    a_leader_whose_disk_hangs_hands_over: HangingLeaderHandsOver, STUCK, GENERAL;
    raft_hears_of_each_snapshot: SnapshotsAreReported, STUCK, JOINING;
}
