//! HyperLogLog sketches, one byte per register.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;

use super::key;
use crate::value::Value;

/// The hash of an absent value, which is not counted.
const ABSENT: u64 = 0;
/// The seed of all searches: the first hexadecimal digits of the fraction of pi.
pub(super) const SEARCH_SEED: [u64; 2] = [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344];

pub(super) fn hash(value: Value<'_>, seed: [u64; 2]) -> u64 {
    let mut words = [0; 3];
    match value {
        Value::Absent => return ABSENT,
        Value::Text(text) => words[1] = FixedState::with_seed(seed[0]).hash_one(text),
        _ => words[0] = key::encode(value, &mut words[1..]).0,
    }
    key::hash(&words, seed)
}

#[inline]
pub(super) fn insert(registers: &mut [u8], hash: u64) {
    if hash != ABSENT {
        let register = &mut registers[hash as usize & (registers.len() - 1)];
        *register = (*register).max(hash.leading_zeros() as u8 + 1);
    }
}

pub(super) fn combine(target: &mut [u8], source: &[u8]) {
    target.iter_mut().zip(source).for_each(|(target, source)| *target = (*target).max(*source));
}

/// Uses the estimator from Ertl's "New cardinality estimation algorithms for HyperLogLog sketches", which needs no
/// bias tables. With 64-bit hashes, its term for saturated registers is negligible.
pub(super) fn estimate(registers: &[u8]) -> u64 {
    let mut histogram = [0_u32; 66];
    registers.iter().for_each(|&register| histogram[usize::from(register)] += 1);
    let size = registers.len() as f64;
    let mut power = f64::from(histogram[0]) / size;
    if power == 1.0 {
        return 0;
    }
    let (mut sigma, mut factor) = (power, 1.0);
    while power > 1e-20 {
        power *= power;
        sigma += power * factor;
        factor *= 2.0;
    }
    let harmonic = histogram[1..].iter().rev().fold(0.0, |sum, &count| (sum + f64::from(count)) / 2.0);
    (size * size / (2.0 * std::f64::consts::LN_2 * (size * sigma + harmonic))).round() as u64
}
