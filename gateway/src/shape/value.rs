//! Expands placeholders and templates into a buffer. The caller then escapes what was appended.

use eventstream_record::Field;

use super::clock::{Clock, read_time};
use super::record::{Catalog, RAW, Record, Slot};
use crate::targets::text::text;
use crate::template::{Case, Conversion, Part, Placeholder, Source, Template};

/// The type of the bytes that were appended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Appended {
    Nothing,
    Text,
    /// A number, a boolean, an object or an array.
    Json,
}

pub fn write_field(field: Field<'_>, out: &mut Vec<u8>) -> Appended {
    let (bytes, appended): (&[u8], _) = match field {
        Field::Absent => return Appended::Nothing,
        Field::Bool(value) => (if value { b"true" } else { b"false" }, Appended::Json),
        Field::Number(bytes) | Field::Nested(bytes) => (bytes, Appended::Json),
        Field::Text(bytes) => (bytes, Appended::Text),
    };
    out.extend_from_slice(bytes);
    appended
}

/// Replaces the bytes from `start` on. They are read as UTF-8, or else as Latin-1.
pub fn replace_text(out: &mut Vec<u8>, start: usize, change: impl FnOnce(&str) -> String) {
    let changed = change(&text(&out[start..]));
    out.truncate(start);
    out.extend_from_slice(changed.as_bytes());
}

/// A compiled [`Placeholder`].
pub struct Value {
    alternatives: Vec<(Slot, Option<Conversion>)>,
    case: Option<Case>,
    clock: Option<Clock>,
    /// Whether it is part of a Loki label, which unlike other names can hold any text.
    pub is_label: bool,
}

impl Value {
    pub fn new(placeholder: &Placeholder, catalog: &mut Catalog) -> Self {
        let clock = placeholder.time_format.clone().map(|format| Clock::new(format, catalog.zone.clone()));
        let alternatives = placeholder.alternatives.iter().cloned();
        let mut alternatives =
            Vec::from_iter(alternatives.map(|(source, conversion)| (catalog.value_slot(source), conversion)));
        // A field that the operator has named after `raw` takes the place of the payload, but a literal does not.
        let last = alternatives.iter().rposition(|(slot, _)| !matches!(slot.source, Source::Literal(_)));
        if let Some(index) = last.filter(|index| placeholder.names.get(*index).is_some_and(|it| it == RAW)) {
            alternatives[index].0 = catalog.raw_slot();
        }
        Self { alternatives, case: placeholder.case, clock, is_label: false }
    }

    pub fn is_date(&self) -> bool {
        self.clock.is_some()
    }

    /// Returns whether any alternative has a value.
    pub fn is_present(&self, record: &Record<'_>) -> bool {
        self.alternatives.iter().any(|(slot, _)| !matches!(record.get(slot), Field::Absent | Field::Text([])))
    }

    /// Returns the first alternative that is a valid time.
    pub fn time_ns(&self, record: &Record<'_>) -> Option<i64> {
        self.alternatives.iter().find_map(|(slot, _)| match slot.source {
            Source::Received => Some(record.event.received_time_ns as i64),
            _ => read_time(record.get(slot), record.zone()),
        })
    }

    pub fn write(&mut self, record: &Record<'_>, out: &mut Vec<u8>) -> Appended {
        let start = out.len();
        let appended = if self.is_date() { self.write_date(record, out) } else { self.write_first(record, out) };
        match (self.case.filter(|_| appended == Appended::Text), &mut out[start..]) {
            (None, _) => {}
            (Some(Case::Lower), bytes) if bytes.is_ascii() => bytes.make_ascii_lowercase(),
            (Some(Case::Upper), bytes) if bytes.is_ascii() => bytes.make_ascii_uppercase(),
            (Some(Case::Lower), _) => replace_text(out, start, str::to_lowercase),
            (Some(Case::Upper), _) => replace_text(out, start, str::to_uppercase),
        }
        appended
    }

    /// Writes the first valid time. Without one, writes the literal default, or else the arrival time.
    fn write_date(&mut self, record: &Record<'_>, out: &mut Vec<u8>) -> Appended {
        match (self.time_ns(record), self.alternatives.last(), &mut self.clock) {
            (None, Some((slot, _)), _) if matches!(slot.source, Source::Literal(_)) => {
                write_field(record.get(slot), out)
            }
            (time_ns, _, Some(clock)) => {
                clock.write(time_ns.unwrap_or(record.event.received_time_ns as i64), out);
                if clock.is_numeric() { Appended::Json } else { Appended::Text }
            }
            _ => Appended::Nothing,
        }
    }

    fn write_first(&self, record: &Record<'_>, out: &mut Vec<u8>) -> Appended {
        let mut appended = Appended::Nothing;
        for (slot, conversion) in &self.alternatives {
            match (record.get(slot), conversion) {
                (Field::Absent, _) => {}
                (Field::Text([]), _) => appended = Appended::Text,
                (Field::Text(address), Some(Conversion::Dns)) => {
                    record.resolver.write_name(record.turn, address, out);
                    return Appended::Text;
                }
                (field, Some(conversion)) => return write_field(named(field, *conversion), out),
                (field, _) => return write_field(field, out),
            }
        }
        appended
    }
}

/// Returns the name of a number, or the field itself if it has none.
fn named(field: Field<'_>, conversion: Conversion) -> Field<'_> {
    let (Field::Number(digits) | Field::Text(digits)) = field else { return field };
    let name = str::from_utf8(digits).ok().and_then(|digits| conversion.name_of(digits.parse().ok()?));
    name.map_or(field, |name| Field::Text(name.as_bytes()))
}

pub enum Piece {
    Text(String),
    Value(Value),
}

/// A compiled [`Template`].
pub struct Expansion(pub Vec<Piece>);

impl Expansion {
    pub fn new(template: &Template, catalog: &mut Catalog) -> Self {
        let piece = |part: &Part| match part {
            Part::Text(text) => Piece::Text(text.clone()),
            Part::Value(placeholder) => Piece::Value(Value::new(placeholder, catalog)),
        };
        Self(template.parts().iter().map(piece).collect())
    }

    /// Returns the sources of its values, other than dates.
    pub fn slots(&self) -> impl Iterator<Item = &Slot> {
        let values = self.0.iter().filter_map(|piece| if let Piece::Value(value) = piece { Some(value) } else { None });
        values.filter(|value| !value.is_date()).flat_map(|value| &value.alternatives).map(|(slot, _)| slot)
    }

    /// Appends the text. After each value, calls `escape` with the position at which it starts.
    pub fn write(&mut self, record: &Record<'_>, out: &mut Vec<u8>, escape: impl Fn(&mut Vec<u8>, usize)) {
        for piece in &mut self.0 {
            match piece {
                Piece::Text(text) => out.extend_from_slice(text.as_bytes()),
                Piece::Value(value) => {
                    let start = out.len();
                    value.write(record, out);
                    escape(out, start);
                }
            }
        }
    }

    /// Like [`write`](Self::write), but a template that is a single placeholder keeps the type of its value.
    pub fn write_typed(&mut self, record: &Record<'_>, out: &mut Vec<u8>) -> Appended {
        if let [Piece::Value(value)] = &mut self.0[..] {
            return value.write(record, out);
        }
        self.write(record, out, |_, _| {});
        Appended::Text
    }
}
