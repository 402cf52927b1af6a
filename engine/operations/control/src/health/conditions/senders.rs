//! Conditions of senders whose traffic is refused, malformed, excessive, misdated or missing.

use eventstream_metrics::{EventData, SenderCounts, rate_text, seconds_text};

use super::{Alert, Condition, Evidence, Findings, LARGE_SHARE, MIN_RATE_PER_S, WARNING};
use crate::health::overview::short;
use crate::health::overview::stages::{
    CONNECTIONS_REFUSED, LINES_REFUSED, NOT_ALLOWED, RECORDS_SHED, SOURCE_OVER_RATE, SOURCE_REFUSED,
};

/// Number of exporters per input that get their own finding about their clock.
const CLOCKS_NAMED_MAX: usize = 10;

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "sender_silent",
        title: "Sender {} has gone silent",
        remedy: "Check the device and its network path. If it is retired, run `eventstream senders forget ADDRESS`.",
        alert: Alert::AfterMinutes(1),
        detect: silence,
        ..WARNING
    },
    Condition {
        name: "exporter_clock_wrong",
        title: "Exporter {} has a wrong clock, or its datagrams are late",
        remedy: "Synchronize the clocks of the exporter and this host, and check any relay between them. \
                 `correct_clocks` corrects only a steady offset of over a minute, or a step back.",
        detect: wrong_clocks,
        ..WARNING
    },
    Condition {
        name: "sender_list_full",
        title: "Input {} has too many senders to list",
        remedy: "Restrict the input with `allow` if addresses are spoofed, or raise senders.max_per_input.",
        alert: Alert::AfterMinutes(30),
        detect: |all, out| {
            for one in all.report.senders.iter().filter(|one| one.is_full) {
                let left_out = short(one.unlisted_messages as f64);
                out.add(
                    &one.input,
                    format!("The list keeps its steady senders, and has left out {left_out} messages."),
                );
            }
        },
        ..WARNING
    },
    Condition {
        name: "senders_unsaved",
        title: "The list of senders cannot be saved",
        remedy: "Fix the data directory's disk. The engine retries automatically.",
        detect: |all, out| out.add_some(all.report.senders_save_error.as_deref()),
        ..WARNING
    },
    Condition {
        name: "source_refused",
        title: "Datagrams are arriving from networks that are not allowed",
        remedy: "If the senders are legitimate, add their networks to the input's `allow` list, or to udp.allow for \
                 listen.udp_port, which by default accepts only loopback.",
        detect: |all, out| out.add_some(refused_datagrams(all, SOURCE_REFUSED)),
        ..WARNING
    },
    Condition {
        name: "source_over_rate",
        is_loss: true,
        title: "Senders are exceeding udp.rate_per_source",
        remedy: "Check why these senders are sending so much traffic, or raise the limit. For bursts, raise \
                 udp.burst_per_source.",
        detect: |all, out| out.add_some(refused_datagrams(all, SOURCE_OVER_RATE)),
        ..WARNING
    },
    Condition {
        name: "sender_flooding",
        title: "One sender is flooding the engine: {}",
        remedy: "Check what that host is sending.",
        alert: Alert::AfterMinutes(30),
        detect: flood,
        ..WARNING
    },
    Condition {
        name: "publish_not_allowed",
        title: "Clients are publishing without permission",
        remedy: "Fix the client, or give its user permission to publish to the topic.",
        detect: |all, out| {
            let Some((rate, _)) = all.loss("accepted", |reason| reason == NOT_ALLOWED) else { return };
            out.add("", format!("{rate} events/s are being refused. See the log for the user and topic."));
        },
        ..WARNING
    },
    Condition {
        name: "input_refusing",
        title: "A TCP input is refusing messages or connections",
        remedy: "See the log for the input, the sender and the reason.",
        alert: Alert::Rules(&["InputRefusals"]),
        detect: |all, out| {
            let loss = all.loss("accepted", |reason| [LINES_REFUSED, CONNECTIONS_REFUSED].contains(&reason));
            out.add_some(loss.map(|(rate, why)| format!("{rate}/s: {why}.")));
        },
        ..WARNING
    },
    Condition {
        name: "malformed_data",
        is_loss: true,
        title: "Malformed data is arriving",
        remedy: "Check the senders' output. The ledger shows which validation failed.",
        detect: |all, out| {
            let others = [NOT_ALLOWED, RECORDS_SHED, LINES_REFUSED, CONNECTIONS_REFUSED];
            let loss = all.loss("accepted", |reason| !others.contains(&reason));
            out.add_some(loss.map(|(rate, why)| format!("{rate}/s are invalid: {why}.")));
        },
        ..WARNING
    },
];

