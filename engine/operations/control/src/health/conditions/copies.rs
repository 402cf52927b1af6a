//! Conditions of the receivers to which inputs copy their datagrams.

use eventstream_metrics::{CopyDrop, InputCopies, Report};

use super::{Condition, Evidence, PROBLEM, WARNING, at_least_one};

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "copies_failing",
        title: "Copies of datagrams are not reaching a receiver: {}",
        remedy: "Check that the receiver is running and reachable. docs/copies.md#when-a-receiver-fails explains each reason.",
        detect: |all, out| {
            for (subject, input, copies) in receivers(all) {
                let reasons = CopyDrop::ALL.into_iter().filter(|reason| *reason != CopyDrop::Loop);
                let drops = reasons.map(|reason| (reason.name(), rate(all, input, copies, |own| dropped(own, reason))));
                let rates = drops.chain([("bounced", rate(all, input, copies, |own| own.bounced))]);
                let parts: Vec<String> = rates
                    .filter(|(_, rate)| *rate > 0.0)
                    .map(|(why, rate)| format!("{}/s {why}", at_least_one(rate)))
                    .collect();
                if !parts.is_empty() {
                    let error = copies.last_error.as_ref().map(|error| format!(" Last error: {error}."));
                    out.add(&subject, format!("{}.{}", parts.join(", "), error.unwrap_or_default()));
                }
            }
        },
        ..WARNING
    },
    Condition {
        name: "copy_loop",
        title: "Copies of datagrams are looping between collectors: {}",
        remedy: "Remove the `copy_to` that leads back, or limit it with `from`. Until then, records are stored twice. \
                 If there is no loop, a sender's datagrams arrive with a TTL of 129 to 163; set its TTL to 64 or 255.",
        detect: |all, out| {
            for (subject, input, copies) in receivers(all) {
                let rate = rate(all, input, copies, |own| dropped(own, CopyDrop::Loop));
                if rate > 0.0 {
                    out.add(&subject, format!("{} datagrams/s have been copied too often.", at_least_one(rate)));
                }
            }
        },
        ..PROBLEM
    },
];

/// Returns the subject, the input's name and the counts of each receiver.
fn receivers<'a>(all: &Evidence<'a>) -> impl Iterator<Item = (String, &'a str, &'a InputCopies)> {
    all.step.now.ledger.inputs.iter().flat_map(|input| {
        input.copies.iter().map(|copies| (format!("{} to {}", input.name, copies.name), input.name.as_str(), copies))
    })
}

fn dropped(copies: &InputCopies, reason: CopyDrop) -> u64 {
    copies.dropped.get(reason.name()).copied().unwrap_or(0)
}

fn rate(all: &Evidence<'_>, input: &str, receiver: &InputCopies, count: impl Fn(&InputCopies) -> u64) -> f64 {
    all.step.rate(|report: &Report| {
        let of_input = report.ledger.inputs.iter().filter(|other| other.name == input).flat_map(|own| &own.copies);
        of_input.filter(|other| other.name == receiver.name).map(&count).sum()
    })
}
