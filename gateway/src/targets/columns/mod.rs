//! Turns events into typed columns, for PostgreSQL, ClickHouse and Parquet.
//!
//! A column's name selects its source: a property of the event, or the payload's field of that name. Values go straight
//! into one buffer per column, without an allocation per value.
//!
//! **Invariant**: a row is appended completely or not at all, and a value that does not fit is an error. So is a payload
//! of which no column takes anything.

mod audit;
mod values;

use std::ops::Range;
use std::sync::Arc;
use std::thread;

use eventstream_json::hex_digits;
use eventstream_record::{Field, FieldReader, Fields};
use foldhash::{HashMap, HashSet};
use jiff::tz::TimeZone;

pub use self::audit::Warnings;
use self::audit::{Audit, losses, signature};
pub use self::values::{Cell, Syntax, Values, rule, time_zone, with_field};
use super::text::text;
use super::{Failure, Fault};
use crate::item::{Item, without_trailing_nuls};
use crate::schema::{OTHER_FIELDS, Type};

/// The column that holds the original bytes of a payload that is not plain UTF-8.
pub const PAYLOAD_BYTES: &str = "payload_bytes";
const NO_PAYLOAD_COLUMN: &str = "the table has no column for payloads: add the column `payload`, or, for JSON objects, \
                                 `other_fields` or columns with the names of their fields, and do not set `json: false`";
/// Maximum number of kinds of payloads that a layout examines, because senders can make each payload different.
const EXAMINED_MAX: usize = 256;
/// Number of rows for which a further thread is started. They take a few milliseconds.
const THREAD_ROWS: usize = 4096;

#[derive(Clone)]
pub struct Column {
    pub name: String,
    pub kind: Type,
    /// Whether the database computes a value if an insert omits the column.
    pub has_default: bool,
    /// The zone of times without an offset. If it is unknown, such times do not fit.
    pub zone: Option<TimeZone>,
    /// The notation of a [`Type::Literal`].
    pub syntax: Option<Arc<dyn Syntax>>,
}

impl Column {
    pub fn new(name: &str, kind: Type) -> Self {
        Self { name: name.to_owned(), kind, has_default: false, zone: Some(TimeZone::UTC), syntax: None }
    }

    pub fn set_syntax(&mut self, syntax: impl Syntax + 'static) {
        self.kind = Type::Literal;
        self.syntax = Some(Arc::new(syntax));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Property {
    Log,
    Stream,
    Epoch,
    Offset,
    Topic,
    Received,
    Payload,
    PayloadBytes,
    OtherFields,
    Id,
    Sent,
    Class,
    Priority,
}

impl Property {
    fn of(column: &Column) -> Option<Self> {
        let takes_words = column.syntax.as_ref().is_some_and(|syntax| syntax.takes_words());
        Some(match (&*column.name, if takes_words { Type::Text } else { column.kind }) {
            ("log", _) => Self::Log,
            ("stream", _) => Self::Stream,
            ("epoch", _) => Self::Epoch,
            ("offset", _) => Self::Offset,
            ("topic", _) => Self::Topic,
            ("received", _) => Self::Received,
            ("payload", _) => Self::Payload,
            (PAYLOAD_BYTES, Type::Bytes) => Self::PayloadBytes,
            (OTHER_FIELDS, _) => Self::OtherFields,
            ("id", Type::Text | Type::Bytes | Type::FixedBytes(16)) => Self::Id,
            ("sent", Type::Time { .. }) => Self::Sent,
            ("class", Type::Text) => Self::Class,
            ("priority", Type::Integer { .. }) => Self::Priority,
            _ => return None,
        })
    }

    /// Returns whether a field of the same name takes precedence. A sender cannot override the other properties.
    fn yields_to_field(self) -> bool {
        matches!(self, Self::Id | Self::Sent | Self::Class | Self::Priority)
    }

    fn is_absent(self, item: &Item<'_>) -> bool {
        (self == Self::Id && item.event.id.is_none()) || (self == Self::Sent && item.event.sent_time_ns.is_none())
    }

    fn push(self, item: &Item<'_>, fields: Option<Fields<'_>>, values: &mut Values) -> Option<()> {
        let event = &item.event;
        let is_binary = matches!(values.kind, Type::Bytes | Type::FixedBytes(_));
        match self {
            Self::Log => values.push_text(item.log.as_bytes()),
            Self::Stream => values.push_text(item.stream.as_bytes()),
            Self::Epoch => values.push_integer(event.epoch.into()),
            Self::Offset => values.push_integer(item.offset().into()),
            Self::Topic => values.push_text(event.topic.as_bytes()),
            Self::Received => values.push_time(event.received_time_ns.try_into().ok()?),
            Self::Payload if is_binary => values.push_text(event.payload),
            Self::Payload => values.push_field(Field::Nested(text(event.payload).as_bytes())),
            Self::PayloadBytes if text(event.payload).as_bytes() == event.payload => values.push_field(Field::Absent),
            Self::PayloadBytes => values.push_text(event.payload),
            Self::OtherFields => match fields.map(Fields::others).filter(|members| members.len() > 0) {
                Some(members) => values.push_object(members),
                None => values.push_field(Field::Absent),
            },
            Self::Id | Self::Sent if self.is_absent(item) => values.push_field(Field::Absent),
            Self::Id if is_binary => values.push_text(&event.id?),
            Self::Id => values.push_text(event.id?.map(hex_digits).as_flattened()),
            Self::Sent => values.push_time(event.sent_time_ns?.try_into().ok()?),
            Self::Class => values.push_text(event.class.as_str().as_bytes()),
            Self::Priority => values.push_integer(event.priority as i128),
        }
    }
}

/// The origin of a column's values. A field that is present takes precedence.
#[derive(Clone, Copy)]
pub struct Source {
    /// The index of the field in the reader's list.
    field: Option<usize>,
    property: Option<Property>,
}

impl Source {
    #[inline]
    fn field<'a>(self, fields: Option<Fields<'a>>) -> Field<'a> {
        self.field.zip(fields).map_or(Field::Absent, |(index, fields)| fields.get(index))
    }
}

