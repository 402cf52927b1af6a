//! The numbers of a column that is being written, in the narrowest form that holds them.

use std::io;
use std::iter::repeat_n;

use crate::columns::packer::Packer;
use crate::vector::vectorized;

/// The sequence consists of a run of one number, then `wide`, and then `narrow`. So a constant column needs no memory,
/// and a narrow number can be added without a look at the others.
#[derive(Default)]
pub(super) struct Values {
    run_number: u64,
    run_length: usize,
    wide: Vec<u64>,
    pub(super) narrow: Vec<u32>,
}

impl Values {
    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        self.run_length + self.wide.len() + self.narrow.len()
    }

    #[inline(always)]
    fn is_run(&self) -> bool {
        self.narrow.is_empty() && self.wide.is_empty()
    }

    #[inline(always)]
    pub(super) fn push(&mut self, number: u64) {
        match u32::try_from(number) {
            Ok(number) => self.narrow.push(number),
            Err(_) => self.wide().push(number),
        }
    }

    #[inline(always)]
    pub(super) fn repeat(&mut self, number: u64, count: usize) {
        if self.is_run() && (self.run_number == number || self.run_length == 0) {
            self.run_number = number;
            self.run_length += count;
        } else if let Ok(number) = u32::try_from(number) {
            self.narrow.extend(repeat_n(number, count));
        } else {
            self.wide().extend(repeat_n(number, count));
        }
    }

    /// Adds `base` plus each value times `unit`.
    pub(super) fn extend_scaled(&mut self, values: &[u32], base: u64, unit: u64) {
        if base == 0 && unit == 1 {
            return self.narrow.extend_from_slice(values);
        }
        let wide = self.wide();
        vectorized(
            #[inline(always)]
            move || wide.extend(values.iter().map(move |value| base.wrapping_add(unit.wrapping_mul((*value).into())))),
        );
    }

    /// Returns the list to which wide numbers can be added.
    #[inline(always)]
    pub(super) fn wide(&mut self) -> &mut Vec<u64> {
        if !self.narrow.is_empty() {
            self.widen();
        }
        &mut self.wide
    }

    #[cold]
    fn widen(&mut self) {
        self.wide.extend(self.narrow.iter().map(|number| u64::from(*number)));
        self.narrow.clear();
    }

    /// Returns all numbers, none of which may be wide.
    pub(super) fn all_narrow(&mut self) -> &mut [u32] {
        prepend(&mut self.narrow, self.run_number as u32, std::mem::take(&mut self.run_length));
        &mut self.narrow
    }

    /// Packs the numbers, which must be [cleared](Self::clear) afterwards. Times are divided by their precision.
    pub(super) fn pack(&mut self, are_times: bool, packer: &mut Packer) -> io::Result<()> {
        if self.is_run() {
            packer.put_constant(self.run_number);
            return Ok(());
        }
        if !are_times && self.wide.is_empty() && self.run_number <= u32::MAX.into() {
            return packer.put_numbers(self.all_narrow(), 0, 1);
        }
        self.wide();
        prepend(&mut self.wide, self.run_number, self.run_length);
        let units: &[u32] = if are_times { &[1_000_000_000, 1_000_000, 1000, 1] } else { &[1] };
        for &unit in units {
            let is_multiple = |number: &u64| number.is_multiple_of(unit.into());
            if !self.wide.iter().take(2).all(is_multiple) {
                continue;
            }
            if let Some(base) = self.divide_nearby(unit) {
                return packer.put_numbers(&self.narrow, base, unit.into());
            }
            if unit > 1 && self.wide.iter().all(is_multiple) {
                self.wide.iter_mut().for_each(|number| *number /= u64::from(unit));
                return packer.put_numbers(&self.wide, 0, unit.into());
            }
        }
        packer.put_numbers(&self.wide, 0, 1)
    }

    /// Fills `narrow` with the distance of each wide number from a base, in units, and returns the base. Returns `None`
    /// if a distance has a remainder or is too large.
    fn divide_nearby(&mut self, unit: u32) -> Option<u64> {
        let base = self.wide[0].saturating_sub(u64::from(unit) << 31);
        base.checked_add(u64::from(unit) << 32)?;
        // An exact division by an odd number is a multiplication by its inverse, which Newton's method finds.
        let shift = unit.trailing_zeros();
        let odd = unit >> shift;
        let inverse = (0..4).fold(odd, |guess, _| guess.wrapping_mul(2_u32.wrapping_sub(odd.wrapping_mul(guess))));
        self.narrow.resize(self.wide.len(), 0);
        let pairs = self.narrow.iter_mut().zip(&self.wide);
        let error = vectorized(
            #[inline(always)]
            move || {
                let mut error = 0;
                for (quotient, number) in pairs {
                    let distance = number.wrapping_sub(base);
                    *quotient = ((distance >> shift) as u32).wrapping_mul(inverse);
                    error |= distance ^ (u64::from(*quotient) * u64::from(unit));
                }
                error
            },
        );
        (error == 0).then_some(base)
    }

    pub(super) fn clear(&mut self) {
        self.run_number = 0;
        self.run_length = 0;
        self.wide.clear();
        self.narrow.clear();
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        8 * self.wide.capacity() + 4 * self.narrow.capacity()
    }
}

fn prepend<T: Copy>(list: &mut Vec<T>, number: T, count: usize) {
    if count > 0 {
        let length = list.len();
        list.resize(length + count, number);
        list.copy_within(..length, count);
        list[..count.min(length)].fill(number);
    }
}
