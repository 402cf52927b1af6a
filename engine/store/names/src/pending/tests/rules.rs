//! Tests each delivery rule separately.

use super::super::*;
use super::{leave, note_progress, restored};

fn key(number: u64) -> Key {
    (number, 1)
}

fn member(number: u64, most: u32) -> Seat {
    Seat::new(key(number), most, Some(100), Some(3))
}

fn group(members: u64, most: u32) -> PendingDeliveries {
    let mut pending = restored(false, 0, []);
    (0..members).for_each(|number| pending.join(member(number, most)));
    pending
}

/// Returns the records that have used up any attempts, each with their number.
fn failures(pending: &PendingDeliveries) -> Vec<(u64, u8)> {
    pending.open.iter().map(|(offset, open)| (*offset, open.failures)).filter(|(_, count)| *count > 0).collect()
}

/// Delivers the first `count` records, all at time 0.
fn add_record(pending: &mut PendingDeliveries, count: u64) {
    (0..count).for_each(|offset| assert!(pending.add_record(offset, offset, 0).is_some()));
}

/// Acknowledges `offsets` on behalf of a member.
fn done(pending: &mut PendingDeliveries, number: u64, offsets: &[u64], now: Nanos) {
    offsets.iter().for_each(|offset| _ = pending.done(key(number), *offset));
    note_progress(pending, key(number), now);
}

/// Delivers all waiting records. Returns the offset, member index and delivery count of each.
fn give(pending: &mut PendingDeliveries, now: Nanos) -> Vec<(u64, usize, u8)> {
    let (mut given, mut from) = (Vec::new(), 0);
    while let Some(offset) = pending.next_ready(from) {
        from = offset + 1;
        given.extend(pending.give(offset, offset, now).map(|to| (offset, to.member, to.delivery)));
    }
    given
}

#[test]
fn delivery_is_round_robin_and_redelivery_prefers_another_member() {
    let mut pending = group(3, 2);
    let to: Vec<usize> = (0..6).map(|offset| pending.add_record(offset, offset, 0).unwrap().member).collect();
    assert_eq!(to, [0, 1, 2, 0, 1, 2]);
    assert!(!pending.may_read(), "no member has capacity");
    (0..3).for_each(|offset| done(&mut pending, offset, &[offset], 0));
    (0..3).for_each(|number| assert!(pending.retry(key(number), number + 3, 0)));
    pending.release_delayed(0);
    // Records 3, 4 and 5 were held by members 0, 1 and 2.
    let given = give(&mut pending, 100);
    assert!(given.iter().all(|(offset, member, delivery)| *member as u64 != offset - 3 && *delivery == 2), "{given:?}");
}

#[test]
fn a_lone_member_gets_redeliveries_until_the_limit() {
    let mut pending = restored(false, 5, [(3, Run::single(1))]);
    pending.join(member(1, 4));
    assert_eq!((pending.next_ready(0), pending.position(), pending.may_read()), (Some(3), 3, false));
    assert_eq!(pending.give(3, 0, 0), Some(Given { member: 0, delivery: 2 }));
    pending.expire(100);
    assert_eq!(pending.give(3, 0, 100), Some(Given { member: 0, delivery: 3 }));
    pending.expire(200);
    assert_eq!(pending.give(3, 0, 200), Some(Given { member: 0, delivery: 4 }), "the restart has used up no attempt");
    pending.expire(300);
    assert_eq!((pending.next_ready(0), pending.next_to_dead_letter()), (None, Some(3)));
    // A late ack still completes the record.
    assert!(pending.done(key(1), 3));
    assert_eq!((pending.next_to_dead_letter(), pending.position()), (None, 5));
}

#[test]
fn a_timeout_counts_for_the_oldest_record_and_reassigns_the_rest() {
    let mut pending = group(2, 10);
    (0..8).for_each(|offset| assert!(pending.add_record(offset, offset, offset).is_some()));
    done(&mut pending, 1, &[1, 3, 5, 7], 10);
    // Seat 0 hangs. Record 6 would not time out until 106.
    pending.expire(100);
    assert_eq!(give(&mut pending, 100), [(0, 1, 2), (2, 1, 2), (4, 1, 2), (6, 1, 2)]);
    assert_eq!(failures(&pending), [(0, 1)]);
}