/// Rows that have values for the same columns.
pub struct Block {
    /// One entry for each column of the layout.
    pub columns: Vec<Values>,
    /// The indexes of the columns to leave out of the insert, so that they get their defaults.
    omitted: Vec<usize>,
    /// Number of rows that lack a field that has the name of a property.
    pub incomplete_count: usize,
}

impl Block {
    pub fn new(columns: &[Column], omitted: Vec<usize>) -> Self {
        Self { columns: columns.iter().map(Values::new).collect(), omitted, incomplete_count: 0 }
    }

    pub fn row_count(&self) -> usize {
        self.columns.first().map_or(0, Values::len)
    }

    /// Returns the columns to insert, each with its index.
    pub fn included(&self) -> impl Iterator<Item = (usize, &Values)> {
        self.columns.iter().enumerate().filter(|(index, _)| !self.omitted.contains(index))
    }
}

/// Maps events to the columns of one table.
#[derive(Clone)]
pub struct Layout {
    columns: Vec<Column>,
    sources: Vec<Source>,
    /// `None` if no column is filled from a field.
    reader: Option<FieldReader>,
    /// Whether a column stores the fields that have no column of their own.
    keeps_rest: bool,
    /// Whether a payload that is not a JSON object is valid, and has no fields.
    accepts_text: bool,
    /// The reader's indexes of the fields that are lost because a property has their column.
    hidden: Range<usize>,
    warnings: Arc<Warnings>,
    /// The [`signature`] of each kind of payload that has been examined.
    examined: HashSet<u64>,
    /// The [`losses`] that have been reported.
    reported: u32,
}

impl Layout {
    /// Creates the layout. Unless `is_json` is set, payloads are not parsed and all fields are absent.
    pub fn new(columns: Vec<Column>, is_json: bool, warnings: Arc<Warnings>) -> Self {
        let mut names = Vec::new();
        let mut sources = Vec::new();
        for column in &columns {
            let property = Property::of(column);
            let is_field = is_json && property.is_none_or(Property::yields_to_field);
            sources.push(Source { field: is_field.then_some(names.len()), property });
            names.extend(is_field.then_some(&*column.name));
        }
        let has = |wanted| sources.iter().any(|source| source.property == Some(wanted));
        let has_other_fields = is_json && has(Property::OtherFields);
        let (keeps_rest, field_count) = (has_other_fields || has(Property::Payload), names.len());
        if !keeps_rest {
            let properties = columns.iter().zip(&sources).filter(|(_, source)| source.field.is_none());
            names.extend(properties.map(|(column, _)| &*column.name));
        }
        Self {
            reader: (field_count > 0 || has_other_fields).then(|| FieldReader::new(&names)),
            hidden: field_count..names.len(),
            examined: HashSet::default(),
            reported: 0,
            sources,
            columns,
            keeps_rest,
            accepts_text: false,
            warnings,
        }
    }

