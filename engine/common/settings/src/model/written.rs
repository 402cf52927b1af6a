//! Values in the form that a file has them, for printing and comparing.

use serde::{Serialize, Serializer};
use serde_json::Value as Json;

use crate::{Key, Kind, Settings};

/// A value whose keys keep the order of their declaration.
#[derive(PartialEq)]
pub enum Written {
    /// The key is omitted.
    Absent,
    Plain(Json),
    List(Vec<Self>),
    Map(Vec<(&'static str, Self)>),
}

impl Written {
    /// Returns the serialized form of `value`.
    pub fn plain<T: Serialize>(value: &T) -> Self {
        Self::Plain(serde_json::to_value(value).unwrap_or_default())
    }

    pub fn of<T: Settings>(settings: &T) -> Self {
        Self::map(settings.write_keys(), || T::initial().write_keys())
    }

    #[inline(never)]
    pub fn add<T: Clone>(keys: &mut Vec<(&'static Key, Self)>, key: &'static Key, kind: &impl Kind<T>, value: &T) {
        keys.push((key, kind.write(value)));
    }

    fn map(keys: Vec<(&'static Key, Self)>, defaults: fn() -> Vec<(&'static Key, Self)>) -> Self {
        let defaults = std::cell::LazyCell::new(defaults);
        let mut entries = Vec::new();
        for (index, (key, value)) in keys.into_iter().enumerate() {
            match value {
                Self::Absent => {}
                Self::Map(inner) if key.is_flat => entries.extend(inner),
                _ if key.is_sparse && value == defaults[index].1 => {}
                _ => entries.push((key.name, value)),
            }
        }
        Self::Map(entries)
    }

    /// Returns the dotted paths of the keys that differ from `other`, in alphabetical order.
    pub fn changes(&self, other: &Self) -> Vec<String> {
        let mut paths = Vec::new();
        self.compare(other, "", &mut paths);
        paths.sort();
        paths.dedup();
        paths
    }

    fn compare(&self, other: &Self, path: &str, paths: &mut Vec<String>) {
        match (self, other) {
            _ if self == other => {}
            (Self::Map(own), Self::Map(others)) => {
                for (key, _) in own.iter().chain(others) {
                    let [own, other] = [own, others].map(|entries| {
                        entries.iter().find(|(name, _)| name == key).map_or(&Self::Absent, |(_, value)| value)
                    });
                    own.compare(other, format!("{path}.{key}").trim_start_matches('.'), paths);
                }
            }
            _ => paths.push(path.to_owned()),
        }
    }
}

impl Serialize for Written {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Absent | Self::Plain(Json::Null) => serializer.serialize_none(),
            Self::Plain(value) => value.serialize(serializer),
            Self::List(items) => serializer.collect_seq(items),
            Self::Map(entries) => serializer.collect_map(entries.iter().map(|(key, value)| (key, value))),
        }
    }
}
