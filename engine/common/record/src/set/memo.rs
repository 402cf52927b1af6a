//! Remembers results that depend only on a few fields, such as the row of an interface in a lookup table.

use super::{ROWS_MAX, RecordSet, rows_in};
use crate::prefetch::prefetch;
use crate::value::FieldId;
use crate::words::mix;

const FIELDS_MAX: usize = 3;
const SLOT_COUNT: usize = 4096;
/// Distinguishes a key without values from an empty slot.
const IS_USED: u64 = 1 << 63;

/// The words of the fields. The last word has their types in its upper half, and the result in its lower half.
type Slot = [u64; FIELDS_MAX + 1];

/// The last result for each hash of the fields. Memory that no key has reached is not resident.
pub struct Memo(Box<[Slot]>);

impl Default for Memo {
    fn default() -> Self {
        Self(vec![[0; _]; SLOT_COUNT].into())
    }
}

impl Memo {
    pub fn clear(&mut self) {
        self.0.fill([0; _]);
    }

    /// Returns the result for each row. `compute` must depend only on `fields`, which must be the same in each call.
    #[inline(always)]
    pub fn resolve(
        &mut self,
        set: &RecordSet,
        fields: &[FieldId],
        mut compute: impl FnMut(usize) -> u32,
    ) -> [u32; ROWS_MAX] {
        let has_keys = fields.len() <= FIELDS_MAX && fields.iter().all(|&field| set.outline(field).has_word_values());
        let mut keys = [[0, 0, 0, IS_USED]; ROWS_MAX];
        for (position, &field) in (0..FIELDS_MAX).rev().zip(fields.iter().rev()) {
            let (types, words) = set.cells(field);
            for row in rows_in(set.rows_with(field)) {
                keys[row][position] = words[row];
                keys[row][FIELDS_MAX] |= (types[row] as u64 + 1) << (32 + 4 * position);
            }
        }
        let keys = &keys[..set.row_count()];
        let slots = &mut self.0[..SLOT_COUNT];
        let mut indexes = [0; ROWS_MAX];
        for (index, &[first, second, last, _]) in indexes.iter_mut().zip(keys) {
            // Consecutive numbers, such as a router's interfaces, get consecutive slots.
            *index = (mix(mix(mix(0, first), second), last / 32) ^ (last % 32)) as usize % SLOT_COUNT;
            prefetch(&slots[*index][0]);
            prefetch(&slots[*index][FIELDS_MAX]);
        }
        let mut results = [0; ROWS_MAX];
        for (row, &[first, second, last, types]) in keys.iter().enumerate() {
            let mut unused = [0; _];
            let slot = if has_keys { &mut slots[indexes[row]] } else { &mut unused };
            if (slot[0] ^ first) | (slot[1] ^ second) | (slot[2] ^ last) | (slot[3] ^ types) >> 32 != 0 {
                *slot = [first, second, last, types | u64::from(compute(row))];
            }
            results[row] = slot[3] as u32;
        }
        results
    }
}
