//! Parses a named list, whose values are separated by line breaks, spaces or commas.
//!
//! Lists come from other programs, which do not quote text. A bare value that has no other type is therefore text.

use super::Parser;
use super::values::Range;
use crate::filter::Literal;
use crate::filter::lexer::{Error, Token, list_items, tokens};
use crate::schema::{Kind, shown};
use crate::vocabulary::decoded_kind;

/// Maximum number of values that a filter takes from lists. A list counts each time that it is used.
const LISTED_MAX: usize = 250_000;

impl Parser<'_> {
    pub(super) fn list(&mut self, list: &str, name: &str, kind: Kind) -> Result<Vec<Range>, String> {
        let lists = self.schema.lists.clone();
        let text = lists.get(list).ok_or("not found; only a search takes lists, such as with --list NAME=FILE")?;
        // A spreadsheet adds or omits quotes as it likes, so they must not decide the type of a decoder's field.
        let kind = decoded_kind(name).unwrap_or(kind);
        let (mut ranges, mut bare_texts, mut first_cut) = (Vec::new(), Vec::new(), None);
        for (number, line) in (1_usize..).zip(text.lines().flat_map(|line| line.split('\r'))) {
            let line = line.trim_start_matches('\u{feff}');
            if let Ok(values) = self.values(line, name, kind) {
                ranges.extend(values);
                continue;
            }
            for item in list_items(line).map_err(|why| format!("line {number}: {why}"))? {
                match self.values(item, name, kind) {
                    Ok(values) => ranges.extend(values),
                    Err(_) if item == ".." => return Err(format!("line {number}: `..` is not in a valid range")),
                    Err((_, why)) if item.starts_with(['"', '\'']) => return Err(format!("line {number}: {why}")),
                    Err(_) => {
                        let rest = &line[item.as_ptr().addr() - line.as_ptr().addr() + item.len()..];
                        let is_cut = rest.starts_with('#') || rest.trim_start().starts_with(|it| !",#;".contains(it));
                        first_cut = first_cut.or(is_cut.then_some((number, item)));
                        bare_texts.push((number, item));
                    }
                }
            }
        }
        let may_be_mistake = |text: &str| match kind {
            Kind::Text => false,
            Kind::Any => !text.contains(char::is_alphabetic),
            // Only in flows is `domain` a number. If the records have numbers, comparing them causes a warning.
            Kind::Number => !ranges.is_empty(),
            Kind::Address | Kind::Mac | Kind::Time => true,
        };
        if let Some((number, text)) = bare_texts.iter().find(|(_, text)| may_be_mistake(text))
            && let Err((_, why)) = self.values(text, name, kind)
        {
            let warning =
                format!("list `{}`: line {number} matches only the text \"{}\": {why}", shown(list), shown(text));
            self.schema.list_warnings.entry(list.to_owned()).or_insert(warning);
        } else if let Some((number, text)) = first_cut {
            let (quoted, advice) = (shown(text), "put text that has a space or `#` in quotes");
            let warning = format!("list `{}`: line {number} is split after \"{quoted}\"; {advice}", shown(list));
            self.schema.list_warnings.entry(list.to_owned()).or_insert(warning);
        }
        let literals = bare_texts.into_iter().map(|(_, text)| Literal::Text(text.as_bytes().into()));
        ranges.extend(literals.map(|literal| (literal.clone(), literal)));
        self.listed_count += ranges.len();
        match ranges.len() {
            0 => Err("it has no values".into()),
            _ if self.listed_count > LISTED_MAX => {
                Err(format!("a filter takes at most {LISTED_MAX} values from lists"))
            }
            _ => Ok(ranges),
        }
    }

    /// Parses values in the syntax of a filter.
    fn values(&mut self, text: &str, name: &str, kind: Kind) -> Result<Vec<Range>, Error> {
        let (mut parser, mut ranges) = (Parser::new(tokens(text, true)?, self.schema), Vec::new());
        while parser.peek() != Token::End {
            if let (Token::Word(word), Kind::Text) = (parser.peek(), kind) {
                parser.tokens[parser.index].1 = Token::Text(word.to_owned());
            }
            if parser.accept(&[","]).is_none() {
                ranges.push(parser.range(name, kind)?);
            }
        }
        Ok(ranges)
    }
}
