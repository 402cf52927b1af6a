//! Compares what a bridge reads with what the inputs produce.

use eventstream_bridging::{BridgeOutline, FieldUse};
use eventstream_config::{Class, Config};
use eventstream_record::PayloadFilter;
use eventstream_record::filter::compile_filter;
use eventstream_record::schema::{Extractable, Kind, suggest};
use eventstream_record::template::{Placeholder, Source, SyslogPart};
use eventstream_storage::TopicFilter;

use super::distinct;
use super::feeds::Feed;

/// The name in a bridge for each field of the syslog decoder.
const WITHOUT_DECODER: [(&str, &str); 6] = [
    ("source", "syslog.source"),
    ("hostname", "syslog.host"),
    ("app", "syslog.program"),
    ("severity", "syslog.severity"),
    ("facility", "syslog.facility"),
    ("time", "received"),
];

/// Returns the stored feeds that a bridge reads, or the warning that there are none. The list is empty if clients
/// publish some of its events, which can have any fields.
pub(crate) fn feeds_of<'a>(
    config: &Config,
    all: &'a [Feed<'a>],
    name: &str,
    filter: &str,
) -> Result<Vec<&'a Feed<'a>>, String> {
    let Ok(parsed) = TopicFilter::parse(filter) else { return Ok(Vec::new()) };
    let mut listed = config.topics.iter().filter(|it| it.class != Class::Realtime && it.overlaps(&parsed));
    if listed.any(|topic| !all.iter().any(|feed| feed.is_stored && feed.reaches(&topic.name))) {
        return Ok(Vec::new());
    }
    let stored = || all.iter().filter(|feed| feed.is_stored);
    let feeds = Vec::from_iter(stored().filter(|feed| feed.reaches(filter)));
    if !feeds.is_empty() {
        return Ok(feeds);
    }
    let topics = distinct(stored().map(|feed| &*feed.topic));
    let topics = if topics.is_empty() { "none".to_owned() } else { topics.join(", ") };
    Err(format!(
        "bridge {name}: filter: no input feeds `{filter}`; the stored topics are: {topics}. If clients publish its \
         events, list one of their topics under `topics`, with the class `transactional` or `batch`"
    ))
}

