//! The kind of integers and durations.

use std::fmt;
use std::time::Duration;

use eventstream_text::units::Unit;
use serde_json::json;

use super::number;
use crate::model::shape::VARIABLE;
use crate::{Item, Kind, Shape, Written, lenient};

/// The allowed values of an integer key.
#[derive(Clone, Copy)]
pub struct Limit {
    pub(crate) min: u64,
    pub(crate) max: u64,
    pub(crate) power_of_two: bool,
    unit: &'static str,
}

pub const fn range(min: u64, max: u64, unit: &'static str) -> Limit {
    Limit { min, max, power_of_two: false, unit }
}

/// Returns a limit that also requires a power of two. Used for the sizes of rings, pools and tables that are indexed
/// with a bit mask.
pub const fn power_of_two(min: u64, max: u64, unit: &'static str) -> Limit {
    Limit { min, max, power_of_two: true, unit }
}

impl Limit {
    fn number(self, item: &Item<'_>) -> Option<u64> {
        let value = lenient::integer(item, self.unit());
        if !item.hides_values {
            let valid = value.and_then(|value| self.check(value));
            return item.accept(valid.or_else(|_| number::integer(item.value(), self)));
        }
        let value = item.accept(value)?;
        item.accept(
            self.check(value).map_err(|_| format!("value {value} is outside the range {}..={}", self.min, self.max)),
        )
    }

    /// Returns the length of a duration's unit.
    fn unit_us(self) -> u64 {
        match self.unit() {
            Some(Unit::Micros) => 1,
            Some(Unit::Seconds) => 1_000_000,
            _ => 1000,
        }
    }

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

macro_rules! integers {
    ($($type:ty),+) => {$(
        impl Kind<$type> for Limit {
            fn read(&self, item: &Item<'_>, _: Option<&$type>) -> Option<$type> {
                let number = self.number(item)?;
                item.accept(<$type>::try_from(number).map_err(|_| format!("value {number} is outside {self}")))
            }

            fn write(&self, value: &$type) -> Written {
                Written::plain(value)
            }

            fn shape(&self, _: Option<&$type>) -> Shape {
                Shape::integer(*self)
            }
        }
    )+};
}

integers!(u8, u16, u32, u64, usize);

impl Kind<Duration> for Limit {
    fn read(&self, item: &Item<'_>, _: Option<&Duration>) -> Option<Duration> {
        Some(Duration::from_micros(self.number(item)?.saturating_mul(self.unit_us())))
    }

    fn write(&self, value: &Duration) -> Written {
        Written::plain(&u64::try_from(value.as_micros() / u128::from(self.unit_us())).unwrap_or(u64::MAX))
    }

    fn shape(&self, _: Option<&Duration>) -> Shape {
        Shape::integer(*self)
    }
}

impl Shape {
    pub(crate) fn integer(limit: Limit) -> Self {
        let pattern = format!("{VARIABLE}|^[0-9_]+${}", if limit.unit().is_some() { "|^[0-9].*[A-Za-z]$" } else { "" });
        let schema = if limit.power_of_two {
            let powers: Vec<u64> = (limit.min.ilog2()..=limit.max.ilog2()).map(|bits| 1 << bits).collect();
            json!({"anyOf": [{"enum": powers}, {"type": "string", "pattern": pattern}]})
        } else {
            json!({"type": ["integer", "string"], "minimum": limit.min, "maximum": limit.max, "pattern": pattern})
        };
        Self::new(limit.to_string(), schema)
    }
}
