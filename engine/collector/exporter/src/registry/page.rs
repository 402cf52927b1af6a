//! Formats the series in the Prometheus text format.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use eventstream_text::prometheus::push_label;

use super::{Series, Value};

/// The label that tells equal series of different scopes apart, for a reader of both.
pub(crate) const SCOPE_LABEL: &str = "eventstream_topic";

/// The series at one moment.
pub struct Snapshot {
    pub(super) series: Vec<Arc<Series>>,
    pub(super) now_ns: i64,
}

impl Snapshot {
    /// Returns the page in parts, with the series for all of whose topics `may_read` returns true.
    pub fn parts(self, may_read: &dyn Fn(&str) -> bool) -> Box<dyn Iterator<Item = String> + Send> {
        /// Size after which a part ends.
        const PART_BYTES: usize = 64 << 10;
        let Self { mut series, now_ns } = self;
        series.retain(|series| series.topics.iter().all(|topic| may_read(topic)));
        series.sort_unstable_by(|a, b| (&a.name, &a.labels, &a.scope).cmp(&(&b.name, &b.labels, &b.scope)));
        let equal = series.chunk_by_mut(|a, b| a.scope != b.scope && (&a.name, &a.labels) == (&b.name, &b.labels));
        for series in equal.filter(|equal| equal.len() > 1).flatten().map(Arc::make_mut) {
            let mut labels = series.labels.to_string();
            push_label(&mut labels, SCOPE_LABEL, series.scope.as_deref().unwrap_or_default());
            series.labels = labels.into();
        }
        let (mut unwritten, mut family) = (series.into_iter(), Arc::<str>::from(""));
        Box::new(std::iter::from_fn(move || {
            let mut part = String::new();
            while let Some(series) = (part.len() < PART_BYTES).then(|| unwritten.next()).flatten() {
                let Series { name, help, value, .. } = &*series;
                // Scopes can give one name different types, and it then stays untyped.
                let mut same_name = unwritten.as_slice().iter().take_while(|other| other.name == *name);
                if std::mem::replace(&mut family, name.clone()) != *name
                    && same_name.all(|other| other.value.kind() == value.kind())
                {
                    // Writing to a string cannot fail.
                    let _ = writeln!(part, "# HELP {name} {help}\n# TYPE {name} {}", value.kind().name());
                }
                write_samples(&mut part, &series, now_ns);
            }
            (!part.is_empty()).then_some(part)
        }))
    }
}

fn write_samples(page: &mut String, Series { name, labels, value, .. }: &Series, now_ns: i64) {
    let mut sample = |suffix: &str, own: Option<(&str, f64)>, value: f64| {
        let (value, comma) = (Number(value), if labels.is_empty() { "" } else { "," });
        let _ = match own {
            Some((key, bound)) => {
                writeln!(page, "{name}{suffix}{{{labels}{comma}{key}=\"{}\"}} {value}", Number(bound))
            }
            None if labels.is_empty() => writeln!(page, "{name}{suffix} {value}"),
            None => writeln!(page, "{name}{suffix}{{{labels}}} {value}"),
        };
    };
    let (sum, count) = match value {
        Value::Counter(total) => return sample("", None, *total),
        Value::Gauge { value, until_ns, .. } => return sample("", None, if now_ns < *until_ns { *value } else { 0.0 }),
        Value::Histogram { bounds, counts, sum } => {
            let mut total = 0.0;
            for (bound, count) in bounds.iter().chain(&[f64::INFINITY]).zip(counts) {
                total += count;
                sample("_bucket", Some(("le", *bound)), total.round());
            }
            (*sum, total)
        }
        Value::Summary { options, recent, sum, count } => {
            options.values(recent, now_ns).for_each(|(rank, value)| sample("", Some(("quantile", rank)), value));
            (*sum, *count)
        }
    };
    sample("_sum", None, sum);
    sample("_count", None, count.round());
}

/// A number as Go's client library writes it. Queries select buckets by that text, such as `le="1e+06"`.
struct Number(f64);

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(number) = *self;
        if number == f64::INFINITY {
            return f.write_str("+Inf");
        }
        if number == 0.0 || number.is_nan() || (1e-4..1e6).contains(&number.abs()) {
            return write!(f, "{number}");
        }
        let text = format!("{number:e}");
        let (digits, exponent) = text.split_once('e').ok_or(fmt::Error)?;
        write!(f, "{digits}e{:+03}", exponent.parse::<i32>().map_err(|_| fmt::Error)?)
    }
}
