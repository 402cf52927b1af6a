use std::collections::{BTreeSet, HashSet};
use std::net::Ipv4Addr;

use eventstream_config::Config;
use eventstream_metrics::InputSequence;
use eventstream_storage::checked_line;
use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_64;

use super::gaps::{GRACE_NS, SWEEP_NS};
use super::*;

mod reuse;

const A: u64 = 1;
const B: u64 = 2;

/// A feed, together with a simulated deduplication table.
struct Receiver {
    feed: Feed,
    bytes: usize,
    ids: HashSet<u64>,
}

impl Receiver {
    fn new(bytes: usize, options: &str) -> Self {
        let text = format!("inputs: [{{udp_port: 1, format: datagram, topic: t, id: {{bytes: {bytes}, {options}}}}}]");
        let config = Config::parse(&text, "test").unwrap_or_else(|errors| panic!("{errors}"));
        Self { feed: Feed::new(&config.inputs[0], false).unwrap(), bytes, ids: HashSet::new() }
    }

    fn observe(&self, input: u64, sender: u32, number: u64, payload: &str) -> Option<u64> {
        self.observe_packet((input, sender), (number, 1), payload)
    }

    /// Returns the packet's id.
    fn observe_packet(
        &self,
        (input_key, sender): (u64, u32),
        (number, count): (u64, u64),
        payload: &str,
    ) -> Option<u64> {
        let (address, field) =
            (&Ipv4Addr::from(sender).to_ipv6_mapped().octets(), &number.to_be_bytes()[8 - self.bytes..]);
        let number = self.feed.parse(field)?;
        let message =
            Message { input_key, address, subject: &[], number, count, payload: payload.as_bytes(), is_text: false };
        Some(self.feed.observe(Some(&message))? ^ xxh3_64_with_seed(field, count))
    }

    /// Returns the missing ranges, and the losses of the paths A and B.
    fn losses(&self) -> (Vec<(u64, u64)>, [i64; 2]) {
        let review = self.feed.review(0, Stage::Ended);
        let lost =
            |input| review.path_losses.iter().filter(|loss| loss.input_key == input).map(|loss| loss.count).sum();
        (review.gaps.iter().map(|gap| (gap.first, gap.last)).collect(), [A, B].map(lost))
    }

    /// Sends sequence numbers over one path. Returns the number of messages that were not duplicates.
    fn send(&mut self, input: u64, payload: &str, numbers: impl IntoIterator<Item = u64>) -> usize {
        let ids: Vec<u64> =
            numbers.into_iter().map(|number| self.observe(input, 1, number, payload).unwrap()).collect();
        ids.into_iter().filter(|id| self.ids.insert(*id)).count()
    }

    /// Replaces the feed with one that continues it, as a takeover does.
    fn take_over(&mut self) {
        let next = Feed::with_rules(self.feed.rules);
        next.restore(&checked_line::decode(checked_line::encode(&self.feed.snapshot()).as_bytes()).unwrap());
        self.feed = next;
    }

    /// Returns the counts of gaps, missing messages and resets.
    fn finish(&self) -> [u64; 3] {
        let InputSequence { gaps, missing, resets, untracked } = self.feed.review(0, Stage::Ended).counts;
        assert_eq!(untracked, 0);
        [gaps, missing, resets]
    }
}

#[test]
fn a_gap_is_reported_once_after_the_grace_period_excluding_late_messages() {
    let mut receiver = Receiver::new(8, "");
    let first = u64::MAX - 100;
    receiver.send(A, "", [0, 1, 10, 11].map(|number| first + number));
    assert_eq!(receiver.feed.review(0, Stage::Running), Review::default());
    receiver.send(A, "", [first + 2]);
    receiver.send(B, "", [first + 5, first + 5]);
    assert_eq!(receiver.feed.review(GRACE_NS - 1, Stage::Running), Review::default());
    let review = receiver.feed.review(GRACE_NS, Stage::Running);
    assert_eq!((review.counts.gaps, review.counts.missing), (2, 6));
    let sender = Ipv4Addr::from(1).into();
    assert_eq!(
        review.gaps[0],
        Gap { first: first + 3, last: first + 4, missing: 2, sender, subject: None, topic: None }
    );
    assert_eq!(receiver.finish(), [0; 3]);
}

