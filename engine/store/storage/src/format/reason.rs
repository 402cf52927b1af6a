//! Conversions between dead letter reasons, their on-disk codes and their names.

use std::borrow::Cow;

use eventstream_core::counters::{DeadLetterReason, NO_QUORUM};

use super::{REJECTION_BYTES_MAX, RecordView};

/// The start of the rejection message of a dead letter that was stored without its payload.
pub(crate) const PAYLOAD_OMITTED: &str = "[payload omitted]";

pub(crate) fn is_without_payload(letter: &RecordView<'_>) -> bool {
    letter.rejection.is_some_and(|text| text.starts_with(PAYLOAD_OMITTED)) && letter.event().payload().is_empty()
}

/// Returns the reason for an on-disk code, or `None` for 0 and for codes added by a later version.
pub(crate) fn reason_of(code: u8) -> Option<DeadLetterReason> {
    DeadLetterReason::ALL.iter().copied().find(|reason| reason.code() == code)
}

pub(crate) fn reason_name(code: u8) -> &'static str {
    reason_of(code).map_or("unknown", DeadLetterReason::name)
}

/// Returns a dead letter's reason for display, including the consumer group's name if it has one.
pub fn reason_of_letter<'l>(letter: &RecordView<'l>) -> Cow<'l, str> {
    match letter.consumer {
        Some(group) => Cow::Owned(format!("{}:{group}", reason_name(letter.reason))),
        None if is_without_quorum(letter) => Cow::Borrowed(NO_QUORUM),
        None => Cow::Borrowed(reason_name(letter.reason)),
    }
}

/// Returns whether the event was dead-lettered because the cluster had no leader. This is a special case of
/// [`DeadLetterReason::LinkFull`], identified by its rejection message.
pub(crate) fn is_without_quorum(letter: &RecordView<'_>) -> bool {
    let message = letter.rejection.map(|text| text.trim_start_matches(PAYLOAD_OMITTED).trim_start());
    letter.reason == DeadLetterReason::LinkFull.code() && message == Some(NO_QUORUM)
}

/// Normalizes a rejection message for storage: replaces control characters with spaces and truncates it to the maximum
/// length.
pub fn rejection_text(text: &str) -> String {
    let mut text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    text.truncate(text.floor_char_boundary(REJECTION_BYTES_MAX));
    text
}

/// Parses a reason name. Also returns the consumer group or special case, if the name includes one.
pub fn parse_reason(text: &str) -> Option<(DeadLetterReason, Option<&str>)> {
    if text == NO_QUORUM {
        return Some((DeadLetterReason::LinkFull, Some(NO_QUORUM)));
    }
    let (name, group) = text.split_once(':').map_or((text, None), |(name, group)| (name, Some(group)));
    let reason = DeadLetterReason::ALL.iter().copied().find(|reason| reason.name() == name)?;
    let may_name = group.is_none_or(|group| reason == DeadLetterReason::Consumer && !group.is_empty());
    may_name.then_some((reason, group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_codes_and_names_round_trip() {
        for reason in DeadLetterReason::ALL {
            assert_eq!(reason_of(reason.code()), Some(*reason));
        }
        assert_eq!(parse_reason("consumer:a.b"), Some((DeadLetterReason::Consumer, Some("a.b"))));
        assert_eq!(parse_reason("rejected"), Some((DeadLetterReason::Rejected, None)));
        assert_eq!(parse_reason("no_quorum"), Some((DeadLetterReason::LinkFull, Some(NO_QUORUM))));
        assert_eq!((parse_reason("rejected:a"), parse_reason("consumer:")), (None, None));
        assert_eq!((reason_of(0), reason_name(255)), (None, "unknown"));
    }
}
