//! Tells the gateway which events no decoder has made. Their payloads are the senders' own, whatever they resemble.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The templates of the topics that the engine's inputs feed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputTopics {
    undecoded: Vec<String>,
    /// Each with the Unix time until which an undecoded input has fed it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    formerly_undecoded: BTreeMap<String, u64>,
    /// Each with the Unix time until which a decoder has fed it. That is `u64::MAX` while one does.
    decoded: BTreeMap<String, u64>,
}

/// Returns whether a template can give a topic.
fn fits(template: &str, topic: &str) -> bool {
    let mut levels = topic.split('/');
    let fits_level = |wanted: &str| match (wanted, levels.next()) {
        (_, None) => false,
        ("{source}", Some(level)) => level.parse::<IpAddr>().is_ok(),
        (_, Some(level)) => wanted == level || wanted.contains('{'),
    };
    template.split('/').all(fits_level) && levels.next().is_none()
}

impl InputTopics {
    /// Adds a topic of the input with this name and port.
    pub fn add(&mut self, template: &str, name: &str, port: u16, is_decoded: bool) {
        let template = template.replace("{input}", name).replace("{port}", &port.to_string());
        if is_decoded {
            self.decoded.insert(template, u64::MAX);
        } else {
            self.undecoded.push(template);
        }
    }

    /// Adds the topics of another configuration, which applies at most until `until_ns`.
    pub fn include(&mut self, other: &Self, until_ns: u64) {
        let extend = |own: &mut BTreeMap<String, u64>, template: &String, other_ns: u64| {
            let own_ns = own.entry(template.clone()).or_default();
            *own_ns = until_ns.min(other_ns).max(*own_ns);
        };
        other.decoded.iter().for_each(|(template, ns)| extend(&mut self.decoded, template, *ns));
        for (template, ns) in other.all_undecoded().filter(|(template, _)| !self.undecoded.contains(template)) {
            extend(&mut self.formerly_undecoded, template, ns);
        }
    }

    fn all_undecoded(&self) -> impl Iterator<Item = (&String, u64)> {
        let former = self.formerly_undecoded.iter().map(|(template, until_ns)| (template, *until_ns));
        self.undecoded.iter().map(|template| (template, u64::MAX)).chain(former)
    }

    /// Returns whether a decoder feeds a topic that it does not feed in `other`.
    pub fn decodes_more_than(&self, other: &Self) -> bool {
        self.decoded.iter().any(|(template, ns)| *ns == u64::MAX && other.decoded.get(template) != Some(ns))
    }

    /// Returns whether only undecoded inputs feed a topic, and have done so since an event was logged.
    pub fn is_undecoded(&self, topic: &str, logged_ns: u64) -> bool {
        self.all_undecoded().any(|(template, until_ns)| logged_ns <= until_ns && fits(template, topic))
            && !self.decoded.iter().any(|(template, until_ns)| logged_ns <= *until_ns && fits(template, topic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_undecoded_unless_a_decoder_can_have_fed_it() {
        let mut before = InputTopics::default();
        before.add("old/{source}", "a", 514, true);
        before.add("renamed/{source}", "c", 516, false);
        let mut topics = InputTopics::default();
        ["old/{source}", "port/{port}", "both/{source}"].iter().for_each(|it| topics.add(it, "a", 514, false));
        ["port/{port}", "both/{hostname}"].iter().for_each(|it| topics.add(it, "b", 515, true));
        assert!(before.decodes_more_than(&topics));
        topics.include(&before, 100);
        for (case, topic, logged_ns, expected) in [
            ("its decoder was removed", "old/192.0.2.1", 101, true),
            ("the backlog of that decoder", "old/192.0.2.1", 100, false),
            ("the backlog of a renamed topic", "renamed/192.0.2.1", 100, true),
            ("that topic after its renaming", "renamed/192.0.2.1", 101, false),
            ("a client's topic", "old/app", 101, false),
            ("a longer topic", "old/192.0.2.1/a", 101, false),
            ("its own port", "port/514", 0, true),
            ("the decoder's port", "port/515", 0, false),
            ("a shared topic", "both/192.0.2.1", 101, false),
        ] {
            assert_eq!(topics.is_undecoded(topic, logged_ns), expected, "{case}");
        }
    }
}
