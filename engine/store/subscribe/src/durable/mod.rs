//! Durable subscriptions and consumer groups, whose positions the engine stores by name. This module calls both
//! *consumers*.
//!
//! ```text
//!   joining        adds members to a consumer, and selects its stream
//!   holders        keeps other gateways from the bridges in the engine's file
//!   listing        describes the consumers to operators
//!   consumer       creates, restores and saves one consumer
//!   keys           provides the log ids by which members key their events
//!   owners         keeps each consumer for the user who created it, and enforces quotas
//!   pending        tracks unacknowledged records and assigns them to members; uses no clock or disk
//!   responses      applies the members' acks, rejections and retries
//!   schedule       tracks which consumers have work to do
//!   cycle          serves those consumers once per duty cycle
//!   delivery       reads the log and delivers records to members
//!   selecting      applies a bridge's earlier filters to the records from before its edits
//!   shared_reader  reads the log once for all consumers at the same offset
//!   following      extends consumers to the streams that their topics have moved to
//!   seeking        moves a consumer to another position, for an operator
//!   returning      replays dead letters to their groups
//!   to_leader      forwards such replays if another node serves the group
//!   calls          carries requests to the cluster's leader, and dispatches them there
//!   store          stores positions on disk
//!   saves          notifies bridges of their saved position
//!   shared         stores positions in the cluster's log
//!   packed         makes large positions small enough for that
//! ```
//!
//! - **Thread**: the delivery agent's runner, which may block on the disk.
//! - **Input**: members joining and leaving, their acks, and the log's records.
//! - **Output**: frames for the members.
//! - **Overload**: a member has a bounded number of records in flight, and receives none while its socket is full. The
//!   rest wait in the log.
//! - **Invariant**: every record that matches a consumer is acknowledged, in flight, due for delivery, or reported in a
//!   gap notice. This also holds after a crash.

mod calls;
mod consumer;
mod cycle;
mod delivery;
mod following;
mod holders;
mod joining;
mod keys;
mod listing;
mod owners;
mod packed;
mod pending;
mod responses;
mod returning;
mod saves;
mod schedule;
mod seeking;
mod selecting;
mod shared;
mod shared_reader;
mod store;
mod to_leader;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use consumer::{Consumer, restored, saved};
pub(super) use delivery::DeliveryContext;
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::BridgeReport;
use eventstream_storage::log::{Position, Truncated};
use eventstream_storage::{ConsumerLetters, Receipt, StorageError, TopicFilter};
use following::Following;
pub use following::{BridgeEdit, BridgeSelection, Offsets, SavedLayouts};
pub(super) use following::{NO_TOPICS, STANDBY};
use holders::Holders;
pub(super) use joining::{IN_USE, Joining};
use keys::EventKeys;
pub use listing::Listed;
pub(super) use owners::name_refusal;
pub use pending::Key;
use returning::Locator;
use saves::SaveNotices;
use schedule::Schedule;
pub use seeking::Destination;
use shared::Cluster;
pub(crate) use shared::NOT_LEADER;
pub use shared::{LeaderCall, Positions, Saving, SharedPositions};
use shared_reader::SharedReaders;
pub(crate) use store::is_zero;
pub use store::{NameKind, Saved, Store};
use to_leader::ToLeader;

use super::frames::Refusal;
use super::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable";

/// Delay before changed positions are saved. Records acknowledged within this time are redelivered after a crash.
const SAVE_AFTER_NS: Nanos = 500_000_000;
/// Delay before retrying a failed save.
const SAVE_RETRY_NS: Nanos = 1_000_000_000;

/// The parameters for creating [`DurableConsumers`].
#[derive(Default)]
pub struct DurableSpec {
    /// The on-disk position store. `None` if there is no data directory, in which case no consumers can be created.
    pub store: Option<Store>,
    pub saved: Vec<Saved>,
    /// The channel to the dead letter queue, for records that a group fails to process.
    pub letters: Option<ConsumerLetters>,
    pub names_max: usize,
    /// The cluster's position store, if any topics are replicated.
    pub cluster: Option<Box<dyn SharedPositions>>,
}