#[test]
fn messages_that_all_arrive_leave_no_gap_in_any_order() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..200 {
        let mut numbers = Vec::from_iter(0..40);
        random.shuffle(&mut numbers[2..]);
        let mut receiver = Receiver::new(8, "");
        assert_eq!(receiver.send(A, "", numbers.clone()), numbers.len());
        assert_eq!(receiver.losses(), (Vec::new(), [0; 2]), "{numbers:?}");
    }
}

#[test]
fn ids_that_are_not_sequential_report_nothing() {
    let mut receiver = Receiver::new(8, "");
    receiver.send(A, "", (0..1000_u64).map(|number| xxh3_64(&number.to_be_bytes())));
    receiver.send(A, "", (0..1000).map(|number| number * 30));
    receiver.send(A, "", (0..1000).map(u64::swap_bytes));
    assert_eq!(receiver.finish(), [0; 3]);
}

#[test]
fn numbers_are_read_in_their_format() {
    let mut little = Receiver::new(8, "sequence: little_endian");
    little.send(A, "", [254, 255, 258].map(u64::swap_bytes));
    assert_eq!(little.finish(), [1, 2, 0]);
    let decimal = Receiver::new(3, "sequence: decimal").feed;
    let message = |number| Message {
        input_key: A,
        address: &[0; 16],
        subject: &[],
        number,
        count: 1,
        payload: b"",
        is_text: false,
    };
    let observe = |field: &str| decimal.observe(decimal.parse(field.as_bytes()).map(message).as_ref()).is_some();
    let tracked = ["997", "998", "  1", "002", "abc"].map(observe);
    assert_eq!(tracked, [true, true, true, true, false]);
    let review = decimal.review(0, Stage::Ended);
    assert_eq!(review.counts, InputSequence { gaps: 1, missing: 2, resets: 0, untracked: 1 });
    assert_eq!((review.gaps[0].first, review.gaps[0].last), (999, 0));
}

#[test]
fn a_wrap_around_is_neither_a_gap_nor_a_reset_and_reuses_no_id() {
    let cases = [(1, 0), (2, 65_000), (4, u64::from(u32::MAX) - 500), (8, u64::MAX - 500)];
    for ((bytes, first), options) in cases.into_iter().flat_map(|case| [(case, "reset: true"), (case, "")]) {
        let mut receiver = Receiver::new(bytes, options);
        for round in 0..50 {
            let numbers = (0..20).map(|number| first.wrapping_add(20 * round + number));
            assert_eq!((receiver.send(A, "", numbers.clone()), receiver.send(B, "", numbers)), (20, 0));
        }
        assert_eq!(receiver.finish(), [0; 3], "{bytes} bytes");
    }
}

#[test]
fn a_reset_is_detected_after_sessions_of_any_length() {
    let sessions = [(1..3, "new"), (1..21, "new"), (1..101, "old"), (500..520, "old"), (1..5000, "old")];
    for (numbers, payload) in sessions.into_iter().chain([(3_000_000_000..3_000_000_010, "old")]) {
        let mut receiver = Receiver::new(4, "reset: true");
        receiver.send(A, "old", numbers.clone());
        assert_eq!(receiver.send(A, payload, 1..200), 199, "{numbers:?}");
        assert_eq!(receiver.finish(), [0, 0, 1], "{numbers:?}");
    }
}

#[test]
fn duplicates_and_late_messages_are_not_a_reset() {
    let mut receiver = Receiver::new(4, "reset: true");
    assert_eq!(receiver.send(A, "", [2, 1, 4, 1, 2, 4]), 3);
    assert_eq!(receiver.send(A, "", (5..1000).chain([3, 500]).chain(1000..5000)), 4996);
    assert_eq!(receiver.send(B, "another header", 1..5000), 0);
    assert_eq!(receiver.finish(), [0; 3]);
}

