//! Gives access to the values of one event. All templates and conditions of a bridge share one scan of its payload.

use std::cell::OnceCell;

use eventstream_client::EventRef;
use eventstream_record::canonical::tag_value;
use eventstream_record::json::Member;
use eventstream_record::vocabulary::TAG_PREFIX;
use eventstream_record::{Field, FieldReader, Fields};
use jiff::tz::TimeZone;

use super::dns::SharedResolver;
use super::names::address_in;
use super::syslog::{Header, trim_end};
use super::turns::Turn;
use crate::config::SYSLOG_FIELDS;
use crate::inputs::is_undecoded;
use crate::item::without_trailing_nuls;
use crate::targets::is_syslog_record;
use crate::targets::text::write_time;
use crate::template::{Source, SyslogPart};

/// The field in which a payload that is not a JSON object appears. It is also in `raw`.
pub const MESSAGE: &str = "message";
pub const RAW: &str = "raw";
#[rustfmt::skip]
const NUMBERS: [&str; 25] = [
    "0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16", "17", "18", "19", "20",
    "21", "22", "23", "24",
];

pub type SyslogFields<'a> = [Field<'a>; SYSLOG_FIELDS.len()];

/// A [`Source`], with the index of its field.
pub struct Slot {
    pub source: Source,
    index: usize,
    fallback: Option<Fallback>,
}

impl Slot {
    /// Returns the index of its field, if the value can come from nowhere else in a JSON object.
    pub fn field_index(&self) -> Option<usize> {
        (matches!(self.source, Source::Field(_)) && self.fallback.is_none()).then_some(self.index)
    }
}

/// The meaning of a name if the payload has no such field.
enum Fallback {
    /// One of the statsd tags in the field with this index.
    Tag(usize),
    Other(Box<Slot>),
    /// The whole payload, unless it is a record of the syslog decoder.
    Payload,
}

/// Collects the fields that a bridge reads.
pub struct Catalog {
    pub zone: TimeZone,
    names: Vec<String>,
    /// The indexes of the syslog decoder's fields, and of `raw` and `continued`.
    syslog: Option<([usize; SYSLOG_FIELDS.len()], [usize; 2])>,
    /// Whether a syslog message without a host gets its sender's DNS name.
    pub resolves_hosts: bool,
    /// Whether the bridge needs only the topic.
    pub ignores_payload: bool,
}

impl Catalog {
    pub fn new(zone: TimeZone) -> Self {
        Self { zone, names: Vec::new(), syslog: None, resolves_hosts: false, ignores_payload: false }
    }

    fn index(&mut self, name: &str) -> usize {
        self.names.iter().position(|known| known == name).unwrap_or_else(|| {
            self.names.push(name.to_owned());
            self.names.len() - 1
        })
    }

    pub fn slot(&mut self, source: Source) -> Slot {
        if let Source::Syslog(_) = source {
            self.read_syslog();
        }
        let index = if let Source::Field(name) = &source { self.index(name) } else { 0 };
        Slot { index, source, fallback: None }
    }

    /// Like [`slot`](Self::slot), for a template or a condition, in which `tags.env` can also be a statsd tag.
    pub fn value_slot(&mut self, source: Source) -> Slot {
        let is_tag = matches!(&source, Source::Field(name) if name.starts_with(TAG_PREFIX));
        let slot = self.slot(source);
        if is_tag { Slot { fallback: Some(Fallback::Tag(self.index("tags"))), ..slot } } else { slot }
    }

    /// Returns the slot of `raw`, which is the payload itself unless a decoder or the sender has added that field.
    pub fn raw_slot(&mut self) -> Slot {
        self.read_syslog();
        Slot { fallback: Some(Fallback::Payload), ..self.slot(Source::Field(RAW.to_owned())) }
    }

    /// Returns the slot of a payload's field, which `other` replaces where it is absent.
    pub fn field_or(&mut self, name: &str, other: Slot) -> Slot {
        Slot { fallback: Some(Fallback::Other(Box::new(other))), ..self.slot(Source::Field(name.to_owned())) }
    }

    pub fn read_syslog(&mut self) {
        self.syslog =
            Some((SYSLOG_FIELDS.map(|name| self.index(name)), [RAW, "continued"].map(|name| self.index(name))));
    }

