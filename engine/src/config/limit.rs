//! Allowed ranges of integer keys. Each range is declared once, and used for validation, error messages and the
//! documentation test.

use std::fmt;

use crate::text::units::Unit;

/// The allowed values of an integer key.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    min: u64,
    max: u64,
    power_of_two: bool,
    unit: &'static str,
}

pub(super) const fn range(min: u64, max: u64, unit: &'static str) -> Limit {
    Limit { min, max, power_of_two: false, unit }
}

/// Returns a limit that also requires a power of two. Used for the sizes of rings, pools and tables that are indexed
/// with a bit mask.
pub(super) const fn power_of_two(min: u64, max: u64, unit: &'static str) -> Limit {
    Limit { min, max, power_of_two: true, unit }
}

impl Limit {
    /// Returns the unit of a size or duration limit. The unit is parsed from the first word of the limit's description,
    /// such as `ms` in "ms, 0: never".
    pub fn unit(self) -> Option<Unit> {
        self.unit.split([' ', ',', '/']).next().and_then(Unit::named)
    }

    /// Returns `value` if it is allowed, and otherwise an error that states the allowed range.
    pub fn check(self, value: u64) -> Result<u64, String> {
        if !(self.min..=self.max).contains(&value) {
            let Self { min, max, unit, .. } = self;
            Err(format!("value {value} is outside {min}..={max} ({unit})"))
        } else if self.power_of_two && !value.is_power_of_two() {
            Err(format!("value {value} is not {self}"))
        } else {
            Ok(value)
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.power_of_two {
            f.write_str("a power of two in ")?;
        }
        write!(f, "{}..={} ({})", self.min, self.max, self.unit)
    }
}
