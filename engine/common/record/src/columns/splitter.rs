//! Splits an object into its values, and finds its shape.
//!
//! The known shapes form a trie, whose edges are fragments and value types. An object of a known shape is therefore
//! split by comparing bytes, and only a new fragment is parsed.

use std::ops::Range;

use super::Kind;
use super::parse::{TimeParser, bytes_at, ipv4, unsigned};
use super::shapes::ShapeTable;
use crate::json::{number_end, skip_space, string_end};

/// Limits that keep objects with ever new keys from taking more than linear time.
const NODES_MAX: usize = 8192;
const SIBLINGS_MAX: usize = 32;
const MEMBERS_MAX: usize = 256;
const FRAGMENT_BYTES_MAX: usize = 256;
/// Shortest text whose repetition makes a string an [`Kind::Extension`].
const REPEATED_BYTES_MIN: usize = 16;
/// Most bytes that may follow the repetition, which is enough for an escaped line ending or NUL.
const REPEATED_TAIL_BYTES_MAX: usize = 6;
/// Number of leading bytes that are compared with the previous object. The fields about the sender come first.
const START_BYTES: usize = 80;

/// The index of the root, which also stands for no node.
const ROOT: u16 = 0;
const NO_COLUMN: u16 = u16::MAX;

/// A fragment at one position of one or more shapes.
#[derive(Default)]
struct Node {
    /// The first 16 bytes of the fragment, and the mask that selects them.
    head: u128,
    mask: u128,
    fragment: Box<[u8]>,
    key: Range<usize>,
    /// The next alternative for this position.
    sibling: u16,
    /// For each type of the value: its column, and the first alternative for the next fragment.
    edges: [(u16, u16); Kind::ALL.len()],
    /// The shape that this fragment closes, or 0 if a value follows.
    shape: u16,
}

impl Node {
    #[inline(always)]
    fn matches(&self, head: u128, rest: &[u8]) -> bool {
        head & self.mask == self.head
            && (self.fragment.len() <= 16 || rest.starts_with(&self.fragment))
            // Further white space belongs to the fragment.
            && rest.get(self.fragment.len()).is_none_or(|next| *next > b' ')
    }
}

/// One value of an object.
pub(super) struct Member {
    node: u16,
    pub(super) column: u16,
    pub(super) kind: Kind,
    /// The value of a numeric type. For an extension, the position of the repetition.
    pub(super) number: u64,
    /// The location of the value, without quotes.
    pub(super) text: Range<usize>,
}

pub(super) struct Splitter {
    nodes: Vec<Node>,
    pub(super) table: ShapeTable,
    /// The values of the last object.
    pub(super) members: Vec<Member>,
    /// The first bytes of the last object.
    start: [u8; START_BYTES],
    times: TimeParser,
}

impl Default for Splitter {
    fn default() -> Self {
        Self {
            nodes: vec![Node::default()],
            table: ShapeTable::default(),
            members: Vec::new(),
            start: [0; START_BYTES],
            times: TimeParser::default(),
        }
    }
}

impl Splitter {
    /// Fills `members`, and returns the object's shape. Returns `None` if it cannot be split.
    pub(super) fn split(&mut self, object: &[u8]) -> Option<u16> {
        let start = bytes_at(object, 0);
        let equal_bytes = count_equal(&std::mem::replace(&mut self.start, start), &start);
        // A value is unchanged if all bytes up to the one that ends it are.
        self.members.truncate(self.members.iter().take_while(|member| member.text.end < equal_bytes).count());
        let shape = self.split_rest(object);
        if shape.is_none() {
            self.members.clear();
        }
        shape
    }

