//! Tests that items can be removed by ordinal in any order.

use crate::ordinals::ByOrdinal;

fn filled(count: u64) -> ByOrdinal<u64> {
    let mut items = ByOrdinal::default();
    (0..count).for_each(|item| items.push(item));
    items
}

#[test]
fn items_are_removed_once_and_only_if_the_predicate_matches() {
    let mut items = filled(100);
    // 37 and 100 are coprime, so each ordinal is visited once.
    for taken in 0..100 {
        let ordinal = taken * 37 % 100;
        assert_eq!(items.take_if(ordinal, |item| *item != ordinal), None);
        assert_eq!(items.take_if(ordinal, |item| *item == ordinal), Some(ordinal));
        assert_eq!((items.take_if(ordinal, |_| true), items.len()), (None, 99 - taken as usize));
    }
    items.push(7);
    assert_eq!((items.take_if(101, |_| true), items.take_if(100, |_| true)), (None, Some(7)));
}

#[test]
fn long_lived_items_do_not_grow_the_ring() {
    let mut items = filled(10);
    for ordinal in 10..100_000 {
        items.push(ordinal);
        assert_eq!(items.take_if(ordinal, |_| true), Some(ordinal));
    }
    assert!(items.slot_count() < 2000, "{} slots for 10 items", items.slot_count());
    assert_eq!(items.take_if(3, |item| *item == 3), Some(3));
    items.push(100_000);
    let left = [0, 1, 2, 4, 5, 6, 7, 8, 9, 100_000];
    assert!(items.iter().eq(left.iter().map(|item| (*item, item))));
    assert!(items.take_all().eq(left));
    items.push(5);
    assert_eq!((items.len(), items.take_if(0, |_| true)), (1, Some(5)));
}
