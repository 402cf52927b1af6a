//! Builds a JSON object from kept, renamed and added fields.
//!
//! A shape is compiled into a list of steps: constant text, and members with copied or expanded values. The payload's
//! other members follow, except for those that are removed, or replaced by a new field that has a value in this record.
//!
//! **Invariant**: the result is a valid object on one line, and a new field's name appears in it only once.

use eventstream_record::{Field, Fields};

use super::members::{Copier, Omission, close, find_dotted, inside, is_leaf};
use super::record::{Catalog, MESSAGE, RAW, Record, Slot};
use super::value::{Appended, Expansion, replace_text, write_field};
use crate::config::{Added, Format, Shape};
use crate::targets::text::text;
use crate::template::{Source, Template};

enum Content {
    Template(Expansion),
    /// The payload's field with this path.
    Original(String, Slot),
}

impl Content {
    fn slots(&self) -> impl Iterator<Item = &Slot> {
        let original = if let Self::Original(_, slot) = self { Some(slot) } else { None };
        let template = if let Self::Template(template) = self { Some(template) } else { None };
        original.into_iter().chain(template.into_iter().flat_map(Expansion::slots))
    }
}

/// A renamed, added or kept field.
struct Member {
    /// Its name within its object.
    name: String,
    key: Vec<u8>,
    content: Content,
    /// The index of the omission that applies if a new field has a value.
    omission: Option<usize>,
    /// The index of the payload's field, if no omission can affect its source text.
    source: Option<usize>,
    /// The rest of the paths of the other fields inside it.
    taken: Vec<Vec<u8>>,
}

/// Each step leaves the output after a comma or an opening brace.
enum Step {
    Text(Vec<u8>),
    Member(Member),
    /// Closes an object, or removes it with its key of this length if it is empty. It also gets the other members of the
    /// payload's object with this path.
    Close(usize, Option<(String, Slot)>),
}

pub struct Object {
    steps: Vec<Step>,
    /// The paths of the new fields, followed by the removed ones.
    omissions: Vec<Omission>,
    /// Whether a new field can replace a part of a kept one, which precedes it.
    replaces_kept: bool,
    /// The text of a payload that is not a JSON object. It is `None` if the shape keeps only some fields.
    plain_text: Option<Slot>,
    is_nested: bool,
    value: Vec<u8>,
}

impl Object {
    pub fn new(shape: &Shape, catalog: &mut Catalog) -> Self {
        let removed: Vec<&str> =
            shape.drop.iter().chain(shape.rename.iter().map(|(from, _)| from)).map(|name| &**name).collect();
        let kept: Vec<&str> =
            shape.keep.iter().flatten().map(|name| &**name).filter(|name| !removed.contains(name)).collect();
        let mut paths = Vec::from_iter(shape.new_names());
        let new_count = paths.len();
        for (index, path) in kept.iter().enumerate() {
            let is_in_kept = shape.nested && kept.iter().any(|outer| is_inside(path, outer));
            paths.extend((!is_in_kept && !kept[..index].contains(path)).then_some(path));
        }
        let name_of = |path: &str| path.rsplit('.').next().filter(|_| shape.nested).unwrap_or(path).to_owned();
        let is_replaced =
            |kept: &str| shape.new_names().any(|new| new == kept || is_inside(new, kept) || is_inside(kept, new));
        let step = |index: usize, catalog: &mut Catalog| {
            let path = paths[index];
            let name = name_of(path);
            let from = shape.rename.get(index).map_or(path, |(from, _)| from);
            let content = match index.checked_sub(shape.rename.len()).and_then(|index| shape.add.get(index)) {
                Some((_, Added::Constant(json))) => return Step::Text([&key(&name), json.as_bytes(), b","].concat()),
                Some((_, Added::Template(template))) => Content::Template(Expansion::new(template, catalog)),
                None if from == RAW => Content::Original(from.to_owned(), catalog.raw_slot()),
                None => Content::Original(from.to_owned(), catalog.slot(Source::of_field(from))),
            };
            let source = if let Content::Original(_, slot) = &content { slot.field_index() } else { None };
            let inner = paths.iter().filter_map(|other| inside(other.as_bytes(), path.as_bytes()));
            Step::Member(Member {
                key: key(&name),
                name,
                content,
                omission: (index < new_count).then_some(index),
                source: source.filter(|_| index < new_count || !is_replaced(path)),
                taken: inner.filter(|_| !shape.nested).map(Vec::from).collect(),
            })
        };
        // Each object's members follow each other, in the order in which they were first named.
        let order = Vec::from_iter((new_count..paths.len()).chain(0..new_count));
        let parents = |index: usize| {
            let path = paths[index];
            Vec::from_iter(path.match_indices('.').filter(|_| shape.nested).map(|(end, _)| &path[..end]))
        };
        let mut sorted = order.clone();
        sorted.sort_by_cached_key(|index| {
            let first_in = |outer| order.iter().position(|other| is_inside(paths[*other], outer));
            Vec::from_iter(parents(*index).into_iter().map(first_in).chain([order.iter().position(|it| it == index)]))
        });
        let mut steps = vec![Step::Text(b"{".into())];
        let mut open: Vec<(&str, bool)> = Vec::new();
        for index in sorted.into_iter().map(Some).chain([None]) {
            let parents = index.map(parents).unwrap_or_default();
            while let Some((outer, inherits)) = open.pop_if(|(outer, _)| !parents.contains(outer)) {
                let original = inherits.then(|| (outer.to_owned(), catalog.slot(Source::Field(outer.to_owned()))));
                push(&mut steps, Step::Close(key(&name_of(outer)).len(), original));
            }
            for outer in &parents[open.len()..] {
                let inherits = open.last().map_or(shape.keep.is_none(), |(_, inherits)| *inherits);
                open.push((outer, (inherits || kept.contains(outer)) && !removed.contains(outer)));
                push(&mut steps, Step::Text([key(&name_of(outer)), b"{".into()].concat()));
            }
            index.into_iter().for_each(|index| push(&mut steps, step(index, catalog)));
        }
        let mut slot = |path: &str| catalog.slot(Source::Field(path.to_owned()));
        let omission = |(index, path): (usize, &str)| Omission {
            path: path.to_owned(),
            slot: slot(path),
            is_replaced: index < new_count,
            is_required: false,
            applies: true,
        };
        Self {
            steps,
            omissions: shape.new_names().chain(removed.iter().copied()).enumerate().map(omission).collect(),
            replaces_kept: paths[new_count..].iter().any(|path| is_replaced(path)),
            plain_text: shape.keep.is_none().then(|| slot(MESSAGE)),
            is_nested: shape.nested,
            value: Vec::new(),
        }
    }

