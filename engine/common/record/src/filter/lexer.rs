//! Splits a filter into tokens.

/// A byte position in the filter, and a message.
pub(super) type Error = (usize, String);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token<'a> {
    /// A keyword, field name, number or address.
    Word(&'a str),
    /// A field name in backticks.
    Name(&'a str),
    Text(String),
    Symbol(&'static str),
    End,
}

const SYMBOLS: [&str; 15] = ["==", "!=", "<=", ">=", "&&", "||", "..", "<", ">", "!", "(", ")", "{", "}", ","];

/// Returns the tokens with their positions. The last one is [`Token::End`].
pub(super) fn tokens(text: &str, has_comments: bool) -> Result<Vec<(usize, Token<'_>)>, Error> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let position = text.len() - rest.len();
        // A semicolon right after a value may be meant as a separator, so it remains an error.
        let follows_value = text[..position].ends_with(|letter: char| !letter.is_whitespace());
        if has_comments && (first == '#' || first == ';' && !follows_value) {
            break;
        }
        let (token, length) = token(rest, first).map_err(|message| (position, message))?;
        tokens.push((position, token));
        rest = rest[length..].trim_start();
    }
    tokens.push((text.len(), Token::End));
    Ok(tokens)
}

/// Splits a line of a list at the spaces and commas outside of quoted values, and removes its comment.
pub(super) fn list_items(mut line: &str) -> Result<Vec<&str>, String> {
    let (mut items, separates) = (Vec::new(), |letter: char| letter.is_whitespace() || letter == ',');
    loop {
        let rest = line.trim_start_matches(separates);
        let quoted_bytes = match rest.chars().next() {
            Some(';') if rest.len() == line.len() => {
                return Err("unexpected `;`; separate values with commas, or put this one in quotes".into());
            }
            None | Some('#' | ';') => return Ok(items),
            Some(quote @ ('"' | '\'')) => string(rest, quote)?.1,
            Some(_) => 0,
        };
        line = rest[quoted_bytes..].trim_start_matches(|letter| !separates(letter) && !"#;".contains(letter));
        items.push(&rest[..rest.len() - line.len()]);
    }
}

fn token(text: &str, first: char) -> Result<(Token<'_>, usize), String> {
    if let Some(symbol) = SYMBOLS.into_iter().find(|symbol| text.starts_with(symbol)) {
        return Ok((Token::Symbol(symbol), symbol.len()));
    }
    let is_word = |letter: char| letter.is_alphanumeric() || "_.:/-+@$".contains(letter);
    match first {
        '"' | '\'' => string(text, first),
        '`' => {
            let (name, _) = text[1..].split_once('`').ok_or("the field name has no closing backtick")?;
            Ok((Token::Name(name), name.len() + 2))
        }
        '=' => Err("unknown operator `=`; did you mean `==`?".into()),
        '&' => Err("unknown operator `&`; did you mean `and`?".into()),
        '|' => Err("unknown operator `|`; did you mean `or`?".into()),
        '~' => Err("unknown operator `~`; did you mean `matches`?".into()),
        '*' if !text.starts_with("*_") => Ok((Token::Symbol("*"), 1)),
        '[' => Err("unexpected `[`; write a set as {80, 443}".into()),
        _ if is_word(first) || text.starts_with("*_") => {
            let end = text.char_indices().skip(1).find(|(_, letter)| !is_word(*letter));
            let word = &text[..end.map_or(text.len(), |(index, _)| index)];
            let word = word.split_once("..").map_or(word, |(low, _)| low);
            Ok((Token::Word(word), word.len()))
        }
        _ => Err(format!("unexpected character `{}`", first.escape_debug())),
    }
}

/// Reads a quoted string. Unknown escapes keep their backslash, so that `"\d+"` works as a regular expression.
fn string(text: &str, quote: char) -> Result<(Token<'_>, usize), String> {
    let mut value = String::new();
    let mut letters = text.char_indices().skip(1);
    while let Some((index, letter)) = letters.next() {
        match letter {
            _ if letter == quote => return Ok((Token::Text(value), index + 1)),
            '\\' => match letters.next().map(|(_, letter)| letter) {
                Some('n') => value.push('\n'),
                Some('r') => value.push('\r'),
                Some('t') => value.push('\t'),
                Some(letter @ ('\\' | '"' | '\'')) => value.push(letter),
                Some(letter) => value.extend(['\\', letter]),
                None => break,
            },
            _ => value.push(letter),
        }
    }
    Err(format!("the string has no closing {quote}"))
}
