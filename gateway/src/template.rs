//! Templates such as `logs-{2}`, and the names that they give to an event's destination.

use std::borrow::Cow;

use foldhash::HashMap;

pub use eventstream_record::template::{Case, Conversion, Part, Placeholder, Source, SyslogPart, TimeFormat};

/// The character that follows each name and each value in a route's key. Neither can contain it.
pub const FIELD_SEPARATOR: &str = "\0";

/// The replacement for the parts of a name that is beyond `max_field_values`.
pub const OTHER: &str = "other";

/// The values that determine an event's destination.
#[derive(Clone, Copy)]
pub struct Route<'a> {
    /// The text and value of each placeholder, followed by the topic. For a file, its path.
    pub key: &'a str,
    /// `None` if the topic and its levels are all [`OTHER`]. The key then ends without it.
    pub topic: Option<&'a str>,
}

impl<'a> Route<'a> {
    pub fn of_topic(topic: &'a str) -> Self {
        Self { key: topic, topic: Some(topic) }
    }

    fn field(self, wanted: &str) -> &'a str {
        let mut parts = self.key[..self.key.len() - self.topic.map_or(0, str::len)].split(FIELD_SEPARATOR);
        let mut pairs = std::iter::from_fn(|| parts.next().zip(parts.next()));
        pairs.find(|(name, _)| *name == wanted).map_or("", |(_, value)| value)
    }
}

/// A string with [placeholders](Placeholder), such as `{topic}`, `{1}` for the topic's first level, or `{app:lower}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template(Vec<Part>);

impl std::fmt::Display for Template {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|part| match part {
            Part::Text(text) => f.write_str(&text.replace('{', "{{").replace('}', "}}")),
            Part::Value(placeholder) => write!(f, "{{{}}}", placeholder.text),
        })
    }
}

impl TryFrom<String> for Template {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        eventstream_record::template::parse(&text, placeholder).map(Self).map_err(|error| format!("`{text}`: {error}"))
    }
}

/// Parses a placeholder, and checks its date format.
pub fn placeholder(text: &str) -> Result<Placeholder, String> {
    let placeholder = Placeholder::parse(text)?;
    let Some(TimeFormat::Pattern(pattern)) = &placeholder.time_format else { return Ok(placeholder) };
    let example = jiff::Timestamp::UNIX_EPOCH.to_zoned_datetime(jiff::tz::TimeZone::UTC);
    match jiff::fmt::strtime::format(pattern, &example) {
        Ok(text) if text.contains(char::is_control) => Err("the date format produces a control character".to_owned()),
        Ok(_) => Ok(placeholder),
        Err(error) => Err(format!("invalid date format: {error}")),
    }
}

impl Template {
    /// Parses a template that is known to be valid.
    pub fn built_in(text: &str) -> Self {
        text.to_owned().try_into().unwrap_or_else(|error: String| unreachable!("invalid built-in template: {error}"))
    }

    pub fn parts(&self) -> &[Part] {
        &self.0
    }

    pub fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        self.0.iter().filter_map(|part| if let Part::Value(value) = part { Some(value) } else { None })
    }

    /// Returns the placeholders whose values a [`Route`] must contain.
    pub fn fields(&self) -> impl Iterator<Item = &Placeholder> {
        self.placeholders().filter(|placeholder| placeholder.in_topic("").is_none())
    }

    pub fn of<'a>(&'a self, route: Route<'a>) -> Cow<'a, str> {
        self.expand(route.topic, |name| route.field(name))
    }

    fn expand<'a>(&'a self, topic: Option<&'a str>, field: impl Fn(&str) -> &'a str) -> Cow<'a, str> {
        let text = |part: &'a Part| match part {
            Part::Text(text) => text.as_str(),
            Part::Value(value) => match value.in_topic(topic.unwrap_or_default()) {
                Some(part) => topic.map_or(OTHER, |_| part),
                None => field(&value.text),
            },
        };
        match &self.0[..] {
            [one] => Cow::Borrowed(text(one)),
            parts => Cow::Owned(parts.iter().map(text).collect()),
        }
    }

    /// Returns whether the template has an empty level, caused by a leading, trailing or doubled separator.
    pub fn has_empty_level(&self) -> bool {
        let text = self.0.iter().map(|part| if let Part::Text(text) = part { text.as_str() } else { "x" });
        text.collect::<String>().split(['.', '/']).any(str::is_empty)
    }

    /// Returns the literal text before the first placeholder.
    pub fn prefix(&self) -> &str {
        match self.0.first() {
            Some(Part::Text(text)) => text,
            _ => "",
        }
    }
}