fn refused_datagrams(all: &Evidence<'_>, wanted: &str) -> Option<String> {
    let (rate, _) = all.loss("received", |reason| reason == wanted)?;
    Some(format!("{rate} datagrams/s are being dropped. See the log for a sender's address."))
}

fn flood(all: &Evidence<'_>, out: &mut Findings) {
    let traffic = &all.report.traffic;
    let Some(largest) = traffic.senders.first() else { return };
    let share = largest.events_per_s / traffic.events_per_s.max(1.0);
    if traffic.sender_count >= 3 && largest.events_per_s >= MIN_RATE_PER_S && share >= LARGE_SHARE {
        let (rate, percent, others) = (short(largest.events_per_s), share * 100.0, traffic.sender_count - 1);
        let detail = format!("This sender accounts for {rate} events/s, or {percent:.0} % of the total");
        let finding = out.add(&largest.name, format!("{detail}; {others} other senders share the rest."));
        finding.reveals([EventData::Sender(largest.name.clone())]).rename("", "One sender is flooding the engine");
    }
}

fn silence(all: &Evidence<'_>, out: &mut Findings) {
    for counts in &all.report.senders {
        let input = &counts.input;
        for sender in &counts.first_silent {
            let (quiet, rate) = (seconds_text(sender.quiet_seconds), sender.usual_messages_per_s);
            let before = match rate {
                1.0.. => format!(" Until then, it sent {} messages/s.", rate_text(rate)),
                _ if rate > 0.0 => format!(" Until then, it sent a message every {}.", seconds_text(1.0 / rate)),
                _ => String::new(),
            };
            let detail = format!("Its last message on input {input} arrived {quiet} ago.{before}");
            let finding = out.add(&format!("{} on {input}", sender.address), detail);
            finding.title = format!("Sender {} has gone silent", sender.label());
            let redaction = finding.reveals([EventData::input_sender(input, &sender.address)]);
            redaction.rename(input, format!("A sender on input {input} has gone silent"));
        }
        if counts.silent > counts.first_silent.len() as u64 {
            let detail = format!("{} are silent in all. `eventstream senders --silent` lists them.", counts.silent);
            out.add(input, detail).title = format!("More senders on input {input} have gone silent");
        }
    }
}

fn wrong_clocks(all: &Evidence<'_>, out: &mut Findings) {
    for SenderCounts { input, skewed, .. } in &all.report.senders {
        for (address, seconds) in skewed.iter().take(CLOCKS_NAMED_MAX) {
            let side = if *seconds < 0 { "before" } else { "after" };
            let detail = format!(
                "Its export times are {} {side} their arrival: its clock is wrong, or its datagrams are late. Its flows \
                 keep these times, so rates and alerts can be wrong.",
                seconds_text(seconds.unsigned_abs().into())
            );
            let finding = out.add(&format!("{address} on {input}"), detail);
            let redaction = finding.reveals([EventData::input_sender(input, address)]);
            redaction
                .rename(input, format!("An exporter on input {input} has a wrong clock, or its datagrams are late"));
        }
        if skewed.len() > CLOCKS_NAMED_MAX {
            let detail = format!("{} are affected in all. `eventstream senders` lists their clocks.", skewed.len());
            out.add(input, detail).title = format!("More exporters on input {input} have a wrong clock, or are late");
        }
    }
}
