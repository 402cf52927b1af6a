//! Tests for scenarios that are too rare to occur in random simulations.

use fastrand::Rng;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};

use super::{Claim, Node, NodeOptions};
use crate::Age;
use crate::format::{Checkpoint, Entry, Identity, Kind, Member, Members, Stamp, State, Tip};
use crate::log::{Log, LogOptions, Retention, create};
use crate::safeguard::{Safeguard, without};
use crate::simulator::{Profile, SimulatedDisk, TestRecords, records};
use eventstream_core::dedup::IdKey;

type TestNode = Node<TestRecords>;

fn options() -> NodeOptions {
    Profile::GENERAL.options(&mut Rng::with_seed(1))
}

fn members(voters: &[u64], learners: &[u64]) -> Members {
    let member = |id: &u64, votes| (*id, Member { votes, ..Member::default() });
    voters.iter().map(|id| member(id, true)).chain(learners.iter().map(|id| member(id, false))).collect()
}

fn made(id: u64, members: Members) -> SimulatedDisk {
    let disk = SimulatedDisk::default();
    let state = State { tip: Tip { index: 1, term: 1, ..Tip::default() }, members, ..State::default() };
    create(&mut disk.directory(), &Identity { cluster: 1, node: id, epoch: 1, directory: id }, &state).unwrap();
    disk
}

fn open(disk: &SimulatedDisk) -> TestNode {
    Node::open(&mut disk.directory(), TestRecords, records::ids_for(&options()), options()).unwrap()
}

#[test]
fn the_only_voter_sends_nothing_before_its_vote_is_durable() {
    let sends_early = || {
        let mut node = open(&made(1, members(&[1], &[2])));
        for time in 0..200 {
            node.tick(time).unwrap();
            let output = node.take_output();
            // The node is the leader by its own vote. The job that would persist the vote is never run.
            if node.leader() == Some(1) && output.job.is_some() {
                return !output.messages.is_empty() || node.is_leader();
            }
        }
        panic!("the sole voter never started an election");
    };
    assert!(!sends_early());
    assert!(without(Some(Safeguard::LeadFollowsVote), sends_early));
}

#[test]
fn the_only_voter_may_stop_once_its_writes_are_done() {
    let disk = made(1, members(&[1], &[2]));
    let mut node = open(&disk);
    let mut write_count = 0;
    for time in 0..200 {
        node.tick(time).unwrap();
        while let Some(job) = node.take_output().job {
            assert!(node.must_finish_leading());
            write_count += 1;
            node.job_done(job.number, job.perform(&mut disk.directory())).unwrap();
        }
    }
    assert!(write_count > 0 && node.is_leader() && !node.must_finish_leading());
}

#[test]
fn the_last_events_of_a_quiet_stream_expire_on_time() {
    const SECOND_NS: u64 = 1_000_000_000;
    let disk = made(1, members(&[1], &[]));
    let mut node = open(&disk);
    node.log_mut().set_retention(Retention { bytes: u64::MAX, age_ns: Some(100 * SECOND_NS) });
    for second in 0..400 {
        node.tick(second * SECOND_NS).unwrap();
        if second == 200 {
            node.propose(second * SECOND_NS, node.term(), super::Events::Plain(vec![0; 36], 1)).unwrap();
        }
        while let Some(job) = node.take_output().job {
            node.job_done(job.number, job.perform(&mut disk.directory())).unwrap();
        }
        let has_events = node.log().extents(&node.state().tip).iter().any(|one| one.first_offset < one.next_offset);
        assert_eq!(has_events, (200..=300).contains(&second) || has_events && second == 301, "second {second}");
    }
    assert_eq!(open(&disk).log().tip().next_offset, 1);
}

