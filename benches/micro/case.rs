//! Interleaves the measurements of a case's candidates.
//!
//! Criterion runs benchmarks sequentially, so on a noisy machine each one sees different conditions. Instead, each
//! round here runs every candidate once, in rotating order. When criterion requests a sample, it gets the result of one
//! of these rounds.

use std::cell::RefCell;
use std::time::Duration;

use eventstream_harness::Effort;
use eventstream_harness::row::{Better, Row};

/// Number of operations per criterion iteration. A single operation takes a few nanoseconds and would suffer from
/// rounding.
pub const OPERATIONS: u64 = 1_000;

/// Criterion's warm-up time. It is minimal because the first round warms up all candidates.
pub const WARM_UP: Duration = Duration::from_millis(1);

/// The size of a benchmark run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    Full,
    Quick,
    /// Checks correctness only, not timing.
    Test,
}

impl Scale {
    pub fn of_process() -> Self {
        match Effort::requested() {
            Effort::Test => Self::Test,
            Effort::Quick => Self::Quick,
            Effort::Full => Self::Full,
        }
    }

    pub fn samples(self) -> usize {
        if self == Self::Full { 25 } else { 10 }
    }

    pub fn pick<T>(self, full: T, quick: T, test: T) -> T {
        match self {
            Self::Full => full,
            Self::Quick => quick,
            Self::Test => test,
        }
    }
}

/// The operation count and duration of one round of a candidate.
pub struct Round {
    pub operations: u64,
    pub time: Duration,
}

/// Runs one round of a candidate. Panics if the candidate produces wrong results.
pub type Run = Box<dyn FnMut() -> Round>;

/// A measurement other than time, such as memory use.
pub struct Fact {
    pub metric: &'static str,
    pub unit: &'static str,
    pub value: f64,
}

/// A constructed candidate, with the measurements taken during its construction.
pub struct Made {
    pub run: Run,
    pub facts: Vec<Fact>,
}

impl From<Run> for Made {
    fn from(run: Run) -> Self {
        Self { run, facts: Vec::new() }
    }
}

/// A comparison between one of our candidates and its baselines, given as indices.
pub struct Comparison {
    pub case: &'static str,
    pub ours: usize,
    pub baselines: Vec<usize>,
}

pub struct Case {
    pub name: &'static str,
    pub candidates: Vec<&'static str>,
    pub comparisons: Vec<Comparison>,
    /// Builds the candidates, in the order of their names. Called lazily because the tables are large.
    make: Box<dyn Fn() -> Vec<Made>>,
}

impl Case {
    /// Creates a case that compares the first candidate with all the others.
    pub fn new(name: &'static str, candidates: &[&'static str], make: impl Fn() -> Vec<Made> + 'static) -> Self {
        let comparisons = vec![Comparison { case: name, ours: 0, baselines: (1..candidates.len()).collect() }];
        Self { name, candidates: candidates.to_vec(), comparisons, make: Box::new(make) }
    }

    pub fn with_comparisons(self, comparisons: Vec<Comparison>) -> Self {
        Self { comparisons, ..self }
    }

    pub fn turns(&self) -> RefCell<Turns<'_>> {
        let count = self.candidates.len();
        RefCell::new(Turns {
            make: &self.make,
            made: Vec::new(),
            rounds: vec![Vec::new(); count],
            shown: vec![0; count],
        })
    }

    pub fn rows(&self, turns: &Turns) -> Vec<Row> {
        let mut rows = Vec::new();
        for comparison in &self.comparisons {
            let ours = turns.measured(comparison.ours);
            for &index in &comparison.baselines {
                let theirs = turns.measured(index);
                if !ours.is_empty() {
                    rows.push(of_times(comparison.case, ours, self.candidates[index], theirs));
                }
            }
        }
        if let Some((ours, others)) = turns.made.split_first() {
            for fact in &ours.facts {
                for (made, name) in others.iter().zip(&self.candidates[1..]) {
                    let same = made.facts.iter().find(|other| other.metric == fact.metric);
                    rows.extend(same.map(|other| of_facts(self.name, fact, name, other.value)));
                }
            }
        }
        rows
    }
}

/// State of a case that is being measured.
pub struct Turns<'a> {
    make: &'a dyn Fn() -> Vec<Made>,
    made: Vec<Made>,
    /// Nanoseconds per operation, indexed by candidate and then by round.
    rounds: Vec<Vec<f64>>,
    /// Number of samples already returned to criterion, indexed by candidate.
    shown: Vec<usize>,
}

impl Turns<'_> {
    /// Returns one timing sample for criterion, scaled to `iterations`. Sampling the first candidate runs a new round
    /// of all candidates. The other candidates return their recorded results in order, starting over when they run out.
    pub fn sample(&mut self, index: usize, iterations: u64) -> Duration {
        if index == 0 || self.rounds[index].is_empty() {
            self.round();
        } else {
            // Criterion doubles the iteration count until the warm-up time has elapsed, so let it elapse.
            std::thread::sleep(WARM_UP);
        }
        let rounds = &self.rounds[index];
        let nanoseconds = rounds[self.shown[index] % rounds.len()];
        self.shown[index] += 1;
        Duration::from_secs_f64(nanoseconds * OPERATIONS as f64 * iterations as f64 / 1e9)
    }

    /// Returns a candidate's results without the first round, in which caches and branch predictors are cold.
    fn measured(&self, index: usize) -> &[f64] {
        self.rounds[index].get(1..).unwrap_or_default()
    }

    fn round(&mut self) {
        if self.made.is_empty() {
            self.made = (self.make)();
            assert_eq!(self.made.len(), self.rounds.len(), "every candidate needs a name");
        }
        let (count, begun) = (self.made.len(), self.rounds[0].len());
        for index in (0..count).map(|turn| (begun + turn) % count) {
            let round = (self.made[index].run)();
            self.rounds[index].push(round.time.as_nanos() as f64 / round.operations as f64);
        }
    }
}

/// Builds a throughput row from per-round times in nanoseconds per operation.
fn of_times(case: &str, ours: &[f64], baseline: &str, theirs: &[f64]) -> Row {
    let rates = |nanoseconds: &[f64]| nanoseconds.iter().map(|ns| 1e3 / ns).collect::<Vec<_>>();
    Row::of_rounds((case, "throughput", "M/s"), &rates(ours), baseline, &rates(theirs), Better::More)
}

/// Builds a row for a metric that is constant across rounds and for which lower is better.
fn of_facts(case: &str, fact: &Fact, baseline: &str, theirs: f64) -> Row {
    Row::of_rounds((case, fact.metric, fact.unit), &[fact.value], baseline, &[theirs], Better::Less)
}