/// All durable subscriptions and consumer groups.
#[derive(Default)]
pub(crate) struct DurableConsumers {
    store: Option<Store>,
    letters: Option<ConsumerLetters>,
    cluster: Option<Cluster>,
    names_max: usize,
    consumers: HashMap<u32, Consumer>,
    ids: HashMap<Name, u32>,
    members: HashMap<Key, u32>,
    /// The last report of each member that is a bridge, by consumer.
    bridges: BTreeMap<(u32, Key), BridgeReport>,
    holders: Holders,
    keys: EventKeys,
    schedule: Schedule,
    shared_readers: SharedReaders,
    next_id: u32,
    save_due: Option<Nanos>,
    /// Whether the positions file may still contain a consumer that was deleted or could not be created.
    is_stale: bool,
    have_owners_changed: bool,
    /// The dead letters whose records have been queued for redelivery. Their replays are confirmed after the next save.
    returned: Vec<Receipt>,
    locator: Locator,
    /// The consumers whose members are due a notice that an operator has moved them.
    unannounced_moves: BTreeSet<u32>,
    save_notices: SaveNotices,
    to_leader: ToLeader,
    following: Following,
    /// Whether a failed save has been logged and saving has not succeeded since.
    is_failing: bool,
    has_more: bool,
}

/// The key of a consumer, which consists of its kind, whether it is replicated, and its name. A local and a replicated
/// consumer can have the same name if the local one was created before replication was enabled for its topics.
type Name = (NameKind, bool, Arc<str>);

fn name_of(consumer: &Consumer) -> Name {
    (consumer.kind, consumer.is_shared, consumer.name.clone())
}

pub(super) fn truncated(Truncated { first_valid }: Truncated) -> Refusal {
    let Position { epoch, offset } = first_valid;
    let message = format!(
        "this position is no longer in the event log; the first valid position is epoch {epoch}, offset {offset}"
    );
    Refusal { code: "truncated", message, first_valid: Some(first_valid) }
}

fn no_such_name(name: &str) -> String {
    format!("there is no durable subscription or group named {name}")
}

pub(super) fn no_such_stream(name: &str) -> Refusal {
    Refusal::new("no_such_stream", format!("the event log has no stream `{name}`"))
}

pub(super) fn unreadable(error: StorageError) -> Refusal {
    Refusal::new("log_unreadable", error.to_string())
}

impl DurableConsumers {
    /// Restores the consumers saved by an earlier run. If log recovery removed the records at a consumer's position,
    /// the consumer resumes at the first valid position.
    pub fn new(spec: DurableSpec, streams: &Streams, now: Nanos) -> Self {
        let DurableSpec { store, saved, letters, names_max, cluster } = spec;
        let mut this = Self { store, letters, cluster: cluster.map(Cluster::new), names_max, ..Self::default() };
        for saved in saved {
            match restored(saved, streams) {
                Ok(consumer) => _ = this.insert(consumer, now),
                Err(name) => {
                    tracing::error!(target: LOG_TARGET, %name, "a saved subscription has no valid filter; discarding its position, so \
                        the subscription will start over")
                }
            }
        }
        this.load_owners();
        this.keys.runs = this.store.as_ref().and_then(Store::runs);
        this.follow_moves(streams);
        this
    }

    fn id_of(&self, kind: NameKind, is_shared: bool, name: &str) -> Option<u32> {
        self.ids.get(&(kind, is_shared, name.into())).copied()
    }

    fn insert(&mut self, consumer: Consumer, now: Nanos) -> u32 {
        let id = self.next_id;
        self.next_id += 1;
        self.ids.insert(name_of(&consumer), id);
        self.consumers.insert(id, consumer);
        self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        id
    }

    fn remove(&mut self, id: u32) {
        if let Some(consumer) = self.consumers.remove(&id) {
            self.ids.remove(&name_of(&consumer));
        }
    }

    /// Creates a consumer and saves it immediately. Otherwise, a crash could cause it to be recreated at a later
    /// position and miss records.
    fn create(&mut self, consumer: Consumer, now: Nanos) -> Result<u32, Refusal> {
        let id = self.insert(consumer, now);
        self.save_new(id)
    }

    /// Saves a consumer that has just been inserted, or else removes it.
    fn save_new(&mut self, id: u32) -> Result<u32, Refusal> {
        let consumer = &self.consumers[&id];
        let (is_shared, new) = (consumer.is_shared, saved(consumer));
        let has_owner = consumer.has_owner_entry();
        self.have_owners_changed |= !is_shared && has_owner;
        let store = self.store.as_mut().filter(|_| !is_shared);
        let filter = store.map_or(Ok(()), |store| store.set_filter(new.kind, &new.name, new.payload_filter.as_deref()));
        // The saved streams determine which topics the consumer follows later. A crash must not leave it without its owner.
        let attributes =
            filter.and_then(|()| if is_shared { Ok(()) } else { self.save_moves().and_then(|()| self.save_owners()) });
        let kept = attributes.and_then(|()| match &self.store {
            Some(store) if !is_shared && !self.is_stale => store.add(&new),
            _ => self.save_of(is_shared),
        });
        if let Err(error) = kept {
            self.remove(id);
            self.remove_follower(id);
            self.is_stale |= !is_shared;
            self.have_owners_changed |= !is_shared && has_owner;
            // Unless it has reached its consumer limit, the cluster fails only during a leader change. Clients retry on
            // `not_leader`.
            let is_transient = is_shared && error.error.kind() != std::io::ErrorKind::QuotaExceeded;
            let code = if is_transient { NOT_LEADER } else { "not_kept" };
            return Err(Refusal::new(code, format!("cannot save the subscription's position: {error}")));
        }
        Ok(id)
    }

