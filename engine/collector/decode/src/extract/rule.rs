//! Checks and compiles one extraction rule.

use eventstream_record::error::SpecError;
use eventstream_record::filter::{Filter, compile_filter};
use eventstream_record::json::Scanner;
use eventstream_record::schema::{Extractable, Kind, Schema, is_word, shown, suggest};
use eventstream_record::value::FieldId;
use foldhash::HashMap;

use super::output::{NAME_BYTES_MAX, Output, is_name_byte};
use super::regex::{Matcher, Program};
use super::{ExtractFormat, ExtractSpec, ExtractType, csv, event, json, pairs};

const DELIMITER_BYTES_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Rule {
    pub(super) filter: Option<Filter>,
    pub(super) from: FieldId,
    pub(super) prefix: String,
    /// The keys that the configuration mentions.
    pub(super) keys: HashMap<Box<[u8]>, KeySettings>,
    /// Whether other keys are ignored.
    pub(super) is_selective: bool,
    /// The field `app`, and the format's marker. A relay takes that for the tag, and removes it from the message.
    pub(super) relayed_marker: Option<(FieldId, &'static [u8])>,
    format: ExtractFormat,
    unquoted: Option<pairs::Unquoted>,
    regex: Option<Program>,
}

#[derive(Debug)]
pub(super) struct KeySettings {
    pub(super) wanted: Option<ExtractType>,
    pub(super) name: Option<String>,
}

impl Rule {
    pub(super) fn compile(spec: &ExtractSpec, schema: &mut Schema) -> Result<Self, SpecError> {
        let ExtractSpec { format, prefix, fields, types, rename, .. } = spec;
        let filter = compile_filter(spec.filter.as_deref(), schema)?;
        filter.iter().for_each(|filter| filter.check_types(false, schema));
        let default = if *format == ExtractFormat::StructuredData { "structured_data" } else { "message" };
        let from = spec.from.as_deref().unwrap_or(default);
        let marker = match format {
            _ if from != "message" || schema.built_in_names().all(|name| name != "app") => None,
            ExtractFormat::Cef => Some(event::CEF_MARKER),
            ExtractFormat::Leef => Some(event::LEEF_MARKER),
            _ => None,
        };
        let relayed_marker = marker.and_then(|marker| Some((schema.resolve("app").ok()?.0, marker)));
        let from = match schema.resolve(from).map_err(|message| SpecError::new("from", message))? {
            (field, Kind::Text | Kind::Any) => field,
            _ => return Err(SpecError::new("from", format!("`{}` is not text", shown(from)))),
        };
        if !prefix.is_empty() && !is_word(&prefix.replace('.', "_")) {
            return Err(SpecError::new(
                "prefix",
                "must be a letter, then up to 63 letters, digits, underscores and dots",
            ));
        }
        let mut regex = None;
        // The key that lists the rule's names, if the sender does not choose them.
        let listed: Option<(_, Vec<&str>)> = match format {
            ExtractFormat::KeyValue { delimiter, separator } => {
                delimiter.iter().try_for_each(|delimiter| check_delimiter("delimiter", delimiter))?;
                check_delimiter("separator", separator)?;
                if delimiter.as_ref().is_some_and(|delimiter| delimiter.contains(separator)) {
                    return Err(SpecError::new("delimiter", "cannot contain the separator"));
                }
                None
            }
            ExtractFormat::Csv { columns, delimiter, rest } => {
                check_delimiter("delimiter", delimiter)?;
                if let Some(rest) = rest {
                    add_names("rest", &[rest], prefix, schema)?;
                }
                Some(("columns", columns.iter().map(String::as_str).filter(|name| *name != csv::SKIPPED).collect()))
            }
            ExtractFormat::Regex(pattern) => {
                let program = Program::new(pattern).map_err(|message| SpecError::new("regex", message))?;
                Some(("regex", regex.insert(program).names().collect()))
            }
            _ => None,
        };
        let chosen: Vec<&str> = fields.iter().map(String::as_str).collect();
        if let Some((key, names)) = &listed {
            if names.is_empty() {
                let example = if *key == "regex" { r"(?<user>\S+)" } else { "[user, action]" };
                return Err(SpecError::new(key, format!("names no field; write a name as in {example}")));
            }
            check_known("fields", &chosen, names)?;
        }
        let listed = if chosen.is_empty() { listed } else { Some(("fields", chosen)) };
        let typed: Vec<&str> = types.iter().map(|(key, _)| key.as_str()).collect();
        let (renamed, new_names): (Vec<_>, Vec<_>) =
            rename.iter().map(|(key, new)| (key.as_str(), new.as_str())).unzip();
        for (key, names) in [("types", &typed), ("rename", &renamed)] {
            names.iter().try_for_each(|name| check_name(key, name, prefix))?;
            listed.iter().try_for_each(|(_, known)| check_known(key, names, known))?;
        }
        add_names("rename", &new_names, "", schema)?;
        match listed {
            Some((key, mut names)) => {
                names.retain(|name| !renamed.contains(name));
                add_names(key, &names, prefix, schema)?;
            }
            None => schema.extractable.push(Extractable::Prefix(prefix.clone())),
        }
        let settings = |key: &str| KeySettings {
            wanted: types.iter().find(|(own, _)| own == key).map(|(_, wanted)| *wanted),
            name: rename.iter().find(|(own, _)| own == key).map(|(_, name)| name.clone()),
        };
        let keys = fields.iter().map(String::as_str).chain(typed).chain(renamed);
        let keys = keys.map(|key| (key.as_bytes().into(), settings(key))).collect();
        Ok(Self {
            filter,
            from,
            prefix: prefix.clone(),
            keys,
            is_selective: !fields.is_empty(),
            relayed_marker,
            format: format.clone(),
            unquoted: Some(pairs::Unquoted { escapes: spec.escapes, spaces: spec.spaces })
                .filter(|it| it.escapes || it.spaces),
            regex,
        })
    }

    pub(super) fn regex(&self) -> Option<&Program> {
        self.regex.as_ref()
    }

    /// Passes the fields of `text` to `out`. Returns whether the text has the rule's format.
    pub(super) fn apply(
        &self,
        text: &[u8],
        buffer: &mut Vec<u8>,
        (scanner, matcher): (&mut Scanner, &mut Matcher),
        out: &mut Output<'_>,
    ) -> bool {
        let matched = match &self.format {
            ExtractFormat::KeyValue { delimiter, separator } => {
                match (delimiter.as_ref().map(String::as_bytes), self.unquoted) {
                    // The default gets its own loop, without the branches for the settings.
                    (None, None) => pairs::key_values(text, None, separator.as_bytes(), None, buffer, out),
                    (delimiter, unquoted) => {
                        pairs::key_values(text, delimiter, separator.as_bytes(), unquoted, buffer, out)
                    }
                }
            }
            ExtractFormat::Cef => event::cef(text, buffer, out),
            ExtractFormat::Leef => event::leef(text, buffer, out),
            ExtractFormat::Json => json::object(text, scanner, buffer, out),
            ExtractFormat::StructuredData => pairs::structured_data(text, buffer, out),
            ExtractFormat::Csv { columns, delimiter, rest } => {
                csv::row(text, columns, delimiter.as_bytes(), rest.as_deref(), buffer, out)
            }
            ExtractFormat::Regex(_) => self.regex.as_ref().and_then(|program| matcher.groups(program, text, out)),
        };
        matched.is_some()
    }
}

fn check_delimiter(key: &'static str, text: &str) -> Result<(), SpecError> {
    let problem = if text.contains('\\') {
        r#"cannot contain a backslash; for a tab, write "\t" in double quotes"#.to_owned()
    } else if !(1..=DELIMITER_BYTES_MAX).contains(&text.len()) || text.contains('"') {
        format!("must have 1 to {DELIMITER_BYTES_MAX} bytes, and no double quote")
    } else {
        return Ok(());
    };
    Err(SpecError::new(key, problem))
}

fn check_known(key: &'static str, names: &[&str], known: &[&str]) -> Result<(), SpecError> {
    let Some(name) = names.iter().find(|name| !known.contains(name)) else { return Ok(()) };
    let advice = suggest(name, known.iter().copied());
    Err(SpecError::new(key, format!("the rule does not extract `{}`; {advice}", shown(name))))
}

fn check_name(key: &'static str, name: &str, prefix: &str) -> Result<(), SpecError> {
    if name.is_empty() || !name.bytes().all(is_name_byte) || prefix.len() + name.len() > NAME_BYTES_MAX {
        let rule =
            format!("1 to {NAME_BYTES_MAX} bytes with its prefix, and `_` in place of spaces, quotes and backslashes");
        return Err(SpecError::new(key, format!("`{}` must have {rule}", shown(name))));
    }
    Ok(())
}

/// Makes names that the configuration lists available to filters, summaries and topics.
fn add_names(key: &'static str, names: &[&str], prefix: &str, schema: &mut Schema) -> Result<(), SpecError> {
    for (index, name) in names.iter().enumerate() {
        check_name(key, name, prefix)?;
        let field = format!("{prefix}{name}");
        if schema.built_in_names().any(|built_in| built_in == field) {
            return Err(SpecError::new(
                key,
                format!("`{field}` is a built-in field; use another name, `prefix` or `rename`"),
            ));
        } else if names[..index].contains(name) {
            return Err(SpecError::new(key, format!("`{}` is listed twice", shown(name))));
        }
        schema.extractable.push(Extractable::Name(field));
    }
    Ok(())
}
