//! The rules that extract fields from the text of an input's records.

use std::collections::BTreeMap;

use eventstream_decode::{self as decode, ExtractSpec, ExtractType};
use eventstream_settings::{Boolean, Condition, Item, Words, list, map, nullable, optional, settings, string, words};

const KEY_VALUE: Condition =
    Condition { holds: |rule| may_be(rule, &[ExtractFormat::KeyValue]), message: || only_for("key_value") };
const CSV: Condition = Condition { holds: |rule| may_be(rule, &[ExtractFormat::Csv]), message: || only_for("csv") };
const DELIMITED: Condition = Condition {
    holds: |rule| may_be(rule, &[ExtractFormat::KeyValue, ExtractFormat::Csv]),
    message: || only_for("key_value` or `as: csv"),
};

words! {
    /// The format of the text that a rule reads.
    #[non_exhaustive]
    ExtractFormat {
        /// Pairs such as `a=1 b="x y"`.
        KeyValue = "key_value",
        /// ArcSight's Common Event Format.
        Cef = "cef",
        /// QRadar's Log Event Extended Format.
        Leef = "leef",
        /// A JSON object.
        Json = "json",
        /// The structured data of RFC 5424.
        StructuredData = "structured_data",
        /// One row of delimited values.
        Csv = "csv",
    }
}

const TYPE: Words<ExtractType> = {
    use ExtractType::{Address, Boolean, Float, Integer, Text, Time};
    Words::new(
        &["text", "integer", "float", "address", "time", "boolean"],
        &[Text, Integer, Float, Address, Time, Boolean],
    )
};

settings! {
    /// A rule that turns parts of a text field into fields.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct ExtractRule: Serialize {
        /// Format of the text. A rule needs either this key or `regex`.
        pub format as "as": Option<ExtractFormat> => optional(ExtractFormat::WORDS);
        /// Regular expression whose named groups become fields.
        pub regex: Option<String> => optional(string("a regular expression"));
        /// Filter that selects the records for this rule. It sees the fields of earlier rules.
        pub filter as "where": Option<String> => nullable(string("a filter")), sparse;
        /// Field that has the text.
        pub from: Option<String>
            => optional(string("a field name")), defaults_to("`message`, or `structured_data` for that format");
        /// Start of the name of every new field.
        pub prefix: Option<String> => optional(string("a string"));
        /// The only keys to extract, without the prefix.
        pub fields: Vec<String> => list(512, "keys", string("a string")), sparse, defaults_to("all keys");
        /// Types of keys, without the prefix. A value that does not fit stays text.
        pub types: BTreeMap<String, ExtractType> => map(TYPE), sparse;
        /// Keys, each with the complete name of its field.
        pub rename: BTreeMap<String, String> => map(string("a field name")), sparse;
        /// Text between pairs or columns.
        pub delimiter: Option<String>
            => optional(string("a string")), defaults_to("white space, or a comma for csv"), only(DELIMITED);
        /// Text between a key and its value.
        pub separator: Option<String> => optional(string("a string")), defaults_to("`=`"), only(KEY_VALUE);
        /// Whether a backslash escapes the delimiter, the separator or itself in a value without quotes.
        pub escapes: bool = false => Boolean, sparse, only(KEY_VALUE);
        /// Whether a value without quotes continues up to the next key, instead of the next space.
        pub spaces: bool = false => Boolean, sparse, only(KEY_VALUE);
        /// Names of the leading columns. `_` skips one.
        pub columns: Vec<String> => list(512, "columns", string("a string")), sparse, only(CSV);
        /// Field that passes the remaining columns to later rules. It is not stored.
        pub rest: Option<String> => optional(string("a field name")), only(CSV);
    }
    then ExtractRule::check;
}

impl ExtractRule {
    fn check(&mut self, item: &Item<'_>) {
        match (item.has("as"), item.has("regex")) {
            (false, false) => {
                item.key("as").error(format!("is missing; set `regex`, or one of {}", ExtractFormat::WORDS))
            }
            (true, true) => item.key("regex").error("cannot be combined with `as`; write two rules"),
            _ => {}
        }
    }

