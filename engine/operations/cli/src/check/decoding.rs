//! Warns where an input's decoder, or the lack of one, changes the syslog messages that a bridge selects or writes.

use eventstream_bridging::{BridgeOutline, FieldUse};
use eventstream_config::TimeZone;
use eventstream_core::runtime::clock::unix_now;
use eventstream_record::PayloadFilter;
use eventstream_record::template::{Placeholder, Source, SyslogPart};

use super::distinct;
use super::feeds::Feed;

pub fn warnings(feeds: &[Feed<'_>], bridge: &BridgeOutline) -> Vec<String> {
    let mut problems = Vec::new();
    for feed in feeds.iter().filter(|feed| feed.is_stored && feed.reaches(&bridge.filter)) {
        if feed.is_syslog {
            let checks = [other_zone, other_line, other_values, other_header];
            problems.extend(checks.iter().filter_map(|check| check(feed, bridge)));
        } else {
            problems.extend(missing_sender(feed, bridge).or_else(|| text_as_json(feed, bridge)));
        }
    }
    problems.iter().map(|problem| format!("bridge {}: {problem}", bridge.name)).collect()
}

/// Lists the keys that read certain `syslog.*` values, if there are any.
fn keys_reading(bridge: &BridgeOutline, is_wanted: fn(&SyslogPart) -> bool) -> Option<String> {
    let names = |usage: &FieldUse| match usage {
        FieldUse::Condition(text) => {
            PayloadFilter::new(text).iter().flat_map(|it| it.tested_fields()).map(|(_, name)| name).collect()
        }
        FieldUse::Placeholder(text) => Placeholder::parse(text).unwrap_or_default().names,
        FieldUse::Name(name) => vec![name.clone()],
        FieldUse::OriginalText | FieldUse::OriginalPayload => Vec::new(),
    };
    let reads = |name: &String| matches!(Source::parse(name), Ok(Source::Syslog(part)) if is_wanted(&part));
    let keys = distinct(bridge.uses.iter().filter(|(_, it)| names(it).iter().any(reads)).map(|(key, _)| key.as_str()));
    (!keys.is_empty()).then(|| keys.join(", "))
}

fn missing_sender(feed: &Feed<'_>, bridge: &BridgeOutline) -> Option<String> {
    let input = &feed.input.name;
    let keys = keys_reading(bridge, |part| *part == SyslogPart::Host)?;
    (feed.schema.is_none() && !feed.has_sender_in_topic()).then(|| {
        format!(
            "{keys}: `syslog.host` is `-` for all devices that send no host name, because input {input} does not store \
             their address; make {{source}} a level of its topic"
        )
    })
}

fn text_as_json(feed: &Feed<'_>, bridge: &BridgeOutline) -> Option<String> {
    let advice = if bridge.relays_original {
        "`shape: {text: '{message}'}`; for JSON, set `raw: true` on the target"
    } else {
        bridge.writes_syslog_lines.then_some("`line: '{message}'`; for JSON, use `format: json`")?
    };
    (feed.is_plain_text && bridge.uses.iter().all(|(key, _)| key != "shape.text")).then(|| {
        let input = &feed.input.name;
        format!("target: input {input} has `decode: text`, so each message is JSON. For the text, set {advice}")
    })
}

/// Even the priority differs, if it is malformed.
fn other_values(feed: &Feed<'_>, bridge: &BridgeOutline) -> Option<String> {
    let keys = keys_reading(bridge, |part| *part != SyslogPart::Sender).filter(|_| !feed.has_field("raw"))?;
    Some(format!(
        "{keys}: input {} does not keep the original text, so the `syslog.*` values come from its fields, and can be \
         absent or differ from those without `decode`; set `raw: true` there, or use the decoder's fields",
        feed.input.name
    ))
}

fn other_header(feed: &Feed<'_>, bridge: &BridgeOutline) -> Option<String> {
    let mut text = bridge.uses.iter().filter(|(key, _)| key == "shape.text").peekable();
    let is_json = |name: &str| name == "payload" || (name.starts_with("raw|") && !feed.has_field("raw"));
    let is_rebuilt =
        text.peek().is_none() || text.any(|(_, it)| matches!(it, FieldUse::Placeholder(name) if is_json(name)));
    (bridge.relays_original && is_rebuilt).then(|| {
        format!(
            "target.syslog: input {} decodes its messages, so the receiver gets new headers. For the original text, set \
             `raw: true` on the input, and `shape: {{text: '{{raw}}'}}` here; for RFC 5424, set `raw: false` on the target",
            feed.input.name
        )
    })
}

/// Returns whether `holds` is true for any placeholder or condition of a file target.
fn files_use(bridge: &BridgeOutline, holds: impl Fn(&str) -> bool) -> bool {
    let mut uses = bridge.uses.iter().filter(|(key, _)| key.starts_with("target.file"));
    uses.any(|(_, usage)| matches!(usage, FieldUse::Placeholder(text) | FieldUse::Condition(text) if holds(text)))
}

fn other_zone(feed: &Feed<'_>, bridge: &BridgeOutline) -> Option<String> {
    let (input, own) = (&feed.input.name, feed.input.decoding.as_ref()?.time_zone.as_ref());
    let [read, written] = [own.map(TimeZone::as_str), bridge.time_zone.as_deref()].map(|zone| zone.unwrap_or("local"));
    let advice = match (own, &bridge.time_zone) {
        (None, _) => format!("set the senders' zone on the input, as in `time_zone: '{written}'`"),
        (_, None) if bridge.writes_syslog_lines || files_use(bridge, |text| text.starts_with("time:%")) => {
            format!("set `time_zone: '{read}'` on the bridge")
        }
        _ if bridge.writes_syslog_lines && !feed.has_field("raw") => {
            "give both the same zone, or set `raw: true` on the input to keep the senders' timestamps".to_owned()
        }
        // Both zones were chosen, or the target gets times with their offsets.
        _ => return None,
    };
    (!TimeZone::parse(read).ok()?.agrees_with(&TimeZone::parse(written).ok()?, unix_now())).then(|| {
        format!("time_zone: input {input} reads times as {read}, but the bridge's zone is {written}, so they shift; {advice}")
    })
}

fn other_line(feed: &Feed<'_>, bridge: &BridgeOutline) -> Option<String> {
    let input = &feed.input.name;
    if files_use(bridge, |text| text == "payload") {
        return Some(format!(
            "target.file: input {input} decodes its messages, so `{{payload}}` is JSON; set `raw: true` there and write \
             `{{raw|payload}}`, or use `format: json`"
        ));
    }
    let is_reported = bridge.uses.iter().any(|(_, usage)| matches!(usage, FieldUse::OriginalText));
    (bridge.writes_syslog_lines && !is_reported && !feed.has_field("raw")).then(|| {
        format!(
            "target.file: input {input} does not keep the original text, so lines are rebuilt from its fields, and can \
             differ from those without `decode`; set `raw: true` there"
        )
    })
}
