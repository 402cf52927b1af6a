//! Compares what a bridge reads with what the inputs produce.

use eventstream_bridging::{BridgeOutline, FieldUse};
use eventstream_config::Config;
use eventstream_record::PayloadFilter;
use eventstream_record::filter::compile_filter;
use eventstream_record::schema::{Extractable, Kind, suggest};
use eventstream_record::template::{Placeholder, Source, SyslogPart};
use eventstream_storage::TopicFilter;

use super::feeds::Feed;

pub const UNFED: &str = "filter: no input feeds";
/// The name in a bridge for each field of the syslog decoder.
const WITHOUT_DECODER: [(&str, &str); 7] = [
    ("source", "syslog.source"),
    ("hostname", "syslog.host"),
    ("app", "syslog.program"),
    ("procid", "syslog.tag"),
    ("severity", "syslog.severity"),
    ("facility", "syslog.facility"),
    ("time", "received"),
];

pub fn warnings(config: &Config, all: &[Feed<'_>], bridge: &BridgeOutline) -> Vec<String> {
    let BridgeOutline { name, filter, uses, .. } = bridge;
    let Ok(parsed) = TopicFilter::parse(filter) else { return Vec::new() };
    let mut listed = config.topics.iter().map(|topic| &*topic.name).filter(|topic| parsed.matches(topic.as_bytes()));
    if listed.any(|topic| !all.iter().any(|feed| feed.reaches(topic))) {
        // Clients publish these events, with any fields.
        return Vec::new();
    }
    let stored = || all.iter().filter(|feed| feed.is_stored);
    let feeds = Vec::from_iter(stored().filter(|feed| feed.reaches(filter)));
    if feeds.is_empty() {
        let mut topics = Vec::from_iter(stored().map(|feed| &*feed.topic));
        topics.dedup();
        let topics = if topics.is_empty() { "none".to_owned() } else { topics.join(", ") };
        return vec![format!(
            "bridge {name}: {UNFED} `{filter}`; the stored topics are: {topics}. If clients publish its \
             events, list one of their topics under `topics`"
        )];
    }
    let mut warnings = Vec::new();
    if let (None, Some(other)) =
        (&bridge.stream, feeds.iter().find(|feed| feed.stream(config) != feeds[0].stream(config)))
        && !bridge.reads_all_streams
    {
        warnings.push(format!(
            "bridge {name}: filter: {} and {} are in different streams; use one bridge with `stream` for each",
            feeds[0].topic, other.topic
        ));
    }
    for (key, usage) in uses {
        if key.starts_with("shape.add.")
            && matches!(usage, FieldUse::Placeholder(text) if text == "payload")
            && feeds.iter().all(|feed| feed.schema.is_some())
        {
            let advice = "to nest fields, rename them; for text, write `{raw|payload}`";
            warnings.push(format!("bridge {name}: {key}: `{{payload}}` is text, not an object; {advice}"));
        }
        warnings.extend(problems(&feeds, usage).iter().map(|problem| format!("bridge {name}: {key}: {problem}")));
    }
    warnings.dedup();
    warnings
}

fn problems(feeds: &[&Feed<'_>], usage: &FieldUse) -> Vec<String> {
    let decoded = || feeds.iter().filter(|feed| feed.is_syslog);
    match usage {
        FieldUse::Condition(text) => {
            let fields = PayloadFilter::new(text).map(|filter| filter.tested_fields()).unwrap_or_default();
            let names = Vec::from_iter(fields.into_iter().map(|(_, name)| name));
            let absent = names.iter().filter_map(|name| {
                absence(feeds, name, &Source::parse(name).unwrap_or_else(|_| Source::Field(name.clone())))
            });
            absent.chain(type_error(feeds, text, &names)).collect()
        }
        FieldUse::Placeholder(text) => {
            let Placeholder { names, alternatives, .. } = Placeholder::parse(text).unwrap_or_default();
            let is_field = |name: &str| feeds.iter().flat_map(|feed| &feed.schema).any(|schema| schema.names().any(|it| it == name) || schema.extractable.iter().any(|it| matches!(it, Extractable::Name(it) if it == name)));
if let Some(name) = names.iter().find(|name| ["topic", "payload", "received"].contains(&name.as_str()) && is_field(name)) {
return vec![format!("`{{{name}}}` is built in; for the input's field, write `{{payload.{name}}}`")];
}
// `{raw|payload}` is meant for any input.
            let needed = names.iter().zip(&alternatives).filter(|(name, _)| *name != "raw" || names.len() == 1);
            // A later alternative covers the feeds that lack an earlier one.
let is_covered = |name: &String, source| names.last() != Some(name) && feeds.chunks(1).any(|feed| absence(feed, name, source).is_none());
needed.filter_map(|(name, (source, _))| absence(feeds, name, source).filter(|_| !is_covered(name, source))).collect()
        }
        FieldUse::Name(name) => absence(feeds, name, &Source::of_field(name)).into_iter().collect(),
        FieldUse::OriginalText => Vec::from_iter(decoded().find(|feed| !feed.has_field("raw")).map(|feed| {
            format!("input {} does not keep the original text, so it is rebuilt; set `raw: true` there", feed.input.name)
        })),
        FieldUse::OriginalPayload => Vec::from_iter(decoded().next().map(|feed| {
            format!(
                "input {} decodes its messages, so the receiver gets JSON. For the original text, set `raw: true` on the \
                 input, and `shape: {{text: '{{raw}}'}}` here; for JSON, use `{{payload}}` as that text",
                feed.input.name
            )
        })),
    }
}

/// Explains why a name has no value in any feed, or in one that lacks a decoder.
fn absence(feeds: &[&Feed<'_>], name: &str, source: &Source) -> Option<String> {
    let exists = |feed: &Feed<'_>| match (source, &feed.schema) {
        (Source::Field(field), _) => feed.has_field(field),
        (Source::Level(level), _) => *level <= feed.level_count(),
        (Source::Syslog(SyslogPart::Sender), _) => feed.is_syslog || feed.has_sender_in_topic(),
        (Source::Syslog(_), Some(schema)) => feed.is_syslog || schema.is_json(),
        _ => true,
    };
    let is_anywhere = feeds.iter().any(|feed| exists(feed));
    let feed = feeds.iter().find(|feed| !exists(feed) && (!is_anywhere || feed.schema.is_none()))?;
    let built_in = WITHOUT_DECODER.iter().map(|(_, name)| *name).chain(["syslog.message"]);
    let advice = match (source, &feed.schema) {
        (Source::Level(_), _) => format!("their topic is {}", feed.topic),
        (Source::Syslog(SyslogPart::Sender), _) => "make {source} a level of their topic".to_owned(),
        (Source::Syslog(_), _) => "it needs `decode: syslog`, or no decoder".to_owned(),
        _ if name.starts_with("syslog.") => suggest(name, built_in),
        _ if name == "raw" && feed.is_syslog => "set `raw: true` on the input".to_owned(),
        (_, None) => match WITHOUT_DECODER.iter().find(|(field, _)| *field == name) {
            Some((_, other)) => format!("use `{other}`, or set `decode` on the input"),
            None => "set `decode` on the input, also for JSON".to_owned(),
        },
        (_, Some(schema)) => {
            let extracted = schema.extractable.iter().map(|(Extractable::Name(it) | Extractable::Prefix(it))| &**it);
            suggest(name, schema.names().chain(extracted))
        }
    };
    Some(format!("`{name}` cannot exist in the {} of input {}; {advice}", feed.description, feed.input.name))
}

/// Returns the error that an input would report for the condition, if every feed has one.
fn type_error(feeds: &[&Feed<'_>], condition: &str, names: &[String]) -> Option<String> {
    let error = |feed: &&Feed<'_>| {
        let mut schema = feed.schema.clone().filter(|schema| !schema.is_json())?;
        schema.fields.extend(names.iter().map(|name| (name.clone(), Kind::Any)));
        compile_filter(Some(condition), &mut schema).err().map(|error| error.message)
    };
    feeds.iter().map(error).collect::<Option<Vec<_>>>()?.pop()
}