/// The naming rules of a target system. For every system, topic levels are joined with dots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming {
    /// Kafka topic names, as defined in `org.apache.kafka.common.internals.Topic`.
    Kafka,
    /// NATS subjects: <https://docs.nats.io/nats-concepts/subjects>.
    Nats,
    /// Elasticsearch index names:
    /// <https://docs.opensearch.org/latest/api-reference/index-apis/create-index/#index-naming-restrictions>.
    Elasticsearch,
    /// Graphite paths, whose levels become the names of files.
    Graphite,
}

impl Naming {
    fn allows(self, character: char) -> bool {
        let is_visible = !character.is_whitespace() && !character.is_control();
        match self {
            Self::Kafka => character.is_ascii_alphanumeric() || "._-".contains(character),
            Self::Graphite => character.is_ascii_alphanumeric() || "_-".contains(character),
            Self::Nats => is_visible && !".*>".contains(character),
            Self::Elasticsearch => {
                is_visible && character.to_lowercase().eq([character]) && !r#"\*?"<>|,#:"#.contains(character)
            }
        }
    }

    /// Returns whether the name has a prefix that the system forbids, or reserves for its internal topics, APIs or
    /// indexes.
    fn reserves(self, name: &str) -> bool {
        match self {
            Self::Kafka => name.starts_with("__") || [".", ".."].contains(&name),
            Self::Graphite => false,
            Self::Nats => name.starts_with('$') || name.starts_with("_INBOX."),
            Self::Elasticsearch => name.starts_with(['_', '-', '+', '.']),
        }
    }

    fn bytes_max(self) -> usize {
        match self {
            Self::Kafka | Self::Graphite => 249,
            // Half of the default `max_control_line`. The server closes the connection after a longer line.
            Self::Nats => 2048,
            Self::Elasticsearch => 255,
        }
    }

    /// Validates the template's literal text, which is not sanitized.
    pub fn check(self, template: &Template) -> Result<(), String> {
        let text = template.of(Route::of_topic(""));
        let is_wildcard = |token: &str| ["*", ">"].contains(&token);
        let is_valid = |character: char| match self {
            Self::Nats => !character.is_whitespace() && !character.is_control(),
            Self::Graphite if character == '.' => true,
            _ => character == '/' || self.allows(character),
        };
        match text.chars().find(|character| !is_valid(*character)) {
            Some(character) => Err(format!("{self:?} does not allow {character:?} in a name")),
            None if template.0.is_empty() => Err("the name is empty".to_owned()),
            None if text.len() > self.bytes_max() => {
                Err(format!("{self:?} allows at most {} bytes in a name", self.bytes_max()))
            }
            None if self == Self::Nats && text.split('.').any(is_wildcard) => {
                Err("a subject cannot contain wildcards".to_owned())
            }
            None if self == Self::Elasticsearch && template.prefix().starts_with(['_', '-', '+']) => {
                Err("an index name cannot start with `_`, `-` or `+`".to_owned())
            }
            None => Ok(()),
        }
    }

