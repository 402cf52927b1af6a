//! Reads a mapping file: <https://github.com/prometheus/statsd_exporter#metric-mapping-and-configuration>.
//!
//! An invalid value is an error. An option that has no effect here is a warning, so that existing files still load.

use std::sync::Arc;
use std::time::Duration;

use eventstream_decode::MetricType;
use eventstream_text::yaml::{self, Entry, Error, Node, Position, Value, shown};
use regex_automata::PatternID;
use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use regex_automata::util::syntax;

use super::go_syntax::from_go;
use super::{BUCKETS, Mapping, Observer, Rule, SummaryOptions, Template};

const RULES_MAX: usize = 10_000;
/// Maximum number of buckets or quantiles.
const BOUNDS_MAX: usize = 256;
const REGEX_BYTES_MAX: usize = 256 << 10;

/// The options that a rule inherits from `defaults`.
#[derive(Clone)]
struct Inherited {
    is_histogram: bool,
    is_regex: bool,
    buckets: Arc<[f64]>,
    summary: SummaryOptions,
    ttl: Option<Duration>,
}

impl Inherited {
    fn complete(&self, rule: Rule) -> Rule {
        let observer = match self.is_histogram {
            true => Observer::Histogram(self.buckets.clone()),
            false => Observer::Summary(Arc::new(self.summary.clone())),
        };
        Rule { observer, ttl: self.ttl, ..rule }
    }
}

/// A value, with the path of its key.
struct Item<'a> {
    path: String,
    node: &'a Node<'a>,
    source: &'a str,
}

impl<'a> Item<'a> {
    fn error(&self, message: impl Into<String>) -> Error {
        Error { at: self.node.at, key: self.path.clone(), message: message.into() }
    }

    fn expected(&self, what: &str) -> Error {
        self.error(format!("expected {what}, found {}", self.node.value))
    }

    /// Returns the keys of a mapping that have a value.
    fn entries(&self) -> Result<Vec<(&'a str, Self)>, Error> {
        let item = |Entry { key, node, .. }: &'a Entry<'a>| {
            let path = format!("{}.{}", self.path, shown(key)).trim_start_matches('.').to_owned();
            (!matches!(node.value, Value::Null)).then_some((&**key, Self { path, node, source: self.source }))
        };
        match &self.node.value {
            Value::Map(entries) => Ok(entries.iter().filter_map(item).collect()),
            Value::Null => Ok(Vec::new()),
            _ => Err(self.expected("a mapping")),
        }
    }

    fn items(&self, count_max: usize) -> Result<Vec<Self>, Error> {
        let Value::List(nodes) = &self.node.value else { return Err(self.expected("a list")) };
        if nodes.len() > count_max {
            return Err(self.error(format!("the list has {} items, but the limit is {count_max}", nodes.len())));
        }
        let item = |(index, node)| Self { path: format!("{}[{index}]", self.path), node, source: self.source };
        Ok(nodes.iter().enumerate().map(item).collect())
    }

    fn text(&self) -> Result<&'a str, Error> {
        match &self.node.value {
            Value::Text(text) => Ok(&**text),
            Value::List(_) | Value::Map(_) => Err(self.expected("a string")),
            _ => Ok(self.node.source(self.source)),
        }
    }

    fn word<T: Copy>(&self, words: &[(&str, T)]) -> Result<T, Error> {
        let (text, names) = (self.text()?, words.iter().map(|(word, _)| *word).filter(|word| !word.is_empty()));
        let found = words.iter().find(|(word, _)| *word == text).map(|(_, value)| *value);
        found.ok_or_else(|| self.expected(&format!("one of {}", Vec::from_iter(names).join(" | "))))
    }

    /// Also reads the spellings of YAML 1.1, which statsd_exporter uses.
    fn boolean(&self) -> Result<bool, Error> {
        match &*self.text()?.to_lowercase() {
            "true" | "yes" | "on" | "y" => Ok(true),
            "false" | "no" | "off" | "n" => Ok(false),
            _ => Err(self.expected("true or false")),
        }
    }

    fn number(&self, what: &str, is_valid: fn(f64) -> bool) -> Result<f64, Error> {
        let text = self.text()?.to_lowercase().replace('_', "").replace(".inf", "inf");
        text.parse().ok().filter(|number| is_valid(*number)).ok_or_else(|| self.expected(what))
    }

    /// Returns `None` for zero, which selects the default.
    fn duration(&self) -> Result<Option<Duration>, Error> {
        let text = self.text()?;
        let duration = if text == "0" { Ok(Duration::ZERO) } else { eventstream_text::units::duration(text) };
        duration.map(|duration| Some(duration).filter(|duration| !duration.is_zero())).map_err(|why| self.error(why))
    }
}

