//! No filter makes the parser or the evaluation panic, and every error points into the filter.
//!
//! The first line is the filter. The rest is a payload.
#![no_main]

use eventstream_decode::{Decoder, Plan, Spec};
use eventstream_record::PayloadFilter;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    let (filter, payload) = text.split_once('\n').unwrap_or((text, "{}"));
    match PayloadFilter::new(filter) {
        Ok(mut filter) => _ = filter.matches(payload.as_bytes()),
        Err(error) => assert!((1..=filter.chars().count() + 1).contains(&error.column)),
    }
    _ = Plan::new(Spec { filter: Some(filter.into()), ..Spec::new(Decoder::Flow, "flows") });
});
