//! Checks and compiles the settings of an input, on the control thread.

use std::sync::Arc;

use eventstream_record::counting::names_mark;
use eventstream_record::error::{SpecError, check_range};
use eventstream_record::filter::{Filter, compile_filter};
use eventstream_record::schema::{Kind, Phase, Schema, is_word, shown};
use eventstream_record::spec::InputContext;
use eventstream_record::topic::Topic;
use eventstream_record::value::Flag;
use eventstream_record::vocabulary::TAG_PREFIX;

use crate::aggregation::Aggregation;
use crate::doubts::Doubts;
use crate::extract::Extraction;
use crate::flow::{ELEMENTS_MAX, ElementKeys};
use crate::lookup::Lookups;
use crate::marks::Marks;
use crate::spec::{Decoder, Keep, Spec};
use crate::{flow, statsd, syslog, text};

const SUMMARIES_MAX: usize = 16;

/// The compiled settings of one input.
#[derive(Debug)]
pub struct Plan {
    pub(crate) spec: Spec,
    pub(crate) schema: Schema,
    pub(crate) extraction: Extraction,
    pub(crate) lookups: Lookups,
    pub(crate) marks: Option<Marks>,
    pub(crate) doubts: Option<Doubts>,
    pub(crate) filter: Option<Filter>,
    pub(crate) topic: Topic,
    pub(crate) syslog: syslog::SyslogOptions,
    /// The JSON keys of the configured flow elements.
    pub(crate) element_keys: ElementKeys,
    aggregations: Vec<Aggregation>,
}

