//! The `id` setting of an input: which part of a payload identifies a message, and how sequence numbers are tracked.

use eventstream_settings::{Boolean, Item, Kind, Shape, Written, nullable, optional, range, section, settings};

use super::document::Value;
use super::words::{IdScope, SequenceFormat};
use super::{Config, Input};

const FIELD_BYTES: u16 = 8;
const FIELD_BYTES_MAX: u16 = 64;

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

settings! {
    /// Options for an [`InputId`]. In the configuration file, they are keys under `id`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct IdOptions: Default, Serialize {
        /// Which messages can be copies of each other: all with the same `topic` setting, or those with the same
        /// `sender` address, `key`, or `sender_and_key`. Required if the topic has `{source}`, or a `{key}` that is
        /// not part of the id.
        pub scope: Option<IdScope> => optional(IdScope::WORDS), defaults_to("`topic`");
        /// Encoding of the sequence number in the id field, which is used to report gaps.
        pub sequence: SequenceFormat = SequenceFormat::Auto => SequenceFormat::WORDS, sparse;
        /// Number of low bits of the field that form the id, if its other bits are flags.
        pub bits: Option<u8> => optional(range(2, 64, "bits")), defaults_to("all");
        /// Field with the number of messages in a packet, if the sequence number counts those. It has the same encoding.
        pub count: Option<CountField> => nullable(section()), sparse;
        /// Whether numbers that are reused after a reset or wrap-around are new messages, instead of duplicates. The
        /// engine detects a reset when one of a sender's last 1,024 numbers returns with another payload, or when its
        /// number jumps back by more than 1,024, jumps forward by more than 16,777,216, or returns to the session's
        /// first numbers. It misses two cases: the sender repeats recent messages byte for byte, unless it starts over
        /// after more than 65; or a standby at another address starts no more than 65,536 behind the other senders.
        /// With `true`, the first message after a crash also starts a session.
        pub reset: Option<bool> => optional(Boolean), defaults_to("true, if the ids look like a counter");
    }
}

settings! {
    /// The field of a packet that has its number of messages. With 0, the packet is a heartbeat that has the next number.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct CountField: Serialize {
        /// Offset of the field from the start of the payload.
        pub at: u16 = 0 => range(0, 65_000, "offset in bytes");
        /// Length of the field.
        pub bytes: u16 = 2 => range(1, 8, "bytes");
    }
}

impl IdOptions {
    /// Returns whether each sender address has its own id space.
    pub fn is_per_sender(self) -> bool {
        matches!(self.scope, Some(IdScope::Sender | IdScope::SenderAndKey))
    }

    /// Returns whether each key has its own id space.
    pub fn is_per_key(self) -> bool {
        matches!(self.scope, Some(IdScope::Key | IdScope::SenderAndKey))
    }

    /// Returns whether two inputs with these options and the same topic can form one feed.
    pub fn is_like(self, other: Self) -> bool {
        let rules =
            |it: Self| (it.is_per_sender(), it.is_per_key(), it.sequence, it.bits, it.count.is_some(), it.reset);
        rules(self) == rules(other)
    }

    /// Returns the length of the id field if it is tracked as a sequence number.
    pub fn sequence_bytes(self, id: InputId) -> Option<u16> {
        match id {
            InputId::Field { bytes, .. } if bytes <= bytes_max(self.sequence) => Some(bytes),
            _ => None,
        }
    }
}

/// Returns the maximum field length for `format`, in bytes. The limit ensures that the value fits in 64 bits.
const fn bytes_max(format: SequenceFormat) -> u16 {
    match format {
        SequenceFormat::Auto | SequenceFormat::BigEndian | SequenceFormat::LittleEndian => 8,
        SequenceFormat::Decimal => 19,
        SequenceFormat::Off => 0,
    }
}

settings! {
    /// An id and its options, in the form used by the configuration file.
    #[derive(Clone)]
    struct IdKeys {
        /// Offset of the id field from the start of the payload.
        at: Option<u16> => optional(range(0, 65_000, "offset in bytes")).or(0);
        /// Length of the id field. A payload that is too short has no id.
        bytes: Option<u16> => optional(range(1, FIELD_BYTES_MAX as u64, "bytes")).or(FIELD_BYTES.into());
        /// Whether the whole payload is the id, instead of a field. `id: payload` is shorthand for this.
        payload: bool = false => Boolean, sparse;
        /// Scope and sequence options.
        options: IdOptions => section(), flat;
    }
    then Self::check;
}

