//! Appends to a vector without reallocating.

/// Appends values from `next` until it returns `None`. Also stops when `values` reaches its capacity or has `most`
/// elements.
///
/// This is faster than calling `push` in a loop. `push` checks the capacity and stores the length for every value, and
/// needs three more registers.
#[inline(always)]
pub(crate) fn append_while<T: Copy>(values: &mut Vec<T>, most: usize, mut next: impl FnMut() -> Option<T>) {
    let before = values.len();
    let spare = most.min(values.capacity()).saturating_sub(before);
    let mut count = 0;
    for cell in &mut values.spare_capacity_mut()[..spare] {
        let Some(value) = next() else { break };
        cell.write(value);
        count += 1;
    }
    // SAFETY: the loop above initialized the first `count` elements of the spare capacity.
    unsafe { values.set_len(before + count) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stops_at_the_first_limit_reached() {
        for (capacity, most, given, expected) in [(3, 9, 9, 3), (9, 4, 9, 4), (9, 9, 1, 2), (9, 0, 9, 1)] {
            let mut values = Vec::with_capacity(capacity);
            values.push(0);
            let mut source = 1..=given;
            append_while(&mut values, most, || source.next());
            assert_eq!(values, (0..expected).collect::<Vec<_>>());
            assert_eq!(source.next(), Some(expected).filter(|next| *next <= given), "no extra value was consumed");
        }
    }
}
