//! Tests for timestamp sampling and decoding.

use eventstream_steer::stamp::{STAMP_BYTES, STAMP_INTERVAL, is_due, stamp, stamped_time};

fn bytes(time_ns: u64) -> [u8; STAMP_BYTES] {
    stamp(time_ns).as_flattened().try_into().unwrap()
}

#[test]
fn first_packet_of_each_interval_is_stamped() {
    let due: Vec<u64> = (1..=3 * STAMP_INTERVAL).filter(|steered| is_due(*steered)).collect();
    assert_eq!(due, [1, 1 + STAMP_INTERVAL, 1 + 2 * STAMP_INTERVAL]);
}

#[test]
fn timestamp_round_trips() {
    for time in [0, 1, 0x0123_4567_89ab_cdef, u64::MAX] {
        assert_eq!(stamped_time(&bytes(time)), Some(time));
    }
}

#[test]
fn corrupt_magic_is_rejected() {
    assert_eq!(stamped_time(&[0; STAMP_BYTES]), None);
    for bit in 0..64 {
        let mut changed = bytes(7);
        changed[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(stamped_time(&changed), None, "bit {bit}");
    }
}
