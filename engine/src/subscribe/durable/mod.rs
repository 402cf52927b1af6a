//! Positions that the engine keeps: durable subscriptions and groups, by their names.
//!
//! ```text
//!   joining    members that come: by which name, from which stream
//!   consumer   one durable subscription or group: how it is made, restored and saved
//!   owners     which user created which name, for quotas
//!   pending    which records are done, which member has the others, who gets the next: no clock, no disk
//!   agenda     which consumers have something to do
//!   cycle      serves those once
//!   delivery   reads the log and delivers records to members
//!   convoy     reads it once for consumers at the same offset
//!   returning  dead letters that are replayed to their groups
//!   to_leader  the same when another node serves the group
//!   store      positions on disk
//!   shared     positions in the cluster's log
//! ```
//!
//! - **Thread**: the delivery agent's, which may wait for the disk.
//! - **In**: members that come and go, what they have done, records of one stream. **Out**: frames to members.
//! - **Overload**: a member has a bounded number of records in flight, and gets none while its socket is full; the rest waits in the log.
//! - **Invariant**: a record that a name was to get is done, in flight, or comes again, also after a crash; or a gap has told of it.

mod agenda;
mod consumer;
mod convoy;
mod cycle;
mod delivery;
mod joining;
mod owners;
mod pending;
mod returning;
mod shared;
mod store;
mod to_leader;

use std::collections::HashMap;
use std::sync::Arc;

use super::frames::Refusal;
use super::reading::Streams;
use crate::runtime::clock::Nanos;
use crate::storage::log::{Position, Truncated};
use crate::storage::{ConsumerLetters, StorageError, TopicFilter};
use agenda::Agenda;
use consumer::{Consumer, listed, restored, saved};
use convoy::Convoys;
pub(super) use delivery::DeliveryContext;
pub(super) use joining::{IN_USE, Joined, Joining};
pub use pending::Key;
use shared::Cluster;
pub use shared::{LeaderCall, NOT_LEADER, Positions, Saving, SharedPositions};
pub use store::{NameKind, Saved, Store};
use to_leader::ToLeader;

/// How soon a change is on disk; what a crash takes with it comes again.
const SAVE_AFTER_NS: Nanos = 500_000_000;
/// How soon it is tried again where the disk has failed.
const SAVE_RETRY_NS: Nanos = 1_000_000_000;

/// What names are kept with.
#[derive(Default)]
pub struct DurableSpec {
    /// `None`: there is no data directory, and no name.
    pub store: Option<Store>,
    pub saved: Vec<Saved>,
    /// For what groups do not do.
    pub letters: Option<ConsumerLetters>,
    pub names_max: usize,
    /// Where topics are replicated.
    pub cluster: Option<Box<dyn SharedPositions>>,
}

/// All names.
pub struct DurableConsumers {
    store: Option<Store>,
    letters: Option<ConsumerLetters>,
    cluster: Option<Cluster>,
    names_max: usize,
    consumers: HashMap<u32, Consumer>,
    ids: HashMap<Name, u32>,
    members: HashMap<Key, u32>,
    agenda: Agenda,
    convoys: Convoys,
    next_id: u32,
    save_due: Option<Nanos>,
    /// A name was deleted or refused, and may still be on disk.
    is_stale: bool,
    have_owners_changed: bool,
    /// Numbers of dead letters whose records are open again, and to be saved as such.
    returned: Vec<u32>,
    to_leader: ToLeader,
    /// The disk has failed, and that has been said.
    is_failing: bool,
    has_more: bool,
}

/// A name, and whether the cluster keeps it. A host may have had one of the same name before its topics were replicated.
type Name = (NameKind, bool, Arc<str>);

fn name_of(consumer: &Consumer) -> Name {
    (consumer.kind, consumer.is_shared, consumer.name.clone())
}

/// As operators see a name.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Listed {
    pub kind: NameKind,
    pub name: String,
    pub filter: String,
    pub classes: Vec<String>,
    pub stream: String,
    pub by_topic: bool,
    /// The first record that is not done.
    pub position: Position,
    /// Records from there to the end of the stream, whether they match or not; `None` where there is no such stream any more.
    pub lag: Option<u64>,
    pub members: usize,
    /// Delivered and not done.
    pub in_flight: u64,
    /// Members that have timed out and acknowledged nothing since. They get nothing new while other members work.
    #[serde(default)]
    pub late_members: usize,
}

pub(super) fn truncated(Truncated { first_valid }: Truncated) -> Refusal {
    let Position { epoch, offset } = first_valid;
    let message =
        format!("the event log no longer has this position; the first valid one is epoch {epoch}, offset {offset}");
    Refusal { code: "truncated", message, first_valid: Some(first_valid) }
}

pub(super) fn unreadable(error: &StorageError) -> Refusal {
    Refusal::new("log_unreadable", error.to_string())
}

