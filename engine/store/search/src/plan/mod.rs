//! Validates and compiles a search.

pub(super) mod chart;
pub(super) mod links;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use eventstream_client::{Search, SearchError, SearchStart};
use eventstream_record::summary::spread_max;
use eventstream_record::{FlowInputs, PayloadQuery, QueryOptions, SummarySpec, TextFilter, WordFilter};
use eventstream_storage::TopicFilter;
use eventstream_text::units;
use eventstream_text::yaml::shown;

use self::chart::Chart;
use self::links::Links;
use super::catalog::Catalog;
use super::paging::Boundary;
use crate::time;

/// Maximum number of rows per interval. They are all in memory when they are ranked.
pub(super) const ROWS_MAX: u64 = 100_000;
const WORDS_MAX: usize = 32;
const PAGE_EVENTS_MAX: u64 = 10_000;
const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(366 * 86_400);
/// The default `spread`, unless an interval is longer.
const SPREAD: Duration = Duration::from_secs(3600);

/// The limits of one search.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Memory for the keys of an aggregate, or for the events of `last`.
    pub memory_bytes: usize,
    /// Maximum number of events or rows.
    pub max_results: u64,
}

/// The kind of result.
#[derive(Clone, Copy, Debug)]
pub(super) enum Output {
    Events,
    /// The newest events, up to the given number.
    Last(u64),
    /// The events with the largest values of a field, up to the given number.
    Largest(u64),
    Rows {
        every: Option<Duration>,
        has_top: bool,
    },
}

/// The form in which a client wants the result.
#[derive(Clone, Debug)]
pub enum Form {
    /// Events or rows.
    Plain,
    Chart,
    /// The events next to a boundary.
    Page(Boundary),
    /// The statistics of each link.
    Links,
}

/// A search that is ready to [run](Self::run).
pub struct Plan {
    /// An event's topic must match one of these filters.
    pub(super) topics: Vec<TopicFilter>,
    pub(super) since_ns: Option<u64>,
    pub(super) until_ns: Option<u64>,
    /// The time after `until_ns` in which flows from the range may still have been stored.
    pub(super) spread: Option<Duration>,
    /// Bytes that every matching payload contains.
    pub(super) literal: Vec<u8>,
    pub(super) query: PayloadQuery,
    pub(super) output: Output,
    pub(super) limit: Option<u64>,
    pub(super) limits: Limits,
    /// Whether messages may contain the server's paths.
    pub(super) shows_paths: bool,
    /// Takes the rows, if the result is a chart.
    pub(super) chart: Option<Chart>,
    pub(super) links: Option<Links>,
    pub(super) boundary: Option<Boundary>,
}

pub(super) fn invalid(key: &str, message: impl std::fmt::Display) -> SearchError {
    SearchError::refused("bad_request", format!("{key}: {message}"))
}

/// Parses the topic filter of a search.
pub fn parse_filter(search: &Search) -> Result<TopicFilter, SearchError> {
    TopicFilter::parse(&search.filter)
        .map_err(|rule| SearchError::refused("bad_filter", format!("topic filter: {rule}")))
}

impl Plan {
    /// Compiles a search of events whose inputs are unknown. This can take milliseconds, because of regular expressions.
    pub fn new(search: &Search, limits: Limits) -> Result<Self, SearchError> {
        Self::for_inputs(search, limits, FlowInputs::default())
    }

    /// Compiles a search of the events in `catalog`.
    pub fn for_catalog(search: &Search, limits: Limits, catalog: &Catalog) -> Result<Self, SearchError> {
        Self::for_inputs(search, limits, catalog.flow_inputs(&[parse_filter(search)?]))
    }