    /// Builds HTTP documents without an envelope, which get the fields that their server requires.
    pub fn document(shape: &Shape, format: Format, catalog: &mut Catalog) -> Self {
        let time = |own: &str| format!("{{{}:rfc3339}}", shape.time.as_ref().map_or(own, |time| &time.text));
        let required = match format {
            Format::Elasticsearch => vec![("@timestamp", time("@timestamp"))],
            Format::Victorialogs => {
                let own = displaces_time(shape).then(|| ("device_time", "{device_time|time}".to_owned()));
                own.into_iter().chain([("time", time("received")), ("_msg", message_template(shape))]).collect()
            }
            Format::Lines | Format::Array | Format::Loki => Vec::new(),
        };
        let (names, mut shape) = (Vec::from_iter(required.iter().map(|field| field.0)), shape.clone());
        for (name, template) in required {
            if shape.drop.iter().any(|dropped| dropped == name) {
                continue;
            }
            // A record that lacks a renamed field still needs the required one.
            let renamed = shape.rename.iter().position(|(_, to)| to == name).map(|index| shape.rename.remove(index).0);
            let template =
                renamed.as_ref().map_or(template.clone(), |from| format!("{{payload.{from}|{}", &template[1..]));
            shape.drop.extend(renamed);
            if !shape.new_names().any(|other| shape.overlap(name, other)) {
                shape
                    .add
                    .extend(Template::try_from(template).map(|template| (name.to_owned(), Added::Template(template))));
            }
        }
        let mut object = Self::new(&shape, catalog);
        object.omissions.iter_mut().for_each(|it| it.is_required = it.is_replaced && names.contains(&&*it.path));
        object
    }

