//! The argument of an application's factory for each worker: the worker's identity, and the registration of metrics.
//!
//! - **Threads**: the factory runs at startup. A handler then writes its metrics, and the control plane reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_utils::CachePadded;
use eventstream_core::frame::Class;
use eventstream_core::runtime::agent::Agent;
use eventstream_metrics::ApplicationReport;

use crate::{Handler, Handlers, Worker};

const NAME_BYTES_MAX: usize = 64;
const LABELS_MAX: usize = 8;
const LABEL_VALUE_BYTES_MAX: usize = 256;
/// Maximum number of series with labels in one worker. Every report copies them.
const LABELED_SERIES_MAX: usize = 10_000;
const COUNTER_SUFFIX: &str = "_total";

/// Relaxed: a value publishes no other data.
type Cell = Arc<CachePadded<AtomicU64>>;

/// A count that only grows. [`WorkerSetup::counter`] registers one, and the default is for unit tests.
#[derive(Debug, Default)]
pub struct Counter(Cell);

impl Counter {
    /// Adds to the count, with one load and one store.
    #[inline]
    pub fn add(&mut self, count: u64) {
        self.0.store(self.get().wrapping_add(count), Ordering::Relaxed);
    }

    /// Returns the count.
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A value that can rise and fall. [`WorkerSetup::gauge`] registers one, and the default is for unit tests.
#[derive(Debug, Default)]
pub struct Gauge(Cell);

impl Gauge {
    /// Sets the value, with one store.
    #[inline]
    pub fn set(&mut self, value: f64) {
        self.0.store(value.to_bits(), Ordering::Relaxed);
    }

    /// Returns the value, which is 0 at first.
    #[inline]
    pub fn get(&self) -> f64 {
        f64::from_bits(self.0.load(Ordering::Relaxed))
    }
}

#[derive(Debug)]
struct Registration {
    name: String,
    help: String,
    labels: Vec<(String, String)>,
    is_counter: bool,
    cell: Cell,
}

impl Registration {
    /// Returns the labels that identify the series. For Prometheus, a label with an empty value is absent.
    fn label_set(&self) -> BTreeMap<String, String> {
        self.labels.iter().filter(|(_, value)| !value.is_empty()).cloned().collect()
    }

    /// Returns the rule that the labels break.
    fn label_error(&self) -> Option<String> {
        let mut seen = BTreeSet::new();
        let error = |(label, value): &(String, String)| {
            let is_reserved = label.starts_with(|first: char| first.is_ascii_digit()) || label.starts_with("__");
            let rule = if !is_name(label) || is_reserved {
                "must have 1 to 64 characters from a-z, 0-9 and _, and cannot start with a digit or __"
            } else if label == "worker" || !seen.insert(label.clone()) {
                "is already set"
            } else if value.len() > LABEL_VALUE_BYTES_MAX {
                "has a value of more than 256 bytes"
            } else {
                return None;
            };
            Some(format!("has the label {label:?}, which {rule}"))
        };
        let too_many = (self.labels.len() > LABELS_MAX).then(|| format!("has more than {LABELS_MAX} labels"));
        too_many.or_else(|| self.labels.iter().find_map(error))
    }
}

fn is_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}

/// The worker for which an application's factory creates a handler.
#[derive(Debug)]
pub struct WorkerSetup {
    name: String,
    class: Class,
    index: usize,
    metrics: Vec<Registration>,
}

impl WorkerSetup {
    /// Describes a worker. Only a unit test of a factory needs this.
    pub fn new(name: &str, class: Class, index: usize) -> Self {
        Self { name: name.to_owned(), class, index, metrics: Vec::new() }
    }

    /// Returns the worker's name, such as `transactional-0`, which is the label `worker` of its metrics.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the class of the worker's events.
    pub fn class(&self) -> Class {
        self.class
    }

    /// Returns the worker's index within its class; see [`HandlerFactory::make`](crate::HandlerFactory::make).
    pub fn index(&self) -> usize {
        self.index
    }