#[test]
fn startup_after_a_crash_has_all_ids_and_reads_only_the_last_entries() {
    const ENTRY_BYTES: usize = 64 << 10;
    let log = LogOptions {
        segment_bytes: 8 << 20,
        retention_bytes: u64::MAX,
        window_ns: 1 << 40,
        tail_bytes: 0,
        streams: None,
    };
    let options = NodeOptions { log, entry_bytes_max: 1 << 20, uncommitted_bytes: 1 << 20, ..options() };
    let disk = made(1, members(&[1], &[]));
    let work = |node: &mut TestNode| {
        while let Some(job) = node.take_output().job {
            node.job_done(job.number, job.perform(&mut disk.directory())).unwrap();
        }
    };
    // Also returns the number of bytes read.
    let start = || {
        let before = disk.read_bytes();
        let mut node =
            Node::open(&mut disk.directory(), TestRecords, records::ids_for(&options), options.clone()).unwrap();
        while !node.is_leader() {
            node.tick(0).unwrap();
            work(&mut node);
        }
        (node, disk.read_bytes() - before)
    };
    let mut node = start().0;
    // One closed segment, and 40% of another. Each entry has one event with an id and one without.
    let ids: Vec<_> = (0..180).map(|number| records::id(1, number)).collect();
    for id in &ids {
        let events = [records::encode(&[*id], 0), records::encode(&[records::id(records::NO_ID, 0)], ENTRY_BYTES)];
        assert!(matches!(node.claim(&IdKey::global(*id), Age::default()), Claim::New { .. }));
        node.propose(0, node.term(), super::Events::Plain(events.concat(), 2)).unwrap();
        work(&mut node);
    }
    // A checkpoint must not hide that the end of the log is lost.
    let (truncated, last) =
        (SimulatedDisk::copy_of(&disk.directory()), node.log().extents(&node.state().tip).pop().unwrap());
    truncated.directory().truncate(last.file, last.end / 2).unwrap();
    assert!(open(&truncated).log().is_catching_up());

    let restart = || {
        let (mut node, read_bytes) = start();
        assert_eq!(node.state().tip.next_offset, 360);
        assert!(ids.iter().all(|id| node.claim(&IdKey::global(*id), Age::default()) == Claim::Duplicate));
        read_bytes
    };
    assert!(restart() < 3 << 20);
    // A log without checkpoints, as an older release or a backup leaves it, is read once.
    let files = disk.directory().list().unwrap();
    files.iter().filter(|file| Checkpoint::is_file(file)).for_each(|file| disk.directory().remove(file).unwrap());
    assert!(restart() > ids.len() * ENTRY_BYTES);
    assert!(restart() < 3 << 20);
}

/// Returns an entry that removes the given member, or an empty entry if no member is given.
fn entry(index: u64, removed: Option<u64>) -> Entry {
    let mut entry = Entry::default();
    (entry.index, entry.term) = (index, 1);
    if let Some(node) = removed {
        let mut single = ConfChangeSingle::new();
        single.node_id = node;
        single.set_change_type(ConfChangeType::RemoveNode);
        let mut change = ConfChangeV2::new();
        change.mut_changes().push(single);
        entry.changes_members = true;
        entry.data = change.write_to_bytes().unwrap().into();
        entry.context = Stamp { kind: Kind::Members, events: 0, time_ns: 0 }.encode().into();
    }
    entry
}

/// Returns two deadlocked voters. The first has applied its own removal. The second has the removal entry but has not
/// recorded it as committed, so it still needs the first node's vote. The second node has a higher term but a shorter
/// log, so that vote is denied.
fn deadlocked() -> [TestNode; 2] {
    let node = |id, last: u64, commit, term| {
        let disk = made(id, members(&[1, 2], &[]));
        let mut log = Log::open(&mut disk.directory(), options().log, 1).unwrap().0;
        log.set_vote(term, 0);
        log.append((2..=last).map(|index| entry(index, (index == 3).then_some(1))).collect(), commit);
        log.take_job().unwrap().perform(&mut disk.directory()).unwrap();
        open(&disk)
    };
    [node(1, 5, 3, 1), node(2, 4, 1, 2)]
}

/// Runs both nodes with instantaneous disks and network. Returns whether the second becomes the leader.
fn comes_to_lead(mut nodes: [TestNode; 2]) -> bool {
    for time in 0..1000 {
        nodes.iter_mut().for_each(|node| node.tick(time).unwrap());
        for _ in 0..10 {
            for at in 0..2 {
                let output = nodes[at].take_output();
                if let Some(job) = output.job {
                    nodes[at].job_done(job.number, Ok(())).unwrap();
                }
                output.messages.into_iter().for_each(|message| nodes[1 - at].step(message).unwrap());
            }
        }
        if nodes[1].is_leader() {
            return true;
        }
    }
    false
}

#[test]
fn a_refused_candidate_learns_that_the_refusing_node_was_removed() {
    assert!(comes_to_lead(deadlocked()));
    assert!(!without(Some(Safeguard::RejectionsCarryCommit), || comes_to_lead(deadlocked())));
}
