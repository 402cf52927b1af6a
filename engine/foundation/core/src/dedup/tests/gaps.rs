//! Tests gap tracking and reboots.

use std::ops::Range;

use super::*;

fn tracking() -> DedupConfig {
    DedupConfig { producers: u64::MAX, ..config() }
}

fn arrival<'a>(producer: u64, number: u64, topic: &'a str, payload: &'a str) -> Arrival<'a> {
    let key = key(producer, number, topic);
    Arrival {
        key,
        topic: topic.as_bytes(),
        payload: Some(payload.as_bytes()),
        may_be_reboot: true,
        sender: [0; 16],
        is_replicated: false,
    }
}

fn follow_all<'a>(table: &IdTable, arrivals: impl IntoIterator<Item = Arrival<'a>>, now_ns: u64) -> u64 {
    let arrivals = Vec::from_iter(arrivals);
    table.follow_each(&Vec::from_iter(arrivals.iter().map(|arrival| arrival.key)), |at| arrivals[at], now_ns)
}

/// Returns the number of repeats.
fn follow(table: &IdTable, topic: &str, numbers: impl IntoIterator<Item = u64>) -> u64 {
    follow_all(table, numbers.into_iter().map(|number| arrival(7, number, topic, "")), 1)
}

fn missing(table: &IdTable) -> Vec<Range<u64>> {
    let mut gaps = Vec::from_iter(table.review_gaps(u64::MAX).gaps.into_iter().map(|gap| gap.numbers));
    gaps.sort_by_key(|gap| gap.start);
    gaps
}

#[test]
fn a_number_is_missing_once_unless_it_arrives_late() {
    let table = IdTable::new(tracking());
    assert_eq!(follow(&table, "t", [0, 1, 5, 6, 3, 6, 7]), 1);
    assert!(table.review_gaps(0).gaps.is_empty(), "nothing is due");
    assert_eq!(missing(&table), [2..3, 4..5]);
    follow(&table, "t", [4]);
    assert_eq!(table.review_gaps(u64::MAX), GapReview { late_count: 1, found_count: 1, ..GapReview::default() });
}

#[test]
fn frames_that_overtake_each_other_in_two_queues_lose_nothing() {
    let table = IdTable::new(tracking());
    let [even, odd] = [0, 1].map(|queue| (0..4000).filter(move |number| number / 20 % 2 == queue));
    assert_eq!((follow(&table, "t", even.chain(odd)), missing(&table)), (0, vec![]));
}

#[test]
fn a_counter_may_serve_one_topic_or_several() {
    for is_shared in [false, true] {
        let table = IdTable::new(tracking());
        for step in (0..300).filter(|step| *step != 200) {
            let number = if is_shared { step } else { step / 3 };
            assert_eq!(follow(&table, ["a", "b", "c"][step as usize % 3], [number]), 0);
        }
        let lost = if is_shared { 200 } else { 66 };
        assert_eq!(missing(&table), vec![lost..lost + 1; 1], "shared: {is_shared}");
    }
}

#[test]
fn ids_that_are_no_counter_report_no_loss() {
    let table = IdTable::new(tracking());
    let mut random = Rng::with_seed(1);
    follow_all(&table, (0..5000).map(|_| arrival(random.u64(..), random.u64(..), "t", "")), 1);
    follow(&table, "t", (0..1000).map(|index| 1_700_000_000_000 + 100 * index));
    assert_eq!(missing(&table), []);
}

#[test]
fn the_highest_number_outlives_the_window_and_a_stop() {
    let table = IdTable::new(tracking());
    follow(&table, "t", [0, 1]);
    table.maintain(100 * WINDOW, usize::MAX);
    let next = IdTable::new(tracking());
    next.restore(&table.snapshot(100 * WINDOW), 0, CURRENT).expect("a valid snapshot");
    follow(&next, "t", [4]);
    assert_eq!(missing(&next), vec![2..4; 1]);
}