    /// Makes payloads other than JSON objects valid, if the column `payload` stores them.
    pub fn accepting_text(self) -> Self {
        Self { accepts_text: self.sources.iter().any(|source| source.property == Some(Property::Payload)), ..self }
    }

    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    pub fn empty_block(&self) -> Block {
        Block::new(&self.columns, Vec::new())
    }

    /// Appends an event to a block, ignoring column defaults.
    pub fn append(&mut self, item: &Item<'_>, block: &mut Block) -> Result<(), Failure> {
        self.append_to(item, |_, _, _| block)
    }

    /// Appends an event to the block that `choose` selects.
    #[inline]
    fn append_to<'b>(
        &mut self,
        item: &Item<'_>,
        choose: impl FnOnce(&[Column], &[Source], Option<Fields<'_>>) -> &'b mut Block,
    ) -> Result<(), Failure> {
        let Self { columns, sources, reader, keeps_rest, accepts_text, hidden, warnings, examined, reported } = self;
        if item.shaped.is_emptied && !sources.iter().any(|source| source.property == Some(Property::Payload)) {
            return Err(Fault::Event.because("`shape` has left nothing of the payload, so its row would be empty"));
        }
        let fields = read(reader, item, *accepts_text)?;
        let losses = fields.filter(|_| !*keeps_rest).map_or(0, |fields| losses(fields, hidden.clone()));
        if !*keeps_rest {
            check_content(item, fields, hidden.start, losses != 0)?;
        }
        let block = choose(columns, sources, fields);
        append(columns, sources, item, fields, block)?;
        let audit = Audit { columns, sources, warnings, keeps_rest: *keeps_rest };
        block.incomplete_count += usize::from(losses != 0);
        if let Some(fields) = fields.filter(|_| losses & !*reported != 0) {
            *reported |= losses;
            audit.report_loss(fields, hidden.clone());
        }
        if let Some(fields) = fields.filter(|fields| fields.others().len() > 0)
            && examined.len() < EXAMINED_MAX
            && examined.insert(signature(fields))
        {
            audit.examine(fields);
        }
        Ok(())
    }

