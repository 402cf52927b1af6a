//! Serves durable subscriptions and consumer groups, which are both called *names*.
//!
//! A name is one record with its members and one cursor for each stream that it reads. A cursor's position is stored on
//! this node, or leased from the cluster's leader. [`eventstream_names`] has the logic of both.
//!
//! ```text
//!   the record   name, cursor, member
//!                table          all names of this node
//!                layouts        the streams' earlier topics; extends names to the streams that topics move to
//!                edits          the offsets at which bridges' selections have changed
//!   requests     joining        admits a member, in steps
//!                owners         keeps each name for its user
//!                holders        keeps other gateways from the bridges in the engine's file
//!                responses      acks, rejections and retries
//!                commands       operators' commands, with `listing`
//!                returning      replays dead letters
//!   delivery     cycle          serves the names that `schedule` has woken
//!                delivery       reads one cursor's records, with `selecting`, and encodes them for the members
//!                shared_reader  reads the log once for all cursors at the same offset
//!   saving       saver          passes changed records to the thread that writes the `store`
//!                leader         calls the leader, and keeps the registry while this node leads
//!                leasing        claims and renews the leases
//! ```
//!
//! - **Thread**: the delivery agent's runner. It never waits for a write or for another node: it starts the work, and
//!   polls its [`Outstanding`] result.
//! - **Input**: members joining and leaving, their acks, and the log's records.
//! - **Output**: frames for the members.
//! - **Overload**: a member has a bounded number of records in flight, and receives none while its socket is full. The
//!   rest wait in the log.
//! - **Invariant**: every record that matches a name is acknowledged, in flight, due for delivery, or reported in a gap
//!   notice. This also holds after a crash.

mod commands;
mod cursor;
mod cycle;
mod delivery;
mod edits;
mod holders;
mod joining;
mod layouts;
mod leader;
mod leasing;
mod listing;
mod member;
mod name;
mod outstanding;
mod owners;
mod responses;
mod returning;
mod saver;
mod schedule;
mod selecting;
mod shared_reader;
mod store;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_core::runtime::waker::Waker;
pub use eventstream_names::BridgeSelection;
pub use eventstream_names::pending::Key;
use eventstream_storage::log::{Position, Truncated};
use eventstream_storage::runs::Runs;
use eventstream_storage::{ConsumerLetters, StorageError};

use self::commands::Task;
pub(super) use self::delivery::DeliveryContext;
pub use self::edits::BridgeEdit;
use self::edits::Edits;
use self::holders::Holders;
pub(super) use self::joining::{Halt, JoinStep, Joining};
use self::layouts::Layouts;
pub use self::layouts::SavedLayouts;
pub use self::leader::ClusterLink;
use self::leasing::Cluster;
pub use self::listing::Listed;
pub use self::outstanding::Done;
use self::outstanding::Outstanding;
pub(super) use self::owners::name_refusal;
use self::returning::Replays;
use self::saver::Saver;
pub use self::store::Store;
use self::table::Table;
use super::frames::Refusal;
use super::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable";

/// The error code for a member that must connect to another node.
pub(crate) const NOT_LEADER: &str = "not_leader";
/// The error code for a durable subscription that another connection holds.
pub(crate) const IN_USE: &str = "durable_in_use";
/// The error code for a bridge that must wait, because another gateway delivers its events or an edit is taking effect.
pub(crate) const STANDBY: &str = "standby";
/// The error code for a bridge that has nothing to read in the requested log.
pub(crate) const NO_TOPICS: &str = "no_topics";

/// An offset in each stream. A stream that was added later has none.
pub type Offsets = BTreeMap<String, u64>;

/// The parameters for creating [`Names`].
pub struct DurableSpec {
    /// The saved names. `None` if there is no data directory, in which case no name can be created.
    pub store: Option<Store>,
    /// The channel to the dead letter queue, for records that a group fails to process.
    pub letters: Option<ConsumerLetters>,
    pub names_max: usize,
    /// The link to the cluster, if any topics are replicated.
    pub cluster: Option<Box<dyn ClusterLink>>,
    /// Wakes the delivery agent.
    pub waker: Waker,
    /// Returns whether the engine that this one has taken over from can no longer resume.
    pub is_confirmed: Box<dyn Fn() -> bool + Send>,
}

/// All durable subscriptions and consumer groups.
pub(crate) struct Names {
    pub table: Table,
    pub layouts: Layouts,
    edits: Edits,
    holders: Holders,
    saver: Saver,
    cluster: Option<Cluster>,
    replays: Replays,
    tasks: Vec<Task>,
    /// The log ids by which bridges key their events.
    runs: Option<Arc<Runs>>,
    names_max: usize,
    has_more: bool,
}

