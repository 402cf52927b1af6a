//! One series of the page. Older versions save it without the optional fields.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use eventstream_decode::{MetricType, SeriesUpdate};
use eventstream_record::value::Address;
use serde::{Deserialize, Serialize};

use super::Value;

/// Approximate size of a series without its texts and buckets, including its table entries.
const OVERHEAD_BYTES: usize = 640;
const ORIGINS_MAX: usize = 8;

/// Returns the text that identifies a family.
pub(super) fn key<'a>(scope: Option<&str>, name: &'a str) -> Cow<'a, str> {
    scope.map_or(name.into(), |scope| [scope, "\n", name].concat().into())
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Series {
    pub(crate) name: Arc<str>,
    pub(crate) labels: Arc<str>,
    pub(super) help: Arc<str>,
    /// The topics of all rows that it includes, one entry for each number of levels. `+` stands for a level that varies.
    pub(super) topics: Vec<String>,
    pub(crate) value: Value,
    pub(super) expires_ns: i64,
    /// The time from which it makes room on a full page.
    #[serde(default)]
    pub(super) idle_ns: i64,
    /// The name, tags and type of the first statsd series that it includes, against which a new mapping is checked.
    #[serde(default)]
    pub(crate) origins: Vec<(Box<str>, Box<str>, MetricType)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) scope: Option<Arc<str>>,
    /// The sender whose share it counts towards. Of several, it is a small one.
    pub(super) sender: Option<IpAddr>,
    /// The input that created it, and whose limit it counts towards.
    #[serde(skip)]
    pub(super) owner: usize,
    /// The registry's generation at its last update.
    #[serde(skip)]
    pub(super) generation: u64,
}

impl Series {
    pub(super) fn bytes(&self) -> usize {
        let topics = self.topics.iter().map(String::len).sum::<usize>();
        let origin = self.origins.iter().map(|it| size_of_val(it) + it.0.len() + it.1.len()).sum::<usize>();
        let key = self.scope.as_ref().map_or(0, |scope| scope.len() + self.name.len());
        OVERHEAD_BYTES + self.name.len() + self.labels.len() + topics + origin + key + self.value.bytes()
    }

    pub(super) fn family_key(&self) -> Arc<str> {
        self.scope.as_deref().map_or_else(|| self.name.clone(), |scope| key(Some(scope), &self.name).into())
    }

    pub(super) fn sender(&self) -> Address {
        self.sender.map(Address::from).unwrap_or_default()
    }

    /// Returns whether an input with the topic `scope` can have produced all of its rows.
    pub(super) fn is_within(&self, scope: &str) -> bool {
        let matches = |(wanted, level): (&str, &str)| wanted == level || wanted.contains('{');
        let has_same_depth = |topic: &str| topic.split('/').count() == scope.split('/').count();
        self.topics.iter().all(|topic| has_same_depth(topic) && scope.split('/').zip(topic.split('/')).all(matches))
    }

    pub(super) fn add_origin(&mut self, SeriesUpdate { name, tags, measurement, .. }: SeriesUpdate<'_>) {
        if self.origins.len() < ORIGINS_MAX && !self.origins.iter().any(|known| (&*known.0, &*known.1) == (name, tags))
        {
            self.origins.reserve_exact(1);
            self.origins.push((name.into(), tags.into(), measurement.metric_type()));
        }
    }

    pub(super) fn add_topic(&mut self, topic: &str) {
        if self.topics.iter().any(|known| known == topic) {
            return;
        }
        match self.topics.iter_mut().find(|known| known.split('/').count() == topic.split('/').count()) {
            Some(known) => {
                let levels =
                    known.split('/').zip(topic.split('/')).map(|(old, new)| if old == new { old } else { "+" });
                *known = Vec::from_iter(levels).join("/");
            }
            None => self.topics.push(topic.to_owned()),
        }
    }
}