impl Mapping {
    /// Parses the text of a file. Also returns a warning for each option that is ignored.
    pub fn parse(source: &str) -> Result<(Self, Vec<Error>), Error> {
        let document = yaml::parse(source, serde_saphyr::Options::default())?;
        let (mut reader, mut is_ordered, mut items) = (Reader::default(), true, Vec::new());
        let summary =
            SummaryOptions { quantiles: vec![0.5, 0.9, 0.99], max_age: Duration::from_secs(600), age_buckets: 5 };
        let mut defaults =
            Inherited { is_histogram: false, is_regex: false, buckets: BUCKETS.into(), summary, ttl: None };
        let root = Item { path: String::new(), node: &document, source };
        if matches!(&document.value, Value::Null) {
            let message = "the file is empty; to have no rules, write `mappings: []`".to_owned();
            return Err(Error { at: Position::START, key: String::new(), message });
        }
        for (key, item) in root.entries()? {
            match key {
                "mappings" => items = item.items(RULES_MAX)?,
                "defaults" => {
                    for (key, item) in item.entries()? {
                        match key {
                            "glob_disable_ordering" => is_ordered = !item.boolean()?,
                            _ => reader.inherited(key, &item, &mut defaults)?,
                        }
                    }
                }
                _ => reader.ignore(key, &item),
            }
        }
        let fallback = defaults.complete(Rule::default());
        let mut mapping = Self { source: source.to_owned(), fallback, ..Self::default() };
        for item in items {
            reader.rule(&item, defaults.clone(), &mut mapping)?;
        }
        for rules in mapping.globs.values_mut().filter(|_| !is_ordered) {
            // At each level, a literal then precedes a wildcard.
            rules.sort_by_cached_key(|(glob, _)| Vec::from_iter(glob.iter().map(|level| level == "*")));
        }
        Ok((mapping, reader.warnings))
    }
}

#[derive(Default)]
struct Reader {
    warnings: Vec<Error>,
}

impl Reader {
    fn ignore(&mut self, key: &str, item: &Item<'_>) {
        self.warnings.push(item.error(match key {
            "native_histogram_bucket_factor" | "native_histogram_max_buckets" => {
                "native histograms are not supported, so this option is ignored; the page has only the `buckets`"
            }
            "buf_cap" => "this option is not supported, and is ignored; values need no buffer here",
            _ => "this option is not supported, and is ignored",
        }));
    }

    /// Reads an option that both `defaults` and a rule can have, including the spellings of older releases.
    fn inherited(&mut self, key: &str, item: &Item<'_>, options: &mut Inherited) -> Result<(), Error> {
        match key {
            "observer_type" | "timer_type" => {
                options.is_histogram = item.word(&[("histogram", true), ("summary", false), ("", false)])?;
            }
            "match_type" => options.is_regex = item.word(&[("glob", false), ("regex", true), ("", false)])?,
            // A rule's 0 selects the file's default. Without one, its series never expire.
            "ttl" => options.ttl = item.duration()?.or(options.ttl).or(Some(Duration::ZERO)),
            "buckets" | "quantiles" => self.observer_option(key, item, options)?,
            "histogram_options" | "summary_options" => {
                item.entries()?.iter().try_for_each(|(key, item)| self.observer_option(key, item, options))?;
            }
            _ => self.ignore(key, item),
        }
        Ok(())
    }

    fn observer_option(&mut self, key: &str, item: &Item<'_>, options: &mut Inherited) -> Result<(), Error> {
        match key {
            "buckets" | "quantiles" if item.items(BOUNDS_MAX)?.is_empty() => {}
            "buckets" => {
                let mut bounds = Vec::new();
                for item in item.items(BOUNDS_MAX)? {
                    let bound = item.number("a number", |bound| bound > f64::NEG_INFINITY)?;
                    if bounds.last().is_some_and(|last| *last >= bound) {
                        return Err(item.error("buckets must be in ascending order"));
                    }
                    bounds.push(bound);
                }
                options.buckets = bounds.into_iter().filter(|bound| bound.is_finite()).collect();
            }
            "quantiles" => {
                let mut quantiles = Vec::new();
                for objective in item.items(BOUNDS_MAX)? {
                    let mut quantile = None;
                    for (key, item) in objective.entries()? {
                        match key {
                            "quantile" => quantile = Some(item.number("0 to 1", |rank| (0.0..=1.0).contains(&rank))?),
                            // All quantiles have the same precision.
                            "error" => {}
                            _ => self.ignore(key, &item),
                        }
                    }
                    quantiles.push(quantile.ok_or_else(|| objective.error("`quantile` is missing"))?);
                }
                quantiles.sort_by(f64::total_cmp);
                quantiles.dedup();
                options.summary.quantiles = quantiles;
            }
            "max_age" => options.summary.max_age = item.duration()?.unwrap_or(options.summary.max_age),
            "age_buckets" => match item.number("0 to 60", |count| (0.0..=60.0).contains(&count))? as u32 {
                0 => {}
                count => options.summary.age_buckets = count,
            },
            _ => self.ignore(key, item),
        }
        Ok(())
    }

