//! Decodes raft's messages from a peer's bytes.
//!
//! raft requires protobuf 2, which gets no fixes, and is listed in an advisory about stack overflows from nested groups
//! (RUSTSEC-2024-0437). Raft's messages have no groups, and none contains itself. Rejecting every group therefore bounds
//! the nesting to that of the schema, however the parser would treat one.

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use raft::eraftpb::{ConfChangeV2, Entry, Message};

/// The fields of a message that are messages themselves, by their numbers in raft's `eraftpb.proto`.
struct Schema(&'static [(u32, Schema)]);

const FLAT: Schema = Schema(&[]);
const SNAPSHOT_METADATA: Schema = Schema(&[(1, FLAT)]);
const SNAPSHOT: Schema = Schema(&[(2, SNAPSHOT_METADATA)]);

pub fn message(bytes: &Bytes) -> Result<Message, String> {
    decode(bytes, &Schema(&[(7, FLAT), (9, SNAPSHOT)]))
}

pub fn entry(bytes: &Bytes) -> Result<Entry, String> {
    decode(bytes, &FLAT)
}

pub(crate) fn membership_change(bytes: &Bytes) -> Result<ConfChangeV2, String> {
    decode(bytes, &Schema(&[(2, FLAT)]))
}

/// Decodes a message without copying its payloads.
fn decode<M: protobuf::Message>(bytes: &Bytes, schema: &Schema) -> Result<M, String> {
    reject_groups(bytes, schema)?;
    M::parse_from_carllerche_bytes(bytes).map_err(|error| error.to_string())
}

fn reject_groups(mut bytes: &[u8], schema: &Schema) -> Result<(), String> {
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).map_err(|error| error.to_string())?;
        let mut varint = || decode_varint(&mut bytes).map_err(|error| error.to_string());
        let length = match wire_type {
            WireType::Varint => varint().map(|_| 0)?,
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::LengthDelimited => varint()?,
            WireType::StartGroup | WireType::EndGroup => return Err(format!("field {number} is a group")),
        };
        let value = usize::try_from(length).ok().and_then(|length| bytes.split_off(..length));
        let value = value.ok_or_else(|| format!("field {number} is truncated"))?;
        if let Some((_, nested)) = schema.0.iter().find(|(known, _)| *known == number) {
            reject_groups(value, nested)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use protobuf::Message as _;

    use super::*;

    /// The key that starts a group in field 20, which no message of raft has.
    const START_GROUP: [u8; 2] = [0xa3, 0x01];

    /// Returns deeply nested groups, inside the fields of `path`.
    fn groups_in(path: &[u32]) -> Bytes {
        let wrap = |value: Vec<u8>, number: &u32| {
            let mut field = Vec::new();
            prost::encoding::bytes::encode(*number, &value, &mut field);
            field
        };
        path.iter().rev().fold(START_GROUP.repeat(500_000), wrap).into()
    }

    #[test]
    fn groups_are_rejected_in_every_message() {
        let rejected = Some("field 20 is a group".to_owned());
        for path in [&[][..], &[7], &[9], &[9, 2], &[9, 2, 1]] {
            assert_eq!(message(&groups_in(path)).err(), rejected, "a raft message, in the fields {path:?}");
        }
        for path in [&[][..], &[2]] {
            assert_eq!(membership_change(&groups_in(path)).err(), rejected, "a change, in the fields {path:?}");
        }
        assert_eq!(entry(&groups_in(&[])).err(), rejected);
    }

    #[test]
    fn a_payload_may_resemble_groups_but_must_be_whole() {
        let entries = vec![Entry { index: u64::MAX, data: groups_in(&[]), ..Entry::default() }];
        let mut sent = Message { entries: entries.into(), ..Message::default() };
        sent.mut_snapshot().mut_metadata().mut_conf_state().voters = vec![1, 0xa3];
        let bytes = Bytes::from(sent.write_to_bytes().unwrap());
        assert!(message(&bytes) == Ok(sent));
        assert_eq!(message(&bytes.slice(..1000)).err().as_deref(), Some("field 7 is truncated"));
    }
}