pub(super) fn truncated(Truncated { first_valid }: Truncated) -> Refusal {
    let Position { epoch, offset } = first_valid;
    let message = format!(
        "this position is no longer in the event log; the first valid position is epoch {epoch}, offset {offset}"
    );
    Refusal { code: "truncated", message, first_valid: Some(first_valid) }
}

pub(super) fn no_such_stream(name: &str) -> Refusal {
    Refusal::new("no_such_stream", format!("the event log has no stream `{name}`"))
}

pub(super) fn unreadable(error: StorageError) -> Refusal {
    Refusal::new("log_unreadable", error.to_string())
}

impl Names {
    /// Restores the names of an earlier run, and extends them to the streams that now store their topics. This runs
    /// before the engine logs an event, and waits for the disk if topics have moved.
    pub fn new(spec: DurableSpec, streams: &Streams) -> Self {
        let DurableSpec { store, letters, names_max, cluster, waker, is_confirmed } = spec;
        let contents = store.as_ref().map(Store::contents).cloned().unwrap_or_default();
        let mut table = Table::default();
        contents.names.into_values().for_each(|saved| _ = table.insert(name::Name::restored(saved, streams)));
        let are_moves_unsaved = store.as_ref().is_some_and(Store::are_moves_unsaved);
        let edits = Edits::restored(contents.timelines, &table, streams);
        let (layouts, has_moved) =
            Layouts::at_startup(contents.layouts, are_moves_unsaved, &mut table, &edits, streams);
        let runs = store.as_ref().and_then(Store::runs);
        let mut this = Self {
            edits,
            saver: Saver::new(store, waker.clone(), is_confirmed),
            cluster: cluster.map(|link| Cluster::new(link, waker)),
            replays: Replays::new(letters),
            holders: Holders::default(),
            tasks: Vec::new(),
            has_more: false,
            table,
            layouts,
            runs,
            names_max,
        };
        if has_moved {
            let batch = this.take_batch(streams);
            this.saver.save_moves(batch);
        } else if this.edits.is_dirty || !this.table.names.is_empty() || (this.layouts.is_dirty && streams.len() > 1) {
            this.saver.request();
        }
        this
    }

    /// Returns whether this node is the cluster's leader and has applied everything that earlier leaders committed.
    pub fn is_leader(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.leader.leads())
    }

    fn registry(&self) -> Option<&leader::Registry> {
        self.cluster.as_ref()?.leader.registry()
    }

    /// Checks the leadership now, because a client may have seen a change that this agent has not. Returns `false` while
    /// this node is loading the registry.
    fn refresh_leadership(&mut self, streams: &Streams, now: Nanos) -> bool {
        self.cluster.as_mut().is_none_or(|cluster| cluster.leader.refresh(streams, now))
    }

    /// Takes the results of the disk and of other nodes, and starts the saves and the calls that are due.
    pub fn maintain(&mut self, streams: &Streams, now: Nanos) {
        if let Some(cluster) = &mut self.cluster {
            self.has_more |= cluster.maintain(&mut self.table, streams, now);
        }
        self.holders.evict_drained(&mut self.table, now);
        self.poll_saver(now);
        self.advance_tasks(streams, now);
        let leader = self.cluster.as_mut().map(|cluster| &mut cluster.leader);
        self.has_more |= self.replays.step(&mut self.table, &mut self.saver, leader, streams, now);
        self.start_save(streams, now);
        self.has_more |= self.table.schedule.take_woken();
    }

    /// Saves all positions at shutdown, after the members have left. This waits for the disk, and briefly for the leader.
    pub fn close(&mut self, streams: &Streams, clock: &Clock) {
        if let Some(cluster) = self.cluster.as_mut().filter(|cluster| cluster.has_positions(&self.table)) {
            let mut flushed = cluster.flush(clock.now());
            let result = loop {
                cluster.maintain(&mut self.table, streams, clock.now());
                match flushed.poll(clock.now()) {
                    Some(result) => break result,
                    None => std::thread::sleep(Duration::from_millis(1)),
                }
            };
            if let Err(error) = result {
                tracing::warn!(
                    target: LOG_TARGET, %error,
                    "cannot report subscription positions to the cluster's leader; the most recently acknowledged events \
                     will be redelivered"
                );
            }
        }
        self.save_at_close(streams);
    }

    /// Returns whether there is pending work that will not trigger a wakeup.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Returns the time of the next timer.
    pub fn due(&self, now: Nanos) -> Option<Nanos> {
        let tasks = self.tasks.iter().filter_map(|task| task.due(now));
        let others = [self.table.schedule.due(), self.saver.due(), self.cluster.as_ref().map(Cluster::due)];
        others.into_iter().flatten().chain(tasks).min()
    }
}

#[cfg(test)]
mod tests;
