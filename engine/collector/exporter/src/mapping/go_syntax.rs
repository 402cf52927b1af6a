//! Translates Go's regular expressions (<https://pkg.go.dev/regexp/syntax>), which take some characters literally that
//! are errors or operators in Rust's.

/// Returns the pattern with those characters escaped.
pub(super) fn from_go(mut pattern: &str) -> String {
    let mut out = String::new();
    while let Some(letter) = take(&mut pattern) {
        match letter {
            '\\' if pattern.starts_with('Q') => {
                let quoted;
                (quoted, pattern) = pattern[1..].split_once(r"\E").unwrap_or((&pattern[1..], ""));
                quoted.chars().for_each(|letter| push_literal(letter, &mut out));
            }
            '\\' => _ = push_escape(&mut pattern, &mut out),
            '[' => push_class(&mut pattern, &mut out),
            '{' if !pattern.split_once('}').is_some_and(|(inside, _)| is_repetition(inside)) => out.push_str(r"\{"),
            _ => out.push(letter),
        }
    }
    out
}

fn take(pattern: &mut &str) -> Option<char> {
    pattern.chars().next().inspect(|letter| *pattern = &pattern[letter.len_utf8()..])
}

fn is_repetition(text: &str) -> bool {
    let (least, most) = text.split_once(',').unwrap_or((text, ""));
    !least.is_empty() && least.bytes().chain(most.bytes()).all(|byte| byte.is_ascii_digit())
}

fn push_literal(letter: char, out: &mut String) {
    // `\<` and `\>` would be word boundaries.
    out.extend((letter.is_ascii_punctuation() && !"<>".contains(letter)).then_some('\\'));
    out.push(letter);
}

/// Translates what follows a backslash. Returns whether it stands for a class of characters.
fn push_escape(pattern: &mut &str, out: &mut String) -> bool {
    let letter = take(pattern);
    match letter {
        Some(letter) if letter.is_ascii_punctuation() => push_literal(letter, out),
        _ => out.extend(['\\'].into_iter().chain(letter)),
    }
    if matches!(letter, Some('x' | 'p' | 'P')) && pattern.starts_with('{') {
        push_through("}", pattern, out);
    }
    letter.is_some_and(|letter| "dDsSwWpP".contains(letter))
}

fn push_through(end: &str, pattern: &mut &str, out: &mut String) {
    let part;
    (part, *pattern) = pattern.split_at(pattern.find(end).map_or(pattern.len(), |start| start + end.len()));
    out.push_str(part);
}

/// Translates what follows a `[`. A dash makes a range only between two single characters.
fn push_class(pattern: &mut &str, out: &mut String) {
    out.push('[');
    if pattern.starts_with('^') {
        out.extend(take(pattern));
    }
    let (start, mut may_start_range, mut is_range) = (out.len(), false, false);
    while let Some(letter) = take(pattern) {
        let is_single = match letter {
            ']' if out.len() > start => return out.push(']'),
            '-' if may_start_range && !pattern.starts_with(']') => {
                (may_start_range, is_range) = (false, true);
                out.push('-');
                continue;
            }
            '[' if pattern.starts_with(':') && pattern.contains(":]") => {
                out.push('[');
                push_through(":]", pattern, out);
                false
            }
            '\\' => !push_escape(pattern, out),
            _ => {
                push_literal(letter, out);
                true
            }
        };
        (may_start_range, is_range) = (is_single && !is_range, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literal_characters_stay_literal() {
        for (go, rust) in [
            (r"([\w-.]+)\.{id}a{2,}", r"([\w\-\.]+)\.\{id}a{2,}"),
            (r"[^][a-z-_&&-][[:alpha:]-]", r"[^\]\[a-z\-\_\&\&\-][[:alpha:]\-]"),
            (r"\Qa.<\E\<(?P<n>\x{41})\", r"a\.<<(?P<n>\x{41})\"),
        ] {
            assert_eq!(from_go(go), rust);
        }
    }
}