impl Plan {
    /// Compiles the settings. It allocates no tables, so it also serves to validate a configuration.
    pub fn new(spec: Spec) -> Result<Arc<Self>, SpecError> {
        let mut schema = match spec.decoder {
            Decoder::Text => Schema::new(&text::FIELDS, None),
            Decoder::Syslog if spec.raw => Schema::new(&[&syslog::FIELDS[..], &[("raw", Kind::Text)]].concat(), None),
            Decoder::Syslog => Schema::new(&syslog::FIELDS, None),
            Decoder::Flow => Schema::new(&flow::FIELDS, None),
            Decoder::Statsd => Schema::new(&statsd::FIELDS, Some((TAG_PREFIX, Kind::Text))),
            Decoder::Json => Schema::json(),
        };
        check_range("elements", spec.elements.len(), 0..=if spec.decoder == Decoder::Flow { ELEMENTS_MAX } else { 0 })?;
        check_range("summaries", spec.summaries.len(), 0..=SUMMARIES_MAX)?;
        for element in &spec.elements {
            let name = &element.name;
            // An element replaces a built-in field, except `source` and `format`, which identify a flow.
            let built_in = schema.fields[2..flow::FIELDS.len()].iter_mut();
            built_in.filter(|field| field.0 == *name).for_each(|field| field.0.clear());
            if !is_word(name) || schema.names().any(|known| known == name) {
                let rule = "must be a new field name: a letter, then up to 63 letters, digits and underscores";
                return Err(SpecError::new("elements", format!("`{}` {rule}", shown(name))));
            }
            schema.fields.push((name.clone(), element.element_type.kind()));
        }
        let has_series = spec.decoder.properties().has_series;
        if matches!(spec.keep, Keep::OneIn(count) if count == 0 || has_series) {
            return Err(SpecError::new(
                "keep",
                "1/N needs an N of at least 1, and does not apply to statsd; use all or none",
            ));
        }
        schema.end_built_in(match spec.decoder {
            Decoder::Syslog if spec.raw => &["sampling_rate", "truncated", "raw", "continued"],
            Decoder::Syslog | Decoder::Text => &["sampling_rate", "truncated", "raw"],
            _ => &[],
        });
        let mut extraction = Extraction::compile(&spec, &mut schema)?;
        schema.phase = Phase::Render;
        let mut lookups = Lookups::compile(&spec, &mut schema)?;
        let mut doubts = Doubts::compile(&spec, &mut schema)?;
        let mut marks = Marks::compile(&spec, &mut schema)?;
        schema.phase = Phase::Filter;
        let filter = compile_filter(spec.filter.as_deref(), &mut schema)?;
        if let Some(filter) = &filter {
            filter.check_types(spec.decoder == Decoder::Flow, &schema);
            flag_changed_fields(filter, &spec, &schema);
        }
        schema.phase = Phase::Render;
        let topic = Topic::compile(&spec.topic, spec.context(), |name| schema.resolve(name))?;
        schema.phase = Phase::Summaries;
        let has_copies = marks.is_some() && !filter.as_ref().is_some_and(|filter| names_mark(filter, &schema));
        let context = InputContext { has_copies, ..spec.context() };
        let mut aggregations = Vec::new();
        for (index, summary) in spec.summaries.iter().enumerate() {
            let compiled = Aggregation::summary(summary, context, spec.correct_clocks, &mut schema);
            aggregations.push(compiled.map_err(|error| SpecError { summary: Some(index), ..error })?);
        }
        if spec.summaries.iter().any(|summary| summary.both_directions) {
            // The reverse direction reads the opposite of each field that the summary names.
            (0..schema.fields.len()).for_each(|field| schema.use_in(field, Phase::Summaries));
        }
        marks.iter_mut().for_each(|marks| marks.schedule(&spec, &aggregations, &mut schema));
        doubts.iter_mut().for_each(|doubts| doubts.schedule(&schema));
        lookups.schedule(&mut schema);
        if has_series && spec.keep == Keep::All {
            if topic.fields().any(|field| schema.is_added(field)) {
                return Err(SpecError::new("topic", "a series has no added fields; use them in `where` or a summary"));
            }
            aggregations.push(Aggregation::series(&spec, &schema, topic.clone())?);
        }
        let element_keys = ElementKeys::new(&spec.elements, lookups.replaced);
        let zones = syslog::SenderZones::new(&spec.time_zone, &spec.time_zones);
        let syslog = syslog::SyslogOptions { zones, keeps_raw: spec.raw, replaced: lookups.replaced };
        extraction.schedule(&schema);
        Ok(Arc::new(Self {
            spec,
            schema,
            extraction,
            lookups,
            marks,
            doubts,
            filter,
            topic,
            syslog,
            element_keys,
            aggregations,
        }))
    }

    /// Returns the new warnings about values that a filter or summary cannot use. Some are known before any record.
    pub fn take_warnings(&self) -> Vec<String> {
        self.schema.take_warnings()
    }

    /// Returns whether flows arrive, but `external` matches none of them.
    pub fn is_external_unmatched(&self) -> bool {
        self.marks.as_ref().is_some_and(Marks::is_external_unmatched)
    }

    /// Returns the fields of the input's records.
    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Returns the settings.
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns the names of the fields in the records' topic, each with its level.
    pub fn topic_fields(&self) -> Vec<(usize, String)> {
        self.topic.fields_by_level().map(|(level, field)| (level, self.schema.fields[field].0.clone())).collect()
    }

    /// Returns the summaries in their configured order, followed by the series of a statsd input.
    pub fn aggregations(&self) -> &[Aggregation] {
        &self.aggregations
    }
}

/// Flags the conditions on fields that the input changes after it has applied `filter`.
fn flag_changed_fields(filter: &Filter, spec: &Spec, schema: &Schema) {
    for field in filter.fields() {
        let flag = match (spec.decoder, spec.keep, schema.fields[field].0.as_str()) {
            (Decoder::Statsd, Keep::All, "value") => Flag::CombinedLater,
            (Decoder::Flow, Keep::OneIn(2..), "sampling_rate" | "sampling_ratio") => Flag::ScaledLater,
            _ => continue,
        };
        schema.warnings.set(field, flag);
    }
}