    /// Registers the counter `eventstream_application_NAME_total`.
    ///
    /// A name has 1 to 64 characters from a-z, 0-9 and `_`. The start fails if it is invalid, if a worker registers it
    /// twice, or if it is both a counter and a gauge.
    pub fn counter(&mut self, name: &str, help: &str) -> Counter {
        self.counter_with_labels(name, help, &[])
    }

    /// Registers one series of a [counter](Self::counter), with fixed labels such as `[("side", "bid")]`.
    ///
    /// A series has up to 8 labels, with values of up to 256 bytes, and a worker up to 10,000 such series. A label's
    /// name follows the rules of a metric's. It cannot be `worker`, or start with a digit or `__`.
    pub fn counter_with_labels(&mut self, name: &str, help: &str, labels: &[(&str, &str)]) -> Counter {
        Counter(self.register(name.strip_suffix(COUNTER_SUFFIX).unwrap_or(name), help, labels, true))
    }

    /// Registers the gauge `eventstream_application_NAME`. The rules for its name are those of a
    /// [counter](Self::counter), and it cannot end with `_total`.
    pub fn gauge(&mut self, name: &str, help: &str) -> Gauge {
        self.gauge_with_labels(name, help, &[])
    }

    /// Registers one series of a [gauge](Self::gauge), with [labels](Self::counter_with_labels).
    pub fn gauge_with_labels(&mut self, name: &str, help: &str, labels: &[(&str, &str)]) -> Gauge {
        Gauge(self.register(name, help, labels, false))
    }

    fn register(&mut self, name: &str, help: &str, labels: &[(&str, &str)], is_counter: bool) -> Cell {
        let cell = Cell::default();
        self.metrics.push(Registration {
            name: name.to_owned(),
            help: help.to_owned(),
            labels: labels.iter().map(|&(label, value)| (label.to_owned(), value.to_owned())).collect(),
            is_counter,
            cell: cell.clone(),
        });
        cell
    }

    /// Returns the current values of the metrics that `workers` have registered.
    #[doc(hidden)]
    pub fn report(workers: &[Self]) -> ApplicationReport {
        let mut report = ApplicationReport::default();
        for worker in workers {
            for registration @ Registration { name, help, is_counter, cell, .. } in &worker.metrics {
                let bits = cell.load(Ordering::Relaxed);
                if *is_counter {
                    let counter = report.counters.entry(name.clone()).or_default();
                    help.clone_into(&mut counter.help);
                    counter.add(&worker.name, registration.label_set(), bits);
                } else {
                    let gauge = report.gauges.entry(name.clone()).or_default();
                    help.clone_into(&mut gauge.help);
                    let value = f64::from_bits(bits);
                    let series = gauge.add(&worker.name, registration.label_set(), value.is_finite().then_some(value));
                    series.non_finite = non_finite_text(value).map(str::to_owned);
                }
            }
        }
        report
    }
}

fn non_finite_text(value: f64) -> Option<&'static str> {
    match value {
        f64::INFINITY => Some("+Inf"),
        f64::NEG_INFINITY => Some("-Inf"),
        _ => value.is_nan().then_some("NaN"),
    }
}

/// Checks the metrics that `workers` have registered.
fn check_metrics(workers: &[WorkerSetup]) -> Result<(), String> {
    let report = WorkerSetup::report(workers);
    for worker in workers {
        let mut series = BTreeSet::new();
        let mut labeled_count = 0;
        for registration @ Registration { name, labels, is_counter, .. } in &worker.metrics {
            labeled_count += usize::from(!labels.is_empty());
            let rule = if !is_name(name) {
                "must have 1 to 64 characters from a-z, 0-9 and _".to_owned()
            } else if let Some(rule) = registration.label_error() {
                rule
            } else if labeled_count > LABELED_SERIES_MAX {
                format!("exceeds the limit of {LABELED_SERIES_MAX} series with labels")
            } else if !series.insert((name, registration.label_set())) {
                format!("is registered twice with the labels {labels:?}")
            } else if !is_counter && (name.ends_with(COUNTER_SUFFIX) || report.counters.contains_key(name)) {
                "is a gauge, and so cannot end with _total or also be a counter".to_owned()
            } else {
                continue;
            };
            return Err(format!("the application's metric {name:?} of worker {} {rule}", worker.name));
        }
    }
    Ok(())
}