impl IdKeys {
    fn id(&self) -> InputId {
        let field = InputId::Field { at: self.at.unwrap_or(0), bytes: self.bytes.unwrap_or(FIELD_BYTES) };
        if self.payload { InputId::Payload } else { field }
    }

    fn check(&self, item: &Item<'_>) {
        let (id, options) = (self.id(), self.options);
        if self.payload && (item.has("at") || item.has("bytes")) {
            item.key("payload").error("set either `payload: true` or a field with `at` and `bytes`, not both");
        }
        match (options.bits, id) {
            (None, _) => {}
            (Some(bits), InputId::Field { bytes: bytes @ ..=FIELD_BYTES, .. })
                if options.sequence != SequenceFormat::Decimal =>
            {
                if u16::from(bits) > 8 * bytes {
                    item.key("bits").error(format!("exceeds the {} bits of the field; raise `bytes`", 8 * bytes));
                }
            }
            _ => item.key("bits").error(format!("needs a binary field of at most {FIELD_BYTES} bytes")),
        }
        let names_format = !matches!(options.sequence, SequenceFormat::Auto | SequenceFormat::Off);
        let uses =
            [("sequence", names_format), ("count", options.count.is_some()), ("reset", options.reset == Some(true))];
        if let Some((key, _)) = uses.into_iter().find(|(_, is_set)| *is_set && options.sequence_bytes(id).is_none()) {
            let rule = match (id, options.sequence) {
                (InputId::Payload, _) => "a field with `at` and `bytes`, not the whole payload".to_owned(),
                (_, SequenceFormat::Off) => "a sequence number; remove `sequence: off`".to_owned(),
                (InputId::Field { bytes, .. }, format) => {
                    format!(
                        "a field of at most {} bytes; this one has {bytes}. If it includes a session, make that the \
                         input's `key`, and set `scope: key`",
                        bytes_max(format)
                    )
                }
            };
            item.key(key).error(format!("needs {rule}"));
        }
    }
}

/// The kind of an input's `id` key, with the options to print inside it.
pub(super) struct IdKind(pub IdOptions);

impl Kind<InputId> for IdKind {
    fn read(&self, item: &Item<'_>, _: Option<&InputId>) -> Option<InputId> {
        const ALLOWED: &str = "null | payload | {at: offset in bytes, bytes: length}";
        match item.value() {
            Value::Map(_) => section::<IdKeys>().read(item, None).map(|keys| keys.id()),
            Value::Text(text) if text == "payload" => Some(InputId::Payload),
            other => item.accept(Err(format!("expected {ALLOWED}, found {other}"))),
        }
    }

    fn write(&self, id: &InputId) -> Written {
        let (at, bytes) = match *id {
            InputId::Field { at, bytes } => (Some(at), Some(bytes)),
            InputId::Payload if self.0 == IdOptions::default() => return Written::plain(&"payload"),
            InputId::Payload => (None, None),
        };
        Written::of(&IdKeys { at, bytes, payload: at.is_none(), options: self.0 })
    }

    fn shape(&self, _: Option<&InputId>) -> Shape {
        Shape::words(&["payload"]).or(section::<IdKeys>().shape(None))
    }
}

impl Input {
    /// Returns whether another of the `inputs` can receive copies of this one's messages.
    pub(super) fn has_other_line(&self, inputs: &[Self]) -> bool {
        let is_line = |input: &Self| input.id.is_some() && !input.id_options.is_per_sender();
        is_line(self)
            && inputs.iter().any(|other| is_line(other) && other.topic == self.topic && other.name != self.name)
    }

    /// Returns whether messages with different keys can have the same id field.
    fn has_key_outside_id(&self) -> bool {
        let (Some(InputId::Field { at, bytes }), Some(key)) = (self.id, self.key) else { return false };
        key.at < at || key.at + key.bytes > at + bytes
    }
}