#[test]
fn a_member_that_timed_out_gets_nothing_new_until_it_acknowledges() {
    let mut pending = group(2, 10);
    add_record(&mut pending, 4);
    done(&mut pending, 1, &[1, 3], 10);
    pending.expire(100);
    assert_eq!((pending.members().late_count(), give(&mut pending, 100).len()), (1, 2));
    (4..8).for_each(|offset| assert_eq!(pending.add_record(offset, offset, 100).unwrap().member, 1));
    // The records have been reassigned, but the late ack still shows that member 0 is healthy.
    done(&mut pending, 0, &[0], 110);
    assert_eq!(pending.members().late_count(), 0);
    let to: Vec<usize> = (8..12).map(|offset| pending.add_record(offset, offset, 110).unwrap().member).collect();
    assert_eq!(to, [0, 1, 0, 1]);
}

#[test]
fn a_backlog_does_not_time_out_while_its_member_makes_progress() {
    let mut pending = group(2, 10);
    add_record(&mut pending, 20);
    for offset in 0..10 {
        let now = 99 * (offset + 1);
        assert!(!pending.expire(now), "at {now}");
        done(&mut pending, 0, &[2 * offset], now);
        pending.working(key(1), 1, now);
        note_progress(&mut pending, key(1), now);
    }
    assert!(!pending.expire(1089) && pending.expire(1090));
    assert_eq!((failures(&pending), pending.members().late_count()), (vec![(1, 1)], 1));
}

#[test]
fn a_lone_member_that_stalls_keeps_its_backlog_until_another_joins() {
    let mut pending = group(1, 10);
    add_record(&mut pending, 3);
    pending.expire(100);
    assert_eq!(give(&mut pending, 100), [(0, 0, 2)]);
    pending.join(member(1, 10));
    assert_eq!(give(&mut pending, 101), [(0, 1, 3), (1, 1, 2), (2, 1, 2)]);
    assert_eq!(failures(&pending), [(0, 1)]);
}

#[test]
fn a_record_times_out_alone_once_only_later_ones_were_finished_for_the_timeout() {
    let mut pending = group(1, 10);
    add_record(&mut pending, 8);
    for (offset, now) in [(2, 10), (0, 90), (3, 120), (4, 200)] {
        assert!(!pending.expire(now), "at {now}");
        done(&mut pending, 0, &[offset], now);
    }
    assert!(!pending.expire(219) && pending.expire(220));
    assert_eq!((pending.members().late_count(), give(&mut pending, 220)), (0, vec![(1, 0, 2)]));
    assert_eq!(failures(&pending), [(1, 1)]);
}

#[test]
fn a_record_that_was_blamed_twice_is_sent_alone_except_to_a_member_that_batches() {
    let mut pending = group(1, 10);
    add_record(&mut pending, 3);
    for number in 1..=2 {
        leave(&mut pending, key(number - 1));
        pending.join(member(number, 10));
        assert_eq!(give(&mut pending, 0).len(), if number == 1 { 3 } else { 1 });
    }
    assert!(!pending.may_read());
    pending.recall();
    leave(&mut pending, key(2));
    pending.join(Seat { hold_ms: 1, ..member(3, 10) });
    assert_eq!(give(&mut pending, 0).len(), 3);
}

#[test]
fn a_retry_uses_up_an_attempt_and_holds_up_only_its_own_topic_even_after_a_restart() {
    let mut pending = restored(true, 0, []);
    pending.join(member(0, 8));
    assert!(pending.add_record(0, 7, 0).is_some() && pending.add_record(1, 7, 0).is_none());
    assert!(!pending.retry(key(1), 0, 50) && pending.retry(key(0), 0, 50) && !pending.retry(key(0), 0, 60));
    assert_eq!((failures(&pending), pending.saved().open[&0].retry_ms), (vec![(0, 1)], 50));

    let mut pending = restored(true, 2, [(0, Run { retry_ms: 50, ..Run::single(3) }), (1, Run::single(0))]);
    pending.join(member(0, 8));
    assert_eq!((pending.next_unread(), pending.give(0, 7, 0), pending.give(1, 7, 0)), (Some(0), None, None));
    assert!(pending.may_read() && pending.add_record(2, 8, 0).is_some());
    pending.release_delayed(49);
    assert_eq!(pending.next_ready(0), None);
    pending.release_delayed(50);
    assert!(pending.give(0, 7, 0).is_some() && pending.retry(key(0), 0, 99));
    assert_eq!(
        (pending.next_to_dead_letter(), pending.next_retry_ms()),
        (Some(0), None),
        "the third attempt has failed"
    );
}

#[test]
fn a_late_ack_passes_nothing_over() {
    let mut pending = group(1, 10);
    add_record(&mut pending, 3);
    pending.expire(100);
    assert_eq!(give(&mut pending, 100), [(0, 0, 2)]);
    done(&mut pending, 0, &[0], 110);
    for now in [200, 290] {
        pending.working(key(0), 1, now);
        note_progress(&mut pending, key(0), now);
        assert!(!pending.expire(now + 90), "at {now}");
    }
}