    pub(super) fn for_inputs(search: &Search, limits: Limits, mut inputs: FlowInputs) -> Result<Self, SearchError> {
        if inputs.topic_fields.is_none() && search.filter.split('/').any(|level| level.parse::<IpAddr>().is_ok()) {
            inputs.selected_fields.push("source".to_owned());
        }
        let topics = vec![parse_filter(search)?];
        let parse_time = |key, text: &Option<String>| {
            text.as_deref().map(time::parse).transpose().map_err(|error| invalid(key, error))
        };
        let (since_ns, until_ns) = (parse_time("since", &search.since)?, parse_time("until", &search.until)?);
        if let Some((since_ns, until_ns)) = since_ns.zip(until_ns).filter(|(since, until)| since >= until) {
            let (since, until) = (time::shown(since_ns), time::shown(until_ns));
            return Err(invalid("until", format!("{until} is exclusive, and must be later than since, {since}")));
        }
        for (key, count, most) in
            [("last", search.last, u64::MAX), ("limit", search.limit, u64::MAX), ("top", search.top, ROWS_MAX)]
        {
            match count {
                Some(0) => return Err(invalid(key, "must be at least 1")),
                Some(count) if count > most => return Err(invalid(key, format!("must be at most {most}"))),
                _ => {}
            }
        }
        let output = output(search)?;
        let spread = spread(search, output)?;
        let summary = match output {
            Output::Rows { every: Some(every), .. } => Some(SummarySpec { every, spread, ..summary(search) }),
            _ if spread.is_some() => {
                return Err(invalid("spread", "divides flows among intervals, so it needs `every`"));
            }
            Output::Rows { .. } => Some(summary(search)),
            _ => None,
        };
        let is_used =
            |name: &String| search.condition.as_ref().is_some_and(|filter| filter.contains(&format!("@{name}")));
        if let Some(name) = search.lists.keys().find(|name| !is_used(name)) {
            return Err(invalid(
                "lists",
                format!("`where` does not use `{0}`; write `*_addr in @{0}`, for example", shown(name)),
            ));
        }
        let options = QueryOptions {
            both_directions: search.both_directions.unwrap_or(summary.as_ref().is_some_and(SummarySpec::needs_reverse)),
            spreads_only_flows: search.spread.is_none(),
            inputs,
            lists: search.lists.clone(),
            sort: search.sort.as_deref().map(str::trim),
            top: search.top.unwrap_or(0) as usize,
        };
        let mut query =
            PayloadQuery::with_options(search.condition.as_deref(), summary.as_ref(), options, limits.memory_bytes)
                .map_err(|error| invalid(error.key, error.message))?;
        if let Output::Rows { every, .. } = output {
            let range = since_ns.map_or(i64::MIN, signed)..until_ns.map_or(i64::MAX, signed);
            query.set_times(range, every, spread);
        }
        if search.ignore_case && search.text.is_none() {
            return Err(invalid("ignore_case", "applies only to `text`; in a filter, use `matches` with `(?i)`"));
        }
        let text = search.text.as_deref().map(|text| TextFilter::new(text, search.ignore_case));
        let literal = text.as_ref().map(|text| text.literal().to_vec()).unwrap_or_default();
        text.into_iter().for_each(|text| query.set_text(text));
        if search.words.len() > WORDS_MAX {
            return Err(invalid("words", format!("must be at most {WORDS_MAX}")));
        }
        let word = |word: &String| {
            WordFilter::new(word)
                .ok_or_else(|| invalid("words", format!("`{}` has no letter or digit; use `text`", shown(word))))
        };
        query.set_words(search.words.iter().map(word).collect::<Result<_, _>>()?);
        Ok(Self {
            topics,
            since_ns,
            until_ns,
            spread,
            literal,
            query,
            output,
            limit: search.limit,
            limits,
            shows_paths: true,
            chart: None,
            links: None,
            boundary: None,
        })
    }

    pub(super) fn in_form(mut self, form: Form, search: &Search) -> Result<Self, SearchError> {
        // The histogram above a list of events must agree with that list.
        if matches!(form, Form::Chart) && search.by.is_empty() && search.sum.is_empty() {
            self.query.ignore_windows();
        }
        match (form, self.output) {
            (Form::Plain, _) => Ok(self),
            _ if search.sort.is_some() => Err(invalid("sort", "cannot be combined with a chart or a page")),
            (Form::Links, _) => Ok(Self { links: Some(self.new_links(search)?), ..self }),
            (Form::Chart, _) => Ok(Self { chart: Some(self.new_chart(search)?), ..self }),
            (Form::Page(_), Output::Rows { .. }) => Err(invalid("page", "cannot be combined with an aggregate")),
            (Form::Page(_), _) if search.last.or(search.limit).is_none_or(|count| count > PAGE_EVENTS_MAX) => {
                Err(invalid("page", format!("needs `last` or `limit`, of at most {PAGE_EVENTS_MAX}")))
            }
            (Form::Page(boundary), _) => Ok(Self { boundary: Some(boundary), ..self }),
        }
    }

