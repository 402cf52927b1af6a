//! Builds a JSON object from kept, renamed and added fields.
//!
//! The new fields form a tree. The payload's other members are copied, except for those that are removed, or replaced by
//! a new field that has a value in this record.
//!
//! **Invariant**: the result is a valid object on one line, and a new field's name appears in it only once.

use eventstream_record::{Field, Fields};

use super::members::{Copier, Omission, close, find_dotted, inside, members_of};
use super::record::{Catalog, MESSAGE, RAW, Record, Slot};
use super::value::{Appended, Expansion, replace_text, write_field};
use crate::config::{Added, Format, Shape};
use crate::targets::text::text;
use crate::template::{Source, Template};

enum Content {
    Constant(String),
    Template(Expansion),
    /// The payload's field with this path.
    Original(String, Slot),
}

impl Content {
    fn payload_slots(&self) -> impl Iterator<Item = &Slot> {
        let original = if let Self::Original(_, slot) = self { Some(slot) } else { None };
        let template = if let Self::Template(template) = self { Some(template) } else { None };
        let slots = original.into_iter().chain(template.into_iter().flat_map(Expansion::slots));
        slots.filter(|slot| matches!(slot.source, Source::Field(_) | Source::Syslog(_) | Source::Payload))
    }
}

/// A renamed, added or kept field.
struct Output {
    /// Its name within its object.
    name: String,
    key: Vec<u8>,
    content: Content,
    /// The rest of the paths of the other outputs inside it.
    taken: Vec<Vec<u8>>,
    /// Its members in the current record, each followed by a comma.
    members: Vec<u8>,
}

enum Node {
    Output(usize),
    /// An object around outputs. It also gets the other members of the `original`.
    Object {
        path: String,
        key: Vec<u8>,
        children: Vec<Node>,
        original: Option<Slot>,
    },
}

pub struct Object {
    /// The new fields, followed by the kept ones.
    outputs: Vec<Output>,
    /// The paths of the new fields, followed by the removed ones.
    omissions: Vec<Omission>,
    /// The payload's field for each omission.
    omitted: Vec<Slot>,
    tree: Vec<Node>,
    /// The key and the field of each member, if the shape only picks and renames top-level fields.
    picked: Option<Vec<(Vec<u8>, usize)>>,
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
        let original = |path: &str, catalog: &mut Catalog| {
            let slot = if path == RAW { catalog.raw_slot() } else { catalog.slot(Source::of_field(path)) };
            Content::Original(path.to_owned(), slot)
        };
        let mut fields = Vec::from_iter(shape.rename.iter().map(|(from, to)| (&**to, original(from, catalog))));
        fields.extend(shape.add.iter().map(|(name, value)| match value {
            Added::Constant(json) => (&**name, Content::Constant(json.clone())),
            Added::Template(template) => (&**name, Content::Template(Expansion::new(template, catalog))),
        }));
        let new_count = fields.len();
        for (index, path) in kept.iter().enumerate() {
            let is_in_kept =
                shape.nested && kept.iter().any(|outer| inside(path.as_bytes(), outer.as_bytes()).is_some());
            fields.extend((!is_in_kept && !kept[..index].contains(path)).then(|| (*path, original(path, catalog))));
        }
        let (paths, mut tree) = (Vec::from_iter(fields.iter().map(|field| field.0)), Vec::new());
        let name_of = |path: &str| path.rsplit('.').next().filter(|_| shape.nested).unwrap_or(path).to_owned();
        let mut slot = |path: &str| catalog.slot(Source::Field(path.to_owned()));
        for index in (new_count..paths.len()).chain(0..new_count) {
            let (mut level, mut inherits) = (&mut tree, shape.keep.is_none());
            for (end, _) in paths[index].match_indices('.').filter(|_| shape.nested) {
                let outer = &paths[index][..end];
                inherits = (inherits || kept.contains(&outer)) && !removed.contains(&outer);
                let known = level.iter().position(|node| matches!(node, Node::Object { path, .. } if path == outer));
                let position = known.unwrap_or_else(|| {
                    let (key, original) = (key(&name_of(outer)), inherits.then(|| slot(outer)));
                    level.push(Node::Object { path: outer.to_owned(), key, children: Vec::new(), original });
                    level.len() - 1
                });
                let Node::Object { children, .. } = &mut level[position] else { unreachable!("the node is an object") };
                level = children;
            }
            level.push(Node::Output(index));
        }
        let output = |(path, content): (&str, _)| {
            let inner =
                paths.iter().filter(|_| !shape.nested).filter_map(|other| inside(other.as_bytes(), path.as_bytes()));
            let name = name_of(path);
            Output { key: key(&name), name, content, taken: inner.map(Vec::from).collect(), members: Vec::new() }
        };
        let omitted = || shape.new_names().chain(removed.iter().copied());
        let omission = |(index, path): (usize, &str)| Omission {
            path: path.to_owned(),
            is_replaced: index < new_count,
            ..Omission::default()
        };
        let outputs = Vec::from_iter(fields.into_iter().map(output));
        let pick = |node: &Node| {
            let Node::Output(index) = node else { return None };
            let Output { key, content: Content::Original(path, slot), .. } = &outputs[*index] else { return None };
            Some((key.clone(), slot.field_index().filter(|_| !path.contains('.'))?))
        };
        let only_picks = shape.keep.is_some() && shape.new_names().all(|name| !kept.contains(&name));
        Self {
            picked: tree.iter().map(pick).collect::<Option<_>>().filter(|_| only_picks),
            outputs,
            omissions: omitted().enumerate().map(omission).collect(),
            omitted: omitted().map(&mut slot).collect(),
            tree,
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
        if self.copy_picked(record, out).is_none() {
            out.truncate(start);
            self.build(record, out);
        }
        (out[start..] == *b"{}" || self.finds_no_source(record)) && record.has_content()
    }

