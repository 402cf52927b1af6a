//! Builds a JSON object from kept, renamed and added fields.
//!
//! The new fields form a tree, which also has an entry for each removed field. The payload's other members are copied
//! as they are.
//!
//! **Invariant**: the result is a valid object on one line, and a new field's name appears in it only once.

use std::collections::{BTreeMap, BTreeSet};

use eventstream_record::Field;
use serde_json::value::RawValue;

use super::record::{Catalog, MESSAGE, Record, Slot};
use super::value::{Appended, Expansion, replace_text, write_field};
use crate::config::{Added, Format, Shape};
use crate::template::{Source, Template};

enum Content {
    Removed,
    Constant(String),
    Value(Expansion),
    /// The new members, and the payload's object whose other members are kept.
    Object(Vec<Member>, Option<Slot>),
}

struct Member {
    name: String,
    /// `"name":`
    key: String,
    content: Content,
}

impl Member {
    fn new(name: &str, content: Content) -> Self {
        Self { name: name.to_owned(), key: format!("{}:", serde_json::Value::from(name)), content }
    }
}

pub struct Object {
    members: Vec<Member>,
    keeps_others: bool,
    /// The member for a payload that is not a JSON object, unless it is removed or replaced.
    plain_text: Vec<Member>,
}

impl Object {
    pub fn new(shape: &Shape, catalog: &mut Catalog) -> Self {
        let removed: Vec<&str> =
            shape.drop.iter().chain(shape.rename.iter().map(|(from, _)| from)).map(|name| &**name).collect();
        let mut fields: Vec<(&str, Content)> = Vec::new();
        let kept: Vec<&str> =
            shape.keep.iter().flatten().map(|name| &**name).filter(|name| !removed.contains(name)).collect();
        let is_in_kept = |name: &str| kept.iter().any(|outer| inside(name, outer).is_some());
        for name in kept.iter().copied().filter(|name| !(shape.nested && is_in_kept(name))) {
            // An object that gets new members is assembled below.
            if !shape.new_names().any(|other| shape.overlap(name, other)) {
                fields.push((name, original_without(name, &removed, catalog)));
            }
        }
        for (from, to) in &shape.rename {
            fields.push((to, original_without(from, &removed, catalog)));
        }
        fields.extend(shape.add.iter().map(|(name, value)| match value {
            Added::Constant(json) => (&**name, Content::Constant(json.clone())),
            Added::Template(template) => (&**name, Content::Value(Expansion::new(template, catalog))),
        }));
        let keeps_others = shape.keep.is_none();
        let inherited = removed.iter().filter(|name| keeps_others || (shape.nested && is_in_kept(name)));
        fields.extend(inherited.map(|name| (*name, Content::Removed)));
        let mut members = Vec::new();
        for (path, content) in fields {
            let is_nested = shape.nested || matches!(content, Content::Removed);
            let (mut level, mut start, mut inherits) = (Some(&mut members), 0, keeps_others);
            for (end, _) in path.match_indices('.').filter(|_| is_nested) {
                inherits = (inherits || kept.contains(&&path[..end])) && !removed.contains(&&path[..end]);
                catalog.hide(&path[..end]);
                let original = inherits.then(|| catalog.slot(Source::Field(path[..end].to_owned())));
                level = level.and_then(|level| {
                    match insert(level, &path[start..end], Content::Object(Vec::new(), original)) {
                        Content::Object(members, _) => Some(members),
                        _ => None,
                    }
                });
                start = end + 1;
            }
            catalog.hide(path);
            if let Some(level) = level {
                insert(level, &path[start..], content);
            }
        }
        let has_message = keeps_others && members.iter().all(|member| member.name != MESSAGE);
        let plain_text =
            has_message.then(|| Member::new(MESSAGE, Content::Value(Expansion::of_field(MESSAGE, catalog))));
        Self { members, keeps_others, plain_text: plain_text.into_iter().collect() }
    }

    /// Builds HTTP documents without an envelope, which get the fields that their server requires.
    pub fn document(shape: &Shape, format: Format, catalog: &mut Catalog) -> Self {
        let time = |own: &str| format!("{{{}:rfc3339}}", shape.time.as_ref().map_or(own, |time| &time.text));
        let required = match format {
            Format::Elasticsearch => vec![("@timestamp", time("@timestamp"))],
            Format::Victorialogs => vec![("time", time("time")), ("_msg", message_template(shape))],
            Format::Lines | Format::Loki => Vec::new(),
        };
        let mut shape = shape.clone();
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
        Self::new(&shape, catalog)
    }

