//! The `id` setting of an input: which part of a payload identifies a message, and how sequence numbers are tracked.

use serde::{Serialize, Serializer};

use super::document::Value;
use super::limit::{Limit, range};
use super::reader::Section;
use super::words::{IdScope, SequenceFormat};
use super::{Config, Input};

/// Allowed offsets of the id field. The range covers the payload of any datagram.
const ID_AT: Limit = range(0, 65_000, "offset in bytes");
const ID_BYTES: Limit = range(1, 64, "bytes");

/// The part of a payload that identifies a message, for deduplication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputId {
    /// A field of the payload.
    Field {
        /// Offset of the field from the start of the payload, in bytes.
        at: u16,
        /// Length of the field in bytes. A payload too short to contain the field gets no id.
        bytes: u16,
    },
    /// The entire payload.
    Payload,
}

/// Options for an [`InputId`]. In the configuration file, they are keys under `id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct IdOptions {
    /// Which senders share an id space. If `None`, [`IdScope::Topic`] is used, and a warning is issued if the topic
    /// contains `{source}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<IdScope>,
    /// Encoding of the sequence number in the id field.
    #[serde(skip_serializing_if = "is_auto")]
    pub sequence: SequenceFormat,
    /// Whether to assign new ids after the sequence resets or wraps around. Otherwise, messages that reuse a sequence
    /// number are dropped as duplicates.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reset: bool,
}

impl Default for IdOptions {
    fn default() -> Self {
        Self { scope: None, sequence: SequenceFormat::Auto, reset: false }
    }
}

impl IdOptions {
    /// Returns whether each sender address has its own id space.
    pub fn is_per_sender(self) -> bool {
        self.scope == Some(IdScope::Sender)
    }

    /// Returns the length of the id field if it is tracked as a sequence number.
    pub fn sequence_bytes(self, id: InputId) -> Option<u16> {
        match id {
            InputId::Field { bytes, .. } if bytes <= bytes_max(self.sequence) => Some(bytes),
            _ => None,
        }
    }
}

fn is_auto(format: &SequenceFormat) -> bool {
    *format == SequenceFormat::Auto
}

/// Returns the maximum field length for `format`, in bytes. The limit ensures that the value fits in 64 bits.
const fn bytes_max(format: SequenceFormat) -> u16 {
    match format {
        SequenceFormat::Auto | SequenceFormat::BigEndian | SequenceFormat::LittleEndian => 8,
        SequenceFormat::Decimal => 19,
        SequenceFormat::Off => 0,
    }
}

/// An id and its options, in the form used by the configuration file.
#[derive(Serialize)]
#[serde(untagged)]
enum WrittenId {
    Word(&'static str),
    Field {
        at: u16,
        bytes: u16,
        #[serde(flatten)]
        options: IdOptions,
    },
    Payload {
        payload: bool,
        #[serde(flatten)]
        options: IdOptions,
    },
}

impl WrittenId {
    fn new(id: InputId, options: IdOptions) -> Self {
        match id {
            InputId::Field { at, bytes } => Self::Field { at, bytes, options },
            InputId::Payload if options == IdOptions::default() => Self::Word("payload"),
            InputId::Payload => Self::Payload { payload: true, options },
        }
    }
}

impl Serialize for InputId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        WrittenId::new(*self, IdOptions::default()).serialize(serializer)
    }
}

/// Serializes inputs with their id options nested under `id`.
pub(super) fn serialize_inputs<S: Serializer>(inputs: &[Input], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct WrittenInput {
        #[serde(flatten)]
        rest: Input,
        #[serde(skip_serializing_if = "Option::is_none")]
        id: Option<WrittenId>,
    }
    serializer.collect_seq(inputs.iter().map(|input| WrittenInput {
        rest: Input { id: None, ..input.clone() },
        id: input.id.map(|id| WrittenId::new(id, input.id_options)),
    }))
}

/// Reads an input's `id` key.
pub(super) fn read(s: &mut Section<'_, '_>) -> (Option<InputId>, IdOptions) {
    const ALLOWED: &str = "null | payload | {at: offset in bytes, bytes: length}";
    if s.is_group("id") {
        let (id, options) = s.section("id", read_group);
        return (Some(id), options);
    }
    let id = s.value(
        "id",
        None,
        || ALLOWED.to_owned(),
        |value| match value {
            Value::Null => Ok(None),
            Value::Text(text) if text == "payload" => Ok(Some(InputId::Payload)),
            other => Err(format!("expected {ALLOWED}, found {other}")),
        },
    );
    (id, IdOptions::default())
}

fn read_group(s: &mut Section<'_, '_>) -> (InputId, IdOptions) {
    let field = InputId::Field { at: s.integer("at", ID_AT, 0), bytes: s.integer("bytes", ID_BYTES, 8) };
    let id = if s.boolean("payload", false) { InputId::Payload } else { field };
    if id == InputId::Payload && (s.has("at") || s.has("bytes")) {
        s.error("payload", "set either `payload: true` or a field with `at` and `bytes`, not both");
    }
    let scope = s.word("scope", IdScope::Topic);
    let options = IdOptions {
        scope: s.has("scope").then_some(scope),
        sequence: s.word("sequence", SequenceFormat::Auto),
        reset: s.boolean("reset", false),
    };
    let names_format = !matches!(options.sequence, SequenceFormat::Auto | SequenceFormat::Off);
    if (names_format || options.reset) && options.sequence_bytes(id).is_none() {
        let rule = match (id, options.sequence) {
            (InputId::Payload, _) => "a field with `at` and `bytes`, not the whole payload".to_owned(),
            (_, SequenceFormat::Off) => "a sequence number; remove `sequence: off`".to_owned(),
            (InputId::Field { bytes, .. }, format) => {
                format!("a field of at most {} bytes; this one has {bytes}", bytes_max(format))
            }
        };
        s.error(if names_format { "sequence" } else { "reset" }, format!("needs {rule}"));
    }
    (id, options)
}

