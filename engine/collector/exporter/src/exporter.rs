//! Gives the statsd series of one input their Prometheus names and labels.

use std::borrow::Cow;

use eventstream_decode::{Measurement, MetricType, SeriesUpdate, split_tags};
use eventstream_text::prometheus::push_label;

use crate::mapping::{Matcher, Observer, Rule};
use crate::options::{Options, Outcome};
use crate::registry::{Change, Registry, SCOPE_LABEL, bytes_max};

/// Maximum number of labels of a series.
const LABELS_MAX: usize = 64;

/// Passes the flushes of one input to the registry.
pub struct Exporter {
    /// The input's number in the registry.
    owner: usize,
    options: Options,
    matcher: Matcher,
}

impl Exporter {
    /// Creates the exporter for the input with the number `owner`.
    pub fn new(owner: usize, options: Options) -> Self {
        Self { owner, matcher: Matcher::new(options.mapping.clone(), bytes_max(&options) / 4), options }
    }

    /// Returns the settings.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Applies the settings to the input's existing series, and removes those that the mapping does not produce. Series
    /// that an older version has saved cannot be checked, so they stay unless the mapping `has_changed`.
    pub fn adopt(&mut self, registry: &mut Registry, has_changed: bool) {
        registry.adopt(self.owner, &self.options, |series| {
            let mut origins = series.origins.iter();
            series.origins.is_empty() && !has_changed
                || origins.any(|(name, tags, metric_type)| {
                    let Ok((name, labels, rule)) = translate(&mut self.matcher, name, tags, *metric_type) else {
                        return false;
                    };
                    *series.name == name && *series.labels == labels && series.value.follows(rule)
                })
        });
    }

    /// Adds one series of a flush that ended at `now_ns`.
    pub fn update(&mut self, registry: &mut Registry, update: SeriesUpdate<'_>, now_ns: i64) -> Outcome {
        let (name, labels, rule) =
            match translate(&mut self.matcher, update.name, update.tags, update.measurement.metric_type()) {
                Ok(translated) => translated,
                Err(outcome) => return outcome,
            };
        if matches!(update.measurement, Measurement::Counter(value) if value * rule.scale < 0.0) {
            return Outcome::Invalid;
        }
        let (owner, options) = (self.owner, &self.options);
        registry.apply(&Change { name: &name, labels: &labels, update, rule, owner, options, now_ns })
    }

    /// Makes room if the input is at its limit. Returns the number of removed series that were not idle.
    pub fn evict(&self, registry: &mut Registry, now_ns: i64) -> u64 {
        registry.evict(self.owner, now_ns)
    }
}

/// Returns the name and the labels that a statsd series has on the page, and its rule.
fn translate<'m>(
    matcher: &'m mut Matcher,
    name: &str,
    tags: &str,
    metric_type: MetricType,
) -> Result<(String, String, &'m Rule), Outcome> {
    let (name, tags) = split_tags(name, tags);
    let (rule, captures) = matcher.find(&name, metric_type);
    if rule.is_dropped {
        return Err(Outcome::Dropped);
    }
    let tags = tags.filter(|(_, value)| !value.is_empty()).map(|(key, value)| (key, Cow::Borrowed(value)));
    let own = rule.labels.iter().map(|(key, value)| (key.as_str(), Cow::Owned(value.expand(&captures))));
    // Of several labels with the same name, the first one counts.
    let all: Vec<_> = if rule.honors_labels { tags.chain(own).collect() } else { own.chain(tags).collect() };
    let reserved = match (metric_type, &rule.observer) {
        (MetricType::Timer, Observer::Histogram(_)) => "le",
        (MetricType::Timer, Observer::Summary(_)) => "quantile",
        _ => "",
    };
    let mut all: Vec<_> = all.into_iter().map(|(key, value)| (label_name(key, reserved), value)).collect();
    all.sort_by(|a, b| a.0.cmp(&b.0));
    all.dedup_by(|a, b| a.0 == b.0);
    let mut labels = String::new();
    // To Prometheus, an empty label is the same as none.
    all.iter().filter(|(_, value)| !value.is_empty()).for_each(|(key, value)| push_label(&mut labels, key, value));
    let name = rule.name.as_ref().map_or_else(|| escaped(&name), |name| escaped(&name.expand(&captures)));
    if name.is_empty() || all.len() > LABELS_MAX { Err(Outcome::Invalid) } else { Ok((name, labels, rule)) }
}

/// Replaces the characters that a name cannot have with `_`. As in statsd_exporter, a run of dashes counts as one.
fn escaped(name: &str) -> String {
    let (mut text, mut previous) = (String::with_capacity(name.len() + 1), ' ');
    text.extend(name.starts_with(|first: char| first.is_ascii_digit()).then_some('_'));
    for letter in name.chars() {
        if (std::mem::replace(&mut previous, letter), letter) != ('-', '-') {
            text.push(if letter.is_ascii_alphanumeric() { letter } else { '_' });
        }
    }
    text
}

/// Returns a valid name that has no special meaning. The prefix is the one that Prometheus uses for its own conflicts.
fn label_name(key: &str, reserved: &str) -> String {
    let name = escaped(key);
    if name == reserved || name == SCOPE_LABEL || name.starts_with("__") { format!("exported_{name}") } else { name }
}