    pub fn into_reader(self) -> RecordReader {
        let mut fields = FieldReader::new(&self.names.iter().map(String::as_str).collect::<Vec<_>>());
        (0..self.names.len()).for_each(|index| fields.include_in_others(index));
        let (received, turn) = Default::default();
        RecordReader { catalog: self, fields, received, resolver: SharedResolver::new(), turn }
    }
}

pub struct RecordReader {
    catalog: Catalog,
    fields: FieldReader,
    /// The last arrival time, which all events that were logged together share, and its text.
    received: (Option<u64>, Vec<u8>),
    pub resolver: SharedResolver,
    pub turn: Turn,
}

impl RecordReader {
    #[inline]
    pub fn read<'a>(&'a mut self, event: EventRef<'a>) -> Record<'a> {
        let Self { catalog, fields, received: (time_ns, received), resolver, turn } = self;
        if time_ns.replace(event.received_time_ns) != *time_ns {
            received.clear();
            write_time(event.received_time_ns as i64, received);
        }
        let fields = if catalog.ignores_payload { None } else { fields.read(without_trailing_nuls(event.payload)) };
        let (is_decoded, header, program, sender_name, tag) = Default::default();
        Record { event, fields, catalog, resolver, turn, is_decoded, header, program, sender_name, tag, received }
    }
}

pub struct Record<'a> {
    pub event: EventRef<'a>,
    /// `None` if the payload is not a JSON object.
    pub fields: Option<Fields<'a>>,
    catalog: &'a Catalog,
    pub resolver: &'a SharedResolver,
    pub turn: &'a Turn,
    is_decoded: OnceCell<bool>,
    header: OnceCell<Header<'a>>,
    program: OnceCell<&'a [u8]>,
    sender_name: OnceCell<Vec<u8>>,
    tag: OnceCell<Vec<u8>>,
    received: &'a [u8],
}

fn bytes(field: Field<'_>) -> &[u8] {
    if let Field::Text(bytes) | Field::Number(bytes) = field { bytes } else { &[] }
}

impl<'a> Record<'a> {
    pub fn zone(&self) -> &TimeZone {
        &self.catalog.zone
    }

    pub fn get<'r>(&'r self, slot: &'r Slot) -> Field<'r> {
        match (self.get_own(slot), &slot.fallback, &slot.source) {
            (Field::Absent, Some(Fallback::Tag(index)), Source::Field(name)) => {
                let tags = self.fields.map_or(&[][..], |fields| bytes(fields.get(*index)));
                let range = tag_value(tags, &name.as_bytes()[TAG_PREFIX.len()..]);
                range.map_or(Field::Absent, |range| Field::Text(&tags[range]))
            }
            (_, Some(Fallback::Other(other)), _)
                if other.source == Source::Syslog(SyslogPart::Sender) && is_undecoded(self.event) =>
            {
                self.get(other)
            }
            (Field::Absent, Some(Fallback::Payload), _) if self.fields.is_some() && self.decoded().is_none() => {
                Field::Text(trim_end(self.event.payload))
            }
            (Field::Absent, Some(Fallback::Other(other)), _)
                if !matches!(other.source, Source::Syslog(_)) || self.may_be_syslog() =>
            {
                self.get(other)
            }
            (field, ..) => field,
        }
    }

    /// Returns whether the payload is plain text, or a record of the syslog decoder.
    pub fn may_be_syslog(&self) -> bool {
        self.fields.is_none() || self.decoded().is_some()
    }

    fn get_own<'r>(&'r self, slot: &'r Slot) -> Field<'r> {
        let text = |text: &'r [u8]| if text.is_empty() { Field::Absent } else { Field::Text(text) };
        let number = |number: u8| Field::Number(NUMBERS[usize::from(number)].as_bytes());
        match (&slot.source, self.fields) {
            (Source::Field(_), Some(fields)) => fields.get(slot.index),
            (Source::Field(name), None) if name == MESSAGE || name == RAW => text(trim_end(self.event.payload)),
            (Source::Field(_), _) => Field::Absent,
            (Source::Received, _) => Field::Text(self.received),
            (Source::Topic, _) => text(self.event.topic.as_bytes()),
            (Source::Level(level), _) => text(self.event.topic.split('/').nth(level - 1).unwrap_or("").as_bytes()),
            (Source::Payload, _) => text(trim_end(self.event.payload)),
            (Source::Literal(literal), _) => Field::Text(literal.as_bytes()),
            (Source::Syslog(SyslogPart::Sender), _) => self.sender().map_or(Field::Absent, Field::Text),
            (Source::Syslog(SyslogPart::Facility), _) => number(self.header().priority / 8),
            (Source::Syslog(SyslogPart::Severity), _) => number(self.header().priority % 8),
            (Source::Syslog(SyslogPart::Host), _) => text(self.host()),
            (Source::Syslog(SyslogPart::Program), _) => text(self.program.get_or_init(|| self.header().program())),
            (Source::Syslog(SyslogPart::Tag), _) => text(self.tag.get_or_init(|| {
                let mut tag = Vec::new();
                self.header().write_tag(&mut tag);
                tag
            })),
            (Source::Syslog(SyslogPart::Message), _) => Field::Text(self.header().text()),
        }
    }