#[test]
fn other_topics_overtake_more_records_behind_a_retry_than_a_member_may_hold() {
    let mut pending = restored(true, 0, []);
    pending.join(member(0, 2));
    assert!(pending.add_record(0, 7, 0).is_some() && pending.retry(key(0), 0, 50));
    assert!((1..10).all(|offset| pending.may_read() && pending.add_record(offset, 7, 0).is_none()));
    assert!(pending.may_read() && pending.add_record(10, 8, 0).is_some());
}

#[test]
fn reject_immediately_dead_letters_only_that_record() {
    let mut pending = group(2, 10);
    add_record(&mut pending, 4);
    assert!(!pending.reject(key(1), 0), "another member holds the record");
    assert!(pending.reject(key(0), 0) && !pending.reject(key(0), 0) && !pending.reject(key(0), 9));
    assert!(!pending.done(key(0), 0), "the first decision stands");
    assert_eq!(
        (pending.next_to_dead_letter(), pending.members().in_flight(), pending.next_ready(0)),
        (Some(0), 3, None)
    );
    pending.mark_dead_lettering(0);
    assert!(pending.end_dead_lettered(0));
    // A replayed dead letter starts with a fresh attempt count.
    pending.reopen(0);
    pending.reopen(0);
    assert_eq!(pending.position(), 0);
    assert_eq!(give(&mut pending, 5), [(0, 0, 2)]);
    assert_eq!(failures(&pending), []);
}

#[test]
fn leaving_counts_an_attempt_only_for_the_current_record() {
    let mut pending = group(2, 10);
    add_record(&mut pending, 6);
    done(&mut pending, 1, &[1], 10);
    leave(&mut pending, key(0));
    assert_eq!(give(&mut pending, 20), [(0, 0, 2), (2, 0, 2), (4, 0, 2)]);
    assert_eq!(failures(&pending), [(0, 1)]);
}

#[test]
fn a_record_waits_for_those_of_its_own_topic_only() {
    let mut pending = restored(true, 0, []);
    pending.join(member(1, 8));
    assert!(pending.add_record(0, 7, 0).is_some());
    assert!(pending.add_record(1, 7, 0).is_none());
    assert!(pending.add_record(2, 8, 0).is_some());
    assert_eq!(pending.next_ready(0), None);
    pending.done(key(1), 2);
    assert_eq!(pending.next_ready(0), None);
    pending.done(key(1), 0);
    assert_eq!(pending.next_ready(0), Some(1));
}

#[test]
fn topics_move_from_a_member_that_timed_out() {
    // Use enough topics that both members own some, whatever the hash seed.
    const TOPICS: u64 = 64;
    let mut pending = restored(true, 0, []);
    (0..2).for_each(|number| pending.join(member(number, 1_000)));
    let owners: Vec<usize> = (0..TOPICS).map(|topic| pending.add_record(topic, topic, 0).unwrap().member).collect();
    let (works, hangs) = (owners[0], 1 - owners[0]);
    let stuck = owners.iter().filter(|owner| **owner == hangs).count();
    done(&mut pending, works as u64, &[0], 10);
    (1..TOPICS)
        .filter(|topic| owners[*topic as usize] == works)
        .for_each(|topic| _ = pending.done(key(works as u64), topic));
    pending.expire(100);
    let moved = give(&mut pending, 100);
    assert!(stuck > 0 && moved.len() == stuck && moved.iter().all(|(_, member, _)| *member == works), "{moved:?}");
    let is_moved = |offset: u64| pending.add_record(offset, offset, 100).is_some_and(|to| to.member == works);
    assert!((TOPICS..2 * TOPICS).all(is_moved));
}

#[test]
fn records_in_a_gap_are_closed() {
    let mut pending = restored(true, 0, []);
    pending.join(member(1, 8));
    (0..6).for_each(|offset| _ = pending.add_record(offset, offset % 2, 0));
    pending.lose(0, 4);
    assert_eq!((pending.position(), pending.members().in_flight(), pending.next_ready(0)), (4, 0, Some(4)));
}

#[test]
fn only_an_exception_gets_an_entry_of_its_own() {
    let mut pending = group(2, 10_000);
    (0..10_000).for_each(|half| assert!(pending.add_record(2 * half, 0, 0).is_some()));
    assert!(pending.reject(key(0), 400));
    pending.working(key(1), 402, 50);
    done(&mut pending, 0, &[0, 8, 19_996], 60);
    assert_eq!((Vec::from_iter(pending.open.keys().copied()), pending.members().in_flight()), (vec![400, 402], 9_996));
    pending.lose(0, 1000);
    assert_eq!((pending.position(), pending.open.len()), (1000, 0));
}