    /// Expands the template and sanitizes the result, so that every topic yields a valid, unreserved name.
    fn name(self, template: &Template, route: Route<'_>) -> String {
        let clean = |text: &str| -> String {
            let text = if self == Self::Elasticsearch { text.to_lowercase() } else { text.to_owned() };
            text.chars()
                .map(|character| if character == '/' || self.allows(character) { character } else { '_' })
                .collect()
        };
        let fields: HashMap<_, _> =
            template.fields().map(|field| (&*field.text, clean(route.field(&field.text)))).collect();
        let mut name = template.expand(route.topic.map(clean).as_deref(), |name| &fields[name]).replace('/', ".");
        if name.is_empty() || (self.reserves(&name) && !self.reserves(template.prefix())) {
            name.insert_str(0, "topic");
        }
        if matches!(self, Self::Nats | Self::Graphite) {
            name =
                name.split('.').map(|token| if token.is_empty() { "_" } else { token }).collect::<Vec<_>>().join(".");
        }
        truncate(&mut name, self.bytes_max());
        if self == Self::Nats && name.ends_with('.') {
            name.pop();
        }
        name
    }
}

/// Truncates a string to at most `bytes`, at a character boundary.
pub fn truncate(text: &mut String, bytes: usize) {
    text.truncate(text.floor_char_boundary(bytes));
}

/// Caches the expanded names of one template, by route.
pub struct Names {
    naming: Naming,
    known: HashMap<String, String>,
}

/// Number of names at which the cache is cleared.
const KNOWN_MAX: usize = 10_000;

impl Names {
    pub fn new(naming: Naming) -> Self {
        Self { naming, known: HashMap::default() }
    }

    pub fn of(&mut self, template: &Template, route: Route<'_>) -> &str {
        if !self.known.contains_key(route.key) {
            if self.known.len() == KNOWN_MAX {
                self.known.clear();
            }
            self.known.insert(route.key.to_owned(), self.naming.name(template, route));
        }
        &self.known[route.key]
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
            ("{{{1}}}", "{syslog}"),
            ("{1}}}", "syslog}}"),
            ("", ""),
        ] {
            assert_eq!(template(text).unwrap().of(Route::of_topic("syslog/db-1/kernel")), name, "{text}");
        }
    }

    #[test]
    fn names_are_valid_and_have_no_special_meaning() {
        for (naming, text, topic, name) in [
            (Naming::Nats, "logs.{topic}", "syslog/10.0.0.5/a b", "logs.syslog.10_0_0_5.a_b"),
            (Naming::Nats, "{topic}", "orders//*/", "orders._._._"),
            (Naming::Nats, "{topic}", "$JS/API/STREAM/DELETE/orders", "topic$JS.API.STREAM.DELETE.orders"),
            (Naming::Nats, "$KV.hosts.{2}", "a/b", "$KV.hosts.b"),
            (Naming::Kafka, "{topic}", "__consumer_offsets", "topic__consumer_offsets"),
            (Naming::Kafka, "{topic}", "/", "topic."),
            (Naming::Kafka, "{2}", "a", "topic"),
            (Naming::Kafka, "{topic}", &"a".repeat(255), &"a".repeat(249)),
            (Naming::Elasticsearch, "{topic}", "logs/Router1", "logs.router1"),
            (Naming::Elasticsearch, "{topic}", "<logs-{now}>", "topic_logs-{now}_"),
            (Naming::Elasticsearch, "{topic}", ".kibana", "topic.kibana"),
            (Naming::Elasticsearch, "{topic}", &"ü".repeat(200), &"ü".repeat(127)),
        ] {
            let template = template(text).unwrap();
            assert_eq!((naming.check(&template), &*naming.name(&template, Route::of_topic(topic))), (Ok(()), name));
        }
    }

    #[test]
    fn invalid_placeholders_are_reported() {
        for (text, named) in [
            ("a{app:name}", "`name` is not a modifier of `app`"),
            ("{0}", "numbered from 1"),
            ("logs-{2", "without a matching }"),
            ("{a|}", "a name is missing"),
            ("{%Y}", "{received:%Y}"),
            (r#"{"a": 1}"#, "not a modifier"),
            ("{time:%Y%}", "invalid date format"),
            ("{a|'b}", "closing quote"),
        ] {
            let refused = template(text).unwrap_err();
            assert!(refused.contains(named) && refused.contains(text), "{refused}");
        }
    }
}