/// The handlers of a factory that can fail.
pub struct FallibleHandlers<F, H> {
    factory: F,
    /// The handlers that have no worker yet.
    made: Vec<(Class, usize, H)>,
}

impl<F, H> FallibleHandlers<F, H>
where
    F: FnMut(&mut WorkerSetup) -> Result<H, Box<dyn Error>>,
{
    /// Wraps the factory.
    pub fn new(factory: F) -> Self {
        Self { factory, made: Vec::new() }
    }
}

impl<F, H> Handlers for FallibleHandlers<F, H>
where
    F: FnMut(&mut WorkerSetup) -> Result<H, Box<dyn Error>> + Send,
    H: Handler + 'static,
{
    fn make_all(&mut self, workers: &mut [WorkerSetup]) -> Result<(), String> {
        // An earlier attempt may have registered some.
        workers.iter_mut().for_each(|worker| worker.metrics.clear());
        let make = |worker: &mut WorkerSetup| match (self.factory)(worker) {
            Ok(handler) => Ok((worker.class, worker.index, handler)),
            Err(error) => Err(format!("cannot create the handler of worker {}: {}", worker.name, with_causes(&*error))),
        };
        let made = workers.iter_mut().map(make).collect::<Result<_, _>>()?;
        check_metrics(workers)?;
        self.made = made;
        Ok(())
    }

    fn attach(&mut self, worker: Worker, index: usize) -> Box<dyn Agent> {
        Box::new(worker.with_handler(|class| {
            let made = self.made.extract_if(.., |made| (made.0, made.1) == (class, index)).next();
            made.expect("`make_all` gets every worker").2
        }))
    }
}

/// Returns the messages of an error and of its sources, without those that an earlier one includes.
fn with_causes(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CountingHandler;

    #[test]
    fn metrics_that_would_corrupt_the_page_fail_the_start() {
        type Register = fn(&mut WorkerSetup);
        let cases: [(Register, &str); 11] = [
            (|worker| _ = worker.gauge_with_labels("a", "", &[("b-c", "")]), r#"label "b-c", which must have"#),
            (|worker| _ = worker.gauge_with_labels("a", "", &[("__b", "")]), "cannot start with"),
            (|worker| _ = worker.gauge_with_labels("a", "", &[("worker", "b")]), "is already set"),
            (|worker| _ = worker.gauge_with_labels("a", "", &[("b", &"c".repeat(257))]), "256 bytes"),
            (|worker| _ = worker.gauge_with_labels("a", "", &[("b", "c"); 9]), "more than 8 labels"),
            (|worker| _ = [worker.gauge("a", ""), worker.gauge_with_labels("a", "", &[("b", "")])], "registered twice"),
            (
                |worker| (0..=10_000).for_each(|n| _ = worker.gauge_with_labels("a", "", &[("b", &n.to_string())])),
                "limit of 10000 series",
            ),
            (|worker| _ = worker.counter("a\nb", ""), r#""a\nb" of worker w must have"#),
            (|worker| _ = [worker.counter("a", ""), worker.counter("a_total", "")], "registered twice"),
            (|worker| _ = worker.gauge("a_total", ""), "is a gauge"),
            (
                |worker| if worker.index() == 0 { _ = worker.gauge("a", "") } else { _ = worker.counter("a", "") },
                "is a gauge",
            ),
        ];
        for (register, expected) in cases {
            let mut handlers = FallibleHandlers::new(|worker: &mut WorkerSetup| {
                register(worker);
                Ok(CountingHandler::default())
            });
            let error =
                handlers.make_all(&mut [0, 1].map(|index| WorkerSetup::new("w", Class::Batch, index))).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