/// Frames of one device that have arrived, and that wait for their worker.
struct Queue(Vec<(IdKey, &'static str)>);

impl Queue {
    fn arrive(table: &DedupTable, payload: &'static str, numbers: impl IntoIterator<Item = u64>) -> Self {
        let arrivals = Vec::from_iter(numbers.into_iter().map(|number| arrival(7, number, "t", payload)));
        follow_all(table.ids(), arrivals.iter().copied(), 1);
        Self(arrivals.iter().map(|arrival| (arrival.key, payload)).collect())
    }

    /// Returns the number of frames that are new.
    fn claim(&self, table: &DedupTable, delivery: fn(&'static [u8]) -> Delivery<'static>) -> usize {
        let is_new = |(key, payload): &&(IdKey, &'static str)| {
            let Claim::Won(token) = table.claim(*key, delivery(payload.as_bytes()), 1) else { return false };
            table.finish(token);
            true
        };
        self.0.iter().filter(is_new).count()
    }
}

fn send(table: &DedupTable, payload: &'static str, numbers: impl IntoIterator<Item = u64>) -> usize {
    Queue::arrive(table, payload, numbers).claim(table, Delivery::Datagram)
}

#[test]
fn a_device_that_repeats_its_first_number_with_another_payload_has_rebooted() {
    let table = DedupTable::new(tracking());
    assert_eq!(
        ["cold", "cold", "warm", "warm", "cold"].map(|payload| send(&table, payload, 0..10)),
        [10, 0, 10, 0, 10]
    );
    assert_eq!(send(&table, "warm", [0]) + send(&table, "cold", 1..10), 10, "only the first payload differs");
    follow_all(table.ids(), [Arrival { may_be_reboot: false, ..arrival(7, 0, "t", "a client's retry") }], 1);
    assert!(!is_new(&table, key(7, 0, "t"), 1));
    assert_eq!(table.ids().review_gaps(u64::MAX), GapReview { restart_count: 3, ..GapReview::default() });
}

#[test]
fn a_reboot_is_found_although_frames_are_lost_or_late() {
    let cases = [
        (Vec::from_iter(100..200), Vec::from_iter(0..300), None),
        ((0..30).collect(), (1..30).collect(), Some(0..1)),
        ((0..30).collect(), vec![1, 0, 2], None),
        (vec![1, 0, 2], vec![0, 1, 2], None),
        (vec![2, 0, 3], vec![0], Some(1..2)),
        ((10..100).collect(), (0..100).collect(), None),
        ((0..100).collect(), (0..5).chain(100..105).collect(), Some(5..100)),
    ];
    for (before, after, gap) in cases {
        let table = DedupTable::new(tracking());
        assert_eq!(
            [send(&table, "cold", before.clone()), send(&table, "warm", after.clone())],
            [before.len(), after.len()]
        );
        assert_eq!(missing(table.ids()), Vec::from_iter(gap), "{before:?}, {after:?}");
    }
}

#[test]
fn a_lost_first_frame_is_one_gap() {
    let table = DedupTable::new(tracking());
    let gap_counts = [("a", 0), ("b", 1), ("c", 0), ("d", 0)].map(|(payload, first)| {
        assert_eq!(send(&table, payload, first..5) as u64, 5 - first);
        missing(table.ids()).len()
    });
    assert_eq!(gap_counts, [0, 1, 0, 0]);
}

#[test]
fn the_frames_of_several_boots_are_all_new_in_any_order() {
    let table = DedupTable::new(tracking());
    let [first, second, third] = ["cold", "warm", "hot"].map(|payload| Queue::arrive(&table, payload, 0..20));
    assert_eq!([&third, &first, &third].map(|queue| queue.claim(&table, Delivery::Datagram)), [20, 20, 0]);
    assert_eq!(second.claim(&table, Delivery::Replay), 20, "dead letters");
}

#[test]
fn a_reboot_shows_again_whether_topics_share_a_counter() {
    let table = IdTable::new(tracking());
    follow(&table, "reading", 100..110);
    for payload in ["cold", "warm"] {
        follow_all(
            &table,
            (0..30).map(|number| arrival(7, number, ["status", "reading", "reading"][number as usize % 3], payload)),
            1,
        );
    }
    assert_eq!(missing(&table), []);
}

#[test]
fn a_counter_that_also_numbers_unreplicated_events_has_its_gaps_on_this_node() {
    let table = IdTable::new(tracking());
    let send = |numbers: [u64; 2], is_replicated| {
        follow_all(&table, numbers.map(|number| Arrival { is_replicated, ..arrival(7, number, "t", "") }), 1);
        Vec::from_iter(table.review_gaps(1).gaps.iter().map(|gap| gap.is_replicated))
    };
    assert_eq!([send([0, 2], true), send([3, 4], false), send([5, 7], true)], [vec![true], vec![], vec![false]]);
    assert!(table.has_unreplicated(&key(7, 9, "t")));
}

#[test]
fn the_limit_forgets_the_producers_that_were_silent_longest() {
    let table = IdTable::new(DedupConfig { producers: 64, ..config() });
    for producer in 0..200 {
        follow_all(&table, [arrival(producer, 0, "t", "")], producer);
        table.maintain(producer, usize::MAX);
    }
    follow_all(&table, [arrival(0, 2, "t", ""), arrival(199, 3, "t", "")], 200);
    assert_eq!(missing(&table), vec![1..3; 1]);
    assert!(table.stats().evicted_producers > 100);
}
