//! Tests the table as a whole. `SEED=n` repeats a failed comparison with the plain set.

mod gaps;

use std::collections::HashMap;

use fastrand::Rng;

use super::*;
use crate::user::UserTag;

const WINDOW: u64 = 8_000_000;
const CURRENT: Restore = Restore { elapsed_ns: 0, is_current: true, has_ids: true, has_dead_letters: true };

fn config() -> DedupConfig {
    DedupConfig { stripes: 4, ..DedupConfig::unlimited(WINDOW) }
}

fn key(producer: u64, number: u64, topic: &str) -> IdKey {
    Scope::Topic.key(EventId::from_parts(producer, number).0, UserTag::NONE, || topic.as_bytes())
}

fn random_key(random: &mut Rng) -> IdKey {
    key(random.u64(..), random.u64(..), "orders")
}

/// Claims and completes an id. Returns whether it was new.
fn is_new(table: &DedupTable, key: IdKey, now_ns: u64) -> bool {
    let Claim::Won(token) = table.claim(key, Delivery::Other, now_ns) else { return false };
    table.finish(token);
    true
}

fn won(table: &DedupTable, key: IdKey) -> ClaimToken {
    match table.claim(key, Delivery::Other, 0) {
        Claim::Won(token) => token,
        other => panic!("{key:?} is {other:?}"),
    }
}

/// Returns the id for a step of one kind of sender.
fn next_id(kind: u64, step: u64, random: &mut Rng) -> (u64, u64, u64) {
    let jitter = if random.u8(..10) == 0 { random.u64(..40) } else { 0 };
    match kind {
        // Devices with a topic each, which lose and reorder some numbers.
        0 => (step % 7, step / 7 + jitter, step % 7),
        // Two producers that have one counter for many topics.
        1 => (10 + step % 2, step / 2 + jitter, random.u64(..50)),
        // A producer that counts each topic separately.
        2 => (20, step / 3 + jitter, step % 3),
        // Order numbers in no order, on several topics.
        3 => (0, step / 4 + random.u64(..2000), random.u64(..3)),
        // A counter that starts at a large number.
        4 => (30, (1 << 60) + step + jitter, 0),
        _ => (random.u64(..), random.u64(..), random.u64(..3)),
    }
}

fn compare_with_a_set(seed: u64) {
    let mut random = Rng::with_seed(seed);
    let kinds: Vec<_> = (0..6).filter(|kind| seed % 7 == *kind || seed % 7 == 6).collect();
    let mut table = DedupTable::new(config());
    let (mut times, mut sent) = (HashMap::<IdKey, u64>::new(), Vec::new());
    let mut now_ns = 1;
    for step in 0..12_000 {
        now_ns += if random.u16(..3000) == 0 { random.u64(..2 * WINDOW) } else { random.u64(..WINDOW / 1000) };
        let (producer, number, topic) = next_id(kinds[random.usize(..kinds.len())], step, &mut random);
        let topic = topic.to_be_bytes();
        let user = UserTag(1 + u64::from(random.u8(..20) == 0));
        sent.push(Scope::Topic.key(EventId::from_parts(producer, number).0, user, || &topic));
        let back = if random.u8(..4) == 0 { random.usize(..sent.len().min(3000)) } else { 0 };
        let key = sent[sent.len() - 1 - back];
        let age_ns = times.get(&key).map_or(u64::MAX, |time_ns| now_ns - time_ns);
        match table.claim(key, Delivery::Other, now_ns) {
            Claim::Won(token) => {
                assert!(age_ns > WINDOW, "seed {seed}, step {step}: {key:?} is new after {age_ns} ns");
                if random.u8(..50) == 0 {
                    table.release(token);
                    times.remove(&key);
                } else {
                    table.finish(token);
                    times.insert(key, now_ns);
                }
            }
            claim => assert!(age_ns <= WINDOW + WINDOW / 8, "seed {seed}, step {step}: {key:?} is {claim:?}"),
        }
        match random.u16(..2000) {
            0 => {
                let bytes = std::mem::replace(&mut table, DedupTable::new(config())).snapshot(now_ns);
                table.restore(&bytes, now_ns, CURRENT).expect("a valid snapshot");
            }
            1..40 => _ = table.maintain(now_ns),
            _ => {}
        }
    }
    assert_eq!(table.ids().stats().evicted_early, 0, "seed {seed}");
    table.maintain(now_ns + 2 * WINDOW);
    assert_eq!(table.ids().stats().occupied, 0, "seed {seed}");
}

