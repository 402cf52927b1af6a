//! Tests that a new message is kept although its number was used recently, and that copies are still dropped.

use super::*;

/// The bytes and the options of each width, and the number at which it wraps around.
const WIDTHS: [(usize, &str, u64); 5] =
    [(1, "bits: 4", 16), (1, "", 256), (1, "reset: true", 256), (2, "bits: 14", 1 << 14), (2, "", 1 << 16)];

impl Receiver {
    /// Sends the messages that a sender makes at `times`, whose payloads differ on each line. Returns the number of
    /// those that were not duplicates.
    fn count_new(&mut self, input: u64, times: impl IntoIterator<Item = u64>) -> usize {
        let modulus = self.feed.rules.modulus;
        times.into_iter().map(|time| self.send(input, &format!("{input} {time}"), [time % modulus])).sum()
    }

    /// Sends each message on A, and `lag` messages later on B.
    fn count_new_on_both(&mut self, runs: &[Range<u64>], lag: usize) -> usize {
        let times = Vec::from_iter(runs.iter().cloned().flatten());
        let mut send = |input, index: Option<usize>| self.count_new(input, index.and_then(|it| times.get(it).copied()));
        (0..times.len() + lag).map(|index| send(A, Some(index)) + send(B, index.checked_sub(lag))).sum()
    }
}

#[test]
fn no_message_is_dropped_after_a_fade_of_any_length() {
    for (bytes, options, modulus) in WIDTHS {
        let mut receiver = Receiver::new(bytes, options);
        let mut time = 0;
        let edges = [1, 2, 64, 65, 66, 1024, 1025, 1026, 1027].map(|back| modulus.saturating_sub(back));
        for fade in (0..modulus).step_by(modulus.div_ceil(256) as usize).chain(edges) {
            let length = if edges.contains(&fade) { modulus.min(1100) + 30 } else { 30 };
            assert_eq!(receiver.count_new(A, time..time + length), length as usize, "{options} {modulus}: {fade}");
            receiver.feed.review(0, Stage::Running);
            time += length + fade;
        }
        assert_eq!(receiver.count_new(A, time..time + 30), 30, "{options} {modulus}");
    }
}

#[test]
fn a_flickering_link_drops_nothing() {
    let mut random = fastrand::Rng::with_seed(1);
    for (bytes, options, modulus) in &WIDTHS[..3] {
        // Some links hardly ever deliver consecutive numbers.
        for (run_max, fade_min) in [(1, 1), (3, 0), (100, 0)] {
            let mut receiver = Receiver::new(*bytes, options);
            let mut time = 0;
            for _ in 0..300 {
                let length = random.u64(1..=run_max);
                assert_eq!(receiver.count_new(A, time..time + length), length as usize, "{options} {run_max}: {time}");
                time += length + random.u64(fade_min..2 * modulus);
            }
        }
    }
}

#[test]
fn a_lossy_link_wraps_around() {
    let mut receiver = Receiver::new(2, "bits: 12");
    assert_eq!(receiver.count_new(A, (0..9000).step_by(4)), 2250);
}

#[test]
fn different_lines_are_arbitrated_across_a_fade() {
    for (fade, lag) in [(100, 0), (200, 0), (200, 20), (250, 3), (255, 0), (255, 20)] {
        let mut receiver = Receiver::new(1, "");
        assert_eq!(receiver.count_new_on_both(&[0..300, 300 + fade..900], lag), 900 - fade as usize, "{fade} {lag}");
        assert_eq!([A, B].map(|input| receiver.count_new(input, 870..900)), [0, 0], "retransmissions");
        assert_eq!(receiver.finish(), [0, 0, 1], "{fade} {lag}");
    }
}

#[test]
fn a_restart_just_behind_is_detected_after_a_takeover_unless_reset_is_false() {
    for back in [1, 2, 65, 200, 1024, 1025] {
        for (options, new_count) in [("", back), ("sequence: big_endian", back), ("reset: false", 0)] {
            let mut receiver = Receiver::new(4, options);
            receiver.send(A, "old", 100_000..101_100);
            receiver.take_over();
            assert_eq!(receiver.send(A, "old", 101_000..101_100), 0, "{options}");
            assert_eq!(receiver.send(A, "new", 101_100 - back..101_100), new_count as usize, "{options} {back}");
        }
    }
}