#[test]
fn a_path_that_missed_the_reset_joins_the_new_session() {
    for (stopped_at, resumed_at) in [(100, 3000), (4000, 3000), (2990, 3000)] {
        let mut receiver = Receiver::new(4, "reset: true");
        receiver.send(A, "old", 1..5000);
        receiver.send(B, "old", 1..stopped_at);
        receiver.send(A, "new", 1..resumed_at);
        // A path that resumes near where it stopped appears to be lagging, until it passes the end of the old session.
        let settled = if stopped_at == 2990 { 5100 } else { resumed_at };
        let mut both = |number| receiver.send(A, "new", [number]) + receiver.send(B, "new", [number]);
        assert!((resumed_at..6000).all(|number| both(number) == 1 || number < settled), "{stopped_at}");
        assert_eq!(receiver.finish(), [0, 0, 1]);
    }
}

#[test]
fn stray_messages_cause_no_gaps() {
    let mut receiver = Receiver::new(4, "reset: true");
    receiver.send(A, "old", (1..5000).filter(|number| *number != 4998));
    assert_eq!(receiver.send(A, "new", 1..3) + receiver.send(A, "old", [4998, 4999]), 3, "reordered around a reset");
    assert_eq!(receiver.send(A, "new", 3..6000), 5997);
    assert_eq!(receiver.finish(), [0, 0, 1]);
    for (stray, numbers) in [(1_000_000, 6000..9000), (7, 9000..12_000)] {
        assert_eq!(receiver.send(A, "stray", [stray]) + receiver.send(A, "new", numbers), 3001);
        assert_eq!(receiver.finish()[..2], [0, 0], "{stray}");
    }
}

#[test]
fn senders_beyond_the_table_are_untracked_until_idle_ones_are_evicted() {
    let receiver = Receiver::new(4, "scope: sender, reset: true");
    let ids: Vec<_> = (0..3 * SENDERS_MAX as u32).map(|sender| receiver.observe(A, sender, 1, "")).collect();
    let tracked: HashSet<_> = ids.iter().flatten().collect();
    assert!(ids[..SENDERS_MAX].iter().all(Option::is_some) && tracked.len() <= 2 * SENDERS_MAX);
    assert_eq!(receiver.feed.review(0, Stage::Running).counts.untracked.min(1), 1);
    assert_eq!(receiver.observe(A, 0, 1, ""), ids[0]);
    receiver.feed.review(SWEEP_NS, Stage::Running);
    assert_eq!(receiver.observe(A, 0, 1, ""), ids[0], "an active sender keeps its entry");
    assert!(receiver.observe(A, 1, 1, "").is_some_and(|id| !tracked.contains(&id)));
    assert!((20_000..21_000).all(|sender| receiver.observe(A, sender, 7, "").is_some()));
    assert_eq!(receiver.finish(), [0; 3]);
}

#[test]
fn a_full_queue_of_notes_reports_no_false_gaps() {
    let mut receiver = Receiver::new(4, "sequence: big_endian");
    let count = 3 * NOTES_MAX as u64 / 4;
    receiver.send(A, "", (0..=count).map(|number| 2 * number));
    receiver.send(B, "", (0..count).map(|number| 2 * number + 1));
    let counts = receiver.feed.review(0, Stage::Ended).counts;
    assert!(counts.missing == 0 && counts.untracked > 0, "{counts:?}");
}

