//! Defines the metrics of the inputs' senders.

use std::fmt::Display;

use eventstream_metrics::{SenderListing, SenderReport, SenderState};

use super::table::{Metric, counter, gauge};
use super::{Readings, Samples};

/// Maximum number of senders per input that have their own series.
const SERIES_MAX: usize = 256;
const SENDER: &[&str] = &["input", "source"];

pub(super) const METRICS: &[Metric] = &[
    gauge("senders", "Listed senders that are `steady`, `silent` or `occasional`.").samples(
        &["input", "state"],
        |all, out| {
            for one in &all.report.senders {
                out.add(&[&one.input, SenderState::Steady.name()], one.steady);
                out.add(&[&one.input, SenderState::Silent.name()], one.silent);
                let occasional = one.listed.saturating_sub(one.steady + one.silent);
                out.add(&[&one.input, SenderState::Occasional.name()], occasional);
            }
        },
    ),
    counter("senders_unlisted_messages", "Messages of senders that a full list left out.")
        .samples(&["input"], |all, out| {
            all.report.senders.iter().for_each(|one| out.add(&[&one.input], one.unlisted_messages))
        }),
    gauge("senders_without_series", "Listed senders that the `sender_` metrics omit.").samples(
        &["input"],
        |all, out| {
            for one in &all.report.senders {
                let shown = all.senders.iter().find(|listing| listing.counts.input == one.input);
                out.add(&[&one.input], one.listed.saturating_sub(shown.map_or(0, |shown| shown.senders.len() as u64)));
            }
        },
    ),
    gauge("sender_info", "Always 1. A relay has no host name.").samples(
        &["input", "source", "hostname"],
        |all, out| {
            for (input, one) in senders(all) {
                let hostname = one.hostname.as_deref().filter(|_| !one.is_relay);
                out.add(&[input, &one.address, hostname.unwrap_or_default()], 1);
            }
        },
    ),
    gauge("sender_silent", "1 if a steady sender has stopped.")
        .samples(SENDER, |all, out| each(all, out, |one| Some(u8::from(one.state == SenderState::Silent)))),
    counter("sender_messages", "Datagrams, lines or frames from a sender.")
        .samples(SENDER, |all, out| each(all, out, |one| Some(one.messages))),
    counter("sender_records", "Records in a sender's messages, before any filter.")
        .samples(SENDER, |all, out| each(all, out, |one| Some(one.records))),
    gauge("sender_last_message_timestamp_seconds", "Unix time of a sender's last message.")
        .samples(SENDER, |all, out| each(all, out, |one| Some((one.last_seen_ns / 1_000_000) as f64 / 1e3))),
    gauge(
        "sender_lost",
        "A sender's losses: `sequence_records`, `sequence_datagrams`, `shed` or `rate_limited`. \
         Late arrivals lower it.",
    )
    .samples(&["input", "source", "kind"], |all, out| {
        let hidden = all.hidden_losses.iter().map(|(input, total)| (input.as_str(), total));
        for (input, one) in senders(all).chain(hidden) {
            out.add(&[input, &one.address, "sequence_records"], one.lost_records);
            out.add(&[input, &one.address, "sequence_datagrams"], one.lost_datagrams);
            out.add(&[input, &one.address, "shed"], one.shed);
            out.add(&[input, &one.address, "rate_limited"], one.rate_limited);
        }
    }),
    counter("sender_duplicates", "A sender's events whose id had already arrived.")
        .samples(SENDER, |all, out| each(all, out, |one| Some(one.duplicates))),
    counter("sender_undecodable", "A sender's undecodable, empty or refused messages.")
        .samples(SENDER, |all, out| each(all, out, |one| Some(one.undecodable))),
    gauge("sender_clock_offset_seconds", "The time in a sender's messages minus their arrival.")
        .samples(SENDER, |all, out| each(all, out, |one| one.clock_offset_seconds)),
];

/// Keeps the senders that get their own series. Of a long list, those are the silent and the oldest steady ones, so that
/// a flood of addresses does not create new series at each scrape.
pub(super) fn bounded(mut inputs: Vec<SenderListing>) -> Vec<SenderListing> {
    for SenderListing { counts, senders, .. } in &mut inputs {
        if senders.len() > SERIES_MAX || counts.is_full {
            senders.retain(|one| one.state != SenderState::Occasional);
            senders.sort_by_key(|one| (one.state, one.first_seen_ns));
            senders.truncate(SERIES_MAX);
        }
    }
    inputs
}

fn senders<'a>(all: &'a Readings<'_>) -> impl Iterator<Item = (&'a str, &'a SenderReport)> {
    all.senders.iter().flat_map(|listing| listing.senders.iter().map(|one| (listing.counts.input.as_str(), one)))
}

fn each<T: Display>(all: &Readings<'_>, out: &mut Samples<'_>, value: fn(&SenderReport) -> Option<T>) {
    for (input, one) in senders(all) {
        value(one).into_iter().for_each(|value| out.add(&[input, &one.address], value));
    }
}
