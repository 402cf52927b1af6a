//! Lists and forgets the senders of inputs, within a client's permissions.
//!
//! A client may know a sender if it may subscribe to all topics that the sender's events can have.

use std::collections::BTreeSet;
use std::net::IpAddr;

use eventstream_collect::decoding::unix_now_ns;
use eventstream_config::{Decoder, Input, Keep};
use eventstream_control::engine::Control;
use eventstream_control::health::{hide_largest_sender, named_sender};
use eventstream_ingest::inputs::InputEntry;
use eventstream_metrics::{Finding, SenderCounts, SenderListing, SenderState, filled};
use eventstream_protocol::TopicFilter;
use eventstream_subscribe::Permissions as _;
use serde::{Deserialize, Serialize};

use super::reply::{ControlError, ReplyCode};
use super::viewer::Viewer;

const SOURCE: &str = "{source}";

/// Selects the senders to forget. It needs `address` or `silent`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Forget {
    /// The input's name, or `None` for all inputs.
    pub input: Option<String>,
    pub address: Option<IpAddr>,
    /// Whether only silent senders match.
    pub silent: bool,
}

/// Returns a filter for the topics of `pattern`, with [`SOURCE`] left in place.
fn filter_of(pattern: &str, input: &Input) -> String {
    let pattern = pattern.replace("{port}", &input.port().to_string()).replace("{input}", &input.name);
    let levels = pattern.split('/').map(|level| if level.replace(SOURCE, "").contains('{') { "+" } else { level });
    levels.collect::<Vec<_>>().join("/")
}

/// Returns the filters for an input's events, or for its summaries if it keeps no events.
fn filters_of(input: &Input) -> Vec<String> {
    match input.decoding.as_ref().filter(|own| own.keep == Keep::None && !own.summaries.is_empty()) {
        Some(decoding) => decoding.summaries.iter().map(|summary| filter_of(&summary.topic, input)).collect(),
        None => vec![filter_of(input.topic.as_str(), input)],
    }
}

impl Viewer {
    /// Returns whether the client may read `filters`, with `source` in place of the sender's address.
    fn may_read(&self, filters: &[String], source: impl std::fmt::Display) -> bool {
        let Self::User(user) = self else { return matches!(self, Self::Unrestricted) };
        let mut filters = filters.iter().map(|filter| TopicFilter::parse(&filter.replace(SOURCE, &source.to_string())));
        filters.all(|filter| filter.is_ok_and(|filter| user.may_subscribe(&filter)))
    }

    fn listing(&self, entry: &InputEntry) -> Option<SenderListing> {
        let (input, filters) = (&entry.input, filters_of(&entry.input));
        let any_source = |filter: &String| filter_of(&filter.replace(SOURCE, "{any}"), input);
        let sees_all = self.may_read(&Vec::from_iter(filters.iter().map(any_source)), "");
        let senders =
            entry.totals.senders.list().reports(|address| sees_all || self.may_read(&filters, address), unix_now_ns());
        let count = |state| senders.iter().filter(|sender| sender.state == state).count() as u64;
        let counts = filled!(SenderCounts {
            input: input.name.to_string(),
            listed: senders.len() as u64,
            steady: count(SenderState::Steady),
            silent: count(SenderState::Silent),
            ..if sees_all { entry.sender_counts() } else { SenderCounts::default() }
        });
        let names_sender = match &input.decoding {
            Some(decoding) if decoding.decode.only_aggregates(decoding.keep) => false,
            Some(decoding) if decoding.decode != Decoder::Json => true,
            _ => filters[0].contains(SOURCE),
        };
        let topics = names_sender.then(|| filters[0].clone());
        let decoder = input.decoding.as_ref().map(|decoding| decoding.decode.as_str().to_owned());
        (sees_all || !senders.is_empty()).then_some(filled!(SenderListing { counts, decoder, topics, senders }))
    }

    /// Returns the senders that the client may know, by input.
    pub fn list(&self, control: &Control) -> Vec<SenderListing> {
        control.inputs().configured().iter().filter_map(|entry| self.listing(entry)).collect()
    }

    /// Forgets the matching senders that the client may know, and returns their number. It waits for the disk.
    pub fn forget(&self, control: &Control, which: &Forget) -> Result<u64, ControlError> {
        let Forget { input, address, silent } = which;
        if address.is_none() && !silent {
            return Err(ReplyCode::BadRequest.error("name the `address` to forget, or set `silent`"));
        }
        let (address, table) = (address.map(|address| address.to_canonical()), control.inputs());
        let is_named = |entry: &&InputEntry| input.as_deref().is_none_or(|name| *name == *entry.input.name);
        if let Some(name) = input.as_ref().filter(|_| !table.configured().iter().any(|entry| is_named(&entry))) {
            return Err(ReplyCode::BadRequest.error(format!("there is no input named `{name}`")));
        }
        let forget = |entry: &InputEntry| {
            let filters = filters_of(&entry.input);
            let matches = |own: IpAddr, is_silent: bool| {
                address.unwrap_or(own) == own && (is_silent || !silent) && self.may_read(&filters, own)
            };
            entry.totals.senders.list().forget(&entry.totals.senders.table, matches, unix_now_ns())
        };
        let count = table.configured().iter().filter(is_named).map(forget).sum();
        match (count, address) {
            (0, Some(address)) => {
                Err(ReplyCode::BadRequest.error(format!("no sender matches {address}; see `eventstream senders`")))
            }
            (0, None) => Ok(0),
            _ => control.save_senders().map(|()| count).map_err(|why| {
                let text = format!("the senders are forgotten, but would return after a crash: {why}");
                ReplyCode::Unavailable.error(text)
            }),
        }
    }

    /// Replaces the findings about senders that the client may not know with one per input and cause, which names none.
    pub fn redact(&self, control: &Control, findings: &mut Vec<Finding>) {
        let (table, mut hidden) = (control.inputs(), BTreeSet::new());
        let may_know = |address: IpAddr, name: &str| {
            let entry = table.configured().iter().find(|entry| *entry.input.name == *name);
            entry.is_some_and(|entry| self.may_read(&filters_of(&entry.input), address))
        };
        findings.retain_mut(|finding| {
            hide_largest_sender(finding, may_know);
            let Some((address, name, title)) = named_sender(finding) else { return true };
            if may_know(address, name) {
                return true;
            }
            finding.subject = name.to_owned();
            finding.title.clone_from(&title);
            finding.detail = "Only users who may subscribe to its topics see which one.".to_owned();
            hidden.insert(title)
        });
    }
}
