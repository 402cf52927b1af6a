//! Defines the metrics of the inputs' senders.

use std::fmt::Display;

use eventstream_metrics::{SenderListing, SenderReport, SenderState};

use super::table::{Metric, counter, gauge};
use super::{Readings, Samples};

/// Maximum number of senders per input that have their own series.
const SERIES_MAX: usize = 256;
const SENDER: &[&str] = &["input", "source"];

pub(super) const METRICS: &[Metric] = &[
    gauge("senders", &["input", "state"], "Listed senders that are `steady`, `silent` or `occasional`.", |all, out| {
        for one in &all.report.senders {
            out.add(&[&one.input, SenderState::Steady.name()], one.steady);
            out.add(&[&one.input, SenderState::Silent.name()], one.silent);
            out.add(&[&one.input, SenderState::Occasional.name()], one.listed.saturating_sub(one.steady + one.silent));
        }
    }),
    counter("senders_unlisted_messages", &["input"], "Messages of senders that a full list left out.", |all, out| {
        all.report.senders.iter().for_each(|one| out.add(&[&one.input], one.unlisted_messages));
    }),
    gauge("senders_without_series", &["input"], "Listed senders that the `sender_` metrics omit.", |all, out| {
        for one in &all.report.senders {
            let shown = all.senders.iter().find(|listing| listing.counts.input == one.input);
            out.add(&[&one.input], one.listed.saturating_sub(shown.map_or(0, |shown| shown.senders.len() as u64)));
        }
    }),
    gauge("sender_info", &["input", "source", "hostname"], "Always 1. A relay has no host name.", |all, out| {
        for (input, one) in senders(all) {
            out.add(&[input, &one.address, one.hostname.as_deref().filter(|_| !one.is_relay).unwrap_or_default()], 1);
        }
    }),
    gauge("sender_silent", SENDER, "1 if a steady sender has stopped.", |all, out| {
        each(all, out, |one| Some(u8::from(one.state == SenderState::Silent)));
    }),
    counter("sender_messages", SENDER, "Datagrams, lines or frames from a sender.", |all, out| {
        each(all, out, |one| Some(one.messages));
    }),
    counter("sender_records", SENDER, "Records in a sender's messages, before any filter.", |all, out| {
        each(all, out, |one| Some(one.records));
    }),
    gauge("sender_last_message_timestamp_seconds", SENDER, "Unix time of a sender's last message.", |all, out| {
        each(all, out, |one| Some((one.last_seen_ns / 1_000_000) as f64 / 1e3));
    }),
    gauge(
        "sender_lost",
        &["input", "source", "kind"],
        "A sender's losses: `sequence_records`, `sequence_datagrams`, `shed` or `rate_limited`. Late arrivals lower it.",
        |all, out| {
            let hidden = all.hidden_losses.iter().map(|(input, total)| (input.as_str(), total));
            for (input, one) in senders(all).chain(hidden) {
                out.add(&[input, &one.address, "sequence_records"], one.lost_records);
                out.add(&[input, &one.address, "sequence_datagrams"], one.lost_datagrams);
                out.add(&[input, &one.address, "shed"], one.shed);
                out.add(&[input, &one.address, "rate_limited"], one.rate_limited);
            }
        },
    ),
    counter("sender_duplicates", SENDER, "A sender's events whose id had already arrived.", |all, out| {
        each(all, out, |one| Some(one.duplicates));
    }),
    counter("sender_undecodable", SENDER, "A sender's undecodable, empty or refused messages.", |all, out| {
        each(all, out, |one| Some(one.undecodable));
    }),
    gauge("sender_clock_offset_seconds", SENDER, "The time in a sender's messages minus their arrival.", |all, out| {
        each(all, out, |one| one.clock_offset_seconds);
    }),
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
