//! Notices the flows and rows that make a sum incomplete.

use crate::value::Value;
use crate::vocabulary::Incomplete;

const NO_SAMPLING_RATE: &str = "some flows name a sampler whose rate was unknown, so they count as if they were not \
                                sampled; set `default_sampling_rate` for later flows, to 1 if there is no sampling";
const REPEATED_TOTAL: &str = "some running totals may count partly twice, because a crash or the limit `max_flows` has \
                              lost their earlier reports";
const ROWS: &str = "some rows of a summary include flows with an unknown sampling rate, or running totals that may \
                    count partly twice";

/// Returns the explanation of the field `incomplete` in a flow, or in the row of a summary.
pub(super) fn explain(mark: Value<'_>, is_row: bool) -> Option<&'static str> {
    match mark {
        Value::Text(text) if text == Incomplete::NoSamplingRate.name().as_bytes() => Some(NO_SAMPLING_RATE),
        Value::Text(text) if text == Incomplete::RepeatedTotal.name().as_bytes() => Some(REPEATED_TOTAL),
        Value::Bool(true) if is_row => Some(ROWS),
        _ => None,
    }
}
