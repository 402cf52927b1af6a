//! Conditions of feeds and producers whose sequence numbers show a loss.

use eventstream_metrics::{EventData, SequenceLoss};

use super::{Alert, Condition, Evidence, Findings, PROBLEM, WARNING};

/// Number of paths that get their own finding.
const PATHS_NAMED_MAX: usize = 10;

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "messages_missing",
        is_loss: true,
        title: "Numbered messages are missing on {}",
        remedy: "If the `received` stage shows no losses, check the network path and the sender. If the id does not \
                 count messages, give it a `count` or `sequence: off`.",
        alert: Alert::Rules(&["FeedGaps", "SenderGaps"]),
        detect: missing_messages,
        ..PROBLEM
    },
    Condition {
        name: "path_losing",
        title: "Sender {} is losing messages that another path delivers",
        remedy: "Repair this line before the other one fails. `eventstream senders` shows the loss of each.",
        alert: Alert::AfterMinutes(2),
        detect: losing_paths,
        ..WARNING
    },
    Condition {
        name: "producers_untracked",
        title: "Too many producers to track their gaps",
        remedy: "Remove gap_tracking.producers, or add memory.",
        detect: |all, out| {
            let rate = all.step.rate(|report| report.dedup.map_or(0, |table| table.evicted_producers));
            out.add_some(
                (rate > 0.0).then_some("Those that were silent longest are forgotten, so a loss can go unnoticed."),
            );
        },
        ..WARNING
    },
];

fn missing_messages(all: &Evidence<'_>, out: &mut Findings) {
    for SequenceLoss { input, sender, count, latest_gap } in &all.report.sequence_losses {
        let Some(gap) = latest_gap else { continue };
        let total = format!("{count} did not arrive.");
        let from = if sender.is_unspecified() { String::new() } else { format!(", from {sender}") };
        let finding = out.add(input, format!("{total} The latest gap is {gap}{from}."));
        finding.reveals([EventData::input_sender(input, sender)]).detail = total;
    }
}

fn losing_paths(all: &Evidence<'_>, out: &mut Findings) {
    let paths = all.report.sequence_losses.iter().filter(|loss| loss.latest_gap.is_none());
    for SequenceLoss { input, sender, count, .. } in paths.take(PATHS_NAMED_MAX) {
        let finding = out.add(&format!("{sender} on {input}"), format!("It has skipped {count} numbers."));
        let redaction = finding.reveals([EventData::input_sender(input, sender)]);
        redaction.rename(input, format!("A sender on input {input} is losing messages that another path delivers"));
    }
}
