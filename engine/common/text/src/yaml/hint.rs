//! Suggests the likely cause of an error, based on the line where it occurred. Hints never quote the line.

use super::tree::Position;

/// Returns the likely cause of a syntax error as a suffix for its message, or an empty string.
pub(super) fn syntax_hint(text: &str, at: Position) -> String {
    let is_content =
        |(_, line): &(u32, &str)| !line.trim().is_empty() && !line.trim_start_matches(' ').starts_with('#');
    let lines = (1..=at.line).zip(text.lines()).filter(is_content);
    // After a malformed `key: value`, the parser often fails only on the next line.
    let last_two = lines.fold([None, None], |[last, _], line| [Some(line), last]);
    let lines = || last_two.into_iter().flatten();
    let hint = lines().find_map(|(number, line)| Some((number, pasted(line)?))).or_else(|| {
        let typed = |number, line| unquoted(line).filter(|_| number == at.line).or_else(|| missing_space(line));
        lines().find_map(|(number, line)| Some((number, typed(number, line)?.to_owned())))
    });
    match hint {
        Some((number, cause)) if number == at.line => format!("; {cause}"),
        Some((number, cause)) => format!("; in line {number}, {cause}"),
        None => String::new(),
    }
}

/// Returns the likely cause of an invalid value or unknown key as a suffix for `message`, or an empty string.
pub fn value_hint(text: &str, at: Position, message: &str) -> String {
    let line = text.lines().nth(at.line as usize - 1).unwrap_or_default();
    let found = |what: &str| message.contains(&format!("found {what}"));
    let is_misparsed = found("a mapping") || found("a list") || found("nothing");
    let may_be_key = message.starts_with("unknown key") || message.starts_with("expected a mapping");
    let cause = unquoted(line).filter(|_| is_misparsed).or_else(|| missing_space(line).filter(|_| may_be_key));
    pasted(line).or_else(|| cause.map(str::to_owned)).map(|cause| format!("; {cause}")).unwrap_or_default()
}

/// Detects characters that are typical of text pasted from a web page or word processor.
fn pasted(line: &str) -> Option<String> {
    if line.starts_with("```") {
        return Some("remove the code fence".to_owned());
    }
    syntax_of(line).chars().find_map(|c| {
        let (what, fix) = match c {
            '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", "replace it with a plain space"),
            '\u{2000}'..='\u{200a}' | '\u{3000}' => ("a typographic space", "replace it with a plain space"),
            '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}' => ("an invisible character", "delete it"),
            '\u{2018}'..='\u{201e}' => ("a typographic quote", "replace it with a straight quote"),
            _ => return None,
        };
        Some(format!("there is {what} (U+{:04X}): {fix}", u32::from(c)))
    })
}

/// Detects unquoted values that contain YAML punctuation.
fn unquoted(line: &str) -> Option<&'static str> {
    let line = syntax_of(line);
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_|".contains(c));
    let has_placeholder =
        line.split('{').skip(1).any(|rest| rest.split_once('}').is_some_and(|(name, _)| is_name(name)));
    let starts_value = |marks: &[char]| {
        [": ", "- ", "[", ", "].iter().any(|before| line.split(before).skip(1).any(|value| value.starts_with(marks)))
    };
    if has_placeholder {
        Some("put quotes around a value with braces, such as 'syslog/{source}' or '${PORT}'")
    } else if line.contains("::") {
        Some("put quotes around an IPv6 address, such as '::' or '[::1]:8081'")
    } else if starts_value(&['#', '*', '@', '%']) {
        Some("put quotes around a value that starts with #, *, @ or %")
    } else {
        None
    }
}

fn missing_space(line: &str) -> Option<&'static str> {
    let is_glued = |part: &str| {
        part.trim_start_matches([' ', '-']).split_once(':').is_some_and(|(key, value)| {
            let is_key = key.len() > 4 && key.chars().all(|c| c.is_ascii_lowercase() || c == '_');
            is_key && !value.is_empty() && !value.starts_with([' ', '\t', ':']) && !value.starts_with("//")
        })
    };
    syntax_of(line).split(['{', ',']).any(is_glued).then_some("a key needs a space after its colon")
}

/// Strips quoted text and comments from a line, because they cannot cause the error.
fn syntax_of(line: &str) -> String {
    let (mut syntax, mut quote) = (String::new(), None);
    for c in line.chars() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (Some(_), _) => continue,
            (None, '\'' | '"') if !syntax.ends_with(char::is_alphanumeric) => quote = Some(c),
            (None, '#') if syntax.is_empty() || syntax.ends_with(' ') => return syntax + "#",
            _ => {}
        }
        syntax.push(c);
    }
    syntax
}
