//! The work that an overloaded agent skips, and the state that it must keep nevertheless.

use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::SummarySpec;
use serde_json::json;

use crate::packets::*;
use crate::{Input, assert_fields};

#[test]
fn shed_events_still_count_in_summaries_and_shed_records_do_not() {
    let summaries = vec![SummarySpec::new("t", Duration::from_secs(10))];
    let mut input = Input::new(Spec { summaries, ..Spec::new(Decoder::Syslog, "t") });
    let kept = [Shed::Events, Shed::Records, Shed::Nothing].map(|shed| {
        input.shed = shed;
        input.send("<13>text").len()
    });
    assert_eq!((kept, input.counts().dropped(Dropped::Overload)), ([0, 0, 1], 2));
    assert_fields(&input.flush(), &[json!({"count": 2})]);
}

#[test]
fn a_template_in_a_shed_datagram_is_learned() {
    let mut input = Input { shed: Shed::Records, ..Input::of(Decoder::Flow) };
    assert!(input.send(ipfix(1, 0, &[set(2, &shorts(&[256, 1, 1, 4])), set(256, &words(&[7, 8]))])).is_empty());
    input.shed = Shed::Nothing;
    assert_fields(&input.send(ipfix(1, 2, &[set(256, &words(&[9]))])), &[json!({"bytes": 9})]);
    assert_eq!(input.counts().dropped(Dropped::Overload), 2);
}

#[test]
fn gauges_are_not_shed_because_later_values_depend_on_them() {
    let mut input = Input { shed: Shed::Records, ..Input::of(Decoder::Statsd) };
    input.send("g:5|g\nc:1|c");
    input.shed = Shed::Nothing;
    input.send("g:+1|g");
    assert_fields(&input.flush(), &[json!({"name": "g", "value": 6})]);
    assert_eq!(input.counts().dropped(Dropped::Overload), 1);
}
