//! The argument of an application's factory for each worker: the worker's identity, and the registration of metrics.
//!
//! - **Threads**: the factory runs at startup. A handler then writes its metrics, and the control plane reads them.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam_utils::CachePadded;
use eventstream_core::frame::Class;
use eventstream_core::runtime::agent::Agent;
use eventstream_metrics::{ApplicationMetric, ApplicationReport};

use crate::{Handler, Handlers, Worker};

const NAME_BYTES_MAX: usize = 64;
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
    is_counter: bool,
    cell: Cell,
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
        Counter(self.register(name.strip_suffix(COUNTER_SUFFIX).unwrap_or(name), help, true))
    }

    /// Registers the gauge `eventstream_application_NAME`. The rules for its name are those of a
    /// [counter](Self::counter), and it cannot end with `_total`.
    pub fn gauge(&mut self, name: &str, help: &str) -> Gauge {
        Gauge(self.register(name, help, false))
    }

    fn register(&mut self, name: &str, help: &str, is_counter: bool) -> Cell {
        let cell = Cell::default();
        self.metrics.push(Registration {
            name: name.to_owned(),
            help: help.to_owned(),
            is_counter,
            cell: cell.clone(),
        });
        cell
    }

    /// Returns the current values of the metrics that `workers` have registered.
    #[doc(hidden)]
    pub fn report(workers: &[Self]) -> ApplicationReport {
        fn add<T>(metric: &mut ApplicationMetric<T>, help: &str, worker: &str, value: T) {
            help.clone_into(&mut metric.help);
            metric.workers.insert(worker.to_owned(), value);
        }
        let mut report = ApplicationReport::default();
        for worker in workers {
            for Registration { name, help, is_counter, cell } in &worker.metrics {
                let bits = cell.load(Ordering::Relaxed);
                if *is_counter {
                    add(report.counters.entry(name.clone()).or_default(), help, &worker.name, bits);
                } else {
                    let value = Some(f64::from_bits(bits)).filter(|value| value.is_finite());
                    add(report.gauges.entry(name.clone()).or_default(), help, &worker.name, value);
                }
            }
        }
        report
    }
}

/// Checks the metrics that `workers` have registered.
fn check_metrics(workers: &[WorkerSetup]) -> Result<(), String> {
    let report = WorkerSetup::report(workers);
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    for worker in workers {
        let mut names = std::collections::BTreeSet::new();
        for Registration { name, is_counter, .. } in &worker.metrics {
            let rule = if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
                "must have 1 to 64 characters from a-z, 0-9 and _"
            } else if !names.insert(name) {
                "is registered twice"
            } else if !is_counter && (name.ends_with(COUNTER_SUFFIX) || report.counters.contains_key(name)) {
                "is a gauge, and so cannot end with _total or be a counter in another worker"
            } else {
                continue;
            };
            return Err(format!("the application's metric {name:?} of worker {} {rule}", worker.name));
        }
    }
    Ok(())
}

/// The handlers of a factory that can fail.
#[doc(hidden)]
pub struct FallibleHandlers<F, H> {
    factory: F,
    /// The handlers that have no worker yet.
    made: Vec<(Class, usize, H)>,
}

impl<F, H> FallibleHandlers<F, H>
where
    F: FnMut(&mut WorkerSetup) -> Result<H, Box<dyn Error>>,
{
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

    fn attach(&mut self, worker: Worker<()>, index: usize) -> Box<dyn Agent> {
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
        let cases: [(Register, &str); 4] = [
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