    /// Returns whether the shape takes only certain values from a payload, and this record has none of them.
    fn finds_no_source(&self, record: &Record<'_>) -> bool {
        let mut sources = self.outputs.iter().flat_map(|output| output.content.payload_slots()).peekable();
        self.plain_text.is_none()
            && sources.peek().is_some()
            && sources.all(|slot| record.get(slot) == Field::Absent)
            && !record.fields.is_some_and(Fields::has_dotted_keys)
    }

    /// Copies the source text of the picked fields. Returns `None` unless that gives the same as building them.
    fn copy_picked(&self, record: &Record<'_>, out: &mut Vec<u8>) -> Option<()> {
        let fields = record.fields.filter(|fields| !fields.has_dotted_keys())?;
        out.push(b'{');
        for (key, field) in self.picked.as_ref()? {
            if let value @ [_, ..] = fields.plain_source(*field)? {
                out.extend_from_slice(key);
                out.extend_from_slice(value);
                out.push(b',');
            }
        }
        out.pop_if(|last| *last == b',');
        out.push(b'}');
        Some(())
    }

    fn build(&mut self, record: &Record<'_>, out: &mut Vec<u8>) {
        let (outputs, omissions, value, is_nested) =
            (&mut self.outputs, &mut self.omissions, &mut self.value, self.is_nested);
        for (omission, slot) in omissions.iter_mut().zip(&self.omitted) {
            omission.applies = !omission.is_replaced;
            omission.is_leaf = omission.is_required || is_leaf(record.get(slot));
        }
        for (index, output) in outputs.iter_mut().enumerate() {
            let is_new = omissions.get(index).is_some_and(|omission| omission.is_replaced);
            output.evaluate(record, Copier { omissions, root_bytes: 0, is_moved: is_new, is_nested }, value);
            if is_new {
                omissions[index].applies = !output.members.is_empty();
            }
        }
        let (start, copier) = (out.len(), Copier { omissions, root_bytes: 0, is_moved: false, is_nested });
        out.push(b'{');
        write_nodes(&self.tree, outputs, &copier, record, out);
        match (&self.plain_text, record.members()) {
            (Some(_), Some(members)) => copier.members(None, members, out),
            (Some(slot), None) if set_json(value, |value| write_field(record.get(slot), value)) => {
                copier.value(MESSAGE.as_bytes(), br#""message":"#, value, out);
            }
            _ => {}
        }
        out.pop_if(|last| *last == b',');
        out.push(b'}');
        // In valid JSON, control characters can only be white space between tokens.
        out[start..].iter_mut().for_each(|byte| *byte = (*byte).max(b' '));
    }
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

impl Output {
    /// Computes its members.
    fn evaluate(&mut self, record: &Record<'_>, copier: Copier<'_>, value: &mut Vec<u8>) {
        let out = &mut self.members;
        out.clear();
        let is_present = set_json(value, |value| match &mut self.content {
            Content::Constant(json) => write_field(Field::Number(json.as_bytes()), value),
            Content::Template(template) => template.write_typed(record, value),
            Content::Original(_, slot) => write_field(record.get(slot), value),
        });
        let Content::Original(path, slot) = &self.content else {
            return [&self.key[..], value, b","]
                .iter()
                .filter(|_| is_present)
                .for_each(|part| out.extend_from_slice(part));
        };
        let (path, members) = (path.as_bytes(), || record.members().into_iter().flatten());
        let copier = Copier { root_bytes: path.len(), ..copier };
        if is_present {
            copier.value(path, &self.key, value, out);
        }
        if !is_leaf(record.get(slot)) && (path.contains(&b'.') || record.fields.is_some_and(Fields::has_dotted_keys)) {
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
            members().for_each(|member| find_dotted(member, path, &mut copy));
        }
    }
}

fn is_leaf(field: Field<'_>) -> bool {
    !matches!(field, Field::Absent | Field::Nested([b'{', ..]))
}

/// Returns `"name":`.
fn key(name: &str) -> Vec<u8> {
    format!("{}:", serde_json::Value::from(name)).into_bytes()
}

/// Appends the nodes that have a value, each followed by a comma.
fn write_nodes(nodes: &[Node], outputs: &[Output], copier: &Copier<'_>, record: &Record<'_>, out: &mut Vec<u8>) {
    for node in nodes {
        match node {
            Node::Output(index) => out.extend_from_slice(&outputs[*index].members),
            Node::Object { path, key, children, original } => {
                let start = out.len();
                out.extend(key.iter().chain(b"{"));
                write_nodes(children, outputs, copier, record, out);
                // Without a new member, the original is copied like any other field.
                if let (Some(b','), Some(Field::Nested(json))) =
                    (out.last(), original.as_ref().map(|slot| record.get(slot)))
                {
                    Copier { root_bytes: path.len(), ..*copier }.members(Some(path.as_bytes()), members_of(json), out);
                }
                close(out, start);
            }
        }
    }
}

/// Sets `value` to the JSON of what `write` appends. Returns whether there is any.
fn set_json(value: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> Appended) -> bool {
    value.clear();
    let appended = write(value);
    if appended == Appended::Text {
        quote(value, 0);
    }
    appended != Appended::Nothing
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::item;

    #[test]
    fn copying_picked_fields_gives_the_same_as_building_them() {
        let rename = vec![("b".to_owned(), "x".to_owned()), ("c".to_owned(), "b".to_owned())];
        let shape = Shape { keep: Some(vec!["a".to_owned()]), rename, ..Shape::default() };
        let mut catalog = Catalog::new(jiff::tz::TimeZone::UTC);
        let mut object = Object::new(&shape, &mut catalog);
        let mut reader = catalog.into_reader();
        assert!(object.picked.is_some());
        let values = ["-1.50", " true", "null", r#""""#, r#""ü/""#, r#""\/\u00fc""#, "[1,\n2]", r#"{"k":1}"#];
        let members = ["a", "b", "c", "x", "a.k"].map(|key| values.map(|value| format!(r#""{key}":{value}"#))).concat();
        for payload in members.iter().flat_map(|a| members.iter().map(move |b| format!("{{{a},{b}}}"))) {
            let record = reader.read(item(0, "a", payload.as_bytes()).event);
            let [mut copied, mut built] = [Vec::new(), Vec::new()];
            object.write(&record, &mut copied);
            object.build(&record, &mut built);
            assert_eq!(copied, built, "{payload}");
        }
    }
}
