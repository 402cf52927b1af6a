//! The folded multiplication used by the keyed topic and id hashes.

/// XORs the low and high halves of the 128-bit product, as in Wang Yi's wyhash. Every input bit affects every output
/// bit.
#[inline(always)]
pub fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}