    /// Adds the values that follow those in `members`.
    #[inline(always)]
    fn split_rest(&mut self, object: &[u8]) -> Option<u16> {
        let (mut at, mut parent) = self.members.last().map_or((0, (ROOT, Kind::Unsigned)), |last| {
            let is_quoted = !matches!(last.kind, Kind::Unsigned | Kind::Literal);
            (last.text.end + usize::from(is_quoted), (last.node, last.kind))
        });
        let mut previous_text =
            self.members.iter().rfind(|it| it.kind == Kind::Text).map_or(0..0, |it| it.text.clone());
        let mut node = self.nodes[usize::from(parent.0)].edges[parent.1 as usize].1;
        loop {
            let (head, rest) = (u128::from_le_bytes(bytes_at(object, at)), &object[at..]);
            while node != ROOT && !self.nodes[usize::from(node)].matches(head, rest) {
                node = self.nodes[usize::from(node)].sibling;
            }
            if node == ROOT {
                node = self.add_node(parent, rest)?;
            }
            let found = &self.nodes[usize::from(node)];
            at += found.fragment.len();
            if found.shape != 0 {
                return (at == object.len()).then_some(found.shape);
            }
            let (kind, number, text, end) = self.value(object, at, &mut previous_text)?;
            let (column, next) = found.edges[kind as usize];
            let column = if column == NO_COLUMN { self.add_column(node, kind)? } else { column };
            self.members.push(Member { node, column, kind, number, text });
            (at, parent, node) = (end, (node, kind), next);
        }
    }

    /// Parses the value at `at`. Returns its type, its number, the location of its text, and its end.
    #[inline(always)]
    fn value(&self, object: &[u8], at: usize, previous: &mut Range<usize>) -> Option<(Kind, u64, Range<usize>, usize)> {
        if *object.get(at)? != b'"' {
            let is_whole = |(_, end): &(u64, usize)| !matches!(object.get(*end), Some(b'.' | b'e' | b'E'));
            if let Some((number, end)) = unsigned(object, at).filter(is_whole) {
                return Some((Kind::Unsigned, number, at..end, end));
            }
            let word = [&b"true"[..], b"false", b"null"].into_iter().find(|word| object[at..].starts_with(word));
            let end = word.map(|word| at + word.len()).or_else(|| number_end(object, at))?;
            return Some((Kind::Literal, 0, at..end, end));
        }
        let start = at + 1;
        let numeric = match object[start..] {
            [b'0'..=b'9', _, _, _, b'-', ..] => self.times.parse(object, start).map(|(ns, end)| (Kind::Time, ns, end)),
            [b'0'..=b'9', a, b, c, ..] if (a == b'.') | (b == b'.') | (c == b'.') => {
                ipv4(object, start).map(|(address, end)| (Kind::Ipv4, address.into(), end))
            }
            _ => None,
        };
        if let Some((kind, number, end)) = numeric.filter(|(.., end)| object.get(*end) == Some(&b'"')) {
            return Some((kind, number, start..end, end + 1));
        }
        let end = string_end(object, start)?;
        if let Some(position) = find_repetition(&object[previous.clone()], &object[start..end]) {
            return Some((Kind::Extension, position as u64, start..end, end + 1));
        }
        *previous = start..end;
        Some((Kind::Text, 0, start..end, end + 1))
    }

