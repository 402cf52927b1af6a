//! Reads a line as an event to publish, or as a record to import. Errors name the field and the rule, and the caller
//! adds the line number.

use std::borrow::Cow;
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use base64::engine::{Engine as _, GeneralPurposeConfig, Simd};
use eventstream_client::{Class, Message, Priority};
use eventstream_text::lines::Line;
use serde_json::{Map, Value};

use crate::fields::{Dialect, Fields, Key};
use crate::values::{Id, parse_class, parse_priority};
use crate::write::RecordLine;

static BASE64: LazyLock<Simd> = LazyLock::new(|| Simd::standard(GeneralPurposeConfig::new()));
/// The decoder for `payload_base64`. Some encoders leave non-zero trailing bits.
static BASE64_LENIENT: LazyLock<Simd> =
    LazyLock::new(|| Simd::standard(GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true)));

/// An event to be published.
#[derive(Debug)]
pub struct NewEvent<'a> {
    pub topic: Cow<'a, str>,
    pub payload: Cow<'a, [u8]>,
    pub priority: Priority,
    pub id: Option<[u8; 16]>,
}

impl NewEvent<'_> {
    #[inline]
    pub fn message(&self) -> Message<'_> {
        let message = Message::new(&self.topic, &*self.payload).priority(self.priority);
        match self.id {
            Some(id) => message.id(id),
            None => message,
        }
    }
}

/// A line that is valid JSON and has only known keys.
pub struct ParsedLine<'a> {
    fields: Fields<'a>,
    dialect: Dialect,
}

impl<'a> ParsedLine<'a> {
    /// Returns `None` for the notices that writers put between events.
    #[inline]
    pub fn parse(line: &'a [u8], dialect: Dialect) -> Result<Option<Self>, String> {
        let mut parsed = Self { fields: Fields::default(), dialect };
        match parsed.fields.read(line, dialect).and_then(|()| parsed.check_keys()) {
            Ok(()) => Ok(Some(parsed)),
            Err(_) if is_notice(line) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Parses a line of a command's input. Also returns `None` for a blank one.
    #[inline]
    pub fn of(line: &Line<'a>, dialect: Dialect) -> Result<Option<Self>, String> {
        line.check_length()?;
        let parsed = if line.is_blank() { Ok(None) } else { Self::parse(line.bytes, dialect) };
        parsed.map_err(|error| match () {
            () if str::from_utf8(line.bytes).is_err() || line.bytes.contains(&0) => {
                "not UTF-8 text; save it as UTF-8, or use --encoding with a name such as windows-1252 or utf-16le"
                    .to_owned()
            }
            () if line.is_old_mac() => format!("{error}; the input has CR line endings: use LF or CR LF"),
            () => error,
        })
    }

    /// Returns the event. Its times and its position are ignored, because the engine assigns new ones.
    pub fn event(&self, default_priority: Priority) -> Result<NewEvent<'a>, String> {
        let (topic, payload) = (self.fields.required_text(Key::Topic)?, self.payload()?);
        let priority = match self.priority()? {
            Some(priority) => priority,
            None if self.dialect == Dialect::Http => default_priority,
            None => self.class()?.map_or(default_priority, |class| match class {
                Class::Realtime => Priority::High,
                Class::Transactional => Priority::Medium,
                Class::Batch => Priority::Batch,
            }),
        };
        let id = self.fields.text(Key::Id)?.map(|text| Id::parse(&text)).transpose()?;
        Ok(NewEvent { topic, payload, priority, id })
    }

    /// Returns the record. A line of another layout becomes a plain event, even if it describes a dead letter.
    pub fn record(&self) -> Result<RecordLine<'a>, String> {
        let fields = &self.fields;
        let (topic, priority) = (fields.required_text(Key::Topic)?, self.priority()?);
        let default_class = (!self.is_record()).then(|| priority.unwrap_or(Priority::Medium).stored_class());
        let id = |text: Cow<'_, str>| Id::parse(&text);
        Ok(RecordLine {
            stream: fields.text(Key::Stream)?,
            epoch: fields.number(Key::Epoch)?.unwrap_or_default(),
            offset: fields.number(Key::Offset)?.unwrap_or_default(),
            time_ns: self.time_ns()?.unwrap_or_default(),
            class: self.class()?.or(default_class).ok_or("missing field `class`; it is optional with --text")?,
            kind: fields.text(Key::Kind)?.unwrap_or(Cow::Borrowed("event")),
            reason: fields.text(Key::Reason)?.filter(|_| self.is_record()),
            rejection: fields.text(Key::Rejection)?.filter(|_| self.is_record()),
            arrival_ns: fields.number(Key::ArrivalNs)?,
            reference: fields.get(Key::Reference)?,
            priority,
            head: fields.number(Key::Head)?,
            id: fields.text(Key::Id)?.map(id).transpose()?.map(Id),
            sent_time_ns: fields.number(Key::SentTimeNs)?,
            topic,
            payload: self.payload()?,
            queue: fields.text(Key::Queue)?,
        })
    }

