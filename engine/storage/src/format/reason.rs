//! Reasons of dead letters by their numbers on disk.

use std::borrow::Cow;

use eventstream_core::counters::{DeadLetterReason, NO_QUORUM};

use super::{REJECTION_BYTES_MAX, RecordView};

/// `None` for 0, and for what a later version may have written.
pub fn reason_of(code: u8) -> Option<DeadLetterReason> {
    DeadLetterReason::ALL.iter().copied().find(|reason| reason.code() == code)
}

pub fn reason_name(code: u8) -> &'static str {
    reason_of(code).map_or("unknown", DeadLetterReason::name)
}

/// The reason of a letter as people see it: of a group, with its name.
pub fn reason_of_letter<'l>(letter: &RecordView<'l>) -> Cow<'l, str> {
    match letter.consumer {
        Some(group) => Cow::Owned(format!("{}:{group}", reason_name(letter.reason))),
        None if is_without_quorum(letter) => Cow::Borrowed(NO_QUORUM),
        None => Cow::Borrowed(reason_name(letter.reason)),
    }
}

/// Whether the way to the cluster was full because that had no leader: a case of [`DeadLetterReason::LinkFull`], told apart by its text.
pub fn is_without_quorum(letter: &RecordView<'_>) -> bool {
    letter.reason == DeadLetterReason::LinkFull.code() && letter.rejection == Some(NO_QUORUM)
}

/// A text for rejecting an event as its letter has it: one line, cut where it is too long.
pub fn rejection_text(text: &str) -> String {
    let mut text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    text.truncate(text.floor_char_boundary(REJECTION_BYTES_MAX));
    text
}

/// A reason as people name it, with the group if it names one, or the case of a reason.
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
    fn every_reason_has_a_number_of_its_own() {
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
