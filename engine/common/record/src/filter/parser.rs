//! Parses a filter, checks its types, and enforces the limits on its size and cost.

use std::cmp::Ordering;

use memchr::memmem::Finder;

use super::comparison::Comparison;
use super::lexer::{Error, Token, tokens};
use super::regex::Regex;
use super::{Filter, Literal, Quoted, Test};
use crate::schema::{Kind, Schema, shown, suggest};
use crate::time;
use crate::value::{Address, FieldId, Value, parse_mac};
use crate::vocabulary::{decoded_kind, value_names};

const BYTES_MAX: usize = 4096;
const TESTS_MAX: usize = 64;
const DEPTH_MAX: usize = 32;
const REGEXES_MAX: usize = 4;

const OPERATORS: [&str; 9] = ["==", "!=", "<", "<=", ">", ">=", "in", "contains", "matches"];

type Range = (Literal, Literal);

pub(super) fn parse(text: &str, schema: &mut Schema) -> Result<Filter, Error> {
    if text.len() > BYTES_MAX {
        return Err((BYTES_MAX, format!("the filter has {} bytes; the limit is {BYTES_MAX}", text.len())));
    }
    let mut parser = Parser { tokens: tokens(text)?, index: 0, schema, test_count: 0, regex_count: 0 };
    let filter = parser.any(0)?;
    match parser.peek() {
        Token::End => Ok(filter),
        _ => Err(parser.expected("`and`, `or` or the end of the filter")),
    }
}

