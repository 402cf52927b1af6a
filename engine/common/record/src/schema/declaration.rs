//! Declarations of built-in fields. Both the schemas and docs/reference/fields.md are derived from them.

use super::Kind;

/// The name, type and meaning of a field.
pub type Declaration = (&'static str, Kind, &'static str);

/// The first field of every decoder.
pub const SOURCE_FIELD: Declaration = ("source", Kind::Address, "The sender's IP address.");

pub const fn names_and_kinds<const N: usize>(declared: &[Declaration; N]) -> [(&'static str, Kind); N] {
    let (mut fields, mut index) = ([("", Kind::Any); N], 0);
    while index < N {
        fields[index] = (declared[index].0, declared[index].1);
        index += 1;
    }
    fields
}

pub const fn field_names<const N: usize>(declared: &[Declaration; N]) -> [&'static str; N] {
    let (mut names, mut index) = ([""; N], 0);
    while index < N {
        names[index] = declared[index].0;
        index += 1;
    }
    names
}
