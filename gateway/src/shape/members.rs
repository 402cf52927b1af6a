//! Copies the members of a valid JSON object by their paths, so that `{"a.b":1}` and `{"a":{"b":1}}` are treated alike.

use std::borrow::Cow;

use eventstream_record::Field;
use eventstream_record::json::{Member, members};

use super::record::{Record, Slot};

/// A path that a copy leaves out.
pub struct Omission {
    pub path: String,
    /// The payload's field there.
    pub slot: Slot,
    /// Whether a new field takes the path. Otherwise, the field is dropped or renamed.
    pub is_replaced: bool,
    /// Whether the target requires that field. It then replaces no dotted keys.
    pub is_required: bool,
    /// Whether it applies to the current record.
    pub applies: bool,
}

/// Returns whether a field is something other than an object. Dotted keys are then not its members.
pub fn is_leaf(field: Field<'_>) -> bool {
    !matches!(field, Field::Absent | Field::Nested([b'{', ..]))
}

/// Returns the rest of a path that is inside the object `outer`.
pub fn inside<'p>(path: &'p [u8], outer: &[u8]) -> Option<&'p [u8]> {
    (path.get(outer.len()) == Some(&b'.') && path.starts_with(outer)).then(|| &path[outer.len() + 1..])
}

/// Returns the name of a member, without its escapes.
fn name_of<'m>(member: &Member<'m>) -> Cow<'m, [u8]> {
    let unescaped =
        member.key.contains(&b'\\').then(|| serde_json::from_slice::<String>(member.quoted_key()).ok()).flatten();
    unescaped.map_or(member.key.into(), |name| name.into_bytes().into())
}

/// Calls `found` with the rest of the path and the value of each dotted key that reaches into the object `path`.
pub fn find_dotted(member: Member<'_>, path: &[u8], found: &mut impl FnMut(&[u8], &[u8])) {
    let (name, value) = (name_of(&member), member.value);
    if let Some(rest) = inside(&name, path) {
        found(rest, value);
    } else if let Some(rest) = inside(path, &name) {
        members(value).for_each(|member| find_dotted(member, rest, found));
    }
}

/// Closes the object whose members have been appended, or removes everything from `start` on if it has none.
pub fn close(out: &mut Vec<u8>, start: usize) {
    if out.pop() == Some(b',') { out.extend_from_slice(b"},") } else { out.truncate(start) }
}

/// Copies one field of a record, or all of them.
#[derive(Clone, Copy)]
pub struct Copier<'a, 'r> {
    pub record: &'a Record<'r>,
    pub omissions: &'a [Omission],
    /// The length of the field's path. An omission applies only if its path is longer, and so lies within the field.
    pub root_bytes: usize,
    /// Whether the field gets another name, so that no new field replaces a part of it.
    pub is_moved: bool,
    /// Whether the objects around a new field are written together with that field.
    pub is_nested: bool,
}

impl Copier<'_, '_> {
    /// Appends a member with a comma, unless nothing remains of it. `key` is its text before the value.
    pub fn value(&self, path: &[u8], key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        let mut is_whole = true;
        for omission in self.omissions.iter().filter(|omission| omission.applies) {
            let omitted = omission.path.as_bytes();
            if if omission.is_replaced { self.is_moved } else { omitted.len() <= self.root_bytes } {
                continue;
            }
            let is_around = inside(omitted, path).is_some();
            let has_members = || !omission.is_required && !is_leaf(self.record.get(&omission.slot));
            let is_within = path == omitted || inside(path, omitted).is_some() && has_members();
            if is_within || is_around && omission.is_replaced && self.is_nested {
                return;
            }
            is_whole &= !is_around;
        }
        let start = out.len();
        out.extend_from_slice(key);
        if is_whole || members(value).next().is_none() {
            out.extend_from_slice(value);
            return out.push(b',');
        }
        out.push(b'{');
        self.members(Some(path), members(value), out);
        close(out, start);
    }

    /// Appends what remains of the members of the object `parent`, or of the record.
    pub fn members<'m>(&self, parent: Option<&[u8]>, members: impl Iterator<Item = Member<'m>>, out: &mut Vec<u8>) {
        for member in members {
            let (name, value) = (name_of(&member), member.value);
            let path = parent.map(|parent| [parent, b".", &name].concat());
            self.value(path.as_deref().unwrap_or(&name), &member.text[..member.text.len() - value.len()], value, out);
        }
    }
}