    /// Converts numbered events into one block, which omits a column with a default only if no row has a value for it.
    /// Also returns the number of each event that does not fit, with the reason.
    /// Many events are divided among the cores.
    pub fn block(&mut self, rows: &[(usize, &Item<'_>)]) -> (Block, Vec<(usize, Failure)>) {
        let thread_count = match rows.len() / THREAD_ROWS {
            0 | 1 => 1,
            wanted => thread::available_parallelism().map_or(1, usize::from).min(wanted),
        };
        let mut parts = rows.chunks(rows.len().div_ceil(thread_count).max(1));
        let own = parts.next().unwrap_or_default();
        let (mut block, invalid) = thread::scope(|scope| {
            let others = Vec::from_iter(parts.map(|part| {
                let mut layout = self.clone();
                (
                    part,
                    thread::Builder::new().name("converter".into()).spawn_scoped(scope, move || layout.convert(part)),
                )
            }));
            let (mut block, mut invalid) = self.convert(own);
            for (part, thread) in others {
                let converted = thread.ok().and_then(|thread| thread.join().ok());
                let (next, next_invalid) = converted.unwrap_or_else(|| self.convert(part));
                block.columns.iter_mut().zip(next.columns).for_each(|(values, next)| values.append(next));
                block.incomplete_count += next.incomplete_count;
                invalid.extend(next_invalid);
            }
            (block, invalid)
        });
        let is_unused =
            |index: &usize| self.columns[*index].has_default && !block.columns[*index].is_present.contains(&true);
        block.omitted = (0..self.columns.len()).filter(is_unused).collect();
        (block, invalid)
    }

    fn convert(&mut self, rows: &[(usize, &Item<'_>)]) -> (Block, Vec<(usize, Failure)>) {
        let mut block = self.empty_block();
        let invalid =
            rows.iter().filter_map(|(index, item)| Some((*index, self.append(item, &mut block).err()?))).collect();
        (block, invalid)
    }

    /// Like [`block`](Self::block), but with one block for each combination of columns that get their defaults.
    pub fn blocks(&mut self, items: &[Item<'_>]) -> (Vec<Block>, Vec<(usize, Failure)>) {
        let defaults: Vec<usize> = (0..self.columns.len()).filter(|index| self.columns[*index].has_default).collect();
        let (mut blocks, mut indexes, mut omitted) = (Vec::new(), HashMap::default(), Vec::new());
        let mut add = |item: &Item<'_>| {
            self.append_to(item, |columns, sources, fields| {
                let is_absent = |source: Source| {
                    source.field(fields) == Field::Absent
                        && source.property.is_none_or(|property| property.is_absent(item))
                };
                omitted.clear();
                omitted.extend(defaults.iter().copied().filter(|index| is_absent(sources[*index])));
                let index = indexes.get(&omitted).copied().unwrap_or_else(|| {
                    indexes.insert(omitted.clone(), blocks.len());
                    blocks.push(Block::new(columns, omitted.clone()));
                    blocks.len() - 1
                });
                &mut blocks[index]
            })
        };
        let invalid = items.iter().enumerate().filter_map(|(index, item)| Some((index, add(item).err()?))).collect();
        blocks.retain(|block| block.row_count() > 0);
        (blocks, invalid)
    }
}

fn read<'a>(
    reader: &'a mut Option<FieldReader>,
    item: &'a Item<'a>,
    accepts_text: bool,
) -> Result<Option<Fields<'a>>, Failure> {
    let Some(reader) = reader else { return Ok(None) };
    match reader.read(without_trailing_nuls(item.event.payload)) {
        None if !accepts_text => Err(Fault::Event.because("the payload is not a valid JSON object in UTF-8")),
        fields => Ok(fields),
    }
}

/// Refuses a payload that has content, of which its row would have nothing. The first `column_count` fields have columns.
#[inline]
fn check_content(
    item: &Item<'_>,
    fields: Option<Fields<'_>>,
    column_count: usize,
    has_hidden: bool,
) -> Result<(), Failure> {
    let Some(fields) = fields else {
        // No event can fit such a table, so none may become a dead letter.
        return if item.event.payload.is_empty() { Ok(()) } else { Err(Fault::UNAVAILABLE.because(NO_PAYLOAD_COLUMN)) };
    };
    let has_content = has_hidden || fields.others().len() > 0;
    if has_content && (0..column_count).all(|index| fields.get(index) == Field::Absent) {
        let reason = "no field of the payload has a column; add columns with exactly their names, or `other_fields`";
        return Err(Fault::Event.because(reason));
    }
    Ok(())
}

fn append(
    columns: &[Column],
    sources: &[Source],
    item: &Item<'_>,
    fields: Option<Fields<'_>>,
    block: &mut Block,
) -> Result<(), Failure> {
    let misfit = sources.iter().zip(&mut block.columns).position(|(source, values)| {
        match (source.field(fields), source.property) {
            (Field::Absent, Some(property)) => property.push(item, fields, values),
            (field, _) => values.push_field(field),
        }
        .is_none()
    });
    let Some(index) = misfit else { return Ok(()) };
    block.columns[..index].iter_mut().for_each(Values::pop);
    Err(Fault::Event.because(describe_misfit(&columns[index], sources[index].field(fields))))
}

#[cold]
fn describe_misfit(column: &Column, field: Field<'_>) -> String {
    let start = |bytes: &[u8]| String::from_utf8_lossy(bytes).chars().take(64).collect::<String>();
    let value = match field {
        Field::Absent => "the event's value".to_owned(),
        Field::Bool(value) => value.to_string(),
        Field::Number(bytes) => start(bytes),
        Field::Text(bytes) | Field::Nested(bytes) => format!("{:?}", start(bytes)),
    };
    format!("{value} does not fit column {}, which {}", column.name, rule(column))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::{item, item_with};

    fn layout(columns: &[(&str, Type, bool)]) -> Layout {
        let column = |&(name, kind, has_default): &(&str, _, _)| Column { has_default, ..Column::new(name, kind) };
        Layout::new(columns.iter().map(column).collect(), true, Warnings::about("events"))
    }

    fn cells(block: &Block) -> Vec<Vec<Cell<'_>>> {
        block.included().map(|(_, values)| values.cells().collect()).collect()
    }

    #[test]
    fn a_row_that_does_not_fit_leaves_nothing_behind() {
        let mut layout = layout(&[("app", Type::Text, false), ("port", Type::unsigned(16), false)]);
        let payloads = [r#"{"app":"a","port":1}"#, r#"{"app":"b","port":65536}"#, "text", r#"{"app":"c"}"#];
        let (blocks, invalid) = layout.blocks(&payloads.map(|payload| item(0, "a", payload.as_bytes())));
        assert_eq!(cells(&blocks[0]), [[Cell::Bytes(b"a"), Cell::Bytes(b"c")], [Cell::Number(1), Cell::Null]]);
        assert_eq!(invalid[0].1.reason, "65536 does not fit column port, which takes integers from 0 to 65535");
        assert!(invalid.iter().map(|(index, _)| *index).eq([1, 2]));
    }

    #[test]
    fn a_payload_that_no_column_takes_is_refused() {
        for (columns, payload, fault) in [
            ("log topic", r#"{"a":1}"#, Some(Fault::UNAVAILABLE)),
            ("log topic", "", None),
            ("a b", r#"{"c":1}"#, Some(Fault::Event)),
            ("a b", r#"{"a":null,"c":1}"#, Some(Fault::Event)),
            ("a log", r#"{"log":"its column has the event's key"}"#, Some(Fault::Event)),
            ("a other_fields", "text", Some(Fault::Event)),
            ("a b", r#"{"b":1,"c":1}"#, None),
            ("a b", "{}", None),
            ("a other_fields", r#"{"c":1}"#, None),
            ("a payload", "text", None),
        ] {
            let typed = Vec::from_iter(columns.split(' ').map(|name| (name, Type::Text, false)));
            let (block, invalid) = layout(&typed).accepting_text().block(&[(0, &item(0, "a", payload.as_bytes()))]);
            assert_eq!(invalid.first().map(|(_, failure)| failure.fault), fault, "{payload} in {columns}");
            assert_eq!(block.row_count(), usize::from(fault.is_none()), "{payload} in {columns}");
        }
    }

    #[test]
    fn an_event_that_its_shape_has_emptied_is_refused() {
        let emptied = item_with(0, "a", b"{}", |it| it.draft.shaped.is_emptied = true);
        for name in ["a", OTHER_FIELDS] {
            let (blocks, invalid) = layout(&[(name, Type::Text, false)]).blocks(&[emptied]);
            assert!(blocks.is_empty() && invalid[0].1.fault == Fault::Event, "{name}");
        }
    }

    #[test]
    fn a_block_that_threads_have_converted_equals_that_of_one() {
        let mut layout = layout(&[("app", Type::Text, true), ("port", Type::unsigned(16), false)]);
        let items = [r#"{"app":"a","port":1}"#, "text", r#"{"app":"bc"}"#].map(|it| item(0, "a", it.as_bytes()));
        let rows = Vec::from_iter(items.iter().cycle().take(2 * THREAD_ROWS + 1).enumerate());
        let [divided, whole] = [layout.block(&rows), layout.convert(&rows)];
        assert!(cells(&divided.0) == cells(&whole.0) && divided.1 == whole.1);
    }

    #[test]
    fn a_sender_cannot_override_the_key_and_unknown_fields_are_kept() {
        let columns = [("offset", Type::signed(64)), ("class", Type::Text), (OTHER_FIELDS, Type::Json)];
        let items = [item(7, "a", br#"{"offset":1,"class":"own","b":[]}"#), item(8, "a", b"{}\0")];
        let (blocks, _) = layout(&columns.map(|(name, kind)| (name, kind, false))).blocks(&items);
        let expected = [
            [Cell::Number(7), Cell::Number(8)],
            [Cell::Bytes(b"own"), Cell::Bytes(b"transactional")],
            [Cell::Bytes(br#"{"offset":1,"b":[]}"#), Cell::Null],
        ];
        assert_eq!(cells(&blocks[0]), expected);
    }

    #[test]
    fn a_column_with_a_default_is_omitted_where_its_field_is_absent() {
        let mut layout = layout(&[("offset", Type::signed(64), false), ("site", Type::Text, true)]);
        let (blocks, _) = layout.blocks(&[item(0, "a", b"{}"), item(1, "a", br#"{"site":"x"}"#), item(2, "a", b"{}")]);
        assert_eq!(cells(&blocks[0]), [[Cell::Number(0), Cell::Number(2)]]);
        assert_eq!(cells(&blocks[1]), [[Cell::Number(1)], [Cell::Bytes(b"x")]]);
    }
}
