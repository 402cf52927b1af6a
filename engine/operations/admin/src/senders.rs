//! Lists and forgets the senders of inputs, within a client's permissions.

use std::collections::HashSet;
use std::net::IpAddr;

use eventstream_collect::decoding::unix_now_ns;
use eventstream_config::Decoder;
use eventstream_control::engine::Control;
use eventstream_ingest::inputs::InputEntry;
use eventstream_metrics::{SenderCounts, SenderListing, SenderReport, SenderState, filled};
use serde::{Deserialize, Serialize};

use super::reply::{ControlError, ReplyCode};
use super::viewer::{SOURCE, Viewer, filters_of};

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

impl Viewer {
    /// Splits the senders of an input into those that the client may know and the others.
    fn split(&self, entry: &InputEntry) -> (Vec<SenderReport>, Vec<SenderReport>) {
        let list = entry.totals.senders.list();
        let senders = list.reports(unix_now_ns());
        if self.may_know_all_senders(&filters_of(&entry.input)) {
            return (senders, Vec::new());
        }
        // The counts of such an address include the messages of other hosts.
        let shared: HashSet<_> = list.with_several_hostnames().map(|address| address.to_string()).collect();
        drop(list);
        senders.into_iter().partition(|SenderReport { address, hostname, .. }| {
            self.may_list_sender(&entry.input, address, hostname.as_deref().filter(|_| !shared.contains(address)))
        })
    }

    fn listing(&self, entry: &InputEntry) -> Option<SenderListing> {
        let (input, filters) = (&entry.input, filters_of(&entry.input));
        let sees_all = self.may_know_all_senders(&filters);
        let (senders, _) = self.split(entry);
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
        control.inputs().with_senders().filter_map(|entry| self.listing(entry)).collect()
    }

    /// Returns the total losses of the senders that the client may not know, for each input that has such senders.
    pub fn hidden_losses(&self, control: &Control) -> Vec<(String, SenderReport)> {
        let of_input = |entry: &InputEntry| {
            if self.may_know_all_senders(&filters_of(&entry.input)) {
                return None;
            }
            let (_, hidden) = self.split(entry);
            let sum = |count: fn(&SenderReport) -> u64| hidden.iter().map(count).fold(0, u64::saturating_add);
            let total = filled!(SenderReport {
                lost_records: sum(|one| one.lost_records),
                lost_datagrams: sum(|one| one.lost_datagrams),
                shed: sum(|one| one.shed),
                rate_limited: sum(|one| one.rate_limited),
            });
            (!hidden.is_empty()).then(|| (entry.input.name.to_string(), total))
        };
        control.inputs().with_senders().filter_map(of_input).collect()
    }

    /// Forgets the matching senders that the client may know, and returns their number. It waits for the disk.
    pub fn forget(&self, control: &Control, which: &Forget) -> Result<u64, ControlError> {
        let Forget { input, address, silent } = which;
        if address.is_none() && !silent {
            return Err(ReplyCode::BadRequest.error("name the `address` to forget, or set `silent`"));
        }
        let (address, table) = (address.map(|address| address.to_canonical()), control.inputs());
        let is_named = |entry: &&InputEntry| input.as_deref().is_none_or(|name| *name == *entry.input.name);
        if let Some(name) = input.as_ref().filter(|_| !table.with_frame_port().any(|entry| is_named(&entry))) {
            return Err(ReplyCode::BadRequest.error(format!("there is no input named `{name}`")));
        }
        let forget = |entry: &InputEntry| {
            let filters = filters_of(&entry.input);
            let matches = |own: IpAddr, is_silent: bool| {
                address.unwrap_or(own) == own && (is_silent || !silent) && self.may_know_sender(&filters, own)
            };
            entry.totals.senders.list().forget(&entry.totals.senders.table, matches, unix_now_ns())
        };
        let count = table.with_frame_port().filter(is_named).map(forget).sum();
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
}