    /// Removes a member. Its unacknowledged records are redelivered, and the oldest uses up an attempt.
    pub fn leave(&mut self, key: Key, now: Nanos) {
        let Some(&id) = self.members.get(&key) else { return };
        let parts = self.parts(id);
        let oldest =
            parts.iter().filter_map(|part| Some((self.consumers.get(part)?.pending.oldest_turn(key)?, part))).min();
        if let Some(part) = oldest.and_then(|(_, part)| self.consumers.get_mut(part)) {
            part.pending.blame(key);
        }
        self.dismiss(key, now);
    }

    /// Removes a member that the engine disconnects for reasons of its own, which uses up no attempt.
    pub fn dismiss(&mut self, key: Key, now: Nanos) {
        let Some(id) = self.members.remove(&key) else { return };
        self.parts(id).into_iter().for_each(|part| self.leave_part(part, key, now));
        self.keys.members.remove(&key);
        self.holders.leave(key);
        self.save_notices.leave(key);
        self.bridges.remove(&(id, key));
    }

    /// Keeps a bridge's state. Returns `false` if the subscription is not a member of any consumer.
    pub fn note_bridge(&mut self, key: Key, report: BridgeReport) -> bool {
        self.members.get(&key).map(|id| self.bridges.insert((*id, key), report)).is_some()
    }

    fn leave_part(&mut self, id: u32, key: Key, now: Nanos) {
        let Some(consumer) = self.consumers.get_mut(&id).filter(|one| !one.pending.members().is_empty()) else {
            return;
        };
        self.shared_readers.detach(id, consumer);
        self.schedule.wake(id, consumer);
        consumer.pending.remove_member(key);
        consumer.is_dirty = true;
        if consumer.pending.members().is_empty() {
            (consumer.reader, consumer.again, consumer.compiled_filter) = (None, None, None);
            consumer.paused_at = None;
            self.shared_readers.matcher.remove(&consumer.filter, id);
        }
        self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        self.has_more = true;
    }

    fn consumer_of(&self, key: Key) -> Option<&Consumer> {
        self.consumers.get(self.members.get(&key)?)
    }

    /// Returns the filter and the name of a member's consumer.
    pub fn filter_and_name(&self, key: Key) -> Option<(&TopicFilter, &str)> {
        self.consumer_of(key).map(|consumer| (&consumer.filter, &*consumer.name))
    }

    /// Saves the changed positions if a save is due.
    pub fn save_if_due(&mut self, now: Nanos) {
        if self.save_due.is_none_or(|due| now < due) {
            return;
        }
        self.shared_readers.note_positions(&mut self.consumers);
        let was_saving = self.cluster.as_ref().is_some_and(Cluster::is_saving);
        // Save synchronously if there are replayed dead letters, because they leave their queue only once the position
        // is durable.
        let shared = if self.returned.is_empty() { self.begin_save_shared() } else { self.save_shared() };
        if !self.returned.is_empty() && self.report_leases(false, now).is_err() {
            self.keep_returned();
        }
        match self.save_moves().and(self.save_own()).and(shared) {
            Ok(()) => {
                let is_saving = self.cluster.as_ref().is_some_and(Cluster::is_saving);
                self.save_due = is_saving.then_some(now + SAVE_AFTER_NS);
                self.confirm_returned();
                self.note_save();
                if (was_saving || !is_saving) && std::mem::take(&mut self.is_failing) {
                    tracing::info!(target: LOG_TARGET, "subscription position writes have recovered");
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut self.is_failing, true) {
                    tracing::error!(target: LOG_TARGET, %error, "subscription position writes are failing; retrying. Until writes recover, a crash will cause \
                     more events to be redelivered");
                }
                self.save_due = Some(now + SAVE_RETRY_NS);
            }
        }
    }

    fn save_of(&mut self, is_shared: bool) -> Result<(), StorageError> {
        if is_shared { self.save_shared() } else { self.save_own() }
    }

