//! Parses integers with an optional unit, and explains why invalid values are rejected.

use eventstream_text::units;
use eventstream_text::yaml::Value;

use crate::Limit;

pub(crate) fn integer(value: &Value<'_>, limit: Limit) -> Result<u64, String> {
    if let Value::Text(text) = value {
        if let Some(number) = units::plain(text) {
            return limit.check(number);
        }
        let has_unit = text.starts_with(|c: char| c.is_ascii_digit()) && text.contains(char::is_alphabetic);
        if let Some(unit) = limit.unit().filter(|_| has_unit) {
            let number = unit.parse(text).map_err(|rule| format!("value {value}: {rule}"))?;
            return limit.check(number).map_err(|rule| format!("{value}: {rule}"));
        }
    }
    match value {
        Value::Integer(value) => limit.check(*value),
        Value::Number(written) => Err(not_plain(written, limit)),
        other => {
            let without_separators = digits_of(other).map(|digits| format!(": write {digits}")).unwrap_or_default();
            Err(format!("expected a whole number, {limit}, found {other}{without_separators}"))
        }
    }
}

/// Returns the error message for a number that is not written as plain digits, such as `1.5`, `1e3` or `-1`.
fn not_plain(written: &str, limit: Limit) -> String {
    let digits = written.trim_start_matches(['-', '+']);
    let value = written.parse::<f64>().unwrap_or(f64::NAN);
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        let is_exponent = !digits.contains('.') && value.fract() == 0.0 && value.abs() < 1e15;
        let instead = if is_exponent { format!(": write {value}") } else { String::new() };
        return format!("value {written} is not a whole number in plain digits, {limit}{instead}");
    }
    format!("value {written} is outside {limit}")
}

/// Returns the digits of a number written with thousands separators, such as `1.048.576` or `1 048 576`.
fn digits_of(value: &Value<'_>) -> Option<String> {
    let Value::Text(text) = value else { return None };
    let mut groups = text.trim().split(['.', ',', ' ', '\'', '\u{2019}', '\u{a0}', '\u{202f}']);
    let is_group = |group: &&str| group.len() == 3 && group.bytes().all(|byte| byte.is_ascii_digit());
    let first =
        groups.next().filter(|first| (1..=3).contains(&first.len()) && first.bytes().all(|b| b.is_ascii_digit()))?;
    let rest: Vec<&str> = groups.collect();
    (!rest.is_empty() && rest.iter().all(is_group)).then(|| format!("{first}{}", rest.concat()))
}