    /// Returns whether the rule has a format. If not, an error has been reported.
    pub(super) fn is_complete(&self) -> bool {
        self.format.is_some() || self.regex.is_some()
    }

    pub(super) fn spec(&self) -> ExtractSpec {
        let rule = self.clone();
        let format = match rule.format {
            Some(ExtractFormat::KeyValue) => {
                let separator = rule.separator.unwrap_or_else(|| "=".into());
                decode::ExtractFormat::KeyValue { delimiter: rule.delimiter, separator }
            }
            Some(ExtractFormat::Cef) => decode::ExtractFormat::Cef,
            Some(ExtractFormat::Leef) => decode::ExtractFormat::Leef,
            Some(ExtractFormat::Json) => decode::ExtractFormat::Json,
            Some(ExtractFormat::StructuredData) => decode::ExtractFormat::StructuredData,
            Some(ExtractFormat::Csv) => {
                let delimiter = rule.delimiter.unwrap_or_else(|| ",".into());
                decode::ExtractFormat::Csv { columns: rule.columns, delimiter, rest: rule.rest }
            }
            None => decode::ExtractFormat::Regex(rule.regex.unwrap_or_default()),
        };
        ExtractSpec {
            format,
            filter: rule.filter,
            from: rule.from,
            prefix: rule.prefix.unwrap_or_default(),
            fields: rule.fields,
            types: rule.types.into_iter().collect(),
            rename: rule.rename.into_iter().collect(),
            escapes: rule.escapes,
            spaces: rule.spaces,
        }
    }
}

/// Returns whether a rule has one of these formats, or an invalid one that may have been meant as one.
fn may_be(rule: &Item<'_>, formats: &[ExtractFormat]) -> bool {
    rule.has("as") && rule.key("as").peek(&ExtractFormat::WORDS).is_none_or(|own| formats.contains(&own))
}

fn only_for(format: &str) -> String {
    format!("applies only to a rule with `as: {format}`")
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn parse(keys: &str) -> Result<Config, String> {
        Config::parse(&format!("inputs: [{{udp_port: 1, topic: t, {keys}}}]"), "c.yaml").map_err(|all| all.to_string())
    }

    #[test]
    fn an_error_names_the_rule_and_its_key() {
        for (rules, expected) in [
            ("{as: cef}, {prefix: a}", "extract[1].as: is missing"),
            ("{as: cef}, {regex: '(?<message>.*)'}", "extract[1].regex: `message` is a built-in field"),
            ("{as: cef, columns: [a]}", "extract[0].columns: applies only to a rule with `as: csv`"),
            ("{as: cef, rename: {src: source}}", "extract[0].rename: `source` is a built-in field"),
            ("{as: csv}", "extract[0].columns: names no field"),
            (
                "{as: csv, columns: [port], types: {prot: integer}}",
                "extract[0].types: the rule does not extract `prot`",
            ),
            (r"{as: csv, columns: [a], delimiter: '\t'}", "extract[0].delimiter: cannot contain a backslash"),
            ("{as: cef, where: 'user'}, {regex: '(?<user>.)'}", "extract[0].where: column 1: unknown field `user`"),
            ("{as: json, from: severity}", "extract[0].from: `severity` is not text"),
            ("{regex: '(?<a>(x|yz?){400})'}", "extract[0].regex: the expression has more than"),
        ] {
            let error = parse(&format!("decode: syslog, extract: [{rules}]")).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(parse("decode: flow, extract: [{as: cef}]").unwrap_err().contains("applies only to"));
    }

    #[test]
    fn a_text_input_survives_printing() {
        let config = parse("decode: text, time_zone: UTC, extract: [{as: json, types: {a: float}}]").unwrap();
        let printed = serde_json::to_value(&config.inputs).unwrap();
        assert_eq!(printed[0]["decode"], "text");
        assert_eq!(Config::parse(&format!("inputs: {printed}"), "c.yaml").unwrap().inputs, config.inputs);
        assert!(parse("decode: text, raw: true").is_err() && parse("decode: text, where: hostname").is_err());
    }
}
