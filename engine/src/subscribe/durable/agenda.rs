//! The consumers that a cycle visits. The others sleep until a request, a record or a timer wakes them, so that idle names cost nothing.
//!
//! - **Invariant**: whatever changes a consumer between cycles wakes it. A consumer is on the list exactly while its `is_awake` is set.

use std::collections::{BTreeSet, HashMap};

use super::consumer::Consumer;
use crate::runtime::clock::Nanos;

#[derive(Default)]
pub(super) struct Agenda {
    pub awake: Vec<u32>,
    /// The first timer of each consumer that has one.
    alarms: BTreeSet<(Nanos, u32)>,
}

impl Agenda {
    /// Returns whether the consumer has been asleep.
    pub fn wake(&mut self, id: u32, consumer: &mut Consumer) -> bool {
        let was_asleep = !std::mem::replace(&mut consumer.is_awake, true);
        self.awake.extend(was_asleep.then_some(id));
        was_asleep
    }

    /// Wakes the consumers whose timers are due.
    pub fn ring(&mut self, consumers: &mut HashMap<u32, Consumer>, now: Nanos) {
        while self.due().is_some_and(|due| due <= now)
            && let Some((_, id)) = self.alarms.pop_first()
        {
            let Some(consumer) = consumers.get_mut(&id) else { continue };
            consumer.alarm = None;
            self.wake(id, consumer);
        }
    }

    /// Ends a cycle: notes the timers of the consumers that were visited, and lets those sleep that can.
    pub fn settle(&mut self, consumers: &mut HashMap<u32, Consumer>) {
        self.awake.retain(|&id| {
            let Some(consumer) = consumers.get_mut(&id) else { return false };
            let alarm = consumer.pending.next_due();
            if alarm != consumer.alarm {
                std::mem::replace(&mut consumer.alarm, alarm).map(|former| self.alarms.remove(&(former, id)));
                self.alarms.extend(alarm.map(|due| (due, id)));
            }
            consumer.is_awake = !can_sleep(consumer);
            consumer.is_awake
        });
    }

    pub fn due(&self) -> Option<Nanos> {
        self.alarms.first().map(|(due, _)| *due)
    }
}

/// Nothing wakes a consumer that waits for room in a socket or in the dead letter queue, or for records that it reads alone.
fn can_sleep(consumer: &Consumer) -> bool {
    let pending = &consumer.pending;
    pending.members().iter().all(|member| member.is_open)
        && pending.next_condemned().is_none()
        && (consumer.convoy.is_some() || !pending.has_room())
}
