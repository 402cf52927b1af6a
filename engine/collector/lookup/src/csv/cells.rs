//! Interprets cells as numbers and networks.

use std::net::{IpAddr, Ipv4Addr};

use eventstream_decode::TableValue;

use crate::spec::shown;

/// The words with which tools and people mark a missing number.
const PLACEHOLDERS: [&str; 10] = ["-", "–", "—", "n/a", "na", "#n/a", "null", "none", "nan", "\\n"];

/// The appearance of a cell. A column has the type of its last variant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Appearance {
    #[default]
    Empty,
    Placeholder,
    Number,
    /// A number that depends on the locale, or that a spreadsheet has rounded.
    Ambiguous,
    Text,
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether an exponent stands for digits that are not shown, as in `4.2E+09`.
fn may_be_rounded(number: &str) -> bool {
    let Some((mantissa, exponent)) = number.split_once('+') else { return false };
    let decimals = mantissa.split_once(['.', ',']).map_or(0, |(_, rest)| rest.len() - "E".len());
    !exponent.parse().is_ok_and(|exponent: usize| exponent <= decimals)
}

/// Returns whether a cell is the result of a formula that has failed.
pub(super) fn is_formula_error(cell: &str) -> bool {
    ["#DIV/0!", "#NAME?", "#NULL!", "#NUM!", "#REF!", "#SPILL!", "#VALUE!"].contains(&cell)
}

/// Classifies a cell. Spreadsheets separate cells with semicolons in the locales that have a decimal comma.
pub(super) fn appearance(cell: &str, separator: char) -> Appearance {
    let size = cell.strip_prefix('-').unwrap_or(cell);
    if !size.starts_with(|first: char| first.is_ascii_digit()) {
        return match cell {
            "" => Appearance::Empty,
            _ if PLACEHOLDERS.iter().any(|word| word.eq_ignore_ascii_case(cell)) => Appearance::Placeholder,
            _ => Appearance::Text,
        };
    }
    let groups: Vec<&str> = size.split(['.', ',', ' ', '\u{a0}', '\u{202f}', '\'', '’']).collect();
    let (whole, has_point) = (groups[0], size.contains('.'));
    let may_be_grouped = whole.len() <= 3 && whole != "0" && groups.get(1).is_some_and(|next| next.len() == 3);
    match groups.len() {
        _ if size.contains(['+', '-']) && size.replace(',', ".").parse::<f64>().is_ok() => {
            if may_be_rounded(size) {
                Appearance::Ambiguous
            } else {
                Appearance::Number
            }
        }
        _ if !groups.iter().all(|group| is_digits(group)) || whole.len() > 1 && whole.starts_with('0') => {
            Appearance::Text
        }
        1 if whole.parse::<u64>().is_ok() => Appearance::Number,
        2 if has_point && (separator != ';' || !may_be_grouped) => Appearance::Number,
        2 if size.contains(',') && separator == ';' && !may_be_grouped => Appearance::Number,
        2 if size.contains(',') => Appearance::Ambiguous,
        _ if may_be_grouped && cell.parse::<Ipv4Addr>().is_err() => Appearance::Ambiguous,
        _ => Appearance::Text,
    }
}

/// Reads a cell of a column of numbers. It may also have leading zeros, or be an AS number such as `AS64500`.
pub(crate) fn number(cell: &str, separator: char) -> Result<TableValue<'static>, String> {
    let digits = Some(cell.strip_prefix("AS").unwrap_or(cell)).filter(|text| is_digits(text));
    if let Some(number) = digits.and_then(|digits| digits.parse().ok()) {
        return Ok(TableValue::Unsigned(number));
    }
    match (appearance(cell, separator), cell.replace(',', ".").parse()) {
        (Appearance::Empty | Appearance::Placeholder, _) => Ok(TableValue::Absent),
        (Appearance::Number, Ok(number)) => Ok(TableValue::Float(number)),
        (Appearance::Ambiguous, _) => Err(format!(
            "`{}` can be read in more than one way; write numbers like 1234 or 1.2340, without an exponent",
            shown(cell)
        )),
        _ => Err(format!("`{}` is not a number", shown(cell))),
    }
}

/// Returns whether a cell starts like an address or a network, although it may not be a valid one.
pub(super) fn is_address(cell: &str) -> bool {
    cell.split('/').next().is_some_and(|address| address.parse::<IpAddr>().is_ok())
}

/// Returns whether a cell is a range, a pattern or a misspelling of IPv4 addresses, such as `10.0.0.*`.
pub(super) fn is_invalid_address(cell: &str) -> bool {
    let is_numeric = cell.bytes().all(|byte| byte.is_ascii_digit() || b".-* ".contains(&byte));
    is_numeric && cell.contains('.') && !is_address(cell)
}

pub(super) fn is_network(cell: &str) -> bool {
    cell.contains('/') && is_address(cell)
}

/// Reads an address or a network, as its first address and prefix length.
pub(super) fn network(cell: &str) -> Result<(IpAddr, u8), String> {
    eventstream_text::network::parse(cell).map(|network| (network.ip(), network.prefix()))
}