struct Parser<'a> {
    tokens: Vec<(usize, Token<'a>)>,
    index: usize,
    schema: &'a mut Schema,
    test_count: usize,
    regex_count: usize,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> Token<'a> {
        self.tokens[self.index].1.clone()
    }

    fn error(&self, message: String) -> Error {
        (self.tokens[self.index].0, message)
    }

    fn expected(&self, what: &str) -> Error {
        let found = match self.peek() {
            Token::Word(text) | Token::Name(text) | Token::Symbol(text) => format!("`{}`", shown(text)),
            Token::Text(text) => format!("\"{}\"", shown(&text)),
            Token::End => "the end of the filter".into(),
        };
        self.error(format!("expected {what}, found {found}"))
    }

    /// Consumes the next token if it is one of `words`.
    fn accept(&mut self, words: &[&'static str]) -> Option<&'static str> {
        let (Token::Word(text) | Token::Symbol(text)) = self.peek() else { return None };
        let word = words.iter().find(|word| word.eq_ignore_ascii_case(text))?;
        self.index += 1;
        Some(word)
    }

    fn any(&mut self, depth: usize) -> Result<Filter, Error> {
        let mut filters = vec![self.all(depth)?];
        while self.accept(&["or", "||"]).is_some() {
            filters.push(self.all(depth)?);
        }
        Ok(if filters.len() == 1 { filters.remove(0) } else { Filter::Any(filters) })
    }

    fn all(&mut self, depth: usize) -> Result<Filter, Error> {
        let mut filters = vec![self.unary(depth)?];
        while self.accept(&["and", "&&"]).is_some() {
            filters.push(self.unary(depth)?);
        }
        Ok(if filters.len() == 1 { filters.remove(0) } else { Filter::All(filters) })
    }

    fn unary(&mut self, depth: usize) -> Result<Filter, Error> {
        if depth > DEPTH_MAX {
            return Err(self.error(format!("the filter is nested more than {DEPTH_MAX} levels deep")));
        }
        match self.accept(&["not", "!", "("]) {
            Some("(") => {
                let filter = self.any(depth + 1)?;
                self.accept(&[")"]).map(|_| filter).ok_or_else(|| self.expected("`)`"))
            }
            Some(_) => Ok(Filter::Not(Box::new(self.unary(depth + 1)?))),
            None => self.test(),
        }
    }

    fn test(&mut self) -> Result<Filter, Error> {
        let name = match self.peek() {
            Token::Word(name) if !is_keyword(name) && !name.starts_with(|first: char| first.is_ascii_digit()) => name,
            Token::Name(name) => name,
            _ => return Err(self.expected("a field name")),
        };
        if let (Token::Word(_), Some(path)) = (self.peek(), name.strip_prefix("$.").or(name.strip_prefix('.'))) {
            return Err(self.error(format!("a path starts with its first key; did you mean `{}`?", shown(path))));
        }
        self.test_count += 1;
        if self.test_count > TESTS_MAX {
            return Err(self.error(format!("the filter has more than {TESTS_MAX} conditions; use `in` with a set")));
        }
        let (field, kind) = self.schema.resolve(name).map_err(|message| self.error(message))?;
        self.index += 1;
        let start = self.index;
        let test = match self.condition(name, kind) {
            Ok(test) => test,
            Err(error) => return self.comparison((field, kind), name, start).ok_or(error)?,
        };
        let quoted = self.tokens[start..self.index].iter().filter_map(|(_, token)| match token {
            Token::Text(text) => Some(text.clone()),
            _ => None,
        });
        let quoted: Vec<String> = quoted.collect();
        let is_tag_list = self.schema.is_tag_list(field);
        let is_ascii = quoted.iter().all(|text| text.is_ascii());
        let needs_canonical = match test {
            Test::Present => false,
            Test::Matches(_) => true,
            Test::Contains(_) => !is_ascii || is_tag_list && quoted[0].contains(','),
            Test::Order(..) | Test::In { .. } => !is_ascii || is_tag_list,
        };
        if kind == Kind::Text && needs_canonical {
            return Ok(Filter::Canonical { field, test: Box::new(test), is_tag_list });
        }
        if kind == Kind::Any
            && matches!(test, Test::Order(..) | Test::In { .. })
            && let Some((kind, typed)) = self.typed_condition(name, start, &quoted)
        {
            let is_universal =
                kind == Kind::Time || kind == Kind::Number && quoted.iter().all(|text| number(text).is_none());
            return Ok(Filter::Quoted(field, Box::new(Quoted { as_written: test, typed, kind, is_universal })));
        }
        Ok(Filter::Test(field, test))
    }

    /// Parses the condition at `start` as a comparison with another field. Returns `None` if it is not meant as one.
    ///
    /// Any word could be a JSON field, but after `==` or `!=` it is more likely text that lacks its quotes.
    fn comparison(
        &mut self,
        (field, kind): (FieldId, Kind),
        name: &str,
        start: usize,
    ) -> Option<Result<Filter, Error>> {
        self.index = start;
        let operator = self.accept(&OPERATORS[..6])?;
        let (other, other_kind) = match self.peek() {
            Token::Name(other) => match self.schema.resolve(other) {
                Ok(found) => found,
                Err(message) => return Some(Err(self.error(message))),
            },
            Token::Word(word) if word.starts_with(|first: char| first.is_alphabetic() || first == '_') => {
                let is_ordered = !matches!(operator, "==" | "!=") && value_names(name).is_empty();
                let is_known = !self.schema.is_json() && self.schema.names().any(|known| known == word);
                let is_field = (is_ordered || is_known) && !is_keyword(word) && !word.eq_ignore_ascii_case("null");
                is_field.then(|| self.schema.resolve(word))?.ok()?
            }
            _ => return None,
        };
        if kind != other_kind && kind != Kind::Any && other_kind != Kind::Any {
            let message =
                format!("`{}` and `{}` have different types", shown(name), shown(&self.schema.fields[other].0));
            return Some(Err(self.error(message)));
        }
        self.index += 1;
        Some(Ok(Filter::Fields(Comparison::new([field, other], operator))))
    }

    /// Parses the condition at `start` again as an input would, if that gives its `quoted` values another type.
    fn typed_condition(&mut self, name: &str, start: usize, quoted: &[String]) -> Option<(Kind, Test)> {
        let is_text = decoded_kind(name) == Some(Kind::Text);
        let is_possible = |kind: &Kind| match kind {
            Kind::Text => is_text && quoted.iter().any(|text| time::rfc3339(text.as_bytes()).is_some()),
            // A flow element can be a number, and have the name of another decoder's text field.
            Kind::Number => !quoted.is_empty(),
            Kind::Time => !is_text && quoted.iter().any(|text| time::rfc3339(text.as_bytes()).is_none()),
            _ => !is_text && !quoted.is_empty(),
        };
        let end = self.index;
        let found = [Kind::Text, Kind::Number, Kind::Address, Kind::Mac, Kind::Time]
            .into_iter()
            .filter(is_possible)
            .find_map(|kind| {
                self.index = start;
                Some((kind, self.condition(name, kind).ok()?))
            });
        self.index = end;
        found
    }

    /// Parses the operator and the values after a field name.
    fn condition(&mut self, name: &str, kind: Kind) -> Result<Test, Error> {
        Ok(match self.accept(&OPERATORS).or_else(|| self.accept(&["not"])) {
            None => match self.peek() {
                Token::Word(word) if !is_keyword(word) => {
                    let advice = suggest(word, OPERATORS.into_iter().chain(["and", "or"]));
                    return Err(self.error(format!("unknown operator `{}`; {advice}", shown(word))));
                }
                _ => Test::Present,
            },
            Some(operator @ ("==" | "!=")) => {
                Test::In { sets: vec![within_family(self.literal(name, kind)?)], is_negated: operator == "!=" }
            }
            Some("in") => Test::In { sets: self.set(name, kind)?, is_negated: false },
            Some("not") => {
                self.accept(&["in"]).ok_or_else(|| self.expected("`in`"))?;
                Test::In { sets: self.set(name, kind)?, is_negated: true }
            }
            Some(operator @ ("contains" | "matches")) => self.search(name, kind, operator)?,
            Some(operator) => {
                let (low, high) = self.literal(name, kind)?;
                let results = [operator.contains('<'), operator.contains('='), operator.contains('>')];
                Test::Order(results, if matches!(operator, "<" | ">=") { low } else { high })
            }
        })
    }

    fn search(&mut self, name: &str, kind: Kind, operator: &str) -> Result<Test, Error> {
        if !matches!(kind, Kind::Text | Kind::Any) {
            self.index -= 1;
            return Err(self.error(format!("`{operator}` needs a text field; compare `{name}` with `==` or `in`")));
        }
        let Token::Text(text) = self.peek() else { return Err(self.expected("text in quotes")) };
        self.regex_count += usize::from(operator == "matches");
        let test = match operator {
            "contains" => Ok(Test::Contains(Box::new(Finder::new(&text).into_owned()))),
            _ if self.regex_count > REGEXES_MAX => {
                Err(format!("the filter has more than {REGEXES_MAX} regular expressions; combine them with `|`"))
            }
            _ => Regex::new(&text).map(Test::Matches),
        };
        let test = test.map_err(|message| self.error(message))?;
        self.index += 1;
        Ok(test)
    }

    fn set(&mut self, name: &str, kind: Kind) -> Result<Vec<Vec<Range>>, Error> {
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
        let mut sets: Vec<Vec<Range>> = Vec::new();
        loop {
            let range = self.range(name, kind)?;
            match sets.iter_mut().find(|set| order(&set[0].0, &range.0).is_some()) {
                Some(set) => set.extend(within_family(range)),
                None => sets.push(within_family(range)),
            }
            if self.accept(&[",", "}"]).ok_or_else(|| self.expected("`,` or `}`"))? == "}" {
                break;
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
        Ok(sets)
    }

    fn range(&mut self, name: &str, kind: Kind) -> Result<Range, Error> {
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
    fn literal(&mut self, name: &str, kind: Kind) -> Result<Range, Error> {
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
        let number = named.map(|&(_, number)| Value::Unsigned(number)).or_else(|| number(text));
        let parse_time = if parses_as(Kind::Time) { time::printed } else { time::rfc3339 };
        let range = if let Some(number) = number.filter(|_| parses_as(Kind::Number)) {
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
            let advice = match kind {
                _ if !is_quoted && text.eq_ignore_ascii_case("null") => {
                    format!("; null counts as absent, so test it with `not {0}` or `{0}`", shown(name))
                }
                Kind::Any if !names.is_empty() => {
                    format!("; {} (text needs quotes)", suggest(text, names.iter().map(|(name, _)| *name)))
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

fn is_keyword(word: &str) -> bool {
    ["and", "or"].iter().any(|keyword| keyword.eq_ignore_ascii_case(word))
}

fn order(a: &Literal, b: &Literal) -> Option<Ordering> {
    match (a.value(), b.value()) {
        // Converting a large integer to a float would make the order inconsistent.
        (Value::Unsigned(_), Value::Float(b)) if b >= u64::MAX as f64 => Some(Ordering::Less),
        (Value::Float(a), Value::Unsigned(_)) if a >= u64::MAX as f64 => Some(Ordering::Greater),
        (a, b) => a.compare(b),
    }
}

fn number(text: &str) -> Option<Value<'static>> {
    match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok().map(Value::Unsigned),
        None => Some(Value::parse_number(text.as_bytes())).filter(|number| !number.is_absent()),
    }
}

/// Removes the IPv4 addresses from an IPv6 range such as `::/0`, which surrounds their mapped form.
fn within_family(range: Range) -> Vec<Range> {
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
    let bits: u32 = if text.contains(':') { 128 } else { 32 };
    let (address, host_bits) = match text.split_once('/') {
        Some((address, prefix)) => (address, bits.checked_sub(prefix.parse().ok()?)?),
        None => (text, 0),
    };
    let (address, hosts) = (Address::parse(address.as_bytes())?.0, u128::MAX.unbounded_shr(128 - host_bits));
    Some(addresses([address & !hosts, address | hosts]))
}