#[test]
fn a_sender_that_restarts_after_each_message_outlasts_the_session_numbers() {
    for (options, is_replicated) in [("", false), ("", true), ("reset: true", false)] {
        let mut receiver = Receiver::new(1, options);
        receiver.feed.rules.is_replicated = is_replicated;
        assert_eq!(receiver.count_new(A, (0..4200).map(|boot| boot << 8)), 4200, "{options} {is_replicated}");
        receiver.take_over();
        assert_eq!(receiver.count_new(A, (4199..4300).map(|boot| boot << 8)), 100, "{options} {is_replicated}");
    }
}

#[test]
fn ids_that_are_no_counter_are_copies_whatever_their_payload() {
    let random = |index: u64| xxh3_64(&index.to_be_bytes());
    let mut receiver = Receiver::new(8, "");
    receiver.send(A, "", (0..10).map(random));
    let mut send = |payload, index| receiver.send(A, payload, [random(index)]);
    assert!((10..100).all(|index| [send("first", index), send("retry", index)] == [1, 0]));

    // These differ only in the bytes that a position lacks.
    let mut receiver = Receiver::new(8, "");
    let mut send = |input, index: u64| receiver.send(input, &index.to_string(), [index.swap_bytes()]);
    assert_eq!([A, B].map(|input| (0..100).map(|index| send(input, index)).sum::<usize>()), [100, 0]);
}

#[test]
fn a_retransmission_in_other_packets_is_no_reset() {
    let receiver = Receiver::new(8, "count: {at: 8}");
    let send = |packet, payload| receiver.observe_packet((A, 1), packet, payload).unwrap();
    let ids = Vec::from_iter((0..20).map(|index| send((2 * index, 2), "old")));
    send((30, 4), "both");
    assert_eq!((send((32, 2), "old"), receiver.finish()), (ids[16], [0; 3]));
    assert_ne!(send((32, 2), "new"), ids[16]);
}

#[test]
fn a_server_that_resends_its_first_number_in_another_packet_is_no_reset() {
    let receiver = Receiver::new(8, "count: {at: 8}");
    (0..20).for_each(|index| _ = receiver.observe_packet((A, 1), (2 * index, 2), "line"));
    for count in [2, 4] {
        receiver.observe_packet((A, 2), (30, count), "resent");
    }
    assert_eq!(receiver.finish(), [0; 3]);
}

#[test]
fn nodes_make_the_same_ids_after_a_restart_just_behind() {
    let ids_of_node = || {
        let mut receiver = Receiver::new(2, "");
        receiver.feed.rules.is_replicated = true;
        assert_eq!(receiver.send(A, "old", 21_000..21_300) + receiver.send(A, "new", 21_100..21_400), 600);
        receiver.ids
    };
    // The ids depend on the time, which can enter its next period between two of the nodes.
    let [first, second, third] = [(); 3].map(|()| ids_of_node());
    assert!(first == second || second == third);
}

#[test]
fn a_path_takes_memory_only_for_the_numbers_that_it_has_delivered() {
    let mut receiver = Receiver::new(4, "scope: sender");
    receiver.send(A, "", 0..5000);
    assert_eq!(receiver.feed.rings.used_bytes(), 3200);
    // Most of these senders find no entry, and take nothing.
    (2..30_000).for_each(|sender| _ = receiver.observe(A, sender, sender.into(), ""));
    assert_eq!(receiver.feed.rings.used_bytes(), 3200 + 320 * (receiver.feed.paths.len() - 1));
}

#[test]
fn the_short_fingerprints_of_an_older_release_are_compared() {
    let mut receiver = Receiver::new(4, "");
    receiver.send(A, "old", 1..4);
    let path = receiver.feed.paths.values().next().unwrap();
    receiver.feed.rings.clear(&path.ring);
    receiver.feed.restore_fingerprints(path, &[], &[u32::from(xxh3_64(b"old") as u16 | 1); 3]);
    assert_eq!(["old", "new"].map(|payload| receiver.send(A, payload, 1..4)), [0, 3]);
}
