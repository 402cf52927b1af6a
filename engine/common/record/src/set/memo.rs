//! Remembers results that depend only on a few fields, such as the row of an interface in a lookup table.

use super::{ROWS_MAX, RecordSet};
use crate::value::FieldId;
use crate::words::mix;

const FIELDS_MAX: usize = 3;
const SLOT_COUNT: usize = 4096;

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
        let mut results = [0; ROWS_MAX];
        for (row, result) in results[..set.row_count()].iter_mut().enumerate() {
            let mut unused = [0; _];
            let mut words = [0; FIELDS_MAX];
            // The first bit distinguishes a key without values from an empty slot.
            let mut types = 1;
            for (word, &field) in words.iter_mut().zip(fields) {
                types <<= 4;
                if let Some((own, value)) = set.cell(field, row) {
                    types |= own as u64 + 1;
                    *word = value;
                }
            }
            let slot =
                if has_keys { &mut self.0[words.into_iter().fold(0, mix) as usize % SLOT_COUNT] } else { &mut unused };
            let [first, second, third] = words;
            if (slot[0] ^ first) | (slot[1] ^ second) | (slot[2] ^ third) | (slot[3] >> 32 ^ types) != 0 {
                *slot = [first, second, third, types << 32 | u64::from(compute(row))];
            }
            *result = slot[3] as u32;
        }
        results
    }
}
