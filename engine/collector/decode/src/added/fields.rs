//! Holds the fields that have been added to the current record, and appends them to its row.

use std::ops::Deref;
use std::sync::Arc;

use eventstream_record::columns::RowBuilder;
use eventstream_record::interned::Interned;
use eventstream_record::json::{members, unescape};
use eventstream_record::schema::{Schema, Warnings};
use eventstream_record::value::{Extensible, FieldId, Flag, Record, Value};

use super::names::{Names, Stored};

/// Initial size of the buffers. No event is this large.
const BUFFER_BYTES: usize = 64 << 10;

/// The supplier of a field's value.
enum Origin {
    Decoder,
    /// Holds the position among the declared fields.
    Declared(usize),
    /// Holds the name. On a JSON input, the payload may have the field instead.
    Extracted(Box<[u8]>),
}

pub(crate) struct AddedFields {
    origins: Vec<Origin>,
    /// The name and the value of each declared field.
    declared: Vec<(Box<[u8]>, Stored)>,
    declared_text: Vec<u8>,
    /// The first reserved names are those of the declared fields.
    names: Names,
    is_json: bool,
    /// The record's JSON object, without the members that have the name of a declared field.
    object: Vec<u8>,
    key: Vec<u8>,
    warnings: Arc<Warnings>,
}

impl AddedFields {
    pub(crate) fn new(schema: &Schema) -> Self {
        let origin = |(field, name): (FieldId, &str)| match schema.declared.iter().position(|own| *own == field) {
            Some(index) => Origin::Declared(index),
            None if schema.is_extracted(field) => Origin::Extracted(name.as_bytes().into()),
            None => Origin::Decoder,
        };
        let declared = schema.declared.iter().map(|&field| schema.fields[field].0.as_str());
        let member = |name: &str| (name.as_bytes().into(), Stored::ABSENT);
        Self {
            origins: schema.names().enumerate().map(origin).collect(),
            declared: declared.clone().map(member).collect(),
            declared_text: Vec::with_capacity(BUFFER_BYTES),
            names: Names::new(&declared.chain(schema.built_in_names()).collect::<Vec<_>>()),
            is_json: schema.is_json(),
            object: Vec::with_capacity(BUFFER_BYTES),
            key: Vec::with_capacity(BUFFER_BYTES),
            warnings: schema.warnings.clone(),
        }
    }

    /// Starts a record.
    #[inline]
    pub(crate) fn clear(&mut self) {
        self.declared.iter_mut().for_each(|(_, value)| *value = Stored::ABSENT);
        self.declared_text.clear();
        self.names.clear();
    }

    /// Sets a field that was [declared](Schema::declare).
    #[inline]
    pub(crate) fn set(&mut self, field: FieldId, value: Value<'_>) {
        if let Origin::Declared(index) = self.origins[field] {
            self.declared[index].1 = Stored::new(value, &mut self.declared_text);
        }
    }

    /// Adds a field under a name that needs no escapes in JSON, with a suffix if the name is taken. Returns `false` if
    /// the record has reached its limit.
    #[inline(always)]
    pub(crate) fn insert(&mut self, name: &[u8], value: Value<'_>) -> bool {
        self.names.insert(name, value)
    }

    /// Like [`insert`](Self::insert), for text that is omitted from the payload.
    pub(crate) fn insert_temporary(&mut self, name: &[u8], text: &[u8]) -> bool {
        self.names.insert_as(name, text, Stored::Temporary)
    }