    /// Returns the payload's members, or `None` if it is not a JSON object.
    pub fn members(&self) -> Option<impl Iterator<Item = Member<'a>>> {
        self.fields.map(|fields| fields.others().map(Member::of))
    }

    /// Returns whether the payload is more than white space or an empty object.
    pub fn has_content(&self) -> bool {
        self.members().map_or(!trim_end(self.event.payload).is_empty(), |mut members| members.next().is_some())
    }

    /// Returns whether some of `slots` read the payload, but find none of its content.
    pub fn is_missed_by<'s>(&self, slots: impl Iterator<Item = &'s Slot>) -> bool {
        let reads_payload =
            |slot: &&Slot| matches!(slot.source, Source::Field(_) | Source::Syslog(_) | Source::Payload);
        let mut sources = slots.filter(reads_payload).peekable();
        sources.peek().is_some() && sources.all(|slot| self.get(slot) == Field::Absent) && self.has_content()
    }

    /// Returns the fields if the payload is a record of the syslog decoder.
    pub fn decoded(&self) -> Option<SyslogFields<'a>> {
        let (fields, (indexes, _)) = self.fields.zip(self.catalog.syslog)?;
        let fields = indexes.map(|index| fields.get(index));
        self.is_decoded.get_or_init(|| is_syslog_record(&fields) && !is_undecoded(self.event)).then_some(fields)
    }

    /// Returns the message as it was received, unless the decoder has not kept it.
    pub fn raw(&self) -> Option<&'a [u8]> {
        match self.decoded().and(self.fields.zip(self.catalog.syslog)) {
            Some((fields, (_, [raw, _]))) => Some(bytes(fields.get(raw))).filter(|raw| !raw.is_empty()),
            None => Some(self.event.payload),
        }
    }

    /// Like [`raw`](Self::raw), but `None` for a line to which the decoder has given the header of an earlier one.
    pub fn raw_with_header(&self) -> Option<&'a [u8]> {
        match self.decoded().and(self.fields.zip(self.catalog.syslog)) {
            Some((fields, (_, [_, continued]))) if fields.get(continued) != Field::Absent => None,
            _ => self.raw(),
        }
    }

    pub fn header(&self) -> &Header<'a> {
        self.header.get_or_init(|| {
            if let Some(raw) = self.raw_with_header() {
                return Header::parse(raw);
            }
            let fields = self.decoded().map(|fields| fields.map(bytes)).unwrap_or_default();
            let [_, facility, severity, _, host, tag, procid, msgid, structured_data, message] = fields;
            let number = |text| NUMBERS.iter().position(|number| number.as_bytes() == text).unwrap_or(0) as u8;
            let (priority, lacks_colon) = (number(facility) * 8 + number(severity), !tag.is_empty());
            Header { priority, stamp: None, host, tag, procid, msgid, structured_data, message, lacks_colon }
        })
    }

    /// Returns the sender's address. Without a decoder, only the topic can have it.
    fn sender(&self) -> Option<&'a [u8]> {
        self.decoded().map(|[source, ..]| bytes(source)).or_else(|| address_in(self.event.topic))
    }

    /// Returns the message's host, or else its sender.
    pub fn host(&self) -> &[u8] {
        let host = self.header().host;
        if !host.is_empty() {
            return host;
        }
        let sender = self.sender().unwrap_or(b"-");
        if !self.catalog.resolves_hosts {
            return sender;
        }
        self.sender_name.get_or_init(|| {
            let mut name = Vec::new();
            self.resolver.write_name(self.turn, sender, &mut name);
            name
        })
    }
}
