//! Splits the words of a header, and classifies them by their shape.

use eventstream_record::value::{Address, split_before};
use eventstream_record::vocabulary::FACILITIES;

/// Longest word that is accepted as a header field.
pub(super) const WORD_BYTES_MAX: usize = 255;

/// Length of Docker's default host name and tag. One in 280 of them has only digits.
const CONTAINER_ID_BYTES: usize = 12;

static NAME_BYTES: [bool; 256] = {
    let (mut table, mut byte) = ([false; 256], 0_u8);
    while byte < 128 {
        table[byte as usize] = byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        byte += 1;
    }
    table
};

/// Splits `text` around its first space.
#[inline(always)]
pub(super) fn word(text: &[u8]) -> (&[u8], &[u8]) {
    let (word, rest) = split_before(text, |byte| byte == b' ');
    (word, skip(rest, b" "))
}

/// Splits `text` after its leading letters, digits, dots, hyphens and underscores.
#[inline(always)]
pub(super) fn name(text: &[u8]) -> (&[u8], &[u8]) {
    split_before(text, |byte| !NAME_BYTES[usize::from(byte)])
}

#[inline(always)]
pub(super) fn skip<'a>(text: &'a [u8], prefix: &[u8]) -> &'a [u8] {
    text.strip_prefix(prefix).unwrap_or(text)
}

#[inline(always)]
pub(super) fn is_number(word: &[u8]) -> bool {
    !word.is_empty() && word.iter().all(u8::is_ascii_digit)
}

pub(super) fn is_numeric_container_id(word: &[u8]) -> bool {
    word.len() == CONTAINER_ID_BYTES && is_number(word)
}

/// Returns whether `word` could be part of a sentence, unlike `web1` or `a.example`.
pub(super) fn is_alphabetic(word: &[u8]) -> bool {
    !word.is_empty() && word.iter().all(u8::is_ascii_alphabetic)
}

pub(super) fn is_hostname(word: &[u8]) -> bool {
    match name(word) {
        (name, []) => can_be_host(name),
        (start, rest) => start.len() <= 4 && rest[0] == b':' && Address::parse(word).is_some(),
    }
}

/// Returns whether a [`name`] is something other than a number, a date, a level or punctuation.
#[inline(always)]
pub(super) fn can_be_host(name: &[u8]) -> bool {
    match name {
        [] | [b'-' | b'.', ..] => false,
        _ if name.len() > WORD_BYTES_MAX => false,
        [b'0'..=b'9', ..] => {
            let is_separator = |byte: &&u8| !byte.is_ascii_digit();
            name.iter().filter(is_separator).nth(2).is_some()
                || name.iter().any(u8::is_ascii_alphabetic)
                || is_numeric_container_id(name)
        }
        [.., b'0'..=b'9'] => true,
        _ => !is_level(name) && !is_selector(name),
    }
}

/// Returns whether `word` is a log level, in any case.
pub(super) fn is_level(word: &[u8]) -> bool {
    let levels: &[&[u8]] = match word.first().map_or(0, |letter| letter | 0x20) {
        b'a' => &[b"alert"],
        b'c' => &[b"crit", b"critical"],
        b'd' => &[b"debug"],
        b'e' => &[b"err", b"error", b"emerg", b"emergency"],
        b'f' => &[b"fatal"],
        b'i' => &[b"info", b"information", b"informational"],
        b'n' => &[b"notice"],
        b'p' => &[b"panic"],
        b's' => &[b"severe"],
        b't' => &[b"trace"],
        b'v' => &[b"verbose"],
        b'w' => &[b"warn", b"warning"],
        _ => return false,
    };
    levels.iter().any(|level| level.eq_ignore_ascii_case(word))
}

/// Returns whether `word` often starts a log message, and is an unlikely name for a host.
pub(super) fn is_opening_word(word: &[u8]) -> bool {
    let [first, rest @ ..] = word else { return false };
    let words: &[&[u8]] = match first | 0x20 {
        b'a' => &[b"accepted", b"added", b"authentication"],
        b'b' => &[b"bad"],
        b'c' => &[b"cannot", b"closed", b"closing", b"connected", b"connecting", b"connection", b"could", b"created"],
        b'd' => &[b"deleted", b"denied", b"disconnected"],
        b'f' => &[b"failed", b"finished", b"found"],
        b'i' => &[b"illegal", b"invalid"],
        b'l' => &[b"listening", b"loaded", b"loading"],
        b'm' => &[b"missing"],
        b'p' => &[b"permission"],
        b'r' => &[b"received", b"rejected", b"removed", b"restarting", b"running"],
        b's' => &[b"sending", b"started", b"starting", b"stopped", b"stopping"],
        b't' => &[b"the"],
        b'u' => &[b"unable", b"unexpected", b"unhandled", b"using"],
        _ => return false,
    };
    // In lower case, these two are default host names.
    matches!(word, b"User" | b"Unknown") || words.iter().any(|known| known[1..] == *rest)
}

/// Returns whether `word` is a facility and a level, such as `daemon.info`.
pub(super) fn is_selector(word: &[u8]) -> bool {
    let Some(dot) = word.iter().rposition(|&byte| byte == b'.') else { return false };
    is_level(&word[dot + 1..]) && FACILITIES.iter().any(|(name, _)| name.as_bytes().eq_ignore_ascii_case(&word[..dot]))
}

/// Returns whether `text` starts like Cisco's `%LINK-3-UPDOWN`, which is part of the message.
pub(super) fn is_mnemonic(text: &[u8]) -> bool {
    matches!(text, [b'%', b'A'..=b'Z', rest @ ..] if rest.iter().find(|byte| b"- ".contains(byte)) == Some(&b'-'))
}

/// Returns whether `text` starts with a CEF or LEEF record.
#[inline(always)]
pub(super) fn is_event_record(text: &[u8]) -> bool {
    text.starts_with(b"CEF:") || text.starts_with(b"LEEF:")
}