    /// Returns `base` together with the added fields.
    #[inline(always)]
    pub(crate) fn on<'a, R: Record>(&'a self, base: &'a R) -> Extended<'a, R, &'a Self> {
        Extended { base, added: self }
    }

    /// Like [`on`](Self::on), for a stage that sets fields.
    #[inline(always)]
    pub(crate) fn extend<'a, R: Record>(&'a mut self, base: &'a R) -> Extended<'a, R, &'a mut Self> {
        Extended { base, added: self }
    }

    /// Reserves the names of a valid JSON object's members, and renames those that imitate a declared field. Returns
    /// `false` if the record's limit has cost it one of the latter.
    pub(crate) fn adopt(&mut self, json: &[u8]) -> bool {
        let Self { object, names, key: unescaped, declared, .. } = self;
        object.clear();
        object.push(b'{');
        let (mut has_imitation, mut is_complete) = (false, true);
        // New names are chosen in a second pass, when all others are known.
        for is_renaming in [false, true] {
            for member in members(json) {
                let key = if unescape(member.key, unescaped) { &unescaped[..] } else { member.key };
                let is_imitation = names.reserved_index(key).is_some_and(|index| index < declared.len());
                has_imitation |= is_imitation;
                if is_renaming && is_imitation {
                    is_complete &= names.insert_as(key, member.value, Stored::Json);
                } else if !is_renaming && !is_imitation {
                    names.claim(key);
                    object.extend_from_slice(if object.len() > 1 { b"," } else { b"" });
                    object.extend_from_slice(member.text);
                }
            }
            if !has_imitation {
                break;
            }
        }
        object.push(b'}');
        is_complete
    }

    /// Returns what remains of the [adopted](Self::adopt) object.
    pub(crate) fn object(&self) -> &[u8] {
        &self.object
    }

    /// Appends the fields to a row. Those that the sender has named are omitted unless their text is shorter than
    /// `text_bytes_end`.
    #[inline(never)]
    pub(crate) fn append(&self, row: &mut RowBuilder, text_bytes_end: usize) {
        for (name, value) in self.declared.iter().filter(|(_, value)| !matches!(value, Stored::Scalar(Value::Absent))) {
            row.push_named(name, value.value(&self.declared_text));
        }
        for (name, stored) in self.names.iter() {
            let value = stored.value(&self.names.values);
            let text = if let Value::Text(text) = value { text } else { b"" };
            if !matches!(stored, Stored::Temporary(_)) && text.len() < text_bytes_end {
                if matches!(stored, Stored::Json(_)) { row.push_json(name, text) } else { row.push_named(name, value) }
            }
        }
    }
}

/// A decoder's record with its added fields.
pub(crate) struct Extended<'a, R, A> {
    base: &'a R,
    added: A,
}

impl<R: Record> Extensible for Extended<'_, R, &mut AddedFields> {
    #[inline(always)]
    fn set(&mut self, field: FieldId, value: Value<'_>) {
        self.added.set(field, value);
    }

    #[inline(always)]
    fn set_interned(&mut self, field: FieldId, text: Interned) {
        if let Origin::Declared(index) = self.added.origins[field] {
            self.added.declared[index].1 = Stored::Interned(text);
        }
    }

    #[inline(always)]
    fn copy(&mut self, from: FieldId, to: FieldId) {
        self.added.set(to, self.base.get(from));
    }
}

impl<R: Record, A: Deref<Target = AddedFields>> Extended<'_, R, A> {
    #[inline(never)]
    fn extracted(&self, field: FieldId, name: &[u8]) -> Value<'_> {
        match self.added.names.get(name) {
            Value::Absent if self.added.is_json => self.base.get(field),
            value => value,
        }
    }
}

impl<R: Record, A: Deref<Target = AddedFields>> Record for Extended<'_, R, A> {
    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        match &self.added.origins[field] {
            Origin::Decoder => self.base.get(field),
            Origin::Declared(index) => self.added.declared[*index].1.value(&self.added.declared_text),
            Origin::Extracted(name) => self.extracted(field, name),
        }
    }

    #[inline(always)]
    fn interned(&self, field: FieldId) -> Option<Interned> {
        let Origin::Declared(index) = self.added.origins[field] else { return None };
        if let Stored::Interned(text) = self.added.declared[index].1 { Some(text) } else { None }
    }

    fn is_decoded(&self) -> bool {
        self.base.is_decoded()
    }

    #[inline(always)]
    fn origin(&self) -> (u32, u16) {
        self.base.origin()
    }

    #[inline(always)]
    fn lost_share(&self) -> f32 {
        self.base.lost_share()
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        match self.added.origins[field] {
            Origin::Decoder => self.base.flag(field, flag),
            _ => self.added.warnings.set(field, flag),
        }
    }

    #[inline(always)]
    fn measure(&self, field: FieldId) -> Value<'_> {
        match self.added.origins[field] {
            Origin::Decoder => self.base.measure(field),
            _ => self.get(field).numeric(),
        }
    }
}
