//! Reduces a regular expression on Unicode characters to one on *symbols*, with one byte for each character.
//!
//! An automaton for UTF-8 needs hundreds of states for one `\w`. But an expression distinguishes only a few groups of
//! characters, so each group gets a symbol, and the automaton is as small and as fast as one for ASCII. `\w+` sees `ü`
//! as `0`, and `\w+ü` gives it a symbol of its own.
//!
//! **Invariant**: if the expression tests for word boundaries, a symbol is one of ASCII's word characters exactly if the
//! characters of its group are word characters. `\n` and `\r` stand only for themselves.

use std::collections::BTreeSet;

use foldhash::HashMap;
use regex_syntax::hir::{Capture, Class, ClassBytes, ClassBytesRange, Hir, HirKind, Look};
use regex_syntax::is_word_byte;

use crate::writer::utf8_sequence;

/// Sorted, disjoint, inclusive ranges of characters.
type Set = Vec<(u32, u32)>;

/// The symbol of each character.
#[derive(Clone, Debug)]
pub struct Alphabet {
    /// An ASCII character is its own symbol, unless a group of other word characters needs that byte.
    ascii: [u8; 128],
    keeps_ascii: bool,
    /// The first character of each further range, and the symbol of that range.
    ranges: Vec<(u32, u8)>,
}

impl Alphabet {
    /// Returns the alphabet of an expression, and the expression on its symbols.
    pub(super) fn reduce(tree: &Hir) -> Result<(Self, Hir), String> {
        let words = word_characters(tree)?;
        let mut sets = BTreeSet::from([single('\n'), single('\r'), words.clone()]);
        collect_sets(tree, &mut sets);
        let group_of = |letter: u32| Vec::from_iter(sets.iter().map(|set| contains(set, letter)));
        let mut symbols = HashMap::default();
        // One character for each symbol, and the word characters whose group already has a symbol.
        let mut samples = [None; 256];
        let mut spare_words = Vec::new();
        for byte in 0..0x80 {
            samples[usize::from(byte)] = Some(u32::from(byte));
            let first = *symbols.entry(group_of(byte.into())).or_insert(byte);
            spare_words.extend((first != byte && is_word_byte(byte)).then_some((byte, first)));
        }
        let mut ascii = std::array::from_fn(|byte| byte as u8);
        let mut spare_others = 0x80..=u8::MAX;
        let mut ranges = Vec::new();
        let starts = sets.iter().flatten().flat_map(|&(first, last)| [first, last + 1]).filter(|start| *start > 0x80);
        for start in BTreeSet::from_iter(starts.chain([0x80])) {
            let group = group_of(start);
            let symbol = match symbols.get(&group) {
                Some(symbol) => Some(*symbol),
                None if contains(&words, start) => spare_words.pop().map(|(byte, first)| {
                    ascii[usize::from(byte)] = first;
                    byte
                }),
                None => spare_others.next(),
            };
            let symbol =
                symbol.ok_or("the regular expression has too many different characters; split it into several")?;
            if symbols.insert(group, symbol).is_none() {
                samples[usize::from(symbol)] = Some(start);
            }
            ranges.push((start, symbol));
        }
        ranges.dedup_by_key(|(_, symbol)| *symbol);
        let keeps_ascii = ascii.into_iter().eq(0..0x80);
        Ok((Self { ascii, keeps_ascii, ranges }, translate(tree, &samples)))
    }

    /// Returns whether `text` equals its symbols.
    #[inline]
    pub fn keeps(&self, text: &[u8]) -> bool {
        self.keeps_ascii && text.is_ascii()
    }

