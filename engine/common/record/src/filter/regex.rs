//! Regular expressions that match in linear time without allocating.
//!
//! Most compile to a DFA. Counted repetitions, as in `a.{10}b`, can make a DFA exponentially large. Such an expression
//! runs as an NFA instead, with one bit for each of its states.

use regex_automata::Anchored;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::nfa::thompson::{self, State, WhichCaptures};
use regex_automata::util::look::{Look, LookMatcher};
use regex_automata::util::primitives::StateID;
use regex_automata::util::{start, syntax};

use crate::schema::shown;

/// Limit for each stage of compiling a regular expression. It bounds the compile time too.
const BYTES_MAX: usize = 128 * 1024;

/// A set of NFA states.
type States = u128;
/// The state in which the expression has matched.
const MATCHED: States = 1;

#[derive(Clone, Debug)]
pub enum Regex {
    Dfa(Box<dense::DFA<Vec<u32>>>, StateID),
    Nfa(Box<BitNfa>),
}

/// Parses an expression that matches bytes. Returns `None` if its NFA exceeds the limit.
pub fn compile_nfa(pattern: &str, captures: WhichCaptures) -> Result<Option<thompson::NFA>, String> {
    let tree = syntax::parse_with(pattern, &syntax::Config::new().unicode(false).utf8(false).nest_limit(32));
    // The parser's message repeats the pattern, and ends with the reason.
    let tree = tree.map_err(|error| match error.to_string().rsplit("error: ").next().unwrap_or_default() {
        reason if reason.contains("Unicode not allowed") => {
            "a character class can contain only ASCII; write alternatives, such as (ö|o) for [öo]".to_owned()
        }
        reason => format!("invalid regular expression: {}", shown(reason)),
    })?;
    let config = thompson::Config::new().utf8(false).which_captures(captures).nfa_size_limit(Some(BYTES_MAX));
    Ok(thompson::Compiler::new().configure(config).build_from_hir(&tree).ok())
}

impl Regex {
    pub(super) fn new(pattern: &str) -> Result<Self, String> {
        let limit = Some(BYTES_MAX);
        let compiled = compile_nfa(pattern, WhichCaptures::None)?.and_then(|nfa| {
            let config = dense::Config::new().start_kind(StartKind::Unanchored).accelerate(false);
            let config = config.dfa_size_limit(limit).determinize_size_limit(limit);
            let Ok(dfa) = dense::Builder::new().configure(config).build_from_nfa(&nfa) else {
                return Some(Self::Nfa(Box::new(BitNfa::new(&nfa)?)));
            };
            let start = dfa.start_state(&start::Config::new().anchored(Anchored::No)).ok()?;
            Some(Self::Dfa(Box::new(dfa), start))
        });
        compiled
            .ok_or_else(|| format!("the regular expression needs more than {BYTES_MAX} bytes; shorten its repetitions"))
    }

    /// Steps the DFA here, because release builds do not optimize the regex crates.
    pub(super) fn is_match(&self, text: &[u8]) -> bool {
        let (dfa, mut state) = match self {
            Self::Dfa(dfa, start) => (dfa, *start),
            Self::Nfa(nfa) => return nfa.is_match(text),
        };
        for &byte in text {
            state = dfa.next_state(state, byte);
            if dfa.is_special_state(state) && (dfa.is_match_state(state) || dfa.is_dead_state(state)) {
                return dfa.is_match_state(state);
            }
        }
        dfa.is_match_state(dfa.next_eoi_state(state))
    }
}

/// An NFA without empty transitions. Each state waits for a set of bytes, or for an assertion such as `\b`.
#[derive(Clone, Debug)]
pub struct BitNfa {
    start: States,
    /// The states that accept each byte.
    accepting: [States; 256],
    /// The states that wait for each assertion.
    assertions: Vec<(Look, States)>,
    /// Lookup tables of successor states: one for each byte of a [`States`] bit set, indexed by that byte's value.
    successors: Vec<[States; 256]>,
}

