//! Names made of topics, such as `logs-{2}`.

use std::borrow::Cow;

use foldhash::HashMap;

use serde::Deserialize;

/// Text with places for parts of an event's topic: `{topic}`, and `{1}`, `{2}` and so on for its levels.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Template(Vec<Part>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    Topic,
    /// Counted from 1.
    Level(usize),
}

impl TryFrom<String> for Template {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut rest = text.as_str();
        while let Some((before, after)) = rest.split_once('{') {
            let (name, behind) = after.split_once('}').ok_or_else(|| format!("`{text}` has a {{ without its }}"))?;
            let level = || name.parse().ok().filter(|level| *level > 0).map(Part::Level);
            let part = if name == "topic" { Some(Part::Topic) } else { level() };
            let part =
                part.ok_or_else(|| format!("`{{{name}}}` in `{text}`: use {{topic}}, or {{1}} for its first level"))?;
            parts.extend([Part::Text(before.to_owned()), part]);
            rest = behind;
        }
        parts.push(Part::Text(rest.to_owned()));
        parts.retain(|part| !matches!(part, Part::Text(text) if text.is_empty()));
        Ok(Self(parts))
    }
}

impl Template {
    /// A level that the topic has not is empty.
    pub fn of<'a>(&'a self, topic: &'a str) -> Cow<'a, str> {
        let text = |part: &'a Part| match part {
            Part::Text(text) => text,
            Part::Topic => topic,
            Part::Level(level) => topic.split('/').nth(level - 1).unwrap_or_default(),
        };
        match &self.0[..] {
            [one] => Cow::Borrowed(text(one)),
            parts => Cow::Owned(parts.iter().map(text).collect()),
        }
    }

    fn dotted(&self, topic: &str, is_allowed: impl Fn(char) -> bool) -> String {
        let clean = |of: char| if of == '/' || is_allowed(of) { of } else { '_' };
        self.of(&topic.chars().map(clean).collect::<String>()).replace('/', ".")
    }
}

/// Names for systems that have dots between levels. Characters that they do not allow become `_`.
pub struct DottedNames {
    is_allowed: fn(char) -> bool,
    /// By topic.
    known: HashMap<String, String>,
}

/// Then it begins anew.
const KNOWN_MAX: usize = 10_000;

impl DottedNames {
    pub fn new(is_allowed: fn(char) -> bool) -> Self {
        Self { is_allowed, known: HashMap::default() }
    }

    pub fn of(&mut self, template: &Template, topic: &str) -> &str {
        if !self.known.contains_key(topic) {
            if self.known.len() == KNOWN_MAX {
                self.known.clear();
            }
            self.known.insert(topic.to_owned(), template.dotted(topic, self.is_allowed));
        }
        &self.known[topic]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(text: &str) -> Result<Template, String> {
        text.to_owned().try_into()
    }

    #[test]
    fn levels_and_topics_are_filled_in() {
        for (text, name) in [
            ("logs", "logs"),
            ("{topic}", "syslog/db-1/kernel"),
            ("logs-{2}", "logs-db-1"),
            ("{3}.{1}!", "kernel.syslog!"),
            ("a{9}", "a"),
            ("", ""),
        ] {
            assert_eq!(template(text).unwrap().of("syslog/db-1/kernel"), name, "{text}");
        }
    }

    #[test]
    fn levels_have_dots_between_them_where_a_system_wants_that() {
        let name = template("logs.{topic}").unwrap().dotted("syslog/10.0.0.5/a b", |of| of.is_ascii_alphanumeric());
        assert_eq!(name, "logs.syslog.10_0_0_5.a_b");
    }

    #[test]
    fn unknown_places_are_refused_by_name() {
        for (text, named) in [("a{host}", "{host}"), ("{0}", "{0}"), ("logs-{2", "without its }")] {
            let refused = template(text).unwrap_err();
            assert!(refused.contains(named) && refused.contains(text), "{refused}");
        }
    }
}