impl Config {
    /// Returns warnings about id settings that are likely to drop distinct messages or let duplicates through.
    pub(super) fn id_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (index, input) in self.inputs.iter().enumerate().filter(|(_, input)| input.id.is_some()) {
            let (place, options) = (self.places.of(&format!("inputs[{index}].id")), input.id_options);
            if options.scope.is_none() && input.topic.has_source() {
                let example = if input.id == Some(InputId::Payload) { "payload: true" } else { "at: ..., bytes: ..." };
                warnings.push(format!(
                    "{place} has no scope, although the topic contains {{source}}: all senders of input {} share \
                     one id space, so their messages are dropped as duplicates of each other. Set `id: \
                     {{{example}, scope: sender}}`, or use `scope: topic` if the senders send copies of the same \
                     feed",
                    input.name
                ));
            }
            let differs = |other: &&Input| {
                let theirs = other.id_options;
                let is_same = theirs.is_per_sender() == options.is_per_sender()
                    && (theirs.reset, theirs.sequence) == (options.reset, options.sequence);
                other.id.is_some() && other.topic == input.topic && !is_same
            };
            if let Some(other) = self.inputs[..index].iter().find(differs) {
                warnings.push(format!(
                    "the options of {place} differ from the id options of input {}, which has the same topic, so \
                     the two inputs are not treated as one feed. Use the same `scope`, `sequence` and `reset` \
                     values for both",
                    other.name
                ));
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(inputs: &[(&str, &str)]) -> Result<Config, String> {
        let input = |((topic, id), port)| format!("{{udp_port: {port}, format: datagram, topic: '{topic}', id: {id}}}");
        let inputs: Vec<String> = inputs.iter().copied().zip(1..).map(input).collect();
        Config::parse(&format!("inputs: [{}]", inputs.join(", ")), "c.yaml").map_err(|errors| errors.to_string())
    }

    #[test]
    fn options_survive_printing_and_a_change_is_reloaded() {
        let plain = parse(&[("t", "{at: 0, bytes: 8}")]).unwrap();
        assert_eq!(serde_json::to_value(&plain).unwrap()["inputs"][0]["id"], serde_json::json!({"at": 0, "bytes": 8}));
        for id in [
            "payload",
            "{payload: true, scope: sender}",
            "{scope: topic}",
            "{sequence: off}",
            "{reset: true}",
            "{at: 2, bytes: 19, scope: sender, sequence: decimal, reset: true}",
        ] {
            let config = parse(&[("t", id)]).unwrap();
            let printed = serde_saphyr::to_string(&config).unwrap();
            assert_eq!(
                Config::parse(&printed, "printed").unwrap_or_else(|errors| panic!("{errors}")).inputs,
                config.inputs
            );
            assert_eq!(crate::config::diff_reload(&plain, &config).live, ["inputs"], "{id}");
        }
    }

    #[test]
    fn invalid_options_are_rejected_with_the_rule() {
        for (id, words) in [
            ("{scope: host}", "id.scope: value `host` is not one of topic | sender"),
            ("{payload: true, at: 4}", "id.payload: set either"),
            ("{payload: true, reset: true}", "id.reset: needs a field with"),
            ("{bytes: 9, reset: true}", "id.reset: needs a field of at most 8 bytes; this one has 9"),
            ("{bytes: 20, sequence: decimal}", "id.sequence: needs a field of at most 19 bytes"),
            ("{sequence: off, reset: true}", "id.reset: needs a sequence number"),
        ] {
            let error = parse(&[("t", id)]).unwrap_err();
            assert!(error.starts_with("c.yaml:1:") && error.contains(words), "{id}: {error}");
        }
    }

    #[test]
    fn a_missing_scope_and_unequal_options_are_warned_about() {
        let warnings = |inputs| parse(inputs).unwrap().warnings();
        let missing = warnings(&[("a", "payload"), ("from/{source}", "{bytes: 4}")]);
        assert!(missing.len() == 1 && missing[0].contains("inputs[1].id has no scope"), "{missing:?}");
        let given = [("a/{source}", "{scope: topic}"), ("b/{source}", "{scope: sender}"), ("c/{source}", "null")];
        assert_eq!(warnings(&given), [""; 0]);
        assert_eq!(warnings(&[("feed", "{at: 4}"), ("feed", "{at: 8, scope: topic}")]), [""; 0]);
        let unequal = warnings(&[("feed", "{reset: true}"), ("feed", "{at: 0}")]);
        assert!(unequal.len() == 1 && unequal[0].contains("id options of input udp-1"), "{unequal:?}");
    }
}
