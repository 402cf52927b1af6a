//! The metrics of datagram copies.

use eventstream_metrics::{CopyDrop, InputCopies};

use super::table::{Metric, counter, gauge};
use super::{Readings, Samples};

const LABELS: &[&str] = &["input", "receiver"];

pub(super) const METRICS: &[Metric] = &[
    counter("copies_offered", "Datagrams that were to be copied to a receiver.")
        .samples(LABELS, |all, out| each(all, out, |copies| copies.offered)),
    counter("copies_sent", "Copies of datagrams that the kernel has accepted.")
        .samples(LABELS, |all, out| each(all, out, |copies| copies.sent)),
    counter("copies_dropped", "Copies that were not sent.").samples(&["input", "receiver", "reason"], |all, out| {
        for (input, copies) in receivers(all) {
            for reason in CopyDrop::ALL.map(CopyDrop::name) {
                out.add(&[input, &copies.name, reason], copies.dropped.get(reason).unwrap_or(&0));
            }
        }
    }),
    gauge("copies_waiting", "Copies that are queued.")
        .samples(LABELS, |all, out| each(all, out, |copies| copies.waiting)),
    counter("copies_bounced", "ICMP errors in response to sent copies; a lower bound.")
        .samples(LABELS, |all, out| each(all, out, |copies| copies.bounced)),
];

fn receivers<'a>(all: &'a Readings<'_>) -> impl Iterator<Item = (&'a str, &'a InputCopies)> {
    all.report.ledger.inputs.iter().flat_map(|input| input.copies.iter().map(|copies| (input.name.as_str(), copies)))
}

fn each(all: &Readings<'_>, out: &mut Samples<'_>, count: fn(&InputCopies) -> u64) {
    receivers(all).for_each(|(input, copies)| out.add(&[input, &copies.name], count(copies)));
}