#[test]
fn the_table_agrees_with_a_plain_set() {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    variable("SEED").map_or(0..variable("SEEDS").unwrap_or(28), |seed| seed..seed + 1).for_each(compare_with_a_set);
}

#[test]
fn a_counter_takes_the_same_space_at_any_rate() {
    let bytes = [1000, 100_000].map(|count| {
        let table = DedupTable::new(config());
        (0..count).for_each(|number| assert!(is_new(&table, key(1, number, "t"), number * WINDOW / count)));
        table.snapshot(WINDOW).len()
    });
    assert!(bytes[1] < 2 * bytes[0], "{bytes:?}");
}

#[test]
fn one_kind_of_id_never_evicts_another() {
    let table = DedupTable::new(DedupConfig { capacity: 1024, ..config() });
    let mut random = Rng::with_seed(1);
    let order = key(u64::MAX, u64::MAX, "orders");
    assert!(is_new(&table, order, 1));
    for producer in 0..5000 {
        is_new(&table, key(producer, 0, "fleet"), 2 + producer);
        table.maintain(2 + producer);
    }
    assert!(table.ids().stats().evicted_early > 3000 && !is_new(&table, order, 6000));
    for time_ns in 6000..11_000 {
        assert!(is_new(&table, random_key(&mut random), time_ns));
        table.maintain(time_ns);
    }
    let stats = table.ids().stats();
    assert!(stats.effective_window_ns < WINDOW && stats.occupied < 2100, "{stats:?}");
    assert!(!is_new(&table, key(4999, 0, "fleet"), 11_000) && is_new(&table, order, 11_000));
}

#[test]
fn an_id_without_a_user_matches_every_user() {
    let table = DedupTable::new(config());
    let of = |user, number| Scope::Topic.key(EventId::from_parts(1, number).0, UserTag(user), || b"t");
    assert_eq!(
        [(0, 1), (5, 1), (5, 2), (6, 2), (6, 2)].map(|(user, number)| is_new(&table, of(user, number), 1)),
        [true, false, true, true, false]
    );
}

#[test]
fn a_duplicate_learns_the_outcome_of_its_original() {
    let table = DedupTable::new(config());
    let outcomes = [DedupTable::finish, DedupTable::dead_letter, DedupTable::release];
    for (number, (settle, outcome)) in
        (0..).zip(outcomes.into_iter().zip([Settled::Done, Settled::DeadLettered, Settled::Released]))
    {
        let key = key(1, number, "t");
        let token = won(&table, key);
        assert!(matches!(table.claim(key, Delivery::Other, 3 * WINDOW), Claim::Pending), "even after the window");
        assert_eq!(table.watch(&key), None);
        settle(&table, token);
        assert_eq!(table.watch(&key), Some(outcome));
    }
    let letter = key(1, 1, "t");
    assert!(matches!(table.claim(letter, Delivery::Other, 3 * WINDOW), Claim::DeadLettered));
    assert!(matches!(table.claim(letter, Delivery::Replay(b""), 3 * WINDOW), Claim::Won(_)));
}

#[test]
fn a_checkpoint_has_only_the_ids_of_completed_events() {
    let table = DedupTable::new(config());
    let [stored, lost] = [0, 1].map(|number| won(&table, key(1, number, "t")));
    let mut checkpoint = table.checkpoint(0);
    table.finish(stored);
    assert!(checkpoint.complete().is_none());
    table.release(lost);
    let bytes = checkpoint.complete().expect("no event is in flight");
    let next = DedupTable::new(config());
    assert!(next.restore(&bytes[..bytes.len() / 2], 0, CURRENT).is_none());
    next.restore(&bytes, 5 * WINDOW, CURRENT).expect("a valid snapshot");
    assert_eq!([0, 1].map(|number| is_new(&next, key(1, number, "t"), 5 * WINDOW)), [false, true]);
}

#[test]
fn the_ids_of_release_0_6_are_known_until_they_expire() {
    let table = DedupTable::new(config());
    let key = key(1, 2, "t");
    table.restore_former([(EventId::from_parts(1 ^ key.topic, 2), 10)]);
    assert_eq!([WINDOW, WINDOW + 11].map(|now_ns| is_new(&table, key, now_ns)), [false, true]);
}
