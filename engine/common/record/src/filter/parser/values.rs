//! Parses the values of a condition: literals, ranges and sets.

use std::cmp::Ordering;

use ipnetwork::IpNetwork;

use super::Parser;
use crate::filter::Literal;
use crate::filter::lexer::{Error, Token};
use crate::rates::CALCULATED_FIELDS;
use crate::schema::{Kind, shown, suggest};
use crate::time;
use crate::value::{Address, Value, parse_mac};
use crate::vocabulary::{TCP_FLAGS, decoded_kind, holds_numbers, tcp_flags, value_names};

pub(super) type Range = (Literal, Literal);

impl Parser<'_> {
    pub(super) fn set(&mut self, name: &str, kind: Kind) -> Result<Vec<Vec<Range>>, Error> {
        if let Token::Word(word) = self.peek()
            && let Some(list) = word.strip_prefix('@')
        {
            let ranges =
                self.list(list, name, kind).map_err(|why| self.error(format!("list `{}`: {why}", shown(list))))?;
            self.index += 1;
            return Ok(disjoint_sets(ranges));
        }
        if self.accept(&["{"]).is_none() {
            if let Token::Text(text) = self.peek()
                && kind == Kind::Any
                && decoded_kind(name).is_none()
                && network(&text).is_some()
            {
                return Err(self.error(format!("quotes make this text, not a network; did you mean `in {text}`?")));
            }
            return Ok(vec![within_family(self.range(name, kind)?)]);
        }
        let mut ranges = vec![self.range(name, kind)?];
        while self.accept(&[",", "}"]).ok_or_else(|| self.expected("`,` or `}`"))? == "," {
            ranges.push(self.range(name, kind)?);
        }
        Ok(disjoint_sets(ranges))
    }

    pub(super) fn range(&mut self, name: &str, kind: Kind) -> Result<Range, Error> {
        let (start, position) = (self.index, self.tokens[self.index].0);
        let (low, mut high) = self.literal(name, kind)?;
        if self.accept(&[".."]).is_some() {
            high = self.literal(name, kind)?.1;
        }
        // Quoted ends such as "80".."443" may be in order only as the type of a decoder's field.
        if let (Kind::Any, Some(typed), Some(Ordering::Greater) | None) = (kind, decoded_kind(name), order(&low, &high))
        {
            let end = std::mem::replace(&mut self.index, start);
            if let Ok(range) = self.range(name, typed) {
                return Ok(range);
            }
            self.index = end;
        }
        match order(&low, &high) {
            Some(Ordering::Greater) => Err((position, "the range is empty; put the lower value first".into())),
            None => Err((position, "the ends of the range have different types".into())),
            _ => Ok((low, high)),
        }
    }

    /// Parses a value into the range that it covers. Only a network covers more than one value.
    pub(super) fn literal(&mut self, name: &str, kind: Kind) -> Result<Range, Error> {
        let token = self.peek();
        let (text, is_quoted) = match &token {
            Token::Word(word) => (*word, false),
            Token::Text(text) => (text.as_str(), true),
            _ => return Err(self.expected("a value")),
        };
        let allows = |wanted| kind == wanted || kind == Kind::Any;
        // In JSON, quotes decide between text and other types. A typed field accepts either spelling.
        let parses_as = |wanted| kind == wanted || (kind == Kind::Any && !is_quoted);
        let single = |literal: Literal| (literal.clone(), literal);
        let scalar = |value| single(Literal::Scalar(value));
        let names = value_names(name);
        let named = names.iter().find(|(known, _)| known.eq_ignore_ascii_case(text));
        let flags = (name == "tcp_flags").then(|| tcp_flags(text)).flatten();
        let number = named.map(|&(_, number)| number).or(flags).map(Value::Unsigned).or_else(|| number(text));
        let parse_time = if parses_as(Kind::Time) { time::printed } else { time::rfc3339 };
        let range = if let Some(number) =
            number.filter(|_| parses_as(Kind::Number) || !is_quoted && holds_numbers(name))
        {
            scalar(number)
        } else if let Some(network) = network(text).filter(|_| parses_as(Kind::Address)) {
            network
        } else if let Some(time_ns) = parse_time(text.as_bytes()).filter(|_| allows(Kind::Time)) {
            scalar(Value::Time(time_ns))
        } else if let Some(mac) = parse_mac(text.as_bytes()).filter(|_| parses_as(Kind::Mac)) {
            scalar(Value::Mac(mac))
        } else if let Some(boolean) = text.parse().ok().filter(|_| kind == Kind::Any && !is_quoted) {
            scalar(Value::Bool(boolean))
        } else if is_quoted && allows(Kind::Text) {
            single(Literal::Text(text.as_bytes().into()))
        } else {
            let (position, message) = self.expected(match kind {
                Kind::Number => "a number",
                Kind::Address => "an address, or a network such as 10.0.0.0/8",
                Kind::Mac => "a MAC address such as 00:00:5e:00:53:01",
                Kind::Time => "a time such as 2026-03-14T09:26:53Z",
                Kind::Text => "text in quotes",
                Kind::Any => "a number, an address, `true`, `false` or text in quotes",
            });
            let mut nearby = self.tokens.iter().skip(self.index.saturating_sub(1)).take(3);
            let is_ordered = nearby.any(|(_, token)| matches!(token, Token::Symbol("<" | "<=" | ">" | ">=" | "..")));
            let advice = match kind {
                _ if !is_quoted && text.eq_ignore_ascii_case("null") => {
                    format!("; null counts as absent, so test it with `not {0}` or `{0}`", shown(name))
                }
                _ if CALCULATED_FIELDS.contains(&name) && name != "service_port" => {
                    "; write seconds or a rate without a unit, such as 60 or 1e7".to_owned()
                }
                Kind::Address if text.contains('-') => "; write a range as 10.0.0.1..10.0.0.5".to_owned(),
                _ if name == "tcp_flags" => format!("; join flags with `+`, from {}", TCP_FLAGS.join(", ")),
                Kind::Any if !names.is_empty() => {
                    format!("; {} (text needs quotes)", suggest(text, names.iter().map(|(name, _)| *name)))
                }
                Kind::Text if is_ordered && number.is_some() => {
                    "; to compare a number within the text, `extract` it".into()
                }
                Kind::Text | Kind::Any => format!("; did you mean \"{}\"?", shown(text)),
                _ if names.is_empty() => String::new(),
                _ => format!("; {}", suggest(text, names.iter().map(|(name, _)| *name))),
            };
            return Err((position, message + &advice));
        };
        self.index += 1;
        Ok(range)
    }
}

