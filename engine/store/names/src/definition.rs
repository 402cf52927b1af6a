//! Describes which events a name receives.

use eventstream_protocol::TopicFilter;
use serde::{Deserialize, Deserializer, Serialize};

/// The kind of a name: a durable subscription, which has one member at a time, or a group, which can have many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NameKind {
    Durable,
    Group,
}

impl NameKind {
    pub const ALL: [Self; 2] = [Self::Group, Self::Durable];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Durable => "durable",
            Self::Group => "group",
        }
    }

    /// Returns this kind and then the other one. A bridge can change its kind and keep its position.
    pub const fn then_other(self) -> [Self; 2] {
        match self {
            Self::Durable => [Self::Durable, Self::Group],
            Self::Group => [Self::Group, Self::Durable],
        }
    }

    /// Returns the kind that an operator means, among those for which `name` `exists`.
    pub fn choose(wanted: Option<Self>, name: &str, exists: impl Fn(Self) -> bool) -> Result<Option<Self>, String> {
        match Self::ALL.map(|kind| (wanted.is_none_or(|wanted| wanted == kind) && exists(kind)).then_some(kind)) {
            [Some(_), Some(_)] => {
                Err(format!("both a durable subscription and a group are named {name}; choose one with --kind"))
            }
            [group, durable] => Ok(group.or(durable)),
        }
    }
}

pub(crate) fn parse_filter<'de, D: Deserializer<'de>>(deserializer: D) -> Result<TopicFilter, D::Error> {
    TopicFilter::parse(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// The settings that all members of a name must share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    #[serde(deserialize_with = "parse_filter")]
    pub filter: TopicFilter,
    /// The text of the `where` filter.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub payload_filter: Option<String>,
    pub classes: [bool; 3],
    pub by_topic: bool,
}

/// The events that a bridge wants. An unknown filter or condition is `None`, and gets the next value that is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeSelection {
    pub filter: Option<String>,
    pub stream: Option<String>,
    /// The text of `where`, which is empty if the bridge has none.
    pub condition: Option<String>,
}

/// The offsets of one stream to which a bridge's selection applies. Spans can overlap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub selection: BridgeSelection,
    pub from: u64,
    pub until: Option<u64>,
}
