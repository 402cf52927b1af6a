//! Checkpoints, which let a node start without reading the entries that it has already applied.
//!
//! Each segment has a file to which they are appended. It is only a cache: it is never synced or backed up, and older
//! releases ignore it. A checkpoint describes committed entries, which never change, so it cannot become wrong.

use eventstream_core::user::UserTag;

use super::fields::{Fields, put_prefixed, put_u64, seal, unseal};
use super::{Index, SegmentName, Tip};
use crate::LoggedId;

const VERSION: u8 = 1;
/// The version of a checkpoint in which an id has a user.
const USERS_VERSION: u8 = 2;
const SUFFIX: &str = ".checkpoints";

/// A summary of consecutive entries in one segment.
#[derive(Debug)]
pub struct Checkpoint {
    /// The log's tip before the first of the entries.
    pub before: Tip,
    /// Byte position of the last of the entries.
    pub last_position: u64,
    /// The index of the segment up to the last of the entries, without the marks of earlier checkpoints.
    pub index: Index,
    pub ids: IdList,
}

impl Checkpoint {
    pub fn file(segment: &SegmentName) -> String {
        segment.to_string().replace(".segment", SUFFIX)
    }

    pub fn is_file(name: &str) -> bool {
        name.ends_with(SUFFIX)
    }

    pub fn tip(&self) -> Tip {
        self.index.state.tip
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut body = vec![if self.ids.has_users { USERS_VERSION } else { VERSION }];
        self.before.encode(&mut body);
        put_u64(&mut body, self.last_position);
        put_prefixed(&mut body, &self.index.encode());
        body.extend_from_slice(&self.ids.bytes);
        let mut bytes = Vec::new();
        put_prefixed(&mut bytes, &seal(body));
        bytes
    }

    /// Decodes the checkpoint at the start of `bytes`, and returns it with its size.
    pub fn decode(bytes: &[u8]) -> Option<(Self, usize)> {
        let mut rest = Fields(bytes);
        let mut fields = unseal(rest.prefixed()?)?;
        let version = fields.u8().filter(|version| [VERSION, USERS_VERSION].contains(version))?;
        let (before, last_position) = (Tip::decode(&mut fields)?, fields.u64()?);
        let index = Index::decode(fields.prefixed()?)?;
        let ids = IdList { bytes: fields.0.to_vec(), has_users: version == USERS_VERSION, ..IdList::default() };
        Some((Self { before, last_position, index, ids }, bytes.len() - rest.0.len()))
    }
}

/// Event ids in log order, each with its topic, user and log time.
///
/// An id is preceded by 0 if these are the same as for the previous one. Otherwise, it is preceded by 1, the time and
/// the topic, or if it has a user, by 2, the time, the topic and the user.
#[derive(Debug, Default)]
pub struct IdList {
    bytes: Vec<u8>,
    has_users: bool,
    last_time_ns: Option<u64>,
    last_topic: Vec<u8>,
    last_user: UserTag,
}

impl IdList {
    const AS_BEFORE: u8 = 0;
    const WITHOUT_USER: u8 = 1;
    const WITH_USER: u8 = 2;

    pub fn push(&mut self, LoggedId { id, topic, user, .. }: LoggedId<'_>, time_ns: u64) {
        if self.last_time_ns == Some(time_ns) && self.last_topic == topic && self.last_user == user {
            self.bytes.push(Self::AS_BEFORE);
        } else {
            self.bytes.push(if user.is_none() { Self::WITHOUT_USER } else { Self::WITH_USER });
            put_u64(&mut self.bytes, time_ns);
            put_prefixed(&mut self.bytes, topic);
            if !user.is_none() {
                put_u64(&mut self.bytes, user.0);
                self.has_users = true;
            }
            self.last_time_ns = Some(time_ns);
            topic.clone_into(&mut self.last_topic);
            self.last_user = user;
        }
        self.bytes.extend_from_slice(&id);
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns each id with its log time.
    pub fn iter(&self) -> impl Iterator<Item = (LoggedId<'_>, u64)> {
        Self::decode(&self.bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> impl Iterator<Item = (LoggedId<'_>, u64)> {
        let mut fields = Fields(bytes);
        let mut logged = LoggedId::default();
        let mut time_ns = 0;
        std::iter::from_fn(move || {
            let kind = fields.u8()?;
            if kind != Self::AS_BEFORE {
                time_ns = fields.u64()?;
                logged.topic = fields.prefixed()?;
                logged.user = if kind == Self::WITH_USER { UserTag(fields.u64()?) } else { UserTag::NONE };
            }
            logged.id = *fields.bytes(16)?.first_chunk()?;
            Some((logged, time_ns))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_round_trips_and_detects_corruption() {
        let events: [(_, &[u8], _, _); 7] = [
            (1, b"", 0, 0),
            (2, b"a", 0, 0),
            (3, b"a", 0, 0),
            (3, b"a", 7, 0),
            (4, b"a", 7, 0),
            (5, b"a", 0, 0),
            (6, b"a", 0, 9),
        ];
        let events = events.map(|(id, topic, user, time_ns)| {
            (LoggedId { id: [id; 16], topic, user: UserTag(user), digest: None }, time_ns)
        });
        let mut ids = IdList::default();
        events.iter().for_each(|(logged, time_ns)| ids.push(*logged, *time_ns));
        let (before, index) = (Tip { index: 3, ..Tip::default() }, Index { end: 900, ..Index::default() });
        let mut bytes = Checkpoint { before, last_position: 800, index: index.clone(), ids }.encode();
        let (read, size) = Checkpoint::decode(&bytes.repeat(2)).unwrap();
        assert_eq!((read.before, read.last_position, &read.index, size), (before, 800, &index, bytes.len()));
        assert!(read.ids.iter().eq(events));
        for at in 0..bytes.len() {
            bytes[at] ^= 16;
            assert!(Checkpoint::decode(&bytes).is_none(), "byte {at}");
            bytes[at] ^= 16;
        }
    }
}