impl BitNfa {
    /// Returns `None` if the states do not fit in [`States`].
    fn new(nfa: &thompson::NFA) -> Option<Self> {
        let (mut accepting, mut assertions) = ([0; 256], Vec::<(Look, States)>::new());
        // The transition that each bit stands for, after the bit for a match.
        let mut transitions: Vec<(StateID, StateID)> = Vec::new();
        let mut bit_of = |from: StateID, to: StateID| {
            let index = transitions.iter().position(|known| *known == (from, to)).unwrap_or_else(|| {
                transitions.push((from, to));
                transitions.len() - 1
            });
            MATCHED.checked_shl(index as u32 + 1)
        };
        let mut bits = vec![0; nfa.states().len()];
        for (index, state) in nfa.states().iter().enumerate() {
            let from = StateID::new(index).ok()?;
            for byte in 0..=u8::MAX {
                let next = match state {
                    State::ByteRange { trans } => trans.matches_byte(byte).then_some(trans.next),
                    State::Sparse(sparse) => sparse.matches_byte(byte),
                    State::Dense(dense) => dense.matches_byte(byte),
                    _ => break,
                };
                let bit = next.map_or(Some(0), |next| bit_of(from, next))?;
                accepting[usize::from(byte)] |= bit;
                bits[index] |= bit;
            }
            if let State::Look { look, next } = *state {
                bits[index] = bit_of(from, next)?;
                match assertions.iter_mut().find(|(known, _)| *known == look) {
                    Some((_, states)) => *states |= bits[index],
                    None => assertions.push((look, bits[index])),
                }
            }
        }
        let next = transitions.iter().map(|(_, to)| closure(nfa, &bits, *to));
        let next: Vec<States> = std::iter::once(0).chain(next).collect();
        let table = |chunk: &[States]| -> [States; 256] {
            let union = |value: usize| {
                (0..chunk.len()).filter(|bit| value >> bit & 1 == 1).fold(0, |all, bit| all | chunk[bit])
            };
            std::array::from_fn(union)
        };
        let successors = next.chunks(8).map(table).collect();
        Some(Self { start: closure(nfa, &bits, nfa.start_anchored()), accepting, assertions, successors })
    }

    fn after(&self, states: States) -> States {
        if states == 0 {
            return 0;
        }
        self.successors.iter().zip(states.to_le_bytes()).fold(0, |all, (table, byte)| all | table[usize::from(byte)])
    }

    fn is_match(&self, text: &[u8]) -> bool {
        let (matcher, mut states) = (LookMatcher::new(), 0);
        let waiting = self.assertions.iter().fold(0, |all, (_, states)| all | states);
        for at in 0..=text.len() {
            states |= self.start;
            if states & waiting != 0 {
                let holding = self.assertions.iter().filter(|(look, _)| matcher.matches(*look, text, at));
                let mut open = holding.fold(0, |all, (_, states)| all | states);
                while states & open != 0 {
                    let passed = states & open;
                    open &= !passed;
                    states |= self.after(passed);
                }
            }
            if states & MATCHED != 0 {
                return true;
            }
            states = text.get(at).map_or(0, |byte| self.after(states & self.accepting[usize::from(*byte)]));
        }
        false
    }
}

/// Returns the bits of the states that `from` reaches by empty transitions.
fn closure(nfa: &thompson::NFA, bits: &[States], from: StateID) -> States {
    let (mut states, mut stack, mut is_seen) = (0, vec![from], vec![false; bits.len()]);
    while let Some(id) = stack.pop() {
        if std::mem::replace(&mut is_seen[id.as_usize()], true) {
            continue;
        }
        match nfa.state(id) {
            State::Union { alternates } => stack.extend_from_slice(alternates),
            State::BinaryUnion { alt1, alt2 } => stack.extend([*alt1, *alt2]),
            State::Capture { next, .. } => stack.push(*next),
            State::Match { .. } => states |= MATCHED,
            _ => states |= bits[id.as_usize()],
        }
    }
    states
}