    pub fn write(&mut self, record: &Record<'_>, out: &mut Vec<u8>) {
        let start = out.len();
        out.push(b'{');
        write_members(&mut self.members, record, out);
        match record.other_members() {
            Some(members) if self.keeps_others => members.for_each(|member| {
                out.extend_from_slice(member);
                out.push(b',');
            }),
            Some(_) => {}
            None => write_members(&mut self.plain_text, record, out),
        }
        out.pop_if(|last| *last == b',');
        out.push(b'}');
        // In valid JSON, control characters can only be white space between tokens.
        out[start..].iter_mut().for_each(|byte| *byte = (*byte).max(b' '));
    }
}

/// Returns the template of the message that VictoriaLogs requires. It must not bring back what the shape leaves out.
fn message_template(shape: &Shape) -> String {
    let is_dropped = |name: &str| shape.drop.iter().any(|dropped| dropped.split('.').next() == Some(name));
    let mut names = Vec::from_iter(["_msg", MESSAGE, "msg"].into_iter().filter(|name| !is_dropped(name)));
    names.push(if shape.keep.is_none() && shape.drop.is_empty() { "payload" } else { "topic" });
    format!("{{{}}}", names.join("|"))
}

/// Returns the rest of a dotted name that is inside the object `outer`.
fn inside<'n>(name: &'n str, outer: &str) -> Option<&'n str> {
    name.strip_prefix(outer)?.strip_prefix('.')
}

/// Returns the payload's field, without those of its members that are removed.
fn original_without(name: &str, removed: &[&str], catalog: &mut Catalog) -> Content {
    let names = BTreeSet::from_iter(removed.iter().filter_map(|path| inside(path, name)?.split('.').next()));
    if names.is_empty() {
        return Content::Value(Expansion::of_field(name, catalog));
    }
    let member = |member: &str| {
        let path = format!("{name}.{member}");
        let is_removed = removed.contains(&&*path);
        Member::new(member, if is_removed { Content::Removed } else { original_without(&path, removed, catalog) })
    };
    let members = names.into_iter().map(member).collect();
    Content::Object(members, Some(catalog.slot(Source::Field(name.to_owned()))))
}

/// Adds a member unless there is one of that name, and returns the member's content.
fn insert<'m>(members: &'m mut Vec<Member>, name: &str, content: Content) -> &'m mut Content {
    let index = members.iter().position(|member| member.name == name).unwrap_or_else(|| {
        members.push(Member::new(name, content));
        members.len() - 1
    });
    &mut members[index].content
}

/// Appends the members that have a value, each followed by a comma.
fn write_members(members: &mut [Member], record: &Record<'_>, out: &mut Vec<u8>) {
    for Member { key, content, .. } in members {
        let member_start = out.len();
        out.extend_from_slice(key.as_bytes());
        let start = out.len();
        let appended = match content {
            Content::Removed => Appended::Nothing,
            Content::Constant(json) => write_field(Field::Number(json.as_bytes()), out),
            Content::Value(value) => value.write_typed(record, out),
            Content::Object(members, original) => {
                write_nested(members, original.as_ref().map_or(Field::Absent, |slot| record.get(slot)), record, out)
            }
        };
        match appended {
            Appended::Nothing => {
                out.truncate(member_start);
                continue;
            }
            Appended::Text => quote(out, start),
            Appended::Json => {}
        }
        out.push(b',');
    }
}

fn write_nested(members: &mut [Member], original: Field<'_>, record: &Record<'_>, out: &mut Vec<u8>) -> Appended {
    out.push(b'{');
    write_members(members, record, out);
    let object = if let Field::Nested(json @ [b'{', ..]) = original { Some(json) } else { None };
    let others = object.and_then(|json| serde_json::from_slice::<BTreeMap<String, &RawValue>>(json).ok());
    for (name, value) in others.into_iter().flatten() {
        if members.iter().all(|member| member.name != name) {
            out.extend_from_slice(format!("{}:{value},", serde_json::Value::from(name)).as_bytes());
        }
    }
    match out.pop() {
        Some(b',') => write_field(Field::Nested(b"}"), out),
        _ if object.is_some() => Appended::Nothing,
        _ => write_field(original, out),
    }
}

/// Turns the bytes from `start` on into a JSON string.
fn quote(out: &mut Vec<u8>, start: usize) {
    // There is no early exit, so that the compiler can vectorize the loop.
    let is_plain = |all, byte: &u8| all & (b' '..0x80).contains(byte) & (*byte != b'"') & (*byte != b'\\');
    if out[start..].iter().fold(true, is_plain) {
        out.insert(start, b'"');
        return out.push(b'"');
    }
    let original = str::from_utf8(&out[start..]).ok().map(serde_json::Value::from);
    replace_text(out, start, |text| original.unwrap_or_else(|| text.into()).to_string());
}
