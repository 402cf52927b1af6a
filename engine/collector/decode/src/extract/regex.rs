//! Finds the named groups of a regular expression, in linear time and in fixed memory.
//!
//! The search backtracks, but tries each branch at most once per position. The regex crates only compile the
//! expression: release builds do not optimize them, and their own backtracker allocates as its stack grows.
//!
//! The search reads one symbol of the expression's [`Alphabet`] for each character. ASCII text needs no conversion.

use eventstream_record::filter::{Alphabet, compile_nfa};
use regex_automata::nfa::thompson::{State, WhichCaptures};
use regex_automata::util::look::{Look, LookMatcher};
use regex_automata::util::primitives::StateID;

use super::TEXT_BYTES_MAX;
use super::output::Output;

/// Maximum number of steps in a program. It bounds the work per byte.
const STEPS_MAX: usize = 2048;
/// Maximum number of alternatives and repetitions. Each needs one bit per byte of the text.
const BRANCHES_MAX: usize = 512;
/// Enough for four open branches at every byte of the longest text.
const STACK_MAX: usize = 4 * TEXT_BYTES_MAX;
/// The step after a byte that does not match, and the position of a group that did not take part.
const NONE: u16 = u16::MAX;

#[derive(Debug)]
enum Step {
    Range {
        first: u8,
        last: u8,
        next: u16,
    },
    /// Holds the next step for each byte.
    Table(Box<[u16; 256]>),
    Look(Look, u16),
    Branch {
        index: u16,
        preferred: u16,
        other: u16,
    },
    Save {
        slot: u16,
        next: u16,
    },
    Match,
}

#[derive(Debug)]
pub(super) struct Program {
    alphabet: Alphabet,
    steps: Vec<Step>,
    start: u16,
    branch_count: usize,
    /// The name of each group, if it has one.
    groups: Vec<Option<String>>,
}

impl Program {
    pub(super) fn new(pattern: &str) -> Result<Self, String> {
        let too_large = || {
            format!(
                "the expression has more than {STEPS_MAX} steps or {BRANCHES_MAX} branches; shorten its repetitions"
            )
        };
        let nfa = compile_nfa(pattern, WhichCaptures::All)?.filter(|(_, nfa)| nfa.states().len() <= STEPS_MAX);
        let (alphabet, nfa) = nfa.ok_or_else(too_large)?;
        let id = |state: StateID| state.as_usize() as u16;
        let table = |next: &dyn Fn(u8) -> Option<StateID>| {
            Step::Table(Box::new(std::array::from_fn(|byte| next(byte as u8).map_or(NONE, id))))
        };
        // A union becomes a chain of branches, whose further links follow the steps of the states.
        let (mut steps, mut links, mut branch_count) = (Vec::new(), Vec::new(), 0_usize);
        let mut chain = |alternates: &[StateID]| {
            let mut other = NONE;
            for &preferred in alternates.iter().rev() {
                if other != NONE {
                    links.push(Step::Branch { index: branch_count as u16, preferred: id(preferred), other });
                    branch_count += 1;
                }
                other = if other == NONE { id(preferred) } else { (nfa.states().len() + links.len() - 1) as u16 };
            }
            // The compiler emits a union only for two or more alternatives.
            links.pop().expect("a union has a branch")
        };
        for state in nfa.states() {
            steps.push(match state {
                State::ByteRange { trans } => Step::Range { first: trans.start, last: trans.end, next: id(trans.next) },
                State::Sparse(sparse) => table(&|byte| sparse.matches_byte(byte)),
                State::Dense(dense) => table(&|byte| dense.matches_byte(byte)),
                State::Fail => table(&|_| None),
                State::Look { look, next } => Step::Look(*look, id(*next)),
                State::Union { alternates } => chain(alternates),
                State::BinaryUnion { alt1, alt2 } => chain(&[*alt1, *alt2]),
                State::Capture { next, slot, .. } => Step::Save { slot: slot.as_usize() as u16, next: id(*next) },
                State::Match { .. } => Step::Match,
            });
        }
        if branch_count > BRANCHES_MAX {
            return Err(too_large());
        }
        steps.append(&mut links);
        let groups = nfa.group_info().all_names().map(|(.., name)| name.map(str::to_owned)).collect();
        Ok(Self { alphabet, steps, start: id(nfa.start_anchored()), branch_count, groups })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.groups.iter().flatten().map(String::as_str)
    }
}

