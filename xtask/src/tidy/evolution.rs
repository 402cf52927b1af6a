//! Requires `#[non_exhaustive]` on the public types of the supported crates, so that a later release can add variants and
//! fields.

use super::code;

const SUPPORTED: [&str; 3] = ["engine/src/", "clients/rust/src/", "clients/broadcast/src/"];
/// The Rust client's types that programs build or match in full.
const EXHAUSTIVE: &str = "Acknowledgement Delivered Delivery Event Gap Header Omission Options Position SearchEnd \
                          SearchProgress SearchStart Start UdpOptions";

/// Reports each public enum, and each public struct without a private field, that is exhaustive.
pub fn check(name: &str, text: &str) -> Vec<String> {
    if !SUPPORTED.iter().any(|directory| name.starts_with(directory)) {
        return Vec::new();
    }
    let code = code(text);
    let lines: Vec<&str> = code.lines().map(str::trim).collect();
    let violation = |index: usize| {
        let item = exhaustive_type(&lines[index..])?;
        let mut attributes = lines[..index].iter().rev().take_while(|line| !line.ends_with([';', '{', '}']));
        let is_allowed = attributes.any(|line| ["#[non_exhaustive]", "#[doc(hidden)]"].contains(line))
            || EXHAUSTIVE.split_whitespace().any(|known| known == item);
        (!is_allowed).then(|| format!("{name}:{}: make `{item}` #[non_exhaustive] or pub(crate)", index + 1))
    };
    (0..lines.len()).filter_map(violation).collect()
}

/// Returns the name of the type that the first line declares, if another crate could list all its variants or fields.
fn exhaustive_type<'c>(lines: &[&'c str]) -> Option<&'c str> {
    let (kind, rest) = lines[0].strip_prefix("pub ")?.split_once(' ')?;
    let is_private = |field: &&str| field.starts_with(char::is_alphabetic) && !field.starts_with("pub ");
    let is_exhaustive = match kind {
        "enum" => true,
        "struct" if rest.ends_with(';') => rest.contains("(pub ") || !rest.contains('('),
        "struct" => !lines[1..].iter().take_while(|line| **line != "}").any(is_private),
        _ => false,
    };
    rest.split(|ch: char| !ch.is_alphanumeric()).next().filter(|item| is_exhaustive && !item.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_exhaustive_public_types_are_reported() {
        let count = |text| check("clients/rust/src/a.rs", text).len();
        assert_eq!(count("pub enum A {\n}\npub struct B<T> {\n/// A.\npub a: T,\n}\npub struct C(pub u8);"), 3);
        assert_eq!(count("#[non_exhaustive]\n#[derive(Debug)]\npub enum A {\n}\npub enum B {\n}"), 1);
        assert_eq!(count("pub(crate) enum A {\n}\npub struct B {\npub a: u8,\nb: u8,\n}\npub struct C(u8);"), 0);
        assert_eq!(count("pub enum Start {\n}"), 0);
        assert!(check("engine/store/storage/src/a.rs", "pub enum A {\n}").is_empty());
    }
}
