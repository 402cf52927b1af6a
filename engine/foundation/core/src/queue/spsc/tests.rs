//! Single-threaded tests of the ring.

use super::*;

#[test]
fn publish_exposes_values_and_release_frees_cells() {
    let (mut producer, mut consumer) = ring::<u32>(2);
    producer.push(1).unwrap();
    assert_eq!(consumer.available(8), 0);
    assert_eq!(producer.publish(), 1);
    assert_eq!(producer.publish(), 0);
    producer.push(2).unwrap();
    producer.publish();
    assert_eq!(producer.push(3), Err(3));
    assert_eq!(consumer.available(8), 2);
    assert_eq!(consumer.peek(0..2).collect::<Vec<_>>(), [&1, &2]);
    assert_eq!(consumer.take(), Some(1));
    assert_eq!(producer.push(3), Err(3), "not released yet");
    consumer.release();
    producer.push(3).unwrap();
    assert_eq!(producer.depth().len(), 1, "3 is not published");
}

#[test]
fn a_batch_is_truncated_to_fit_and_wraps_around() {
    let (mut producer, mut consumer) = ring::<usize>(4);
    assert_eq!(producer.push_each(3, |index| index), 3);
    producer.publish();
    assert_eq!(consumer.available(3), 3);
    consumer.take_each(3, drop);
    assert_eq!(producer.push_each(9, |index| 10 + index), 1, "not released yet");
    consumer.release();
    assert_eq!(producer.push_each(9, |index| 20 + index), 3);
    assert_eq!((producer.push_each(2, |_| 0), producer.push_each(1, |_| 0)), (0, 0));
    producer.publish();
    let mut taken = Vec::new();
    let count = consumer.available(9);
    consumer.take_in_place(count, |value| taken.push(*value));
    assert_eq!(taken, [10, 20, 21, 22]);
}

#[test]
fn only_an_empty_ring_is_rewound_to_its_first_cell() {
    let (mut producer, mut consumer) = ring::<u32>(8);
    let mut cells = Vec::new();
    for (value, releases) in (0..).zip([true, false, true, true]) {
        producer.rewind();
        producer.push(value).unwrap();
        producer.publish();
        consumer.available(1);
        cells.extend(consumer.peek(0..1).map(std::ptr::from_ref));
        assert_eq!(consumer.take(), Some(value));
        if releases {
            consumer.release();
        }
    }
    assert_eq!(cells, [0, 0, 1, 0].map(|index| cells[0].wrapping_add(index)));
}

#[test]
fn dropping_the_ring_drops_each_value_once() {
    let item = Arc::new(());
    let (mut producer, mut consumer) = ring(8);
    producer.push(item.clone()).unwrap();
    producer.publish();
    drop(consumer.take());
    consumer.release();
    producer.rewind();
    for _ in 0..6 {
        producer.push(item.clone()).unwrap();
    }
    producer.publish();
    consumer.available(8);
    drop(consumer.take());
    assert_eq!(Arc::strong_count(&item), 6);
    producer.push(item.clone()).unwrap();
    drop((producer, consumer));
    assert_eq!(Arc::strong_count(&item), 1);
}
