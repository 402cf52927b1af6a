//! Finds a bridge's settings that are valid, but cannot have the effect that their author expects.

use eventstream_settings::{Item, Kind, custom, section};
use eventstream_text::yaml::{Entry, Value};

use super::{Bridge, Format, Target};
use crate::template::{Part, Placeholder, Template};

/// The keys below `shape` and `target` whose values are templates.
const TEMPLATE_KEYS: [&str; 13] = [
    "add",
    "columns",
    "index",
    "key",
    "labels",
    "line",
    "measurement",
    "name",
    "path",
    "subject",
    "text",
    "time",
    "topic",
];
/// The mappings whose keys the user chooses.
const MAPPINGS: [&str; 7] = ["add", "add_tags", "columns", "headers", "labels", "rename", "settings"];

/// Returns the kind of a bridge that is read together with these warnings.
pub(super) fn with_warnings() -> impl Kind<Bridge> {
    custom(
        section::<Bridge>(),
        |kind, item| {
            kind.read(item, None).map(|bridge| Bridge {
                warnings: warnings(&bridge, item),
                relays_original: relays_original(item),
                ..bridge
            })
        },
        |kind, bridge| kind.write(bridge),
    )
}

fn relays_original(item: &Item<'_>) -> bool {
    let relay = item.entries().iter().find(|it| it.key == "target").and_then(|it| it.node.child("syslog"));
    relay.is_some_and(|relay| relay.child("raw").is_none())
}

fn warnings(bridge: &Bridge, item: &Item<'_>) -> Vec<String> {
    let mut warnings = if let Target::Kafka(kafka) = &bridge.target { kafka.warnings() } else { Vec::new() };
    for Entry { key, node, .. } in item.entries().iter().filter(|it| ["shape", "target"].contains(&&*it.key)) {
        visit(bridge, key, key, &node.value, &mut warnings);
    }
    warnings
}

/// Checks the value at `path`, which belongs to the setting `key`.
fn visit(bridge: &Bridge, path: &str, key: &str, value: &Value<'_>, warnings: &mut Vec<String>) {
    if let Some(reader) = only_reader(&bridge.target, path) {
        return warnings.push(format!("{path}: only {reader} uses this key; remove it"));
    }
    match value {
        Value::Map(entries) => entries.iter().for_each(|entry| {
            let key = if MAPPINGS.contains(&key) { key } else { &entry.key };
            visit(bridge, &format!("{path}.{}", entry.key), key, &entry.node.value, warnings);
        }),
        Value::List(nodes) => (0..).zip(nodes).for_each(|(index, node)| {
            visit(bridge, &format!("{path}[{index}]"), key, &node.value, warnings);
        }),
        Value::Text(text) if TEMPLATE_KEYS.contains(&key) => {
            warnings.extend(template_problem(key, text).map(|problem| format!("{path}: {problem}")));
        }
        // The message does not quote the value, which can be a secret.
        Value::Text(text) if key != "where" && has_placeholder(text) => warnings.push(format!(
            "{path}: this key is not a template, so its placeholder is used as text; write a fixed value, and use one \
             bridge with `where` for each value"
        )),
        _ => {}
    }
}

/// Returns the format that uses the key at `path`, if the target has another.
fn only_reader(target: &Target, path: &str) -> Option<String> {
    let Target::Http(http) = target else { return None };
    let format = match path.strip_prefix("target.http.")? {
        "index" => Format::Elasticsearch,
        "labels" => Format::Loki,
        "max_line_bytes" => Format::Victorialogs,
        _ => return None,
    };
    (http.format != format).then(|| format!("`format: {format}`"))
}

/// Returns whether text has a name in braces. JSON and GUIDs do not count.
fn has_placeholder(text: &str) -> bool {
    let mut in_braces = text.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0.trim()));
    let is_name = |name: &String| name.chars().all(|it| it.is_ascii_alphanumeric() || "._@".contains(it));
    in_braces.any(|text| Placeholder::parse(text).is_ok_and(|it| it.names.first().is_some_and(is_name)))
}

fn template_problem(key: &str, text: &str) -> Option<&'static str> {
    let template = Template::try_from(text.to_owned()).ok()?;
    let is_any = |part: &Part, names: &[&str]| matches!(part, Part::Value(value) if value.names.iter().any(|name| names.contains(&&**name)));
    let is_joined = |pair: &[Part]| {
        is_any(&pair[0], &["syslog.tag", "syslog.program", "app"]) && is_any(&pair[1], &["syslog.message", "message"])
    };
    if template.parts().iter().any(|part| matches!(part, Part::Text(text) if has_foreign_placeholder(key, text))) {
        Some("`%`, `$` and `{{` only produce text; placeholders are in braces, as in {syslog.host} or {received:%Y}")
    } else if text.ends_with(r"\n") || text.contains(r"}\t{") {
        Some(r"`\n` and `\t` only produce text here; put the template in double quotes")
    } else {
        template.parts().windows(2).any(is_joined).then_some(
            "the message has no leading space, unlike rsyslog's `%msg%`, so it joins the word before it; put a space \
             between them, as in `{syslog.tag} {syslog.message}`",
        )
    }
}

/// Returns whether literal text has the syntax of rsyslog, strftime, syslog-ng or Vector.
fn has_foreign_placeholder(key: &str, text: &str) -> bool {
    let words_after = |sign| text.split(sign).skip(1).filter_map(|rest| rest.split(' ').next());
    let is_property = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_alphabetic() || first == '$')
            && text.contains(&format!("%{word}%"))
    };
    // NATS has subjects such as `$KV`.
    let is_macro =
        |word: &str| key != "subject" && word.starts_with(|first: char| first.is_ascii_uppercase() || first == '{');
    (["path", "index"].contains(&key) && text.contains(['%', '$']))
        || words_after('%').any(is_property)
        || words_after('$').any(is_macro)
        || has_placeholder(text)
}
