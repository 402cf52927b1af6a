//! The offsets that time zone abbreviations stand for.

use eventstream_record::time::DAY_SECONDS;

/// Half of the smallest difference between two meanings of an abbreviation.
const CLOCK_ERROR_SECONDS_MAX: i64 = 1800;

/// Returns the offsets that `name` commonly stands for, in seconds east of UTC.
pub(super) fn meanings(name: &[u8]) -> Option<impl ExactSizeIterator<Item = i64> + Clone + use<>> {
    let minutes: &[i64] = match name {
        b"HST" => &[-600],
        b"AKST" => &[-540],
        b"AKDT" | b"PST" => &[-480],
        b"PDT" | b"MST" => &[-420],
        b"MDT" => &[-360],
        b"CST" => &[-360, 480],
        b"CDT" | b"EST" => &[-300],
        b"EDT" => &[-240],
        b"AST" => &[-240, 180],
        b"NST" => &[-210],
        b"ADT" | b"BRT" => &[-180],
        b"NDT" => &[-150],
        b"WET" => &[0],
        b"BST" | b"CET" | b"MET" | b"MEZ" | b"WAT" | b"WEST" => &[60],
        b"IST" => &[60, 120, 330],
        b"CEST" | b"MEST" | b"MESZ" | b"EET" | b"SAST" => &[120],
        b"EAT" | b"EEST" | b"IDT" | b"MSK" => &[180],
        b"PKT" => &[300],
        b"ICT" | b"WIB" => &[420],
        b"AWST" | b"HKT" | b"MYT" | b"PHT" | b"SGT" => &[480],
        b"JST" | b"KST" => &[540],
        b"ACST" => &[570],
        b"AEST" => &[600],
        b"ACDT" => &[630],
        b"AEDT" => &[660],
        b"NZST" => &[720],
        b"NZDT" => &[780],
        _ => return None,
    };
    Some(minutes.iter().map(|minutes| minutes * 60))
}

/// Like [`meanings`], for a name that an operator may have typed in lower case.
pub(super) fn meanings_in_any_case(name: &[u8]) -> Option<impl ExactSizeIterator<Item = i64> + Clone + use<>> {
    meanings(name).or_else(|| {
        let mut buffer = [0; 4];
        let upper = buffer.get_mut(..name.len())?;
        upper.copy_from_slice(name);
        upper.make_ascii_uppercase();
        meanings(upper)
    })
}

/// Returns whether `text` starts like a name in the time zone database.
pub(super) fn starts_with_region(text: &[u8]) -> bool {
    let areas: &[&[u8]] = match text.first() {
        Some(b'A') => &[b"Africa/", b"America/", b"Antarctica/", b"Asia/", b"Atlantic/", b"Australia/"],
        Some(b'C') => &[b"Canada/"],
        Some(b'E') => &[b"Etc/", b"Europe/"],
        Some(b'I') => &[b"Indian/"],
        Some(b'P') => &[b"Pacific/"],
        Some(b'U') => &[b"US/"],
        _ => return false,
    };
    areas
        .iter()
        .any(|area| matches!(text.get(area.len() - 1..), Some([b'/', b'A'..=b'Z', ..])) && text.starts_with(area))
}

/// Returns a rare meaning of `name` if it makes `local` the arrival time. The usual one would be hours in the future.
pub(super) fn rare_meaning(name: &[u8], local: i64, now: i64) -> Option<i64> {
    // Bangladesh, Australia and the Philippines.
    let hours: &[i64] = match name {
        b"BST" => &[6],
        b"EST" => &[10, 11],
        b"PST" => &[8],
        _ => return None,
    };
    hours.iter().map(|hours| hours * 3600).find(|offset| (local - offset - now).abs() < CLOCK_ERROR_SECONDS_MAX)
}

/// Returns whether two times, in seconds, have about the same time of day.
pub(super) fn matches_arrival(time: i64, now: i64) -> bool {
    (time - now + CLOCK_ERROR_SECONDS_MAX).rem_euclid(DAY_SECONDS) < 2 * CLOCK_ERROR_SECONDS_MAX
}