/// Refuses an id that may or may not be shared by messages with different topics.
pub(super) fn check_scope(input: &Input, item: &Item<'_>) {
    let (id, options) = (item.key("id"), input.id_options);
    if options.is_per_key() && input.key.is_none() {
        id.key("scope").error("needs the input's `key`");
    }
    let choices = match (input.topic.has_source(), input.has_key_outside_id()) {
        _ if input.id.is_none() || options.scope.is_some() => return,
        (false, false) => return,
        (true, false) => "{source}: `sender` if each sender has its own messages",
        (false, true) => "{key}: `key` if each key numbers its own messages",
        (true, true) => "{source} and {key}: `sender`, `key` or `sender_and_key` if each of these has its own numbers",
    };
    let example = if input.id == Some(InputId::Payload) { ", as in `id: {payload: true, scope: sender}`" } else { "" };
    id.error(format!(
        "needs a `scope`, because the topic has {choices}{example}, or `topic` if they all form one feed"
    ));
}

/// Refuses an id that may or may not be shared with an `earlier` input whose topic only looks the same.
pub(super) fn check_shared_topic(input: &Input, item: &Item<'_>, earlier: &[Input]) {
    let is_per_input = ["{port}", "{input}"].iter().any(|placeholder| input.topic.as_str().contains(placeholder));
    let other = earlier.iter().find(|other| other.id.is_some() && other.topic == input.topic);
    if let Some(other) = other.filter(|_| is_per_input && input.id.is_some() && input.id_options.scope.is_none()) {
        item.key("id").error(format!(
            "is compared with the ids of input {}, which has the same `topic` setting. Set `scope: topic` if they send \
             copies, and otherwise write out each input's topic, without {{port}} and {{input}}",
            other.name
        ));
    }
}

