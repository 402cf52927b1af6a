//! Checkpoints, which let a node start without reading the entries that it has already applied.
//!
//! Each segment has a file to which they are appended. It is only a cache: it is never synced or backed up, and older
//! releases ignore it. A checkpoint describes committed entries, which never change, so it cannot become wrong.

use super::fields::{Fields, put_prefixed, put_u64, seal, unseal};
use super::{Index, SegmentName, Tip};

const VERSION: u8 = 1;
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
        let mut body = vec![VERSION];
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
        fields.u8().filter(|version| *version == VERSION)?;
        let (before, last_position) = (Tip::decode(&mut fields)?, fields.u64()?);
        let index = Index::decode(fields.prefixed()?)?;
        let ids = IdList { bytes: fields.0.to_vec(), ..IdList::default() };
        Some((Self { before, last_position, index, ids }, bytes.len() - rest.0.len()))
    }
}

/// Event ids in log order, each with its topic and log time.
///
/// An id is preceded by 0 if it has the time and topic of the previous one, and otherwise by 1 and those two fields.
#[derive(Debug, Default)]
pub struct IdList {
    bytes: Vec<u8>,
    last_time_ns: Option<u64>,
    last_topic: Vec<u8>,
}

impl IdList {
    pub fn push(&mut self, id: &[u8; 16], topic: &[u8], time_ns: u64) {
        let differs = self.last_time_ns != Some(time_ns) || self.last_topic != topic;
        self.bytes.push(u8::from(differs));
        if differs {
            put_u64(&mut self.bytes, time_ns);
            put_prefixed(&mut self.bytes, topic);
            self.last_time_ns = Some(time_ns);
            topic.clone_into(&mut self.last_topic);
        }
        self.bytes.extend_from_slice(id);
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8; 16], &[u8], u64)> {
        let (mut fields, mut time_ns, mut topic) = (Fields(&self.bytes), 0, &[][..]);
        std::iter::from_fn(move || {
            if fields.u8()? != 0 {
                (time_ns, topic) = (fields.u64()?, fields.prefixed()?);
            }
            Some((fields.bytes(16)?.first_chunk()?, topic, time_ns))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_round_trips_and_detects_corruption() {
        let events: [(_, &[u8], _); 4] =
            [(&[1; 16], b"", 0), (&[2; 16], b"a", 0), (&[3; 16], b"a", 0), (&[4; 16], b"a", 9)];
        let mut ids = IdList::default();
        events.iter().for_each(|(id, topic, time_ns)| ids.push(id, topic, *time_ns));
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
