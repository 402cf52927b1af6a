//! Regular expressions that match in linear time without allocating.
//!
//! Most compile to a DFA. Counted repetitions, as in `a.{10}b`, can make a DFA exponentially large. Such an expression
//! runs as an NFA instead, with one bit for each of its states. Both read the [symbols](super::alphabet) of a text.

use regex_automata::Anchored;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::nfa::thompson::{self, State, WhichCaptures};
use regex_automata::util::look::{Look, LookMatcher};
use regex_automata::util::primitives::StateID;
use regex_automata::util::start;
use regex_syntax::ParserBuilder;

use super::{Alphabet, folding};
use crate::schema::shown;

/// Limit for each stage of compiling a regular expression. It bounds the compile time too.
const BYTES_MAX: usize = 128 * 1024;

/// A set of NFA states.
type States = u128;
/// The state in which the expression has matched.
const MATCHED: States = 1;

#[derive(Clone, Debug)]
pub struct Regex {
    alphabet: Alphabet,
    machine: Machine,
}

#[derive(Clone, Debug)]
enum Machine {
    Dfa(Box<dense::DFA<Vec<u32>>>, StateID),
    Nfa(Box<BitNfa>),
}

/// Compiles an expression to an NFA that reads the symbols of an alphabet. Returns `None` if it exceeds the limit.
pub fn compile_nfa(pattern: &str, captures: WhichCaptures) -> Result<Option<(Alphabet, thompson::NFA)>, String> {
    folding::check(pattern)?;
    let tree = ParserBuilder::new().nest_limit(32).build().parse(pattern).map_err(|error| {
        // The parser's message repeats the pattern, and ends with the reason.
        format!("invalid regular expression: {}", shown(error.to_string().rsplit("error: ").next().unwrap_or_default()))
    })?;
    let (alphabet, tree) = Alphabet::reduce(&tree)?;
    let config = thompson::Config::new().utf8(false).which_captures(captures).nfa_size_limit(Some(BYTES_MAX));
    Ok(thompson::Compiler::new().configure(config).build_from_hir(&tree).ok().map(|nfa| (alphabet, nfa)))
}

impl Regex {
    pub(super) fn new(pattern: &str) -> Result<Self, String> {
        compile_nfa(pattern, WhichCaptures::None)?
            .and_then(|(alphabet, nfa)| Some(Self { alphabet, machine: Machine::new(&nfa)? }))
            .ok_or_else(|| format!("the regular expression needs more than {BYTES_MAX} bytes; shorten its repetitions"))
    }

    /// Steps the DFA here, because release builds do not optimize the regex crates.
    pub(super) fn is_match(&self, text: &[u8]) -> bool {
        let symbols = self.alphabet.symbols(text).map(|(symbol, _)| symbol);
        let (dfa, mut state) = match &self.machine {
            Machine::Dfa(dfa, start) => (dfa, *start),
            Machine::Nfa(nfa) => return nfa.is_match(symbols),
        };
        for symbol in symbols {
            state = dfa.next_state(state, symbol);
            if dfa.is_special_state(state) && (dfa.is_match_state(state) || dfa.is_dead_state(state)) {
                return dfa.is_match_state(state);
            }
        }
        dfa.is_match_state(dfa.next_eoi_state(state))
    }
}

impl Machine {
    fn new(nfa: &thompson::NFA) -> Option<Self> {
        let config = dense::Config::new().start_kind(StartKind::Unanchored).accelerate(false);
        let config = config.dfa_size_limit(Some(BYTES_MAX)).determinize_size_limit(Some(BYTES_MAX));
        let Ok(dfa) = dense::Builder::new().configure(config).build_from_nfa(nfa) else {
            return Some(Self::Nfa(Box::new(BitNfa::new(nfa)?)));
        };
        let start = dfa.start_state(&start::Config::new().anchored(Anchored::No)).ok()?;
        Some(Self::Dfa(Box::new(dfa), start))
    }
}

/// An NFA without empty transitions. Each state waits for a set of bytes, or for an assertion such as `\b`.
#[derive(Clone, Debug)]
struct BitNfa {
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

    fn is_match(&self, symbols: impl Iterator<Item = u8>) -> bool {
        let (matcher, mut states) = (LookMatcher::new(), 0);
        let waiting = self.assertions.iter().fold(0, |all, (_, states)| all | states);
        let mut previous = None;
        for next in symbols.map(Some).chain([None]) {
            states |= self.start;
            if states & waiting != 0 {
                // An assertion looks at one symbol on each side, if the text has them.
                let pair = [previous, next].map(Option::unwrap_or_default);
                let around = &pair[usize::from(previous.is_none())..1 + usize::from(next.is_some())];
                let at = usize::from(previous.is_some());
                let holding = self.assertions.iter().filter(|(look, _)| matcher.matches(*look, around, at));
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
            states = next.map_or(0, |symbol| self.after(states & self.accepting[usize::from(symbol)]));
            previous = next;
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
