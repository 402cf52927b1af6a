//! The `external` setting: the interfaces at which traffic enters and leaves the network.

use std::sync::atomic::{AtomicI64, AtomicU64};

use eventstream_record::error::SpecError;
use eventstream_record::filter::{Filter, compile_filter};
use eventstream_record::schema::Schema;
use eventstream_record::summary::Reversal;
use eventstream_record::value::{FieldId, Record};

/// The place where traffic enters and leaves the network.
#[derive(Debug)]
pub(crate) enum Edge {
    /// Totals add up all routers. Holds a hash of the first one.
    Unknown(AtomicU64),
    /// At the routers of another input.
    Elsewhere,
    /// At the interfaces that match.
    Known(Box<KnownEdge>),
}

#[derive(Debug)]
pub(crate) struct KnownEdge {
    pub(crate) filter: Filter,
    reversal: Reversal,
    /// The fields that the filter reads for the input interface, and for the output interface.
    pub(crate) fields: [Vec<FieldId>; 2],
    /// The Unix seconds of the last flow without a match, and with one.
    pub(crate) last_seconds: [AtomicI64; 2],
}

impl KnownEdge {
    #[inline(never)]
    pub(crate) fn matches(&self, side: usize, flow: &impl Record) -> bool {
        if side == 0 { self.filter.matches(flow) } else { self.filter.matches(&self.reversal.apply(flow)) }
    }
}

impl Edge {
    pub(crate) fn compile(text: Option<&str>, schema: &mut Schema) -> Result<Self, SpecError> {
        if text == Some("none") {
            return Ok(Self::Elsewhere);
        }
        let Some(filter) = compile_filter(text, schema)? else { return Ok(Self::Unknown(AtomicU64::new(0))) };
        filter.check_types(true, schema);
        let mut used = filter.fields();
        used.sort_unstable();
        used.dedup();
        if let Some(name) = used.iter().find_map(|&field| schema.fields[field].0.strip_prefix("out_")) {
            let message = format!("write only `in_{name}`; the same filter is then applied to `out_{name}`");
            return Err(SpecError::new("external", message));
        }
        let reversal = Reversal::new(schema, &used).map_err(|message| SpecError::new("external", message))?;
        let opposites = used.iter().filter_map(|&field| reversal.source_of(field)).collect();
        let edge = KnownEdge { filter, reversal, fields: [used, opposites], last_seconds: Default::default() };
        Ok(Self::Known(Box::new(edge)))
    }
}
