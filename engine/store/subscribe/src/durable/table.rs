//! All names of this node, with the indexes that find them.

use std::collections::HashMap;

use eventstream_names::pending::Key;
use eventstream_names::{Definition, NameKind};
use eventstream_storage::TopicFilter;

use super::member::Member;
use super::name::Name;
use super::schedule::Schedule;
use super::shared_reader::SharedReaders;
use crate::filter::MeteredFilter;
use crate::frames::Refusal;

/// Identifies a name in this run. It leaves 8 bits of a dead letter's ticket to the index of a cursor.
pub(super) type NameId = u32;
const ID_COUNT: NameId = 1 << 24;

#[derive(Default)]
pub(crate) struct Table {
    pub(super) names: HashMap<NameId, Name>,
    /// The ids by name and kind.
    ids: HashMap<String, [Option<NameId>; 2]>,
    members: HashMap<Key, NameId>,
    pub(super) schedule: Schedule,
    pub(super) shared_readers: SharedReaders,
    last_id: NameId,
    /// The members that were removed and must be disconnected, each with the reason.
    pub evicted: Vec<(Key, Refusal)>,
    /// The names that the next save must delete.
    pub(super) deleted: Vec<(NameKind, String)>,
    /// Whether any name may have changed since the saver last looked.
    pub(super) is_touched: bool,
}

impl Table {
    pub(super) fn find(&self, kind: NameKind, name: &str) -> Option<NameId> {
        self.ids.get(name)?[kind as usize]
    }

    pub(super) fn get(&self, kind: NameKind, name: &str) -> Option<&Name> {
        self.names.get(&self.find(kind, name)?)
    }

    /// Returns the name that this node stores for a bridge's group, of either kind.
    pub(super) fn of_group(&self, group: &str) -> Option<&Name> {
        NameKind::ALL.into_iter().filter_map(|kind| self.get(kind, group)).find(|name| name.is_stored())
    }

    pub(super) fn id_of_member(&self, key: Key) -> Option<NameId> {
        self.members.get(&key).copied()
    }

    pub(super) fn of_member(&self, key: Key) -> Option<&Name> {
        self.names.get(self.members.get(&key)?)
    }

    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Returns the filter and the name of a member.
    pub fn filter_and_name(&self, key: Key) -> Option<(&TopicFilter, &str)> {
        self.of_member(key).map(|name| (&name.record.definition.filter, &*name.record.name))
    }

    pub(super) fn insert(&mut self, name: Name) -> NameId {
        let mut ids = (1..ID_COUNT).map(|step| (self.last_id + step) % ID_COUNT);
        self.last_id = ids.find(|id| !self.names.contains_key(id)).unwrap_or_default();
        self.ids.entry(name.record.name.clone()).or_default()[name.record.kind as usize] = Some(self.last_id);
        self.names.insert(self.last_id, name);
        self.last_id
    }

    /// Removes a name from this node. Its members are disconnected with `reason`.
    pub(super) fn remove(&mut self, id: NameId, reason: &Refusal) -> Option<Name> {
        let keys = Vec::from_iter(self.names.get(&id)?.members.iter().map(|member| member.key));
        keys.into_iter().for_each(|key| self.evict(key, reason.clone()));
        let mut name = self.names.remove(&id)?;
        name.is_awake = false;
        name.alarm = None;
        let (kind, text) = (name.record.kind, &name.record.name);
        self.ids.entry(text.clone()).and_modify(|ids| ids[kind as usize] = None);
        if self.ids.get(text) == Some(&[None; 2]) {
            self.ids.remove(text);
        }
        if name.is_stored() {
            self.deleted.push((kind, text.clone()));
            self.is_touched = true;
        }
        Some(name)
    }

    /// Gives a name without members another kind and definition.
    pub(super) fn redefine(&mut self, id: NameId, kind: NameKind, definition: Definition) {
        let Some(name) = self.change(id) else { return };
        name.record.definition = definition;
        let old_kind = std::mem::replace(&mut name.record.kind, kind);
        let text = name.record.name.clone();
        if old_kind != kind {
            self.ids.entry(text.clone()).or_default().swap(0, 1);
            self.deleted.push((old_kind, text));
        }
    }

    /// Returns a name whose records may change, and has the next cycle serve it.
    pub(super) fn wake(&mut self, id: NameId) -> Option<&mut Name> {
        let name = self.names.get_mut(&id)?;
        self.schedule.wake(id, name);
        self.is_touched = true;
        Some(name)
    }

    /// Like [`wake`](Self::wake), for a name that may change in any way.
    pub(super) fn change(&mut self, id: NameId) -> Option<&mut Name> {
        let name = self.names.get_mut(&id)?;
        for cursor in &mut name.cursors {
            self.shared_readers.detach(id, cursor, &name.record.definition.filter);
        }
        name.is_dirty = true;
        self.wake(id)
    }

    pub(super) fn add_member(&mut self, id: NameId, member: Member, filter: Option<&MeteredFilter>) {
        let Some(name) = self.names.get_mut(&id) else { return };
        if name.members.is_empty() {
            name.compiled_filter = filter.cloned();
            self.shared_readers.matcher.add(&name.record.definition.filter, id);
        }
        self.members.insert(member.key, id);
        name.add_member(member);
        self.wake(id);
    }

    /// Removes a member, if the subscription is one. If it `is_at_fault`, its oldest record uses up an attempt.
    pub fn leave(&mut self, key: Key, is_at_fault: bool) {
        let Some(id) = self.members.remove(&key) else { return };
        let Some(name) = self.change(id) else { return };
        name.remove_member(key, is_at_fault);
        if name.members.is_empty() {
            let filter = name.record.definition.filter.clone();
            self.shared_readers.matcher.remove(&filter, id);
        }
        self.schedule.has_departures = true;
    }

    pub(super) fn evict(&mut self, key: Key, reason: Refusal) {
        self.leave(key, false);
        self.evicted.push((key, reason));
    }

    /// Brings the positions of the cursors that use shared readers up to date.
    pub(super) fn note_positions(&mut self) {
        self.shared_readers.note_positions(&mut self.names);
    }
}
