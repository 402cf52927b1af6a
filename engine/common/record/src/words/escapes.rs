//! Finds the escapes and color codes in a text. They end in a letter or digit, but a reader sees a new word after them.
//!
//! **Invariant**: what precedes an escape does not matter, so a value has the same escapes alone and within a block.

const ESC: u8 = 0x1b;

/// Returns the position after each escape or color code, in ascending order.
pub(super) fn ends(text: &[u8]) -> Vec<usize> {
    let starts = memchr::memchr3_iter(b'#', b'\\', ESC, text).chain(memchr::memchr2_iter(b'%', b'^', text));
    let mut ends = Vec::from_iter(starts.filter_map(|start| Some(text.len() - skip(&text[start..])?.len())));
    ends.sort();
    ends
}

/// Returns the text after the escape or color code with which `text` starts.
fn skip(text: &[u8]) -> Option<&[u8]> {
    let (code, rest) = match text {
        [b'\\', b'b' | b'f' | b'n' | b'r' | b't' | b'v', rest @ ..] | [b'^', b'I' | b'J' | b'M', rest @ ..] => {
            return Some(rest);
        }
        [ESC, rest @ ..] | [b'\\', b'e', rest @ ..] | [b'^', b'[', rest @ ..] => return skip_color(rest),
        [b'\\', b'u', rest @ ..] => number(rest, 4, 16)?,
        [b'\\', b'x', rest @ ..] => number(rest, 2, 16)?,
        [b'\\', rest @ ..] => number(rest, 3, 8).filter(|(code, _)| *code <= 0xff)?,
        // Other codes are more likely to be text, as in `#123456` or `%DAEMON`.
        [b'#', rest @ ..] => number(rest, 3, 8).filter(|(code, _)| matches!(code, ..0x20 | 0x7f))?,
        [b'%', rest @ ..] => number(rest, 2, 16).filter(|(code, _)| *code <= 0x7f)?,
        _ => return None,
    };
    skip_color(rest).filter(|_| code == u32::from(ESC)).or(Some(rest))
}

fn number(text: &[u8], digit_count: usize, radix: u32) -> Option<(u32, &[u8])> {
    let (digits, rest) = text.split_at_checked(digit_count)?;
    let push = |code: u32, digit: &u8| Some(code * radix + char::from(*digit).to_digit(radix)?);
    Some((digits.iter().try_fold(0, push)?, rest))
}

/// Skips what follows ESC in a terminal's control sequence, such as `[1;31m`, `[K` or `(B`.
fn skip_color(text: &[u8]) -> Option<&[u8]> {
    let [b'[' | b'(', rest @ ..] = text else { return None };
    let last = rest.iter().position(|byte| !is_parameter(*byte))?;
    rest[last].is_ascii_alphabetic().then(|| &rest[last + 1..])
}

const fn is_parameter(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b':' | b';' | b'?')
}

/// Returns whether an escape may continue after a text that ends with punctuation.
pub(crate) fn may_continue_after(text: &[u8]) -> bool {
    matches!(text.last(), Some(b'#' | b'\\' | b'%' | b'^'))
        || matches!(text.iter().rfind(|byte| !is_parameter(**byte)), Some(b'[' | b'('))
}

/// Returns whether an escape may continue into a text that starts with punctuation.
pub(crate) fn may_continue_into(text: &[u8]) -> bool {
    text.first().is_some_and(|byte| matches!(byte, b'[' | b'(') || is_parameter(*byte))
}
