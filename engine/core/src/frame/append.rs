//! Appends to a vector without growing it.

/// Appends what `next` gives, until that is `None`, or `values` is full or has `most`.
///
/// A loop of `push` compares with the capacity and stores the length for each value, and needs three more registers.
#[inline(always)]
pub(crate) fn append_while<T: Copy>(values: &mut Vec<T>, most: usize, mut next: impl FnMut() -> Option<T>) {
    let before = values.len();
    let room = most.min(values.capacity()).saturating_sub(before);
    let mut count = 0;
    for cell in &mut values.spare_capacity_mut()[..room] {
        let Some(value) = next() else { break };
        cell.write(value);
        count += 1;
    }
    // SAFETY: the first `count` cells of the spare capacity were written just now.
    unsafe { values.set_len(before + count) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_stops_at_the_first_of_its_three_limits() {
        for (capacity, most, given, expected) in [(3, 9, 9, 3), (9, 4, 9, 4), (9, 9, 1, 2), (9, 0, 9, 1)] {
            let mut values = Vec::with_capacity(capacity);
            values.push(0);
            let mut source = 1..=given;
            append_while(&mut values, most, || source.next());
            assert_eq!(values, (0..expected).collect::<Vec<_>>());
            assert_eq!(source.next(), Some(expected).filter(|next| *next <= given), "nothing was taken in vain");
        }
    }
}