    /// Returns the symbol of each character, and its length in bytes. Invalid bytes are read as Latin-1, as in an event.
    #[inline(always)]
    pub fn symbols<'a>(&'a self, mut text: &'a [u8]) -> impl Iterator<Item = (u8, usize)> {
        std::iter::from_fn(
            #[inline(always)]
            move || {
                let (symbol, length) = match self.ascii.get(usize::from(*text.first()?)) {
                    Some(symbol) => (*symbol, 1),
                    None => self.beyond_ascii(text),
                };
                text = &text[length..];
                Some((symbol, length))
            },
        )
    }

    #[inline(never)]
    fn beyond_ascii(&self, text: &[u8]) -> (u8, usize) {
        let (letter, length) = match utf8_sequence(text) {
            Some(bytes @ [lead, rest @ ..]) => {
                let high = u32::from(lead & 0x7f >> bytes.len());
                (rest.iter().fold(high, |letter, byte| letter << 6 | u32::from(byte & 0x3f)), bytes.len())
            }
            _ => (text[0].into(), 1),
        };
        (self.ranges[self.ranges.partition_point(|(start, _)| *start <= letter) - 1].1, length)
    }
}

fn single(letter: char) -> Set {
    vec![(letter.into(), letter.into())]
}

fn contains(set: &Set, letter: u32) -> bool {
    set.get(set.partition_point(|(_, last)| *last < letter)).is_some_and(|(first, _)| *first <= letter)
}

/// Returns the characters that form words, or none if the expression tests for no word boundary.
fn word_characters(tree: &Hir) -> Result<Set, String> {
    let looks = tree.properties().look_set();
    let pattern = match (looks.contains_word_unicode(), looks.contains_word_ascii()) {
        (true, true) => return Err(r"the regular expression has `\b` both with and without `(?-u)`; use one".into()),
        (true, false) => r"\w",
        (false, true) => r"(?-u:\w)",
        (false, false) => return Ok(Set::new()),
    };
    Ok(sets_of(&regex_syntax::parse(pattern).map_err(|error| error.to_string())?).concat())
}

/// Returns the set that each character must be in, if `tree` is a literal or a class.
fn sets_of(tree: &Hir) -> Vec<Set> {
    match tree.kind() {
        HirKind::Literal(literal) => String::from_utf8_lossy(&literal.0).chars().map(single).collect(),
        HirKind::Class(Class::Unicode(class)) => {
            vec![class.iter().map(|range| (range.start().into(), range.end().into())).collect()]
        }
        HirKind::Class(Class::Bytes(class)) => {
            vec![class.iter().map(|range| (range.start().into(), range.end().into())).collect()]
        }
        _ => Vec::new(),
    }
}

fn collect_sets(tree: &Hir, sets: &mut BTreeSet<Set>) {
    sets.extend(sets_of(tree));
    tree.kind().subs().iter().for_each(|sub| collect_sets(sub, sets));
}

/// Replaces each character and class with the symbols whose `samples` it matches.
fn translate(tree: &Hir, samples: &[Option<u32>; 256]) -> Hir {
    let each = |trees: &[Hir]| trees.iter().map(|tree| translate(tree, samples)).collect();
    let class = |set: &Set| {
        let symbols = (0..=u8::MAX).filter(|symbol| samples[usize::from(*symbol)].is_some_and(|it| contains(set, it)));
        Hir::class(Class::Bytes(ClassBytes::new(symbols.map(|symbol| ClassBytesRange::new(symbol, symbol)))))
    };
    match tree.kind() {
        HirKind::Empty => Hir::empty(),
        HirKind::Literal(_) | HirKind::Class(_) => Hir::concat(sets_of(tree).iter().map(class).collect()),
        HirKind::Look(look) => Hir::look(match look {
            Look::WordUnicode => Look::WordAscii,
            Look::WordUnicodeNegate => Look::WordAsciiNegate,
            Look::WordStartUnicode => Look::WordStartAscii,
            Look::WordEndUnicode => Look::WordEndAscii,
            Look::WordStartHalfUnicode => Look::WordStartHalfAscii,
            Look::WordEndHalfUnicode => Look::WordEndHalfAscii,
            other => *other,
        }),
        HirKind::Repetition(repetition) => Hir::repetition(repetition.with(translate(&repetition.sub, samples))),
        HirKind::Capture(Capture { index, name, sub }) => {
            Hir::capture(Capture { index: *index, name: name.clone(), sub: Box::new(translate(sub, samples)) })
        }
        HirKind::Concat(trees) => Hir::concat(each(trees)),
        HirKind::Alternation(trees) => Hir::alternation(each(trees)),
    }
}