/// The work that remains if the current path fails.
enum Frame {
    Try { step: u16, at: u16 },
    Restore { slot: u16, at: u16 },
}

/// One agent's memory for searches.
pub(super) struct Matcher {
    /// One bit for each position and branch.
    tried: Vec<u64>,
    stack: Vec<Frame>,
    /// The start and the end of each group.
    slots: Vec<u16>,
    /// The symbols of a text that differs from them, and the position of each in that text.
    symbols: Vec<u8>,
    positions: Vec<u16>,
}

impl Matcher {
    pub(super) fn new<'a>(programs: impl Iterator<Item = &'a Program> + Clone) -> Self {
        let most = |size: fn(&Program) -> usize| programs.clone().map(size).max().unwrap_or(0);
        Self {
            tried: vec![0; (most(|program| program.branch_count) * (TEXT_BYTES_MAX + 1)).div_ceil(64)],
            stack: Vec::with_capacity(most(|_| STACK_MAX)),
            slots: vec![NONE; 2 * most(|program| program.groups.len())],
            symbols: Vec::with_capacity(most(|_| TEXT_BYTES_MAX)),
            positions: Vec::with_capacity(most(|_| TEXT_BYTES_MAX + 1)),
        }
    }

    /// Adds the named groups of the leftmost match.
    pub(super) fn groups(&mut self, program: &Program, text: &[u8], out: &mut Output<'_>) -> Option<()> {
        let found = self.search(program, text);
        *out.is_limited |= found.is_none();
        found.filter(|is_found| *is_found)?;
        for (name, &[start, end]) in program.groups.iter().zip(self.slots.as_chunks().0) {
            if let Some((name, value)) = name.as_ref().zip(text.get(usize::from(start)..usize::from(end))) {
                out.text(name.as_bytes(), value);
            }
        }
        Some(())
    }

    /// Returns whether there is a match, or `None` if the stack is too small to tell.
    fn search(&mut self, program: &Program, text: &[u8]) -> Option<bool> {
        if program.alphabet.keeps(text) {
            return self.search_symbols(program, text);
        }
        let mut symbols = std::mem::take(&mut self.symbols);
        symbols.clear();
        self.positions.clear();
        self.positions.push(0);
        let mut end = 0;
        for (symbol, length) in program.alphabet.symbols(text) {
            end += length as u16;
            symbols.push(symbol);
            self.positions.push(end);
        }
        let found = self.search_symbols(program, &symbols);
        self.symbols = symbols;
        self.slots.iter_mut().for_each(|slot| *slot = self.positions.get(usize::from(*slot)).map_or(NONE, |at| *at));
        found
    }

    fn search_symbols(&mut self, program: &Program, text: &[u8]) -> Option<bool> {
        let Self { tried, stack, slots, .. } = self;
        tried[..(program.branch_count * (text.len() + 1)).div_ceil(64)].fill(0);
        stack.clear();
        slots.fill(NONE);
        let looks = LookMatcher::new();
        for start in 0..=text.len() {
            let (mut step, mut at) = (program.start, start);
            loop {
                let byte = text.get(at).copied();
                step = match program.steps.get(usize::from(step)) {
                    Some(&Step::Range { first, last, next }) => {
                        at += 1;
                        if byte.is_some_and(|byte| (first..=last).contains(&byte)) { next } else { NONE }
                    }
                    Some(Step::Table(table)) => {
                        at += 1;
                        byte.map_or(NONE, |byte| table[usize::from(byte)])
                    }
                    Some(Step::Look(Look::Start, _)) if at > 0 => NONE,
                    Some(&Step::Look(look, next)) => {
                        if looks.matches(look, text, at) {
                            next
                        } else {
                            NONE
                        }
                    }
                    Some(Step::Branch { .. } | Step::Save { .. }) if stack.len() == STACK_MAX => return None,
                    Some(&Step::Branch { index, preferred, other }) => {
                        let bit = at * program.branch_count + usize::from(index);
                        let (word, mask) = (&mut tried[bit / 64], 1 << (bit % 64));
                        if std::mem::replace(word, *word | mask) & mask == 0 {
                            stack.push(Frame::Try { step: other, at: at as u16 });
                            preferred
                        } else {
                            NONE
                        }
                    }
                    Some(&Step::Save { slot, next }) => {
                        let at = std::mem::replace(&mut slots[usize::from(slot)], at as u16);
                        stack.push(Frame::Restore { slot, at });
                        next
                    }
                    Some(Step::Match) => return Some(true),
                    None => match stack.pop() {
                        Some(Frame::Try { step, at: position }) => {
                            at = position.into();
                            step
                        }
                        Some(Frame::Restore { slot, at }) => {
                            slots[usize::from(slot)] = at;
                            NONE
                        }
                        None => break,
                    },
                };
            }
        }
        Some(false)
    }
}

