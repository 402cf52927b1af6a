//! A compact text form of a position, for the cluster's log and for messages between nodes. Both have size limits, which
//! the unacknowledged records of a few busy groups would exceed as plain JSON.
//!
//! The form is the JSON of [`Saved`], with each offset replaced by its distance from the previous one, compressed with
//! zstd and encoded in base64. Serde's `with` attribute accepts this module.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serializer};

use super::store::Saved;

const ZSTD_LEVEL: i32 = 1;

fn to_distances<T>(entries: &mut [(u64, T)]) {
    entries.sort_unstable_by_key(|(offset, _)| *offset);
    let mut previous = 0;
    for (offset, _) in entries {
        *offset -= std::mem::replace(&mut previous, *offset);
    }
}

fn to_offsets<T>(entries: &mut [(u64, T)]) {
    let mut previous = 0u64;
    for (distance, _) in entries {
        previous = previous.saturating_add(*distance);
        *distance = previous;
    }
}

pub(super) fn pack(saved: &Saved) -> String {
    let mut saved = saved.clone();
    to_distances(&mut saved.undone);
    to_distances(&mut saved.delayed);
    let json = serde_json::to_vec(&saved).unwrap_or_default();
    STANDARD.encode(zstd::bulk::compress(&json, ZSTD_LEVEL).unwrap_or_default())
}

pub(super) fn unpack(text: &str) -> Option<Saved> {
    let json = zstd::decode_all(&STANDARD.decode(text).ok()?[..]).ok()?;
    let mut saved: Saved = serde_json::from_slice(&json).ok()?;
    to_offsets(&mut saved.undone);
    to_offsets(&mut saved.delayed);
    Some(saved)
}

/// Packs as much of a position as fits in `bytes_max`. Returns an empty text if nothing does.
pub(super) fn pack_within(mut saved: Saved, bytes_max: usize) -> String {
    loop {
        match pack(&saved) {
            text if text.len() <= bytes_max => return text,
            _ if saved.undone.is_empty() => return String::new(),
            _ => saved.shorten(saved.undone.len() / 2),
        }
    }
}

pub(super) fn serialize<S: Serializer>(saved: &Saved, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&pack(saved))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Saved, D::Error> {
    unpack(&String::deserialize(deserializer)?).ok_or_else(|| D::Error::custom("a packed position is corrupt"))
}

#[cfg(test)]
mod tests {
    use super::super::tests::saved;
    use super::*;

    #[test]
    fn a_position_is_exact_if_it_fits_and_otherwise_only_repeats_records() {
        let mut random = fastrand::Rng::with_seed(1);
        let undone = Vec::from_iter((5_000..1_000_000).filter(|_| random.u8(..16) == 0).map(|offset| (offset, 1)));
        let delayed = Vec::from_iter(undone.iter().step_by(100).map(|(offset, _)| (*offset, random.u64(..))));
        let whole = Saved { delayed, moved_ns: 7, ..saved(1_000_000, undone, 3) };
        assert_eq!(unpack(&pack_within(whole.clone(), 3 * whole.undone.len())).as_ref(), Some(&whole));

        let text = pack_within(whole.clone(), 10_000);
        let part = unpack(&text).unwrap();
        assert!(text.len() <= 10_000 && !part.undone.is_empty() && whole.undone.starts_with(&part.undone));
        assert_eq!(part.next, whole.undone[part.undone.len()].0, "the first record that is left out is read again");
        assert_eq!(pack_within(whole, 10), "");
    }
}