    /// Saves the consumers that are stored on this host.
    fn save_own(&mut self) -> Result<(), StorageError> {
        self.save_owners()?;
        let Some(store) = &self.store else { return Ok(()) };
        let mut own: Vec<&mut Consumer> =
            self.consumers.values_mut().filter(|one| !one.is_shared && one.is_first_part()).collect();
        if !self.is_stale && !own.iter().any(|consumer| consumer.is_dirty) {
            return Ok(());
        }
        own.iter_mut().filter(|consumer| consumer.is_dirty).for_each(|consumer| consumer::encode_line(consumer));
        store.write(own.len(), own.iter().map(|consumer| &consumer.line[..]))?;
        own.into_iter().for_each(|consumer| consumer.is_dirty = false);
        self.is_stale = false;
        Ok(())
    }

    /// Saves any changed positions at shutdown.
    pub fn close(&mut self, now: Nanos) {
        if let Err(error) = self.report_leases(true, now) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot report subscription positions to the cluster's leader; the most recently acknowledged events will be redelivered");
        }
        self.note_stream_ends();
        self.shared_readers.note_positions(&mut self.consumers);
        if self.save_due.is_some()
            && let Err(error) = self.save_moves().and(self.save_own()).and(self.save_shared())
        {
            tracing::error!(target: LOG_TARGET, %error, "cannot write subscription positions; the most recently acknowledged events will be redelivered");
        }
    }

    /// Returns whether there is pending work that will not trigger a wakeup.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Returns the time of the next timer.
    pub fn due(&self) -> Option<Nanos> {
        [self.schedule.due(), self.save_due, self.cluster.as_ref().map(Cluster::due)].into_iter().flatten().min()
    }

    /// Returns the consumer that an operator means. `homes` lists the values of `is_shared` to try.
    fn find(&self, kind: Option<NameKind>, name: &str, homes: &[bool]) -> Result<Option<u32>, String> {
        let of_kind = |one| {
            let id = homes.iter().find_map(|is_shared| self.id_of(one, *is_shared, name));
            id.filter(|_| kind.is_none_or(|kind| kind == one))
        };
        match [NameKind::Durable, NameKind::Group].map(of_kind) {
            [Some(_), Some(_)] => {
                Err(format!("both a durable subscription and a group are named {name}; choose one with --kind"))
            }
            [durable, group] => Ok(durable.or(group)),
        }
    }

    /// Deletes a consumer that has no members. `kind` is required if a durable subscription and a group have the same
    /// name.
    pub fn delete(&mut self, kind: Option<NameKind>, name: &str, now: Nanos) -> Result<NameKind, String> {
        let Some(id) = self.find(kind, name, &[false, true])? else {
            return Err(match self.cluster.as_ref().is_none_or(Cluster::serves) {
                true => no_such_name(name),
                false => format!(
                    "this node has no durable subscription or group named {name}, and is not the cluster's \
                     leader: subscriptions to replicated topics must be deleted on the leader"
                ),
            });
        };
        let kind = self.consumers[&id].kind;
        let twin = self.twins().find(|(local, _)| *local == id).map(|(_, shared)| shared);
        let ids = [Some(id), twin].into_iter().flatten();
        let members: usize = ids.clone().map(|id| self.consumers[&id].pending.members().len()).sum();
        if members > 0 {
            return Err(format!("{name} is in use by {members} connections; disconnect them first"));
        }
        self.delete_lease(id, now)?;
        ids.rev().try_for_each(|id| self.delete_by_id(id)).map(|()| kind)
    }

    fn delete_by_id(&mut self, id: u32) -> Result<(), String> {
        let Some(consumer) = self.consumers.remove(&id) else { return Ok(()) };
        let (kind, name) = (consumer.kind, &*consumer.name.clone());
        self.have_owners_changed |= !consumer.is_shared && consumer.has_owner_entry();
        match self.cluster.as_mut().filter(|_| consumer.is_shared) {
            Some(cluster) => cluster.delete(kind, name),
            None => self.is_stale = true,
        }
        if let Err(error) = self.save_of(consumer.is_shared) {
            if let Some(cluster) = self.cluster.as_mut().filter(|_| consumer.is_shared) {
                cluster.keep(kind, name);
            }
            // The failed write may still have removed the consumer from the disk, so save it again immediately.
            self.have_owners_changed |= !consumer.is_shared && consumer.has_owner_entry();
            self.consumers.insert(id, Consumer { is_dirty: true, ..consumer });
            self.save_due = Some(0);
            return Err(format!("cannot write subscription positions: {error}"));
        }
        if let Some(store) = self.store.as_mut().filter(|_| !consumer.is_shared) {
            // A leftover filter is harmless, because creating a consumer with the same name replaces it.
            let _ = store.set_filter(kind, name, None);
        }
        self.ids.remove(&name_of(&consumer));
        self.remove_follower(id);
        self.remove_boundaries(name);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
