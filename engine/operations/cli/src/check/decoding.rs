//! Warns where an input's syslog decoder changes the times or lines that a bridge writes.

use eventstream_bridging::{BridgeOutline, FieldUse};
use eventstream_config::TimeZone;
use eventstream_core::runtime::clock::unix_now;

use super::feeds::Feed;

/// The names whose values can differ between a message and its decoded fields.
const SPLIT_NAMES: [&str; 4] = ["syslog.host", "syslog.tag", "syslog.program", "syslog.message"];

pub fn warnings(feeds: &[Feed<'_>], bridge: &BridgeOutline) -> Vec<String> {
    let decoded = feeds.iter().filter(|feed| feed.is_syslog && feed.is_stored && feed.reaches(&bridge.filter));
    let problems = decoded.flat_map(|feed| [other_zone(feed, bridge), other_line(feed, bridge)]).flatten();
    problems.map(|problem| format!("bridge {}: {problem}", bridge.name)).collect()
}

/// Returns whether `holds` is true for any placeholder or condition of a file target.
fn files_use(bridge: &BridgeOutline, holds: impl Fn(&str) -> bool) -> bool {
    let mut uses = bridge.uses.iter().filter(|(key, _)| key.starts_with("target.file"));
    uses.any(|(_, usage)| matches!(usage, FieldUse::Placeholder(text) | FieldUse::Condition(text) if holds(text)))
}

fn other_zone(feed: &Feed<'_>, bridge: &BridgeOutline) -> Option<String> {
    let (input, own) = (&feed.input.name, feed.input.decoding.as_ref()?.time_zone.as_ref());
    let [read, written] = [own.map(TimeZone::as_str), bridge.time_zone.as_deref()].map(|zone| zone.unwrap_or("UTC"));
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
    let needs_raw =
        bridge.writes_syslog_lines || files_use(bridge, |text| SPLIT_NAMES.iter().any(|it| text.contains(it)));
    let is_reported = bridge.uses.iter().any(|(_, usage)| matches!(usage, FieldUse::OriginalText));
    (needs_raw && !is_reported && !feed.has_field("raw")).then(|| {
        format!(
            "target.file: input {input} does not keep the original text, so lines are rebuilt from its fields, and can \
             differ from those without `decode`; set `raw: true` there"
        )
    })
}