    /// Parses the fragment at the start of `rest`, and adds it after `parent`.
    #[cold]
    fn add_node(&mut self, (parent, kind): (u16, Kind), rest: &[u8]) -> Option<u16> {
        let start = skip_space(rest, 0);
        let (key, end) = match (*rest.get(start)?, parent == ROOT) {
            (b'}', false) => (None, start + 1),
            (b'{', true) | (b',', false) => {
                let quote = Some(skip_space(rest, start + 1)).filter(|at| rest.get(*at) == Some(&b'"'))?;
                let key = quote + 1..string_end(rest, quote + 1)?;
                let colon = Some(skip_space(rest, key.end + 1)).filter(|at| rest.get(*at) == Some(&b':'))?;
                (Some(key), colon + 1)
            }
            _ => return None,
        };
        let fragment = &rest[..skip_space(rest, end)];
        // A query finds a field by the bytes of its key, so each key must have one spelling and one value.
        let is_ambiguous =
            |key: &[u8]| key.contains(&b'\\') || self.members.iter().any(|old| self.key(old.node) == key);
        if fragment.len() > FRAGMENT_BYTES_MAX
            || key.clone().is_some_and(|key| self.members.len() == MEMBERS_MAX || is_ambiguous(&rest[key]))
            // Control characters are not valid here, and `Node::matches` would never find this fragment again.
            || rest.get(fragment.len()).is_some_and(|next| *next < b' ')
        {
            return None;
        }
        let sibling = self.nodes[usize::from(parent)].edges[kind as usize].1;
        let siblings = std::iter::successors(Some(sibling), |node| Some(self.nodes[usize::from(*node)].sibling));
        self.table
            .admit(self.nodes.len() < NODES_MAX && siblings.take_while(|node| *node != ROOT).count() < SIBLINGS_MAX)?;
        let shape = if key.is_none() { self.add_shape(fragment)? } else { 0 };
        let node = self.nodes.len() as u16;
        self.nodes.push(Node {
            head: u128::from_le_bytes(bytes_at(fragment, 0)),
            mask: u128::MAX >> (8 * 16_usize.saturating_sub(fragment.len())),
            fragment: fragment.into(),
            key: key.unwrap_or_default(),
            sibling: ROOT,
            edges: [(NO_COLUMN, ROOT); Kind::ALL.len()],
            shape,
        });
        // Alternatives are tried in the order of their first use, which tends to put the most common one first.
        let mut last = sibling;
        while last != ROOT && self.nodes[usize::from(last)].sibling != ROOT {
            last = self.nodes[usize::from(last)].sibling;
        }
        match last {
            ROOT => self.nodes[usize::from(parent)].edges[kind as usize].1 = node,
            last => self.nodes[usize::from(last)].sibling = node,
        }
        Some(node)
    }

    #[cold]
    fn add_column(&mut self, node: u16, kind: Kind) -> Option<u16> {
        let Node { fragment, key, .. } = &self.nodes[usize::from(node)];
        let column = self.table.column(&fragment[key.clone()], kind)?;
        self.nodes[usize::from(node)].edges[kind as usize].0 = column;
        Some(column)
    }

    /// Adds the shape of `members`, and returns its number.
    fn add_shape(&mut self, closing: &[u8]) -> Option<u16> {
        let members = self.members.iter().map(|member| (&self.nodes[usize::from(member.node)].fragment, member.column));
        self.table.shape(&Vec::from_iter(members), closing)
    }

    fn key(&self, node: u16) -> &[u8] {
        let node = &self.nodes[usize::from(node)];
        &node.fragment[node.key.clone()]
    }
}

/// Returns the position at which `text` repeats `previous`, if it does so near its end.
#[inline(always)]
pub(super) fn find_repetition(previous: &[u8], text: &[u8]) -> Option<usize> {
    let last =
        text.len().checked_sub(previous.len()).filter(|last| *last > 0 && previous.len() >= REPEATED_BYTES_MIN)?;
    let is_repetition = |at: &usize| text[*at..][..8] == previous[..8] && text[*at..].starts_with(previous);
    (last.saturating_sub(REPEATED_TAIL_BYTES_MAX)..=last).rev().find(is_repetition)
}

/// Returns the number of equal leading bytes.
#[inline(always)]
fn count_equal(first: &[u8; START_BYTES], second: &[u8; START_BYTES]) -> usize {
    let pairs = first.as_chunks::<16>().0.iter().zip(second.as_chunks().0);
    let differences = pairs.map(|(first, second)| u128::from_le_bytes(*first) ^ u128::from_le_bytes(*second));
    let found = (0..).zip(differences).find(|(_, bits)| *bits != 0);
    found.map_or(START_BYTES, |(index, bits)| 16 * index + bits.trailing_zeros() as usize / 8)
}