#[cfg(test)]
mod tests {
    use eventstream_record::PayloadFilter;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_group_consists_of_characters() {
        let cases: [(&str, &[u8], &[u8]); 11] = [
            (r"user (\w+)", "ä user Jürgen!".as_bytes(), "Jürgen".as_bytes()),
            (r"(?i)\b(ошибка)\b", "безошибка ОШИБКА".as_bytes(), "ОШИБКА".as_bytes()),
            (r"\b(z|ü)\b", b"zy y z", b"z"),
            (r"([äö]\p{Han}+)", "üä日本x".as_bytes(), "ä日本".as_bytes()),
            (r"(?i)(MÜ\w+)", b"- M\xfcller -", b"M\xfcller"),
            ("^(.{2})", "a€b".as_bytes(), "a€".as_bytes()),
            ("(?s)(.)b", "a😀b".as_bytes(), "😀".as_bytes()),
            (r"(\S+)\S$", "café".as_bytes(), b"caf"),
            ("(é|ü|ab)", "Müller".as_bytes(), "ü".as_bytes()),
            ("^(.{3})", b"M\xfcller", b"M\xfcl"),
            ("(.)$", b"a\xe2\x82", b"\x82"),
        ];
        for (pattern, text, expected) in cases {
            let program = Program::new(pattern).unwrap();
            let mut matcher = Matcher::new([&program].into_iter());
            assert_eq!(matcher.search(&program, text), Some(true), "{pattern}");
            assert_eq!(&text[usize::from(matcher.slots[2])..usize::from(matcher.slots[3])], expected, "{pattern}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn a_search_agrees_with_the_dfa_of_filters(
            pattern in r"\^?((a|b|\.|\[ac\]|\(a\|bc\|c\)|\(a\*b\?\)|\(\|a\))(|\*|\+|\?|\*\?|\{2\})){1,4}\$?",
            texts in prop::collection::vec("[abc]{0,8}", 20),
        ) {
            let program = Program::new(&pattern).unwrap();
            let mut matcher = Matcher::new([&program].into_iter());
            let mut filter = PayloadFilter::new(&format!("m matches '{pattern}'")).unwrap();
            for text in texts {
                let expected = filter.matches(format!(r#"{{"m":"{text}"}}"#).as_bytes());
                prop_assert_eq!(matcher.search(&program, text.as_bytes()), Some(expected), "{}", text);
            }
        }
    }
}