impl DurableConsumers {
    /// With what a run before has kept. A position that a recovery of the log has cut goes on where the log does.
    pub fn new(spec: DurableSpec, streams: &Streams, now: Nanos) -> Self {
        let DurableSpec { store, saved, letters, names_max, cluster } = spec;
        let mut this = Self {
            store,
            letters,
            cluster: cluster.map(Cluster::new),
            names_max,
            consumers: HashMap::new(),
            ids: HashMap::new(),
            members: HashMap::new(),
            agenda: Agenda::default(),
            convoys: Convoys::default(),
            next_id: 0,
            save_due: None,
            is_stale: false,
            have_owners_changed: false,
            returned: Vec::new(),
            to_leader: ToLeader::default(),
            is_failing: false,
            has_more: false,
        };
        for saved in saved {
            match restored(saved, streams) {
                Ok(consumer) => _ = this.insert(consumer, now),
                Err(name) => {
                    tracing::error!(%name, "a saved subscription has no valid filter; dropping its position, so that it starts over")
                }
            }
        }
        this.load_owners();
        this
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

    /// Makes a name. Unless it is on disk, a crash would let it begin later than it was told.
    fn create(&mut self, consumer: Consumer, now: Nanos) -> Result<u32, Refusal> {
        let (is_shared, new) = (consumer.is_shared, saved(&consumer));
        self.have_owners_changed |= !is_shared && consumer.owner.is_some();
        let id = self.insert(consumer, now);
        let kept = match &self.store {
            Some(store) if !is_shared && !self.is_stale => store.add(&new),
            _ => self.save_of(is_shared),
        };
        if let Err(error) = kept {
            self.remove(id);
            self.is_stale |= !is_shared;
            // Except at its limit of names, the cluster fails only while leadership changes. Clients retry on `not_leader`.
            let is_transient = is_shared && error.error.kind() != std::io::ErrorKind::QuotaExceeded;
            let code = if is_transient { NOT_LEADER } else { "not_kept" };
            return Err(Refusal::new(code, format!("the position cannot be kept: {error}")));
        }
        Ok(id)
    }

    /// A member goes. What it has not done is given again.
    pub fn leave(&mut self, key: Key, now: Nanos) {
        let Some(id) = self.members.remove(&key) else { return };
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        self.convoys.alight(id, consumer);
        self.agenda.wake(id, consumer);
        consumer.pending.leave(key);
        consumer.is_dirty = true;
        if consumer.pending.members().is_empty() {
            (consumer.reader, consumer.again) = (None, None);
            self.convoys.matcher.remove(&consumer.filter, id);
        }
        self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        self.has_more = true;
    }

    /// The consumer of a member, awake for the next cycle.
    fn consumer_of(&mut self, key: Key) -> Option<&mut Consumer> {
        let id = *self.members.get(&key)?;
        let consumer = self.consumers.get_mut(&id)?;
        self.agenda.wake(id, consumer);
        Some(consumer)
    }

    /// What a member is sent.
    pub fn filter_of(&self, key: Key) -> Option<&TopicFilter> {
        self.members.get(&key).and_then(|id| self.consumers.get(id)).map(|consumer| &consumer.filter)
    }

    /// Returns the name that a member has joined.
    pub fn joined_name(&self, key: Key) -> Option<&str> {
        self.members.get(&key).and_then(|id| self.consumers.get(id)).map(|consumer| &*consumer.name)
    }

    /// These records are done. False: the subscription is not a consumer's.
    pub fn done(&mut self, key: Key, offsets: &[u64], now: Nanos) -> bool {
        let Some(consumer) = self.consumer_of(key) else { return false };
        for offset in offsets {
            consumer.is_dirty |= consumer.pending.done(key, *offset);
        }
        self.answered(key, now);
        true
    }

    /// A member cannot do this record, and says why. False: the subscription is not a consumer's.
    pub fn reject(&mut self, key: Key, offset: u64, reason: String, now: Nanos) -> bool {
        let Some(consumer) = self.consumer_of(key) else { return false };
        if consumer.pending.reject(key, offset) {
            consumer.rejections.insert(offset, reason);
            consumer.is_dirty = true;
        }
        self.answered(key, now);
        true
    }

    /// A member needs more time for this record. False: the subscription is not a consumer's.
    pub fn working(&mut self, key: Key, offset: u64, now: Nanos) -> bool {
        self.consumer_of(key).map(|consumer| consumer.pending.working(key, offset, now)).is_some()
    }

    /// A member has acknowledged something. Records may move to it.
    fn answered(&mut self, key: Key, now: Nanos) {
        let Some(consumer) = self.consumer_of(key) else { return };
        consumer.pending.acknowledged(key, now);
        if consumer.is_dirty {
            self.save_due.get_or_insert(now + SAVE_AFTER_NS);
        }
    }

    /// Writes what has changed, once that is due.
    pub fn save_if_due(&mut self, now: Nanos) {
        if self.save_due.is_none_or(|due| now < due) {
            return;
        }
        self.convoys.note_positions(&mut self.consumers);
        let was_saving = self.cluster.as_ref().is_some_and(Cluster::is_saving);
        // A replayed letter leaves its queue only when the position with it is safe.
        let shared = if self.returned.is_empty() { self.begin_save_shared() } else { self.save_shared() };
        match self.save_own().and(shared) {
            Ok(()) => {
                let is_saving = self.cluster.as_ref().is_some_and(Cluster::is_saving);
                self.save_due = is_saving.then_some(now + SAVE_AFTER_NS);
                self.confirm_returned();
                if (was_saving || !is_saving) && std::mem::take(&mut self.is_failing) {
                    tracing::info!("writes of subscription positions work again");
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut self.is_failing, true) {
                    tracing::error!(%error, "writes of subscription positions fail; retrying. After a crash more events would be redelivered");
                }
                self.save_due = Some(now + SAVE_RETRY_NS);
            }
        }
    }

    fn save_of(&mut self, is_shared: bool) -> Result<(), StorageError> {
        if is_shared { self.save_shared() } else { self.save_own() }
    }

    /// Writes the names that this host keeps.
    fn save_own(&mut self) -> Result<(), StorageError> {
        self.save_owners()?;
        let Some(store) = &self.store else { return Ok(()) };
        let mut own: Vec<&mut Consumer> = self.consumers.values_mut().filter(|consumer| !consumer.is_shared).collect();
        if !self.is_stale && !own.iter().any(|consumer| consumer.is_dirty) {
            return Ok(());
        }
        for consumer in own.iter_mut().filter(|consumer| consumer.is_dirty) {
            let saved = saved(consumer);
            consumer.line.clear();
            store::encode(&mut consumer.line, &saved);
        }
        store.write(own.len(), own.iter().map(|consumer| &consumer.line[..]))?;
        own.into_iter().for_each(|consumer| consumer.is_dirty = false);
        self.is_stale = false;
        Ok(())
    }

    /// Writes positions that have changed since the last write.
    pub fn close(&mut self) {
        self.convoys.note_positions(&mut self.consumers);
        if self.save_due.is_some()
            && let Err(error) = self.save_own().and(self.save_shared())
        {
            tracing::error!(%error, "cannot write subscription positions; the events acknowledged last will be redelivered");
        }
    }

    /// Whether there is work that nothing will announce.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// When the next timer is due.
    pub fn due(&self) -> Option<Nanos> {
        [self.agenda.due(), self.save_due, self.cluster.as_ref().map(Cluster::due)].into_iter().flatten().min()
    }

    /// All names, in order.
    pub fn list(&self, streams: &Streams) -> Vec<Listed> {
        let listed = |consumer| listed(consumer, self.convoys.next_of(consumer), streams);
        let mut all: Vec<Listed> = self.consumers.values().map(listed).collect();
        all.sort_by(|one, other| (one.kind, &one.name).cmp(&(other.kind, &other.name)));
        all
    }

    /// Deletes an unused name. `kind` is needed if a durable subscription and a group share the name.
    pub fn delete(&mut self, kind: Option<NameKind>, name: &str) -> Result<NameKind, String> {
        let find = |kind| [false, true].into_iter().find_map(|is_shared| self.ids.get(&(kind, is_shared, name.into())));
        let is_it = |kind: &NameKind| find(*kind).is_some();
        let kinds = [NameKind::Durable, NameKind::Group].into_iter();
        let found: Vec<NameKind> = kinds.filter(|found| kind.is_none_or(|kind| kind == *found)).filter(is_it).collect();
        let kind = match found[..] {
            [] if self.cluster.as_ref().is_some_and(|cluster| !cluster.serves()) => {
                return Err(format!(
                    "this node has no durable subscription or group named {name}, and does not lead the cluster: delete names of replicated topics on the leader"
                ));
            }
            [] => return Err(format!("there is no durable subscription or group named {name}")),
            [kind] => kind,
            _ => {
                return Err(format!(
                    "{name} is the name of a durable subscription and of a group; choose one with --kind"
                ));
            }
        };
        let gone = || format!("{name} is already deleted");
        let id = find(kind).copied().ok_or_else(gone)?;
        let members = self.consumers.get(&id).map_or(0, |consumer| consumer.pending.members().len());
        if members > 0 {
            return Err(format!("{name} is in use by {members} connections; disconnect them first"));
        }
        let consumer = self.consumers.remove(&id).ok_or_else(gone)?;
        self.have_owners_changed |= !consumer.is_shared && consumer.owner.is_some();
        match self.cluster.as_mut().filter(|_| consumer.is_shared) {
            Some(cluster) => cluster.delete(kind, name),
            None => self.is_stale = true,
        }
        if let Err(error) = self.save_of(consumer.is_shared) {
            if let Some(cluster) = self.cluster.as_mut().filter(|_| consumer.is_shared) {
                cluster.keep(kind, name);
            }
            // It may be gone from the disk all the same, so it is written again at once.
            self.have_owners_changed |= !consumer.is_shared && consumer.owner.is_some();
            self.consumers.insert(id, Consumer { is_dirty: true, ..consumer });
            self.save_due = Some(0);
            return Err(format!("cannot write subscription positions: {error}"));
        }
        self.ids.remove(&name_of(&consumer));
        Ok(kind)
    }
}

#[cfg(test)]
mod tests;