#[test]
fn paths_on_different_threads_agree_on_ids_and_gaps() {
    const COUNT: u64 = 50_000;
    let receiver = Receiver::new(4, "reset: true");
    receiver.observe(A, 1, 0, "");
    let path = |input, period: u64| {
        let numbers = (1..=COUNT + 1).filter(|number| !number.is_multiple_of(period));
        numbers.map(|number| receiver.observe(input, 1, number, "").unwrap()).collect::<Vec<_>>()
    };
    let ids: HashSet<u64> = std::thread::scope(|scope| {
        let threads = [scope.spawn(|| path(A, 100)), scope.spawn(|| path(B, 250))];
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!((ids.len() as u64, receiver.finish()), (COUNT + 1 - COUNT / 500, [COUNT / 500, COUNT / 500, 0]));
}

#[test]
fn by_default_only_a_reset_after_consecutive_numbers_changes_the_ids() {
    let mut receiver = Receiver::new(4, "");
    let scattered = Vec::from_iter((0..5000_u64).map(|number| xxh3_64(&number.to_be_bytes()) >> 32));
    assert_eq!([A, B].map(|input| receiver.send(input, "", scattered.clone())), [5000, 0]);

    let mut receiver = Receiver::new(4, "");
    assert_eq!(receiver.send(A, "old", 1..2000), 1999);
    receiver.feed = Receiver::new(4, "").feed;
    assert_eq!(receiver.send(B, "old", 1..3000), 1000, "another node, or the run after a crash");
    assert_eq!([B, A].map(|input| receiver.send(input, "new", 1..3000)), [2999, 0]);
    assert_eq!(receiver.finish(), [0, 0, 1]);
}

#[test]
fn a_retransmission_is_no_reset_even_after_a_restart() {
    let mut receiver = Receiver::new(4, "");
    receiver.send(A, "", (1..100_000).filter(|number| !(500..510).contains(number)));
    assert_eq!(receiver.finish(), [1, 10, 0]);
    receiver.take_over();
    assert_eq!([A, B, A].map(|input| receiver.send(input, "", 500..510)), [10, 0, 0]);
    assert_eq!(receiver.send(A, "", 99_990..100_010), 10);
    assert_eq!(receiver.losses(), (Vec::new(), [0, 0]));
}

#[test]
fn each_line_has_its_own_loss_and_a_server_of_retransmissions_has_none() {
    let mut receiver = Receiver::new(4, "");
    let lost = [10, 11, 12, 40, 41, 42];
    receiver.send(A, "", (1..100).filter(|number| !lost.contains(number) && *number != 98).chain([98, 99]));
    receiver.send(B, "", (1..100).filter(|number| !lost.contains(number) && *number != 2 && *number != 70));
    lost[..5].iter().for_each(|number| _ = receiver.observe(A, 2, *number, ""));
    assert_eq!(receiver.losses(), (vec![(42, 42)], [6, 8]));
}

#[test]
fn packets_with_counts_and_heartbeats_show_exactly_their_lost_messages() {
    let receiver = Receiver::new(8, "count: {at: 8}");
    // B has its own packets. The last heartbeat reveals the loss at the end.
    let on_a = [(1, 0), (1, 30), (31, 30), (61, 0), (111, 30), (141, 1), (150, 0)];
    let on_b = [(1, 30), (31, 20), (51, 20), (101, 41)];
    for (input, packets) in [(A, &on_a[..]), (B, &on_b)] {
        packets.iter().for_each(|packet| _ = receiver.observe_packet((input, 1), *packet, "old"));
    }
    assert_eq!(receiver.losses(), (vec![(71, 100), (142, 149)], [58, 30]));
}

#[test]
fn an_open_gap_passes_to_the_next_run() {
    let [mut old, mut new] = [(); 2].map(|()| Receiver::new(4, ""));
    old.send(A, "", [1, 2, 6]);
    assert_eq!(old.feed.review(2 * GRACE_NS, Stage::HandedOver).gaps, []);
    new.feed.restore(&old.feed.snapshot());
    new.send(B, "", [4, 5, 6]);
    assert_eq!(new.losses().0, [(3, 3)]);
}

#[test]
fn a_late_or_resent_packet_is_no_reset_before_its_gap_is_reviewed() {
    let receiver = Receiver::new(8, "count: {at: 8}");
    let send = |input, packet| receiver.observe_packet((input, 1), packet, "").unwrap();
    let ids = Vec::from_iter((0..100).map(|index| send(B, (40 * index, 40))));
    assert!(
        (0..100).filter(|index| *index != 5).chain([5]).all(|index| send(A, (40 * index, 40)) == ids[index as usize])
    );
    send(A, (6000, 0));
    (100..150).for_each(|index| _ = send(A, (40 * index, 40)));
    assert_eq!(receiver.finish(), [0; 3]);
}

#[test]
fn a_sensor_that_reboots_again_or_with_the_same_first_readings_keeps_its_new_ones() {
    let mut receiver = Receiver::new(4, "");
    receiver.send(A, "cold", 1..50);
    assert_eq!(receiver.send(A, "cold", 1..20) + receiver.send(A, "warm", 20..22), 2);
    assert_eq!(receiver.send(A, "again", 20..22), 2);
}

#[test]
fn nodes_agree_on_the_ids_after_a_reset_even_if_one_has_missed_others() {
    let after = |position, seconds| generation(generation_at(position, seconds));
    let [first, second] = [0, 3600].map(|seconds| generation_at(0, 1_000_000 + seconds));
    assert_eq!(after(first, 1_003_600), generation(second));
    assert!(after(second, 1_003_601) != generation(second) && after(0, 40_960) != 0);
}

#[test]
fn ids_that_are_no_counter_keep_their_copies_and_report_no_loss() {
    let random = |index: u64| xxh3_64(&index.to_be_bytes());
    let snowflake = |index: u64| (1 << 60) + (((index / 5) * 977) << 22) + index % 5;
    let milliseconds = |index: u64| 1_700_000_000_000 + 100 * index - 99 * u64::from(index == 20);
    for make in [&random as &dyn Fn(u64) -> u64, &snowflake, &milliseconds] {
        let mut receiver = Receiver::new(8, "");
        let mut send = |input, index: u64| receiver.send(input, "", [make(index)]);
        let new_count: usize = (12..2000).map(|index| send(A, index) + send(B, index - 5) + send(A, index - 12)).sum();
        assert_eq!(new_count, 2000);
        assert!(receiver.finish()[0] <= 1);
    }
}

#[test]
fn old_messages_interrupt_a_session_without_doubling_or_missing_others() {
    for old in [7..8, 500..600] {
        let mut receiver = Receiver::new(4, "");
        receiver.send(A, "", 1..2000);
        receiver.send(B, "", 1..1800);
        receiver.send(A, "", old);
        assert_eq!(receiver.send(A, "", 2000..2200) + receiver.send(B, "", 1800..2200), 200);
        assert_eq!(receiver.send(A, "new", 1..1000), 999);
        assert_eq!(receiver.finish()[..2], [0, 0]);
    }
}

#[test]
fn a_reset_soon_after_a_wrap_around_is_detected() {
    let mut receiver = Receiver::new(2, "");
    receiver.send(A, "old", 65_000..66_036);
    assert_eq!(receiver.send(A, "new", 0..600), 600);
}

#[test]
fn senders_that_share_one_sequence_lose_nothing() {
    let receiver = Receiver::new(4, "");
    (0..900).for_each(|number| _ = receiver.observe(A, (number / 10 % 3) as u32, number, ""));
    assert_eq!(receiver.losses(), (Vec::new(), [0, 0]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Simulates two lossy paths across resets, with arbitrary skew within each session.
    #[test]
    fn two_paths_deliver_each_message_once_and_miss_only_what_both_lost(
        sessions in proptest::collection::vec(proptest::collection::vec((0..5_u8, 0..5_u8), 3..200), 1..4),
        turns in proptest::collection::vec((any::<bool>(), 1..40_usize), 1..50),
    ) {
        let mut receiver = Receiver::new(4, "reset: true");
        let (mut paths, mut delivered, mut missing) = ([Vec::new(), Vec::new()], BTreeSet::new(), 0);
        for (session, messages) in sessions.iter().enumerate() {
            for (number, (one, other)) in messages.iter().enumerate() {
                // Losses at the start or end of a session are undetectable.
                let is_end = number == 0 || number == messages.len() - 1;
                for (path, _) in paths.iter_mut().zip([one, other]).filter(|(_, luck)| is_end || **luck > 0) {
                    path.push((session, number as u64));
                    delivered.insert((session, number as u64));
                }
                missing += u64::from(!is_end && (*one, *other) == (0, 0));
            }
        }
        let (mut next, mut current, mut firsts) = ([0, 0], [0, 0], Vec::new());
        for (is_b, count) in turns.into_iter().chain([(false, 600), (true, 600)].repeat(3)) {
            let path = usize::from(is_b);
            for &(session, number) in paths[path][next[path]..].iter().take(count) {
                // A path leads by at most one reset, and not before the other has appeared.
                if session > current[1 - path] + 1 || (session > 0 && next[1 - path] == 0) {
                    break;
                }
                (next[path], current[path]) = (next[path] + 1, session);
                if receiver.send([A, B][path], &session.to_string(), [number]) == 1 {
                    firsts.push((session, number));
                }
            }
        }
        firsts.sort_unstable();
        prop_assert_eq!(firsts, Vec::from_iter(delivered));
        prop_assert_eq!(&receiver.finish()[1..], [missing, sessions.len() as u64 - 1]);
    }
}