    /// Returns whether the payload is probably plain text that happens to be valid base64. This is assumed if the line
    /// was not written by `export` and the decoded payload is not valid UTF-8.
    pub fn looks_like_text(&self) -> bool {
        let is_handwritten = self.is_record() && !self.fields.has(Key::Head) && self.fields.has(Key::Payload);
        is_handwritten && self.payload().is_ok_and(|payload| str::from_utf8(&payload).is_err())
    }

    fn is_record(&self) -> bool {
        self.dialect == Dialect::Base64 || self.fields.has(Key::Head) && self.fields.has(Key::Kind)
    }

    fn is_document(&self) -> bool {
        self.fields.has(Key::Log) && self.fields.has(Key::Offset)
    }

    /// Rejects the keys of another layout, because the payload's encoding would be a guess.
    fn check_keys(&self) -> Result<(), String> {
        let reject = |keys: &[Key], rule: &str| match keys.iter().find(|key| self.fields.raw(**key).is_some()) {
            Some(key) => Err(format!("unknown field `{}`{rule}", key.name())),
            None => Ok(()),
        };
        if !self.is_document() {
            let keys = [Key::Log, Key::Time, Key::Timestamp, Key::Message];
            reject(&keys, ": it is valid only in a bridge's output, which has `log` and `offset`")?;
        }
        if !self.is_record() {
            let keys = [Key::Head, Key::Kind, Key::TimeNs, Key::ArrivalNs, Key::Reference];
            return reject(&keys, ": it is valid only in an exported record, which has `head` and `kind`");
        }
        let rule = match self.dialect {
            Dialect::Base64 => "; use --text for the output of `tail --json`",
            _ => " in an exported record",
        };
        reject(&[Key::ReceivedTimeNs, Key::Delivery, Key::Log], rule)
    }

    fn payload(&self) -> Result<Cow<'a, [u8]>, String> {
        let fields = &self.fields;
        // In the commands, null also marks the unused one of the two keys.
        let is_set = |key| if self.dialect == Dialect::Http { fields.raw(key).is_some() } else { fields.has(key) };
        match (fields.raw(Key::Payload), is_set(Key::PayloadBase64)) {
            // For a target that stores text, a bridge writes both a converted payload and the original bytes.
            (_, true) if !is_set(Key::Payload) || self.is_document() => {
                let bytes = BASE64_LENIENT.decode(&*fields.required_text(Key::PayloadBase64)?);
                bytes.map(Cow::Owned).map_err(|error| format!("payload_base64: {error}"))
            }
            (Some("null"), false) if fields.raw(Key::PayloadBase64).is_some() => {
                Err("an event must have either payload or payload_base64".to_owned())
            }
            (Some(_), false) if self.is_record() => {
                let hint = if fields.has(Key::Head) { "" } else { "; use --text to read `payload` as text" };
                let bytes = BASE64.decode(&*fields.required_text(Key::Payload).map_err(|error| error + hint)?);
                bytes.map(Cow::Owned).map_err(|error| format!("payload is not base64: {error}{hint}"))
            }
            (Some(json), false) if !json.starts_with('"') => Ok(Cow::Borrowed(json.as_bytes())),
            (Some(_), false) => Ok(match fields.required_text(Key::Payload)? {
                Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
                Cow::Owned(text) => Cow::Owned(text.into_bytes()),
            }),
            _ => Err("an event must have either payload or payload_base64".to_owned()),
        }
    }

    fn priority(&self) -> Result<Option<Priority>, String> {
        self.fields.text(Key::Priority)?.map(|name| parse_priority(&name)).transpose()
    }

    fn class(&self) -> Result<Option<Class>, String> {
        self.fields.text(Key::Class)?.map(|name| parse_class(&name)).transpose()
    }

    fn time_ns(&self) -> Result<Option<u64>, String> {
        let Some(key) = [Key::Time, Key::Timestamp].into_iter().find(|key| self.fields.has(*key)) else {
            return self.fields.number(if self.is_record() { Key::TimeNs } else { Key::ReceivedTimeNs });
        };
        let time = humantime::parse_rfc3339(&self.fields.required_text(key)?).ok();
        let time_ns = time.and_then(|time| u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_nanos()).ok());
        time_ns.map(Some).ok_or_else(|| format!("{}: expected an RFC 3339 time in UTC", key.name()))
    }
}

/// Returns whether a line reports missing events, or the state of a subscription or a search. A notice has only one
/// key: a line with more may be an event, which must not be skipped.
#[cold]
fn is_notice(line: &[u8]) -> bool {
    let object: Map<String, Value> = serde_json::from_slice(line).unwrap_or_default();
    object.len() == 1
        && object.iter().all(|(key, value)| match key.as_str() {
            "gap" | "dropped" | "reconnected" => true,
            "left_out" => value.is_array(),
            "subscribed" | "start" | "progress" | "end" => value.is_object(),
            _ => false,
        })
}
