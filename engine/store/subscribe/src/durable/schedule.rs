//! Tracks which names a duty cycle has to visit. All others sleep until a request, a record or a timer wakes them, so
//! idle names cost nothing.
//!
//! - **Invariant**: any change to a name between cycles wakes it. A name is on the awake list if and only if its
//!   `is_awake` is set.

use std::collections::{BTreeSet, HashMap};

use eventstream_core::runtime::clock::{Nanos, unix_now};

use super::name::Name;
use super::table::NameId;

pub(super) const MS_NS: Nanos = 1_000_000;

#[derive(Default)]
pub(super) struct Schedule {
    pub awake: Vec<NameId>,
    /// The earliest timer of each name that has one.
    alarms: BTreeSet<(Nanos, NameId)>,
    /// Whether a name was woken since the last cycle.
    is_woken: bool,
    /// Whether a member has left since the leases were last checked.
    pub has_departures: bool,
}

impl Schedule {
    /// Wakes a name. Returns whether it was asleep.
    pub fn wake(&mut self, id: NameId, name: &mut Name) -> bool {
        let was_asleep = !std::mem::replace(&mut name.is_awake, true);
        self.awake.extend(was_asleep.then_some(id));
        self.is_woken = true;
        was_asleep
    }

    pub fn take_woken(&mut self) -> bool {
        std::mem::take(&mut self.is_woken)
    }

    /// Wakes the names whose timers are due.
    pub fn ring(&mut self, names: &mut HashMap<NameId, Name>, now: Nanos) {
        while self.due().is_some_and(|due| due <= now)
            && let Some((_, id)) = self.alarms.pop_first()
        {
            let Some(name) = names.get_mut(&id) else { continue };
            name.alarm = None;
            name.cursors.iter_mut().for_each(|cursor| cursor.pending.release_delayed(unix_now() / MS_NS));
            self.wake(id, name);
        }
    }

    /// Finishes a cycle: updates the timers of the visited names, and puts the idle ones to sleep.
    pub fn settle(&mut self, names: &mut HashMap<NameId, Name>, now: Nanos) {
        self.is_woken = false;
        self.awake.retain(|&id| {
            let Some(name) = names.get_mut(&id) else { return false };
            let alarm = next_alarm(name, now);
            if alarm != name.alarm {
                std::mem::replace(&mut name.alarm, alarm).map(|former| self.alarms.remove(&(former, id)));
                self.alarms.extend(alarm.map(|due| (due, id)));
            }
            name.is_awake = !can_sleep(name);
            name.is_awake
        });
    }

    pub fn due(&self) -> Option<Nanos> {
        self.alarms.first().map(|(due, _)| *due)
    }
}

/// Returns the time of a name's next timeout or retry.
fn next_alarm(name: &Name, now: Nanos) -> Option<Nanos> {
    let alarms = name.cursors.iter().flat_map(|cursor| {
        let until_ms = cursor.pending.next_retry_ms();
        [until_ms.map(|until_ms| now + (until_ms * MS_NS).saturating_sub(unix_now())), cursor.pending.next_due()]
    });
    alarms.flatten().min()
}

/// Returns whether a name may sleep. It must stay awake while it is waiting for socket space, the dead letter queue or
/// one of its own readers. None of these would trigger a wakeup.
fn can_sleep(name: &mut Name) -> bool {
    name.members.iter().all(|member| member.is_open)
        && (0..name.cursors.len()).all(|index| {
            let cursor = &name.cursors[index];
            if cursor.pending.next_to_dead_letter().is_some() && cursor.stream_index.is_some() {
                return false;
            }
            let is_finished = cursor.pending.first_undelivered() >= cursor.end && name.record.periods.is_empty();
            cursor.shared_reader.is_some() || cursor.stream_index.is_none() || is_finished || {
                name.focus_on(index);
                !name.cursors[index].pending.members().has_room()
            }
        })
}