    fn rule(&mut self, whole: &Item<'_>, mut options: Inherited, mapping: &mut Mapping) -> Result<(), Error> {
        use MetricType::{Counter, Gauge, Timer};
        let (mut rule, mut pattern, mut name, mut labels) = (Rule::default(), None, None, Vec::new());
        for (key, item) in whole.entries()? {
            match key {
                "match" => pattern = Some(item),
                "name" => name = Some(item),
                "labels" => labels = item.entries()?,
                "honor_labels" => rule.honors_labels = item.boolean()?,
                "help" if item.text()?.trim().is_empty() => {}
                "help" => rule.help = item.text()?.trim().replace('\\', r"\\").replace('\n', r"\n").into(),
                "action" => rule.is_dropped = item.word(&[("map", false), ("drop", true), ("", false)])?,
                "scale" => rule.scale = item.number("a number", f64::is_finite)?,
                "match_metric_type" => {
                    let types = [("counter", Counter), ("gauge", Gauge), ("observer", Timer), ("timer", Timer)];
                    rule.metric_type = Some(item.word(&types)?);
                }
                _ => self.inherited(key, &item, &mut options)?,
            }
        }
        let pattern = pattern.ok_or_else(|| whole.error("`match` is missing"))?;
        let regex = options.is_regex.then(|| regex(&pattern)).transpose()?;
        let glob: Vec<String> = pattern.text()?.split('.').map(str::to_owned).collect();
        if regex.is_none() && glob.iter().any(|level| level != "*" && level.contains(['*', '\\', '(', '^'])) {
            return Err(pattern.error("in a glob, `*` must be a whole level; for more, set `match_type: regex`"));
        }
        let groups = regex.as_ref().map(|regex| regex.get_nfa().group_info());
        let numbers = match groups {
            Some(groups) => 0..groups.group_len(PatternID::ZERO),
            None => 1..1 + glob.iter().filter(|level| *level == "*").count(),
        };
        let mut template = |item: &Item<'_>| {
            Ok(Template::parse(item.text()?, |reference| {
                let number = reference.parse().ok().filter(|number| numbers.contains(number));
                let number = number.or_else(|| groups?.to_index(PatternID::ZERO, reference));
                let message =
                    || format!("`${reference}` is not a capture, so it is empty; write `${{1}}_a` for `$1_a`");
                self.warnings.extend(number.is_none().then(|| item.error(message())));
                number
            }))
        };
        rule.name = name.as_ref().map(&mut template).transpose()?;
        if rule.name.is_none() && !rule.is_dropped {
            return Err(whole.error("`name` is missing"));
        }
        for (key, item) in labels {
            if !key.starts_with(|first: char| !first.is_ascii_digit())
                || !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
            {
                return Err(item.error("a label's name has letters, digits and `_`, and cannot start with a digit"));
            }
            rule.labels.push((key.to_owned(), template(&item)?));
        }
        match regex {
            Some(regex) => mapping.regexes.push((regex, options.complete(rule))),
            None => mapping.globs.entry(glob.len()).or_default().push((glob, options.complete(rule))),
        }
        Ok(())
    }
}

fn regex(pattern: &Item<'_>) -> Result<PikeVM, Error> {
    // As in Go, classes such as `\w` have only ASCII characters.
    let tree = syntax::parse_with(&from_go(pattern.text()?), &syntax::Config::new().unicode(false).utf8(false));
    // The parser's message repeats the pattern, and ends with the reason.
    let reason = |error: String| error.rsplit("error: ").next().unwrap_or_default().to_owned();
    let tree =
        tree.map_err(|error| pattern.error(format!("invalid regular expression: {}", reason(error.to_string()))))?;
    let config = thompson::Config::new().utf8(false).nfa_size_limit(Some(REGEX_BYTES_MAX));
    let compiled = thompson::Compiler::new().configure(config).build_from_hir(&tree).ok();
    let regex = compiled.and_then(|nfa| PikeVM::new_from_nfa(nfa).ok());
    regex.ok_or_else(|| pattern.error(format!("the regular expression needs more than {REGEX_BYTES_MAX} bytes")))
}