    /// Returns the first item of the result.
    pub fn start(&self) -> SearchStart {
        let columns = self.query.columns().iter().map(|column| column.name.clone()).collect();
        SearchStart { columns, since_ns: self.since_ns, until_ns: self.until_ns, standalone: false }
    }

    /// Returns whether an event passes `text` and `where`, and if so, adds it to the aggregate.
    pub fn process(&mut self, topic: &[u8], payload: &[u8], time_ns: u64) -> bool {
        self.query.process(topic, payload, signed(time_ns))
    }

    /// Returns the new warnings about the events that have been processed.
    pub fn take_warnings(&mut self) -> Vec<String> {
        self.query.take_warnings()
    }
}

pub(super) fn signed(time_ns: u64) -> i64 {
    i64::try_from(time_ns).unwrap_or(i64::MAX)
}

fn output(search: &Search) -> Result<Output, SearchError> {
    let Search { by, sum, min, max, distinct, .. } = search;
    let has_fields = [by, sum, min, max, distinct].iter().any(|fields| !fields.is_empty());
    let is_aggregate = has_fields || search.count || search.every.is_some();
    let interval = |text: &str| match units::duration(text) {
        Ok(every) if INTERVALS.contains(&every) => Ok(every),
        Ok(_) => Err(invalid("every", "must be between 1ms and 366d")),
        Err(error) => Err(invalid("every", error)),
    };
    match search.last {
        Some(_) if search.sort.is_some() => Err(invalid("last", "cannot be combined with `sort`; use `top`")),
        None if search.sort.is_some() && !is_aggregate => search
            .top
            .map(Output::Largest)
            .ok_or_else(|| invalid("sort", "needs `top`, the number of events to return")),
        _ if search.top.is_some() && by.is_empty() => {
            Err(invalid("top", "ranks groups, so it needs `by`; for events, add `sort`"))
        }
        _ if search.sort.is_some() && by.is_empty() => {
            Err(invalid("sort", "ranks the groups of an aggregate, so it needs `by`"))
        }
        Some(_) if is_aggregate => Err(invalid("last", "selects events, and cannot be combined with an aggregate")),
        Some(_) if search.limit.is_some() => Err(invalid("last", "cannot be combined with `limit`")),
        Some(count) => Ok(Output::Last(count)),
        None if is_aggregate => {
            let every = search.every.as_deref().map(interval).transpose()?;
            Ok(Output::Rows { every, has_top: search.top.is_some() })
        }
        None => Ok(Output::Events),
    }
}

/// Returns the longest time over which a flow is divided, if any is.
fn spread(search: &Search, output: Output) -> Result<Option<Duration>, SearchError> {
    let every = if let Output::Rows { every, .. } = output { every } else { None };
    match search.spread.as_deref() {
        None => Ok(every.filter(|_| summary(search).sums_traffic()).map(|it| it.max(SPREAD).min(spread_max(it)))),
        Some("0" | "none") => Ok(None),
        Some(text) => Ok(Some(units::duration(text).map_err(|why| invalid("spread", why))?).filter(|it| !it.is_zero())),
    }
}

fn summary(search: &Search) -> SummarySpec {
    let Search { by, sum, min, max, distinct, top, .. } = search;
    let [by, sum, min, max, distinct] =
        [by, sum, min, max, distinct].map(|names| names.iter().map(|name| name.trim().to_owned()).collect());
    let top = Some(top.unwrap_or(ROWS_MAX) as usize);
    // A search publishes no rows, so the topic does not matter. Only `spread` uses the interval.
    SummarySpec { by, sum, min, max, distinct, top, ..SummarySpec::new("search", Duration::from_secs(1)) }
}
