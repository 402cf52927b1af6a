//! Writes the cells of all CSV output.

const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// A spreadsheet that expects another separator ignores the quotes, and so starts a new cell after each of these.
fn is_separator(byte: &u8) -> bool {
    matches!(byte, b';' | b'\t' | b'\r' | b'\n')
}

fn is_formula(part: &[u8]) -> bool {
    let is_blank = |letter: char| letter.is_whitespace() || letter.is_control() || letter == '"';
    !part.first().is_some_and(u8::is_ascii_alphanumeric)
        && String::from_utf8_lossy(part).trim_start_matches(is_blank).starts_with(FORMULA_STARTS)
}

/// Turns the bytes from `start` on into a cell, with the quotes of RFC 4180. If it `escapes_formulas`, text that a
/// spreadsheet would run gets a leading apostrophe.
pub fn finish_cell(out: &mut Vec<u8>, start: usize, escapes_formulas: bool) {
    let is_special = |byte: &u8| matches!(byte, b',' | b'"' | b'\r' | b'\n') || escapes_formulas && is_separator(byte);
    let quote = out[start..].iter().any(is_special).then_some(b'"');
    if quote.is_none() && !(escapes_formulas && is_formula(&out[start..])) {
        return;
    }
    let text = out.split_off(start);
    out.extend(quote);
    for (index, part) in text.split_inclusive(is_separator).enumerate() {
        let starts_with_break = index == 0 && matches!(part, [b'\t' | b'\r' | b'\n']);
        out.extend((escapes_formulas && (starts_with_break || is_formula(part))).then_some(b'\''));
        out.extend(part.iter().flat_map(|byte| std::iter::repeat_n(byte, 1 + usize::from(*byte == b'"'))));
    }
    out.extend(quote);
}