pub fn warnings(config: &Config, all: &[Feed<'_>], bridge: &BridgeOutline) -> Vec<String> {
    let feeds = match feeds_of(config, all, &bridge.name, &bridge.filter) {
        Ok(feeds) if !feeds.is_empty() => feeds,
        other => return Vec::from_iter(other.err()),
    };
    let mut found = Vec::from_iter(stream_problem(config, &feeds, bridge));
    for (key, usage) in &bridge.uses {
        if key.starts_with("shape.add.")
            && matches!(usage, FieldUse::Placeholder(text) if text == "payload")
            && feeds.iter().all(|feed| feed.schema.is_some())
        {
            let advice = "to nest fields, rename them; for text, write `{raw|payload}`";
            found.push((key, format!("`{{payload}}` is text, not an object; {advice}")));
        }
        found.extend(problems(&feeds, usage).into_iter().map(|problem| (key.as_str(), problem)));
    }
    // One mistake can affect many keys, such as the rules that inherit a `line`.
    let warning = |problem| {
        let keys = distinct(found.iter().filter(|(_, other)| other == problem).map(|(key, _)| *key));
        format!("bridge {}: {}: {problem}", bridge.name, keys.join(", "))
    };
    distinct(found.iter().map(|(_, problem)| problem)).into_iter().map(warning).collect()
}

/// Returns the key and the problem, if the bridge does not read the streams of its topics.
fn stream_problem(config: &Config, feeds: &[&Feed<'_>], bridge: &BridgeOutline) -> Option<(&'static str, String)> {
    if let Some(stream) = bridge.stream.as_deref() {
        let streams = distinct(feeds.iter().flat_map(|feed| feed.streams(config)));
        let problem = format!("no input stores these topics in `{stream}`; they are in: {}", streams.join(", "));
        return (!streams.contains(&stream)).then_some(("stream", problem));
    }
    let is_replicated = |feed: &Feed<'_>| config.is_replicated(feed.streams(config)[0]);
    let other = feeds.iter().find(|feed| is_replicated(feed) != is_replicated(feeds[0]))?;
    let (first, other) = (&feeds[0].topic, &other.topic);
    let problem = format!("only one of {first} and {other} is replicated; use one bridge with `stream` for each");
    (!bridge.reads_all_streams).then_some(("filter", problem))
}

fn problems(feeds: &[&Feed<'_>], usage: &FieldUse) -> Vec<String> {
    let decoded = || feeds.iter().filter(|feed| feed.is_syslog);
    match usage {
        FieldUse::Condition(text) => condition_problems(feeds, text),
        FieldUse::Placeholder(text) => placeholder_problems(feeds, text),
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

pub(crate) fn condition_problems(feeds: &[&Feed<'_>], text: &str) -> Vec<String> {
    let Ok(filter) = PayloadFilter::new(text) else { return Vec::new() };
    let names = Vec::from_iter(filter.tested_fields().into_iter().map(|(_, name)| name));
    let source = |name: &str| Source::parse(name).unwrap_or_else(|_| Source::Field(name.to_owned()));
    let mistyped = type_error(feeds, text, &names);
    names.iter().filter_map(|name| absence(feeds, name, &source(name))).chain(mistyped).collect()
}

fn placeholder_problems(feeds: &[&Feed<'_>], text: &str) -> Vec<String> {
    let Placeholder { names, alternatives, .. } = Placeholder::parse(text).unwrap_or_default();
    let mut built_in = names.iter().filter(|name| ["topic", "payload", "received"].contains(&name.as_str()));
    if let Some(name) = built_in.find(|name| feeds.iter().any(|feed| feed.names_field(name))) {
        return vec![format!("`{{{name}}}` is built in; for the input's field, write `{{payload.{name}}}`")];
    }
    // `{raw|payload}` is meant for any input.
    let needed = names.iter().zip(&alternatives).filter(|(name, _)| *name != "raw" || names.len() == 1);
    // A later alternative covers the feeds that lack an earlier one.
    let is_covered = |name: &String, source| {
        names.last() != Some(name) && feeds.chunks(1).any(|feed| absence(feed, name, source).is_none())
    };
    needed
        .filter_map(|(name, (source, _))| absence(feeds, name, source).filter(|_| !is_covered(name, source)))
        .collect()
}

/// Explains why a name has no value in any feed, or in one that lacks only a decoder or `raw: true`.
fn absence(feeds: &[&Feed<'_>], name: &str, source: &Source) -> Option<String> {
    let exists = |feed: &Feed<'_>| match (source, &feed.schema) {
        (Source::Field(field), _) => feed.has_field(field),
        (Source::Level(level), _) => *level <= feed.level_count(),
        (Source::Syslog(SyslogPart::Sender), _) => feed.is_syslog || feed.has_sender_in_topic(),
        (Source::Syslog(_), Some(schema)) => feed.is_syslog || schema.is_json(),
        _ => true,
    };
    let is_anywhere = feeds.iter().any(|feed| exists(feed));
    let lacks_setting = |feed: &Feed<'_>| {
        feed.schema.is_none()
            || feed.is_syslog && name == "raw"
            || feed.is_plain_text && matches!(source, Source::Syslog(_))
    };
    let feed = feeds.iter().find(|feed| !exists(feed) && (!is_anywhere || lacks_setting(feed)))?;
    let built_in = WITHOUT_DECODER.iter().map(|(_, name)| *name).chain(["syslog.tag", "syslog.message"]);
    let advice = match (source, &feed.schema) {
        (Source::Level(_), _) => format!("their topic is {}", feed.topic),
        (Source::Syslog(SyslogPart::Sender), _) => "make {source} a level of their topic".to_owned(),
        (Source::Syslog(_), _) => "it needs `decode: syslog`, or no decoder".to_owned(),
        _ if name.starts_with("syslog.") => suggest(name, built_in),
        _ if name == "raw" && feed.is_syslog => "set `raw: true` on the input".to_owned(),
        (_, None) => match WITHOUT_DECODER.iter().find(|(field, _)| *field == name) {
            Some((_, other)) => format!("use `{other}` in a condition or placeholder, or set `decode` on the input"),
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
