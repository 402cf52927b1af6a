//! The alerts of a summary.

use std::time::Duration;

use eventstream_protocol::TopicFilter;
use eventstream_record::AlertSpec;
use eventstream_settings::{Findings, Kind, Limit, list, nullable, optional, range, section, settings, string, text};

use super::decoding::check_topic;
use super::inputs::check_name;
use super::{Class, Config};

const TIME: Limit = range(0, 604_800_000, "ms");
const INCOMPLETE: &str = "is missing; write an entry such as {name: flood, when: 'bits_per_s > 1e9', for: 10s}";

settings! {
    /// An alert, which publishes one event when a condition starts to hold for a key, and one when that has ended.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct Alert: Serialize {
        /// Name of the alert. It must be unique, and identifies the alert across reloads and restarts.
        pub name: Box<str> => text("a name", check_name), if_missing(INCOMPLETE);
        /// Filter on a row's fields and rates, such as `bits_per_s > 1e9`. See docs/alerts.md.
        pub when: String => string("a filter"), if_missing(INCOMPLETE);
        /// Time for which `when` must hold, in milliseconds. With 0, one window is enough.
        pub hold_ms as "for": u64 = 0 => TIME;
        /// Filter that also keeps an active alert from ending, such as a lower limit.
        pub continues as "while": Option<String> => nullable(string("a filter")), sparse;
        /// Time for which neither filter must match before the alert ends, in milliseconds.
        pub clear_after_ms as "clear_after": Option<u64> => optional(TIME), defaults_to("the same as `for`");
        /// Topic of the events. May contain the fields in `by` as placeholders.
        pub topic: Option<String>
            => optional(text("a topic", |text| check_topic(text).map(|()| text.to_owned()))), defaults_to("`alerts/NAME`");
        /// Maximum number of keys for which the alert is active. Further keys wait.
        pub max_active: usize = 1000 => range(1, 10_000, "keys");
    }
}

pub(super) fn kind() -> impl Kind<Vec<Alert>> {
    list(16, "alerts", section::<Alert>())
}

impl Alert {
    pub(super) fn spec(&self) -> AlertSpec {
        AlertSpec {
            name: self.name.to_string(),
            topic: self.topic.clone().unwrap_or_else(|| format!("alerts/{}", self.name)),
            when: self.when.clone(),
            continues: self.continues.clone(),
            hold: Duration::from_millis(self.hold_ms),
            clear_after: Duration::from_millis(self.clear_after_ms.unwrap_or(self.hold_ms)),
            max_active: self.max_active,
        }
    }
}

/// Checks that the names of all alerts differ, and that their events are stored.
pub(super) fn check(config: &Config, findings: &Findings) {
    let mut names = Vec::new();
    for (input_index, input) in config.inputs.iter().enumerate() {
        let summaries = input.decoding.iter().flat_map(|decoding| decoding.summaries.iter().enumerate());
        for (summary_index, summary) in summaries {
            for (index, alert) in summary.alerts.iter().enumerate() {
                let key = format!("inputs[{input_index}].summaries[{summary_index}].alerts[{index}]");
                let AlertSpec { name, topic, .. } = alert.spec();
                let levels =
                    Vec::from_iter(topic.split('/').map(|level| if level.contains('{') { "+" } else { level }));
                let Ok(topics) = TopicFilter::parse(&levels.join("/")) else { continue };
                let mut entries = config.topics.iter().filter(|topic| topic.overlaps(&topics));
                let first = entries.find(|topic| topic.class == Class::Realtime || topic.covers(topics.as_str()));
                if let Some(topic) = first.filter(|topic| topic.class == Class::Realtime) {
                    let message =
                        format!("the events of alert {name} must be stored, but topic `{}` is realtime", topic.name);
                    findings.conflict(&[&key], message);
                }
                if names.contains(&name) {
                    findings.conflict(&[&key], format!("alert {name} is listed twice"));
                }
                names.push(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_alerts_are_rejected_with_the_rule() {
        let parse = |alerts: &str| {
            let summary = format!("{{topic: t, every: 1s, by: [dst_addr], sum: [bytes], alerts: [{alerts}]}}");
            let inputs = format!("inputs: [{{udp_port: 9, decode: flow, keep: none, summaries: [{summary}]}}]");
            Config::parse(&format!("topics: [{{name: live/a, class: realtime}}]\n{inputs}"), "c.yaml")
        };
        parse("{name: a, when: 'bits_per_s > 1e9', for: 1m, while: count, clear_after: 5s}")
            .unwrap()
            .validate()
            .unwrap();
        for (alerts, words) in [
            ("{name: a}", "is missing"),
            ("{name: a/b, when: count}", "letters, digits"),
            (
                "{name: a, when: 'bit_per_s > 1'}",
                "alert a: when: column 1: unknown field `bit_per_s`; did you mean `bits_per_s`?",
            ),
            ("{name: a, when: count, while: 'count > limit'}", "alert a: while: column 9"),
            ("{name: a, when: count, topic: 'a/{src_addr}'}", "is not in `by`"),
            ("{name: a, when: count, topic: 'live/{dst_addr}'}", "is realtime"),
            ("{name: a, when: count}, {name: a, when: bytes}", "listed twice"),
        ] {
            let error = parse(alerts).unwrap_err().to_string();
            assert!(error.starts_with("c.yaml:2:") && error.contains(words), "{alerts}: {error}");
        }
    }
}