    /// Appends the object. Returns whether it has lost all of the payload's content.
    pub fn write(&mut self, record: &Record<'_>, out: &mut Vec<u8>) -> bool {
        let start = out.len();
        if self.replaces_kept {
            // The first pass finds out which new fields have values.
            self.write_steps(record, out);
            out.truncate(start);
        }
        let has_copied = self.write_steps(record, out);
        let Self { omissions, value, is_nested, .. } = self;
        let copier = Copier { record, omissions, root_bytes: 0, is_moved: false, is_nested: *is_nested };
        match (&self.plain_text, record.members()) {
            (Some(_), Some(members)) => copier.members(None, members, out),
            (Some(slot), None) if set_json(value, record.get(slot)) => {
                copier.value(MESSAGE.as_bytes(), br#""message":"#, value, out);
            }
            _ => {}
        }
        out.pop_if(|last| *last == b',');
        out.push(b'}');
        // In valid JSON, control characters can only be white space between tokens.
        out[start..].iter_mut().for_each(|byte| *byte = (*byte).max(b' '));
        let members = self.steps.iter().filter_map(|step| if let Step::Member(it) = step { Some(it) } else { None });
        let sources = members.flat_map(|member| member.content.slots());
        !has_copied
            && if out[start..] == *b"{}" {
                record.has_content()
            } else {
                self.plain_text.is_none() && record.is_missed_by(sources)
            }
    }

    /// Returns whether a step has copied a field.
    fn write_steps(&mut self, record: &Record<'_>, out: &mut Vec<u8>) -> bool {
        let Self { steps, omissions, value, is_nested, .. } = self;
        let mut has_copied = false;
        for step in steps {
            let start = out.len();
            let copier = Copier { record, omissions, root_bytes: 0, is_moved: false, is_nested: *is_nested };
            match step {
                Step::Text(text) => out.extend_from_slice(text),
                Step::Member(member) => {
                    match member.source.zip(record.fields).and_then(|(index, fields)| fields.plain_source(index)) {
                        Some(source @ [_, ..]) => {
                            out.extend_from_slice(&member.key);
                            out.extend_from_slice(source);
                            out.push(b',');
                        }
                        _ => member.write(copier, value, out),
                    }
                    has_copied |= out.len() > start && matches!(member.content, Content::Original(..));
                    member.omission.iter().for_each(|index| omissions[*index].applies = out.len() > start);
                }
                Step::Close(key_bytes, original) => {
                    // Without a new member, the original is copied like any other field.
                    if let (Some(b','), Some((path, slot))) = (out.last(), original)
                        && let Field::Nested(json) = record.get(slot)
                    {
                        Copier { root_bytes: path.len(), ..copier }.members(
                            Some(path.as_bytes()),
                            eventstream_record::json::members(json),
                            out,
                        );
                    }
                    close(out, start - *key_bytes - 1);
                }
            }
        }
        has_copied
    }
}

/// Appends a step, and joins it with constant text before it.
fn push(steps: &mut Vec<Step>, step: Step) {
    match (steps.last_mut(), step) {
        (Some(Step::Text(text)), Step::Text(more)) => text.extend(more),
        (Some(Step::Text(text)), Step::Close(_, None)) => close(text, 0),
        (_, step) => steps.push(step),
    }
}

fn is_inside(path: &str, outer: &str) -> bool {
    inside(path.as_bytes(), outer.as_bytes()).is_some()
}

/// Returns whether a document would have the record's `time`, if VictoriaLogs did not need that name for another time.
fn displaces_time(shape: &Shape) -> bool {
    let chosen = shape.time.iter().flat_map(|time| time.names.first());
    let used = shape.drop.iter().chain(shape.rename.iter().map(|(from, _)| from)).chain(chosen);
    used.map(String::as_str).chain(shape.new_names()).all(|name| name != "time")
        && shape.keep.as_ref().is_none_or(|kept| kept.iter().any(|name| name == "time"))
}

/// Returns the template of the message that VictoriaLogs requires. It must not bring back what the shape leaves out.
fn message_template(shape: &Shape) -> String {
    let is_dropped = |name: &str| shape.drop.iter().any(|dropped| dropped.split('.').next() == Some(name));
    let mut names = Vec::from_iter(["_msg", MESSAGE, "msg"].into_iter().filter(|name| !is_dropped(name)));
    names.push(if shape.keep.is_none() && shape.drop.is_empty() { "payload" } else { "topic" });
    format!("{{{}}}", names.join("|"))
}

impl Member {
    /// Appends the field with a comma if it has a value, followed by the dotted keys that belong to it.
    fn write(&mut self, copier: Copier<'_, '_>, value: &mut Vec<u8>, out: &mut Vec<u8>) {
        let record = copier.record;
        let (path, field) = match &mut self.content {
            Content::Original(path, slot) => (path.as_bytes(), record.get(slot)),
            Content::Template(template) => {
                let start = out.len();
                out.extend_from_slice(&self.key);
                if !append_json(out, |out| template.write_typed(record, out)) {
                    return out.truncate(start);
                }
                return out.push(b',');
            }
        };
        let copier = Copier { root_bytes: path.len(), is_moved: self.omission.is_some(), ..copier };
        if set_json(value, field) {
            copier.value(path, &self.key, value, out);
        }
        if !is_leaf(field) && (path.contains(&b'.') || record.fields.is_some_and(Fields::has_dotted_keys)) {
            let mut copy = |rest: &[u8], value: &[u8]| {
                if self.taken.iter().all(|taken| taken != rest) {
                    copier.value(
                        &[path, b".", rest].concat(),
                        &key(&format!("{}.{}", self.name, text(rest))),
                        value,
                        out,
                    );
                }
            };
            record.members().into_iter().flatten().for_each(|member| find_dotted(member, path, &mut copy));
        }
    }
}

/// Returns `"name":`.
fn key(name: &str) -> Vec<u8> {
    format!("{}:", serde_json::Value::from(name)).into_bytes()
}

/// Sets `value` to a field's JSON. Returns whether there is any.
fn set_json(value: &mut Vec<u8>, field: Field<'_>) -> bool {
    value.clear();
    field != Field::Absent && append_json(value, |value| write_field(field, value))
}

/// Appends the JSON of what `write` appends. Returns whether there is any.
fn append_json(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> Appended) -> bool {
    out.push(b'"');
    let start = out.len();
    let appended = write(out);
    // There is no early exit, so that the compiler can vectorize the loop.
    let is_plain = |all, byte: &u8| all & (b' '..0x80).contains(byte) & (*byte != b'"') & (*byte != b'\\');
    if appended == Appended::Text && out[start..].iter().fold(true, is_plain) {
        out.push(b'"');
        return true;
    } else if appended == Appended::Text {
        let original = str::from_utf8(&out[start..]).ok().map(serde_json::Value::from);
        replace_text(out, start, |text| original.unwrap_or_else(|| text.into()).to_string());
    }
    out.remove(start - 1);
    appended != Appended::Nothing
}
