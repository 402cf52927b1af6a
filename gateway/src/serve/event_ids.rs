//! The ids of server-sent events, from which a caller resumes.
//!
//! ```text
//! 3:17                      the epoch and offset of the last event, while only the caller's main stream has a position
//! default:3:18,orders:1:5   otherwise, those of the next event in each stream
//! 3:17@5f0c...              either form with its log
//! ```

use eventstream_client::{Event, Position, Session};

use super::source::position;

/// The position of a subscription in each stream.
pub struct EventIds {
    streams: Vec<(String, Option<(u32, u64)>)>,
    main_stream: String,
    pub log: Option<String>,
}

impl EventIds {
    pub fn new(session: &Session, main_stream: &str) -> Self {
        let streams = session.starts().iter().map(|stream| (stream.name.clone(), stream.next)).collect();
        Self { streams, main_stream: main_stream.to_owned(), log: session.log().as_deref().map(str::to_owned) }
    }

    /// Moves past an event, and returns its id, without the log.
    pub fn advance(&mut self, event: &Event) -> Option<String> {
        let offset = event.offset?;
        self.streams.get_mut(usize::from(event.node))?.1 = Some((event.epoch, offset + 1));
        let known = || self.streams.iter().filter_map(|(name, next)| Some((name, (*next)?)));
        if known().all(|(name, _)| *name == self.main_stream) {
            return Some(format!("{}:{offset}", event.epoch));
        }
        Some(Vec::from_iter(known().map(|(name, (epoch, offset))| format!("{name}:{epoch}:{offset}"))).join(","))
    }
}

/// Returns the positions after an event, and its log if the id has one.
pub fn parse<'a>(id: &'a str, main_stream: &str) -> Option<(Vec<Position>, Option<&'a str>)> {
    let (id, log) = id.split_once('@').map_or((id, None), |(id, log)| (id, Some(log)));
    let at = |stream: &str, (epoch, offset)| Position { stream: stream.to_owned(), epoch, offset };
    if let Some((epoch, offset)) = position(id) {
        return Some((vec![at(main_stream, (epoch, offset.saturating_add(1)))], log));
    }
    let part = |text: &str| text.split_once(':').and_then(|(stream, rest)| Some(at(stream, position(rest)?)));
    Some((id.split(',').map(part).collect::<Option<_>>()?, log))
}