impl Config {
    /// Returns warnings about id settings that are likely to drop distinct messages or let duplicates through.
    pub(super) fn id_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (index, input) in self.inputs.iter().enumerate().filter(|(_, input)| input.id.is_some()) {
            let (place, options) = (self.places.of(&format!("inputs[{index}].id")), input.id_options);
            // Naming the format confirms that a sender's sequence covers all of its keys.
            if options.scope == Some(IdScope::Sender)
                && options.sequence == SequenceFormat::Auto
                && input.has_key_outside_id()
            {
                warnings.push(format!(
                    "{place} has `scope: sender`, so a sender's keys drop each other's equal ids. If each key numbers \
                     its own messages, set `scope: sender_and_key`. Otherwise, name the format in `sequence`"
                ));
            }
            if options.reset == Some(true) && self.cluster.replicates(input) {
                warnings.push(format!(
                    "{place} has `reset: true`, and each node numbers the sessions by itself: a copy that arrives at \
                     another node is stored again. Send all copies of input {} to one node",
                    input.name
                ));
            }
            let differs =
                |other: &&Input| other.id.is_some() && other.topic == input.topic && !options.is_like(other.id_options);
            if let Some(other) = self.inputs[..index].iter().find(differs) {
                warnings.push(format!(
                    "the options of {place} differ from the id options of input {}, which has the same topic, so \
                     the two inputs are not treated as one feed. Use the same `scope`, `sequence`, `bits`, `count` \
                     and `reset` values for both",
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

    fn node(topic: &str, id: &str) -> Config {
        let text = format!(
            "storage: {{directory: /data}}\ndedup: {{scope: topic}}\n\
             cluster: {{topics: ['feed/#'], node: 1, nodes: [{{id: 1, address: '127.0.0.1:7400'}}]}}\n\
             inputs: [{{udp_port: 7, format: datagram, topic: '{topic}', id: {id}}}]"
        );
        Config::parse(&text, "c.yaml").unwrap()
    }

    #[test]
    fn sessions_on_a_replicated_topic_are_warned_about() {
        let warns = |(topic, id)| node(topic, id).warnings().concat().contains("another node");
        assert_eq!(
            [("feed/a", "{reset: true}"), ("feed/a", "{at: 0}"), ("a", "{reset: true}")].map(warns),
            [true, false, false]
        );
    }

    #[test]
    fn a_new_scope_of_replicated_ids_needs_a_restart() {
        let restart =
            |old: &Config, topic| crate::diff_reload(old, &node(topic, "{payload: true, scope: topic}")).restart;
        let without_ids = node("feed/{source}", "null");
        assert_eq!(restart(&without_ids, "feed/{source}"), ["inputs[0].id"]);
        assert!(restart(&without_ids, "feed/a").is_empty() && restart(&without_ids, "local/{source}").is_empty());
        assert!(restart(&node("feed/{source}", "{at: 4, scope: topic}"), "feed/{source}").is_empty());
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
            "{at: 2, bytes: 2, bits: 14}",
            "{reset: false, count: {at: 8}}",
            "{at: 2, bytes: 19, scope: sender, sequence: decimal, reset: true}",
        ] {
            let config = parse(&[("t", id)]).unwrap();
            let printed = serde_saphyr::to_string(&config).unwrap();
            assert_eq!(
                Config::parse(&printed, "printed").unwrap_or_else(|errors| panic!("{errors}")).inputs,
                config.inputs
            );
            assert_eq!(crate::diff_reload(&plain, &config).live, ["inputs"], "{id}");
        }
    }

    #[test]
    fn invalid_options_are_rejected_with_the_rule() {
        for (id, words) in [
            ("{scope: host}", "id.scope: value `host` is not one of topic | sender | key | sender_and_key"),
            ("{payload: true, at: 4}", "id.payload: set either"),
            ("{payload: true, reset: true}", "id.reset: needs a field with"),
            ("{bytes: 9, reset: true}", "id.reset: needs a field of at most 8 bytes; this one has 9"),
            ("{bytes: 20, sequence: decimal}", "id.sequence: needs a field of at most 19 bytes"),
            ("{bytes: 18, count: {at: 18}}", "If it includes a session, make that the input's `key`"),
            ("{bytes: 2, bits: 17}", "id.bits: exceeds the 16 bits of the field"),
            ("{bytes: 9, bits: 14}", "id.bits: needs a binary field"),
            ("{bits: 14, sequence: decimal}", "id.bits: needs a binary field"),
            ("{payload: true, bits: 14}", "id.bits: needs a binary field"),
            ("{sequence: off, count: {}}", "id.count: needs a sequence number"),
            ("{scope: key}", "id.scope: needs the input's `key`"),
            ("{sequence: off, reset: true}", "id.reset: needs a sequence number"),
        ] {
            let error = parse(&[("t", id)]).unwrap_err();
            assert!(error.starts_with("c.yaml:1:") && error.contains(words), "{id}: {error}");
        }
    }

    #[test]
    fn an_ambiguous_scope_is_an_error_and_unequal_options_are_warned_about() {
        let warnings = |inputs| parse(inputs).unwrap().warnings();
        let missing = parse(&[("a", "payload"), ("from/{source}", "{bytes: 4}")]).unwrap_err();
        assert!(missing.contains("inputs[1].id: needs a `scope`, because the topic has {source}"), "{missing}");
        assert!(
            parse(&[("md/{port}", "{}"); 2]).unwrap_err().contains("inputs[1].id: is compared with the ids of input")
        );
        let keyed = |id| parse(&[("{key}", &format!("{id}, key: {{at: 4, bytes: 2}}"))]);
        assert!(keyed("{bytes: 4}").unwrap_err().contains("the topic has {key}"));
        assert!(["{bytes: 6}", "payload", "{bytes: 4, scope: key}"].into_iter().all(|id| keyed(id).is_ok()));
        let given = [("a/{source}", "{scope: topic}"), ("b/{source}", "{scope: sender}"), ("c/{source}", "null")];
        assert_eq!(warnings(&given), [""; 0]);
        assert_eq!(warnings(&[("feed", "{at: 4}"), ("feed", "{at: 8, scope: topic}")]), [""; 0]);
        let unequal = warnings(&[("feed", "{reset: true}"), ("feed", "{at: 0}")]);
        assert!(unequal.len() == 1 && unequal[0].contains("id options of input udp-1"), "{unequal:?}");
    }
}
