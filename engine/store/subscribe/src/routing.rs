//! Describes which stream stores which topics, and how a subscription presents events whose topics have moved.

use eventstream_storage::{Position, TopicFilter};
use serde::{Deserialize, Serialize};

use super::frames::Origin;

/// A topic filter that is saved as text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct SavedFilter(pub TopicFilter);

impl TryFrom<String> for SavedFilter {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        TopicFilter::parse(&text).map(Self).map_err(|error| error.to_string())
    }
}

impl From<SavedFilter> for String {
    fn from(filter: SavedFilter) -> Self {
        filter.0.to_string()
    }
}

/// The configured streams with their filters, in the order in which they are tried. The default stream has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Routing(pub Vec<(String, Vec<SavedFilter>)>);

/// The topics that one stream stores under some [`Routing`]. The default selects all topics.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Selection {
    /// Empty if all topics are included.
    included: Vec<SavedFilter>,
    excluded: Vec<SavedFilter>,
}

impl Selection {
    /// Returns whether this is known to contain all topics of `other` that match `filter`.
    pub fn covers(&self, other: &Self, filter: &TopicFilter) -> bool {
        let is_in = |filters: &[SavedFilter], topics: &TopicFilter| filters.iter().any(|one| one.0.covers(topics));
        narrow(filter, &other.included).iter().all(|topics| {
            let mut excluded = self.excluded.iter().filter_map(|one| one.0.intersection(topics));
            (self.included.is_empty() || is_in(&self.included, topics))
                && excluded.all(|topics| is_in(&other.excluded, &topics))
        })
    }

    pub fn contains(&self, topic: &[u8]) -> bool {
        let matches = |filters: &[SavedFilter]| filters.iter().any(|filter| filter.0.matches(topic));
        (self.included.is_empty() || matches(&self.included)) && !matches(&self.excluded)
    }
}

/// Returns the intersections of `filter` with `others`. An empty list stands for all topics.
fn narrow(filter: &TopicFilter, others: &[SavedFilter]) -> Vec<TopicFilter> {
    match others {
        [] => vec![filter.clone()],
        _ => others.iter().filter_map(|other| other.0.intersection(filter)).collect(),
    }
}

impl Routing {
    pub fn has(&self, stream: &str) -> bool {
        self.filters(stream).is_some()
    }

    pub fn filters(&self, stream: &str) -> Option<&[SavedFilter]> {
        self.0.iter().find(|(name, _)| name == stream).map(|(_, filters)| &filters[..])
    }

    /// Returns the topics of `stream`, or `None` if none of them can match `filter`.
    pub fn selection(&self, stream: &str, filter: &TopicFilter) -> Option<Selection> {
        let index = self.0.iter().position(|(name, _)| name == stream)?;
        let earlier = self.0[..index].iter().flat_map(|(_, filters)| filters);
        let excluded = earlier.filter(|other| other.0.intersection(filter).is_some()).cloned().collect();
        let selection = Selection { included: self.0[index].1.clone(), excluded };
        self.streams_of(filter, &selection).contains(&stream).then_some(selection)
    }

    /// Returns the streams that may store selected topics that match `filter`.
    pub fn streams_of(&self, filter: &TopicFilter, selection: &Selection) -> Vec<&str> {
        let wanted = narrow(filter, &selection.included);
        let (mut taken, mut found) = (Vec::from_iter(&selection.excluded), Vec::new());
        for (name, filters) in &self.0 {
            let mut stored = wanted.iter().flat_map(|wanted| narrow(wanted, filters));
            if stored.any(|stored| !taken.iter().any(|taken| taken.0.covers(&stored))) {
                found.push(name.as_str());
            }
            taken.extend(filters);
        }
        found
    }
}

/// The number of a followed stream, which is added to the high bits of its events' epochs and offsets. It is 0 for the
/// stream in which the subscription was created.
///
/// Clients acknowledge by offset and detect duplicates by position, and gateways build keys from the stream name of
/// their first response. Positions must therefore be unique within a subscription, and must never change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamTag(pub u8);

impl StreamTag {
    const OFFSET_SHIFT: u32 = eventstream_protocol::FOLLOWED_STREAM_SHIFT;
    /// Makes the positions of a newer stream sort after those of older ones, which a gateway needs to read ahead.
    const EPOCH_SHIFT: u32 = 23;

    pub(super) fn apply(self, origin: Origin) -> Origin {
        Origin {
            epoch: origin.epoch | (u32::from(self.0) << Self::EPOCH_SHIFT),
            offset: self.offset(origin.offset),
            ..origin
        }
    }

    pub(super) fn offset(self, untagged: u64) -> u64 {
        untagged | (u64::from(self.0) << Self::OFFSET_SHIFT)
    }

    pub(super) const fn split_offset(offset: u64) -> (Self, u64) {
        (Self((offset >> Self::OFFSET_SHIFT) as u8), offset % (1 << Self::OFFSET_SHIFT))
    }

    pub(super) const fn strip(Position { epoch, offset }: Position) -> Position {
        Position { epoch: epoch % (1 << Self::EPOCH_SHIFT), offset: Self::split_offset(offset).1 }
    }
}

/// Selects and tags the records of one stream for a subscription whose topics have moved.
#[derive(Clone)]
pub(super) struct MovedTopics {
    pub tag: StreamTag,
    pub selection: Selection,
    /// The first offset to which the selection applies.
    pub selects_from: u64,
}
