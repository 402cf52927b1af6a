//! Checks and compiles the settings of an input, on the control thread.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::aggregation::Aggregation;
use crate::filter::Filter;
use crate::flow::ELEMENTS_MAX;
use crate::schema::{Schema, shown};
use crate::spec::{Decoder, Keep, Spec};
use crate::statsd::SeriesPlan;
use crate::summary::Summary;
use crate::topic::Topic;

const SUMMARIES_MAX: usize = 16;

/// The reason why settings are invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpecError {
    /// Index of the summary that has the error, if one does.
    pub summary: Option<usize>,
    /// The configuration key, such as `where`.
    pub key: &'static str,
    /// Description of the error.
    pub message: String,
}

impl SpecError {
    pub(crate) fn new(key: &'static str, message: impl ToString) -> Self {
        Self { summary: None, key, message: message.to_string() }
    }
}

impl fmt::Display for SpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(index) = self.summary {
            write!(f, "summaries[{index}].")?;
        }
        write!(f, "{}: {}", self.key, self.message)
    }
}

impl std::error::Error for SpecError {}

/// The compiled settings of one input.
#[derive(Debug)]
pub struct Plan {
    pub(crate) spec: Spec,
    pub(crate) schema: Schema,
    pub(crate) filter: Option<Filter>,
    pub(crate) topic: Topic,
    /// The JSON keys of the configured flow elements.
    pub(crate) element_keys: Vec<Box<[u8]>>,
    aggregations: Vec<Aggregation>,
}

impl Plan {
    /// Compiles the settings. It allocates no tables, so it also serves to validate a configuration.
    pub fn new(spec: Spec) -> Result<Arc<Self>, SpecError> {
        let mut schema = Schema::new(spec.decoder);
        check_range("elements", spec.elements.len(), 0..=if spec.decoder == Decoder::Flow { ELEMENTS_MAX } else { 0 })?;
        check_range("summaries", spec.summaries.len(), 0..=SUMMARIES_MAX)?;
        for element in &spec.elements {
            let name = &element.name;
            let is_word = name.starts_with(|first: char| first.is_ascii_alphabetic())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            if !is_word || name.len() > 64 || schema.names().any(|known| known == name) {
                let rule = "must be a new field name: a letter, then up to 63 letters, digits and underscores";
                return Err(SpecError::new("elements", format!("`{}` {rule}", shown(name))));
            }
            schema.fields.push((name.clone(), element.element_type.kind()));
        }
        if matches!((spec.keep, spec.decoder), (Keep::OneIn(0), _) | (Keep::OneIn(_), Decoder::Statsd)) {
            return Err(SpecError::new(
                "keep",
                "1/N needs an N of at least 1, and does not apply to statsd; use all or none",
            ));
        }
        let filter = compile_filter(spec.filter.as_deref(), &mut schema)?;
        let topic = Topic::compile(&spec.topic, &spec, |name| schema.resolve(name))?;
        let mut aggregations = Vec::new();
        for (index, summary) in spec.summaries.iter().enumerate() {
            let compiled = Summary::compile(summary, &spec, &mut schema);
            aggregations.push(compiled.map_err(|error| SpecError { summary: Some(index), ..error })?);
        }
        if spec.decoder == Decoder::Statsd && spec.keep == Keep::All {
            aggregations.push(SeriesPlan::compile(&spec, &schema, topic.clone())?);
        }
        let element_keys =
            spec.elements.iter().map(|element| format!(",\"{}\":", element.name).into_bytes().into()).collect();
        Ok(Arc::new(Self { spec, schema, filter, topic, element_keys, aggregations }))
    }

    /// Returns the settings.
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns the summaries in their configured order, followed by the series of a statsd input.
    pub fn aggregations(&self) -> &[Aggregation] {
        &self.aggregations
    }
}

pub(crate) fn compile_filter(text: Option<&str>, schema: &mut Schema) -> Result<Option<Filter>, SpecError> {
    text.map(|text| Filter::compile(text, schema)).transpose().map_err(|error| SpecError::new("where", error))
}

pub(crate) fn check_range(key: &'static str, value: usize, range: RangeInclusive<usize>) -> Result<(), SpecError> {
    if range.contains(&value) { Ok(()) } else { Err(SpecError::new(key, format!("{value} is outside {range:?}"))) }
}
