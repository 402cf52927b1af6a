//! Has the engine record the boundary of an edit, before the inputs switch.

use std::time::Duration;

use eventstream_bridging::{Request, Review};
use eventstream_config::Config;
use eventstream_control::engine::{Control, LogBarrier};
use eventstream_storage::TopicFilter;
use eventstream_subscribe::NameCommand;
use eventstream_subscribe::durable::{BridgeEdit, Offsets};

use super::BridgeSupervisor;
use super::roster::{Roster, RosterEntry};
use crate::check::feeds::Feed;

/// Time for which a reload waits for the accepted events to be logged. They usually take milliseconds.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

/// The difference between a file and the previous one.
#[derive(Default)]
pub struct Change {
    pub roster: Roster,
    pub previous: Roster,
    /// `None` if there was nothing to record.
    pub boundary: Option<Offsets>,
    pub warnings: Vec<String>,
}

impl BridgeSupervisor {
    /// `review` has the values of the gateway's variables, if they are known.
    pub(super) fn compare(
        &self,
        control: &Control,
        config: &Config,
        request: Option<&Request>,
        review: Option<&Review>,
    ) -> Change {
        let written = request.and_then(|it| Some(Roster::of(it.text.as_ref()?, it.time_ns))).unwrap_or_default();
        let previous = self.roster.clone().or_else(|| Roster::load(config.storage.directory.as_ref()?));
        let previous = previous.unwrap_or_else(|| {
            let names = control.names().filter(|_| !written.bridges.is_empty());
            written.guess_previous(&names.and_then(|names| names.list().ok()).unwrap_or_default())
        });
        Change { roster: written.after(&previous).resolved(config, review), previous, ..Change::default() }
    }

    /// Records the boundary. `running` is `None` at startup.
    pub(super) fn record(
        &mut self,
        control: &Control,
        running: Option<&Config>,
        config: &Config,
        change: &mut Change,
    ) -> Result<(), String> {
        let Change { roster, previous, boundary, .. } = change;
        let output = |feed @ Feed { input, .. }: &Feed<'_>| {
            (input.udp_port, input.tcp_port, feed.id().1, input.format, input.priority, input.decoding.clone())
        };
        let outputs = Vec::from_iter(Feed::all(config).iter().map(output));
        let mut changed = running.map(Feed::all).unwrap_or_default();
        changed.retain(|feed| !outputs.contains(&output(feed)));
        let late = changed.iter().filter(|_| !control.has_inherited_events());
        let late_topics = Vec::from_iter(late.filter_map(|it| TopicFilter::parse(&it.filter()).ok()));
        let reads_changed =
            |old: &RosterEntry| changed.iter().any(|it| old.selection.filter.is_none() || old.feeds.contains(&it.id()));
        let edit = |entry: &RosterEntry, is_removed: bool| BridgeEdit {
            group: entry.resolved_group().to_owned(),
            selection: if is_removed { Default::default() } else { entry.selection.clone() },
            since_ns: entry.plan.since_ns + u64::from(is_removed),
            overlaps: previous.started(&entry.group).map_or(!changed.is_empty(), reads_changed)
                || control.has_inherited_events(),
            late_topics: late_topics.clone(),
            is_removed,
        };
        let removed = previous.bridges.iter().filter(|old| roster.find(&old.group).is_none());
        let is_edited = |new: &&RosterEntry| {
            running.is_none() || previous.find(&new.group).is_none_or(|old| old.plan.since_ns != new.plan.since_ns)
        };
        let edited = roster.bridges.iter().filter(is_edited).map(|new| edit(new, false));
        let edits = Vec::from_iter(removed.map(|old| edit(old, true)).chain(edited));
        let has_edits = !edits.is_empty();
        let Some(names) = control.names().filter(|_| has_edits || !changed.is_empty()) else { return Ok(()) };
        if edits.iter().any(|edit| edit.overlaps) {
            self.overlap = Some(LogBarrier::Inputs);
        }
        if running.is_some() && has_edits {
            LogBarrier::Inputs.wait(control, LOG_TIMEOUT);
        }
        let recorded = names.record_edits(edits, running.is_none());
        *boundary = Some(recorded.clone().unwrap_or_default());
        recorded
            .err()
            .filter(|_| has_edits)
            .map_or(Ok(()), |error| Err(format!("cannot record the bridges' edits: {error}")))
    }

    /// Ends the previous selections, once the events of the previous inputs are logged.
    pub(super) fn end_overlap(&mut self, control: &Control) {
        if self.overlap.take_if(|barrier| barrier.wait(control, LOG_TIMEOUT)).is_some() {
            control.names().iter().for_each(|names| names.send(NameCommand::EndOverlaps));
        }
    }
}
