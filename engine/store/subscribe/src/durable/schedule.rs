//! Tracks which consumers a duty cycle has to visit. All others sleep until a request, a record or a timer wakes them,
//! so idle consumers cost nothing.
//!
//! - **Invariant**: any change to a consumer between cycles wakes it. A consumer is on the awake list if and only if
//!   its `is_awake` is set.

use std::collections::{BTreeSet, HashMap};

use eventstream_core::runtime::clock::{Nanos, unix_now};

use super::consumer::{Consumer, MS_NS};

#[derive(Default)]
pub(super) struct Schedule {
    pub awake: Vec<u32>,
    /// The earliest timer of each consumer that has one.
    alarms: BTreeSet<(Nanos, u32)>,
}

impl Schedule {
    /// Wakes a consumer. Returns whether it was asleep.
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
            consumer.pending.release_delayed(unix_now() / MS_NS);
            self.wake(id, consumer);
        }
    }

    /// Finishes a cycle: updates the timers of the visited consumers, and puts the idle ones to sleep.
    pub fn settle(&mut self, consumers: &mut HashMap<u32, Consumer>, now: Nanos) {
        self.awake.retain(|&id| {
            let Some(consumer) = consumers.get_mut(&id) else { return false };
            let alarm = consumer.next_alarm(now);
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

/// Returns whether a consumer may sleep. It must stay awake while it is waiting for socket space, the dead letter queue
/// or its own reader. None of these would trigger a wakeup.
fn can_sleep(consumer: &Consumer) -> bool {
    let pending = &consumer.pending;
    pending.members().iter().all(|member| member.is_open)
        && pending.next_to_dead_letter().is_none()
        && (consumer.shared_reader.is_some() || !pending.has_room())
}
