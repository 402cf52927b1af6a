//! Copies the members of a valid JSON object by their paths, so that `{"a.b":1}` and `{"a":{"b":1}}` are treated alike.

use std::borrow::Cow;

use eventstream_record::Field;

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

/// Returns the position of the first of `ends` that is outside strings, objects and arrays.
fn find_outside(text: &[u8], ends: [u8; 2]) -> Option<usize> {
    let (mut depth, mut is_quoted, mut is_escaped) = (0, false, false);
    text.iter().position(|byte| {
        match byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' => is_escaped = true,
            b'"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            _ if depth == 0 && ends.contains(byte) => return true,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        false
    })
}

/// Returns the source text of an object's members. Other values have none.
pub fn members_of(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = value.strip_prefix(b"{").unwrap_or_default();
    std::iter::from_fn(move || {
        let (member, after) = rest.split_at(find_outside(rest, *b",}")?);
        rest = &after[1..];
        Some(member.trim_ascii()).filter(|member| !member.is_empty())
    })
}

/// Splits a member into its unescaped name and its value.
fn split(member: &[u8]) -> (Cow<'_, [u8]>, &[u8]) {
    let colon = find_outside(member, *b"::").expect("a member has a colon");
    let key = member[..colon].trim_ascii_end();
    let unescaped = key.contains(&b'\\').then(|| serde_json::from_slice::<String>(key).ok()).flatten();
    (
        unescaped.map_or(key[1..key.len() - 1].into(), |name| name.into_bytes().into()),
        member[colon + 1..].trim_ascii_start(),
    )
}

/// Calls `found` with the rest of the path and the value of each dotted key that reaches into the object `path`.
pub fn find_dotted(member: &[u8], path: &[u8], found: &mut impl FnMut(&[u8], &[u8])) {
    let (name, value) = split(member);
    if let Some(rest) = inside(&name, path) {
        found(rest, value);
    } else if let Some(rest) = inside(path, &name) {
        members_of(value).for_each(|member| find_dotted(member, rest, found));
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
    /// The length of the field's path. Only the removals inside it apply.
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
        if is_whole || members_of(value).next().is_none() {
            out.extend_from_slice(value);
            return out.push(b',');
        }
        out.push(b'{');
        self.members(Some(path), members_of(value), out);
        close(out, start);
    }

    /// Appends what remains of the members of the object `parent`, or of the record.
    pub fn members<'m>(&self, parent: Option<&[u8]>, members: impl Iterator<Item = &'m [u8]>, out: &mut Vec<u8>) {
        for member in members {
            let (name, value) = split(member);
            let path = parent.map(|parent| [parent, b".", &name].concat());
            self.value(path.as_deref().unwrap_or(&name), &member[..member.len() - value.len()], value, out);
        }
    }
}
