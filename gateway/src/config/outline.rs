//! Describes a bridge to `eventstream check`: where it writes, and which fields it uses.

use eventstream_bridging::{BridgeOutline, FieldUse};
use xxhash_rust::xxh3::xxh3_64;

use super::{Added, Bridge, FileRule, FileTarget, LineFormat, RecordKey, Target};
use crate::template::Placeholder;

#[derive(Default)]
struct Uses(Vec<(String, FieldUse)>);

impl Uses {
    fn placeholders<'a>(&mut self, key: &str, all: impl IntoIterator<Item = &'a Placeholder>) {
        self.0.extend(all.into_iter().map(|one| (key.to_owned(), FieldUse::Placeholder(one.text.clone()))));
    }

    fn names<'a>(&mut self, key: &str, all: impl IntoIterator<Item = &'a String>) {
        self.0.extend(all.into_iter().map(|name| (key.to_owned(), FieldUse::Name(name.clone()))));
    }

    fn rule(&mut self, key: &str, rule: &FileRule) {
        self.0
            .extend(rule.condition.iter().map(|(text, _)| (format!("{key}.where"), FieldUse::Condition(text.clone()))));
        let Some(path) = &rule.path else { return };
        self.placeholders(&format!("{key}.path"), path.placeholders());
        self.placeholders(&format!("{key}.line"), rule.line.iter().flat_map(|line| line.placeholders()));
        if rule.has_format(LineFormat::Raw) {
            self.0.push((format!("{key}.format"), FieldUse::OriginalText));
        }
    }
}

impl Bridge {
    pub fn outline(&self) -> BridgeOutline {
        let (shape, mut uses) = (&self.shape, Uses::default());
        uses.0.extend(self.payload_filter.clone().map(|text| ("where".to_owned(), FieldUse::Condition(text))));
        let is_original = |name: &&String| shape.new_names().all(|new| !shape.overlap(new, name));
        uses.names("shape.keep", shape.keep.iter().flatten().filter(is_original));
        // Dropping these two stops the gateway from adding them.
        uses.names("shape.drop", shape.drop.iter().filter(|name| !["@timestamp", "_msg"].contains(&name.as_str())));
        uses.names("shape.rename", shape.rename.iter().map(|(from, _)| from));
        for (name, added) in &shape.add {
            if let Added::Template(template) = added {
                uses.placeholders(&format!("shape.add.{name}"), template.placeholders());
            }
        }
        uses.placeholders("shape.text", shape.text.iter().flat_map(|text| text.placeholders()));
        uses.placeholders("shape.time", &shape.time);
        let destination = self.target.destination();
        uses.placeholders("target", destination.placeholders);
        match &self.target {
            Target::File(file) => {
                if let [rules @ .., last] = &file.all_rules()[..] {
                    (0..).zip(rules).for_each(|(index, rule)| uses.rule(&format!("target.file.rules[{index}]"), rule));
                    uses.rule("target.file", last);
                }
                uses.placeholders("target.file.columns", file.columns.iter().flat_map(|(_, it)| it.placeholders()));
            }
            Target::Graphite(it) => uses.names("target.graphite", it.tags.iter().chain(&it.values).filter(is_original)),
            Target::Influxdb(it) => {
                uses.names("target.influxdb", it.tags.iter().chain(&it.values).chain(&it.integers).filter(is_original));
            }
            Target::Kafka(kafka) => {
                if let RecordKey::Template(key) = &kafka.key {
                    uses.placeholders("target.kafka.key", key.placeholders());
                }
            }
            Target::Syslog(syslog) if syslog.raw && shape.text.is_none() && !shape.changes_fields() => {
                uses.0.push(("target.syslog.raw".to_owned(), FieldUse::OriginalPayload));
            }
            _ => {}
        }
        BridgeOutline {
            name: self.name.clone(),
            group: self.group().to_owned(),
            filter: self.filter.clone(),
            condition: self.payload_filter.clone(),
            stream: self.stream.clone(),
            target: destination.description,
            path_hash: self.target.path_hash(),
            reads_all_streams: self.is_in_engine_file,
            time_zone: self.time_zone.clone().map(|(text, _)| text),
            writes_syslog_lines: matches!(&self.target, Target::File(it) if it.all_rules().iter().any(FileRule::is_syslog)),
            relays_original: self.relays_original,
            uses: uses.0,
        }
    }
}

impl Target {
    fn path_hash(&self) -> Option<u64> {
        let Self::Http(http) = self else { return None };
        Some(xxh3_64(format!("{} {}", http.uri().ok()?.path(), http.index).as_bytes()))
    }

    /// Returns whether both write to the same receiver, table or topic, or have a path in common.
    pub fn is_shared_with(&self, other: &Self) -> bool {
        let paths = |file: &FileTarget| {
            Vec::from_iter(file.all_rules().iter().flat_map(|rule| &rule.path).map(ToString::to_string))
        };
        match (self, other) {
            (Self::File(own), Self::File(other)) => paths(own).iter().any(|path| paths(other).contains(path)),
            (Self::Syslog(own), Self::Syslog(other)) => own.address == other.address,
            _ => {
                self.destination().description == other.destination().description
                    && self.path_hash() == other.path_hash()
            }
        }
    }
}

impl FileRule {
    fn is_syslog(&self) -> bool {
        let is_other_format = matches!(self.format, Some(LineFormat::Raw | LineFormat::Json | LineFormat::Csv));
        self.path.is_some() && self.line.is_none() && !is_other_format
    }

    pub(super) fn describe(&self) -> String {
        let events = self.condition.as_ref().map_or("all that get here".to_owned(), |(text, _)| format!("if `{text}`"));
        let Some(path) = &self.path else { return format!("{events}: discard") };
        let format = self.format.unwrap_or(LineFormat::Traditional).to_string();
        let format = self.line.as_ref().map_or(format, |line| line.to_string().trim_end().to_owned());
        format!("{events}: {path} as `{format}`, and {}", if self.continues { "continue" } else { "stop" })
    }
}