/// Groups ranges by their type, sorts them, and merges those that overlap.
fn disjoint_sets(ranges: Vec<Range>) -> Vec<Vec<Range>> {
    let mut sets: Vec<Vec<Range>> = Vec::new();
    for range in ranges {
        match sets.iter_mut().find(|set| order(&set[0].0, &range.0).is_some()) {
            Some(set) => set.extend(within_family(range)),
            None => sets.push(within_family(range)),
        }
    }
    for set in &mut sets {
        set.sort_by(|a, b| order(&a.0, &b.0).unwrap_or(Ordering::Equal));
        set.dedup_by(|next, previous| {
            let overlaps = order(&next.0, &previous.1).is_some_and(Ordering::is_le);
            if overlaps && order(&next.1, &previous.1) == Some(Ordering::Greater) {
                previous.1 = next.1.clone();
            }
            overlaps
        });
    }
    sets
}

fn order(a: &Literal, b: &Literal) -> Option<Ordering> {
    match (a.value(), b.value()) {
        // Converting a large integer to a float would make the order inconsistent.
        (Value::Unsigned(_), Value::Float(b)) if b >= u64::MAX as f64 => Some(Ordering::Less),
        (Value::Float(a), Value::Unsigned(_)) if a >= u64::MAX as f64 => Some(Ordering::Greater),
        (a, b) => a.compare(b),
    }
}

pub(super) fn number(text: &str) -> Option<Value<'static>> {
    match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok().map(Value::Unsigned),
        None => Some(Value::parse_number(text.as_bytes())).filter(|number| !number.is_absent()),
    }
}

/// Removes the IPv4 addresses from an IPv6 range such as `::/0`, which surrounds their mapped form.
pub(super) fn within_family(range: Range) -> Vec<Range> {
    let [first, last] = [0, u32::MAX].map(|address| Address::of_v4(address).0);
    match (range.0.value(), range.1.value()) {
        (Value::Address(Address(low)), Value::Address(Address(high))) if low < first && last <= high => {
            [[low, first - 1], [last + 1, high]].into_iter().filter(|[low, high]| low <= high).map(addresses).collect()
        }
        _ => vec![range],
    }
}

fn addresses(ends: [u128; 2]) -> Range {
    ends.map(|end| Literal::Scalar(Value::Address(Address(end)))).into()
}

fn network(text: &str) -> Option<Range> {
    // A dotted mask could be a wildcard mask, which means the opposite.
    let has_mask = text.split_once('/').is_some_and(|(_, prefix)| prefix.contains('.'));
    Some(addresses(match text.parse().ok().filter(|_| !has_mask)? {
        IpNetwork::V4(v4) => [v4.network(), v4.broadcast()].map(|end| Address::of_v4(end.to_bits()).0),
        IpNetwork::V6(v6) => [v6.network(), v6.broadcast()].map(|end| end.to_bits()),
    }))
}
