//! The rules of a statsd_exporter mapping file, and the search for the rule that applies to a name.
//!
//! As in statsd_exporter, all glob rules come before the regular expressions, whatever their order in the file.

mod go_syntax;
mod read;
mod template;

use std::sync::Arc;
use std::time::Duration;

use eventstream_decode::MetricType;
use foldhash::HashMap;
use regex_automata::nfa::thompson::pikevm::PikeVM;
use serde::{Deserialize, Serialize};

use self::template::Template;

/// The default buckets of the Prometheus client libraries.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const HELP: &str = "A metric received through statsd.";

/// A parsed mapping file. The default has no rules, and turns timers into histograms.
#[derive(Default)]
pub struct Mapping {
    /// The text of the file, by which mappings are compared.
    source: String,
    /// Glob rules with their levels, by their number of levels and in the order of their precedence.
    globs: HashMap<usize, Vec<(Vec<String>, Rule)>>,
    regexes: Vec<(PikeVM, Rule)>,
    /// The rule for the names that no other rule matches.
    fallback: Rule,
}

impl PartialEq for Mapping {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source && self.fallback.observer == other.fallback.observer
    }
}

impl Eq for Mapping {}

impl std::fmt::Debug for Mapping {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mapping").field("bytes", &self.source.len()).finish_non_exhaustive()
    }
}

#[derive(Clone)]
pub(crate) struct Rule {
    metric_type: Option<MetricType>,
    pub(crate) is_dropped: bool,
    /// `None` keeps the statsd name.
    pub(crate) name: Option<Template>,
    pub(crate) labels: Vec<(String, Template)>,
    /// Whether tags take precedence over `labels`.
    pub(crate) honors_labels: bool,
    /// The escaped help text.
    pub(crate) help: Arc<str>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) scale: f64,
    pub(crate) observer: Observer,
}

impl Default for Rule {
    fn default() -> Self {
        let (metric_type, is_dropped, name, labels, honors_labels, ttl) = Default::default();
        let observer = Observer::Histogram(BUCKETS.into());
        Self { metric_type, is_dropped, name, labels, honors_labels, help: HELP.into(), ttl, scale: 1.0, observer }
    }
}

/// The metric that a timer becomes.
#[derive(Clone, PartialEq)]
pub(crate) enum Observer {
    /// The ascending upper bounds of the buckets, without infinity.
    Histogram(Arc<[f64]>),
    Summary(Arc<SummaryOptions>),
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SummaryOptions {
    pub(crate) quantiles: Vec<f64>,
    /// The time that the quantiles cover.
    pub(crate) max_age: Duration,
    /// Number of steps in which old values leave that time.
    pub(crate) age_buckets: u32,
}

/// The index of a regular expression that matches a name, and the span of each of its groups.
type RegexMatch = (usize, Box<[(u16, u16)]>);

/// Finds rules, and remembers the results of the regular expressions, which are slow.
pub(crate) struct Matcher {
    mapping: Arc<Mapping>,
    /// The results by name, for each type of metric.
    known: [HashMap<Box<str>, Option<RegexMatch>>; 3],
    known_bytes: usize,
    known_bytes_max: usize,
}

impl Matcher {
    pub(crate) fn new(mapping: Arc<Mapping>, known_bytes_max: usize) -> Self {
        Self { mapping, known: Default::default(), known_bytes: 0, known_bytes_max }
    }

    /// Returns the rule for a name, and the captured texts by their number.
    pub(crate) fn find<'n>(&mut self, name: &'n str, metric_type: MetricType) -> (&Rule, Vec<&'n str>) {
        let metric_type = if metric_type == MetricType::Set { MetricType::Gauge } else { metric_type };
        let Mapping { globs, regexes, fallback, .. } = &*self.mapping;
        let applies = |rule: &Rule| rule.metric_type.is_none_or(|only| only == metric_type);
        let levels: Vec<&str> = if globs.is_empty() { Vec::new() } else { name.split('.').collect() };
        for (glob, rule) in globs.get(&levels.len()).into_iter().flatten() {
            let pairs = || glob.iter().zip(levels.iter().copied());
            if applies(rule) && pairs().all(|(wanted, level)| wanted == "*" || wanted == level) {
                let captures = pairs().filter(|(wanted, _)| *wanted == "*").map(|(_, level)| level);
                // `$0` is empty in a glob rule.
                return (rule, std::iter::once("").chain(captures).collect());
            }
        }
        if regexes.is_empty() {
            return (fallback, Vec::new());
        }
        if self.known_bytes > self.known_bytes_max {
            (self.known, self.known_bytes) = Default::default();
        }
        let known = &mut self.known[metric_type as usize];
        if !known.contains_key(name) {
            self.known_bytes += name.len() + 2 * size_of::<(Box<str>, RegexMatch)>();
            let mut candidates = regexes.iter().enumerate().filter(|(_, (_, rule))| applies(rule));
            known.insert(name.into(), candidates.find_map(|(index, (regex, _))| Some((index, spans(regex, name)?))));
        }
        let Some((index, spans)) = &known[name] else { return (fallback, Vec::new()) };
        let text = |&(start, end): &(u16, u16)| name.get(start.into()..end.into()).unwrap_or_default();
        (&regexes[*index].1, spans.iter().map(text).collect())
    }
}

/// Returns the span of each group if the expression matches. The decoder limits names to a few kilobytes.
fn spans(regex: &PikeVM, name: &str) -> Option<Box<[(u16, u16)]>> {
    let mut captures = regex.create_captures();
    regex.captures(&mut regex.create_cache(), name, &mut captures);
    let spans = captures.iter().map(|span| span.map_or((0, 0), |span| (span.start as u16, span.end as u16)));
    captures.is_match().then(|| spans.collect())
}
