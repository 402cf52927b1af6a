//! Parses a filter, checks its types, and enforces the limits on its size and cost.

mod lists;
mod values;

use memchr::memmem::Finder;

use self::values::{number, within_family};
use super::comparison::Comparison;
use super::lexer::{Error, Token, tokens};
use super::regex::Regex;
use super::{Filter, Literal, Quoted, Test};
use crate::schema::{Kind, Schema, Term, shown, suggest};
use crate::time;
use crate::value::{FieldId, Value};
use crate::vocabulary::{decoded_kind, sides, value_names};

const BYTES_MAX: usize = 4096;
const TESTS_MAX: usize = 64;
const DEPTH_MAX: usize = 32;
const REGEXES_MAX: usize = 4;

const OPERATORS: [&str; 10] = ["==", "!=", "<", "<=", ">", ">=", "in", "contains", "matches", "has"];

pub(super) fn parse(text: &str, schema: &mut Schema) -> Result<Filter, Error> {
    if text.len() > BYTES_MAX {
        return Err((BYTES_MAX, format!("the filter has {} bytes; the limit is {BYTES_MAX}", text.len())));
    }
    let mut parser = Parser::new(tokens(text, false)?, schema);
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
    listed_count: usize,
}

impl<'a> Parser<'a> {
    fn new(tokens: Vec<(usize, Token<'a>)>, schema: &'a mut Schema) -> Self {
        Self { tokens, index: 0, schema, test_count: 0, regex_count: 0, listed_count: 0 }
    }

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
            Token::Symbol("*") => return self.term(),
            _ => return Err(self.expected("a field name")),
        };
        if let (Token::Word(_), Some(path)) = (self.peek(), name.strip_prefix("$.").or(name.strip_prefix('.'))) {
            return Err(self.error(format!("a path starts with its first key; did you mean `{}`?", shown(path))));
        }
        let start = self.index;
        self.index += 1;
        let is_negated = self.accept(&["!=", "not"]).is_some();
        let both_sides = sides(name).filter(|_| self.tokens[start].1 == Token::Word(name));
        let mut test_of = |name: &str| {
            self.index = start;
            self.test_of(name).map(|test| match test {
                Filter::Test(_, Test::Present) => test,
                _ => test.scaled(self.schema),
            })
        };
        let test = match both_sides {
            Some([one, other]) => Filter::Any(vec![test_of(&one)?, test_of(&other)?]),
            None => test_of(name)?,
        };
        // `a != b` is `not a == b`. It therefore holds if `a` is absent, and `*_port != 53` means neither port.
        Ok(if is_negated { Filter::Not(Box::new(test)) } else { test })
    }

    fn count_test(&mut self) -> Result<(), Error> {
        self.test_count += 1;
        if self.test_count > TESTS_MAX {
            return Err(self.error(format!("the filter has more than {TESTS_MAX} conditions; use `in` with a set")));
        }
        Ok(())
    }

    /// Parses a condition on any value of the payload.
    fn term(&mut self) -> Result<Filter, Error> {
        let Some(mut terms) = self.schema.terms.take() else {
            return Err(self.error("only a search can test `*`; name a field".into()));
        };
        self.count_test()?;
        // A filter cannot name a field that has a backtick.
        let name = format!("`*` of condition {}", self.test_count);
        let (field, _) = self.schema.resolve(&name).map_err(|message| self.error(message))?;
        self.index += 1;
        let operator = self.accept(&["has", "contains", "icontains"]);
        let operator = operator.ok_or_else(|| self.expected("`has`, `contains` or `icontains` after `*`"))?;
        let Token::Text(text) = self.peek() else { return Err(self.expected("text in quotes")) };
        let is_word = operator == "has";
        if is_word && !text.contains(char::is_alphanumeric) {
            return Err(self.error(format!("\"{}\" has no letter or digit; use `contains`", shown(&text))));
        }
        self.index += 1;
        terms.push((field, Term { text, is_word, ignores_case: operator != "contains" }));
        self.schema.terms = Some(terms);
        Ok(Filter::Test(field, Test::Present))
    }

    /// Parses a condition on the field `name`, for which the next token stands. It reads `!=` as `==`, and `not in` as
    /// `in`.
    fn test_of(&mut self, name: &str) -> Result<Filter, Error> {
        self.count_test()?;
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
            Test::Present | Test::Bits(_) => false,
            Test::Matches(_) => is_tag_list,
            Test::Contains(_) => !is_ascii || is_tag_list && quoted[0].contains(','),
            Test::Order(..) | Test::In(_) => !is_ascii || is_tag_list,
        };
        if kind == Kind::Text && needs_canonical {
            return Ok(Filter::Canonical { field, test: Box::new(test), is_tag_list });
        }
        if kind == Kind::Any
            && matches!(test, Test::Order(..) | Test::In(_))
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
            Some("==" | "!=") => Test::In(vec![within_family(self.literal(name, kind)?)]),
            Some("in") => Test::In(self.set(name, kind)?),
            Some("has") if matches!(kind, Kind::Number | Kind::Any) => match self.literal(name, Kind::Number)?.0 {
                Literal::Scalar(Value::Unsigned(bits)) => Test::Bits(bits),
                _ => return Err((self.tokens[self.index - 1].0, "`has` needs flags or a whole number".into())),
            },
            Some("has") => {
                return Err((
                    self.tokens[self.index - 1].0,
                    "`has` tests the bits of a number; for text, use `contains`".into(),
                ));
            }
            Some("not") => {
                self.accept(&["in"]).ok_or_else(|| self.expected("`in`"))?;
                Test::In(self.set(name, kind)?)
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
            _ => Regex::new(&text).map(Box::new).map(Test::Matches),
        };
        let test = test.map_err(|message| self.error(message))?;
        self.index += 1;
        Ok(test)
    }
}

fn is_keyword(word: &str) -> bool {
    ["and", "or"].iter().any(|keyword| keyword.eq_ignore_ascii_case(word))
}
