//! The simulated network, which delays, drops and duplicates messages.

use raft::eraftpb::{Message, MessageType};

use super::world::{Event, TICK, World};

impl World<'_> {
    pub fn deliver(&mut self, message: Box<Message>) -> Option<usize> {
        let at = message.to as usize - 1;
        if self.machines[at].paused_until > self.time {
            let delay = self.machines[at].paused_until - self.time;
            self.after(delay, Event::Deliver(message));
            return None;
        }
        if message.get_msg_type() == MessageType::MsgSnapshot {
            self.summary.snapshots += 1;
        }
        let result = self.machines[at].node.as_mut()?.step(*message);
        self.check_stopped(at, result);
        Some(at)
    }

    pub fn send(&mut self, message: Message) {
        if let Err(violation) = self.truth.check_vote(&message) {
            self.violated(violation);
        }
        let is_cut = self.cut.get(&(message.from, message.to)).is_some_and(|cut| cut.loses(self.time));
        let losses = if self.is_healed { 0 } else { self.profile.losses };
        if is_cut {
            // Report at most once per tick, as the real transport does.
            if self.unreachable.insert((message.from, message.to)) {
                let machine = message.from as usize - 1;
                let start = self.machines[machine].start;
                self.after(TICK, Event::Unreachable { machine, start, node: message.to });
            }
            return;
        }
        if self.random.u64(..1000) < losses {
            return;
        }
        if self.random.u64(..1000) < losses {
            let delay = self.delay();
            self.after(delay, Event::Deliver(Box::new(message.clone())));
        }
        let delay = self.delay();
        self.after(delay, Event::Deliver(Box::new(message)));
    }

    /// Returns a random network delay. Most are a fraction of a tick, but some are long enough to reorder many
    /// messages.
    pub fn delay(&mut self) -> u64 {
        match self.random.u64(..if self.is_healed { 90 } else { 100 }) {
            99 => 1 + self.random.u64(..40 * TICK),
            95.. => 1 + self.random.u64(..5 * TICK),
            _ => 1 + self.random.u64(..TICK / 2),
        }
    }

    pub fn note_unreachable(&mut self, at: usize, start: u64, node: u64) -> Option<usize> {
        self.unreachable.remove(&(at as u64 + 1, node));
        let machine = &mut self.machines[at];
        if machine.start != start || machine.paused_until > self.time {
            return None;
        }
        let result = machine.node.as_mut()?.note_unreachable(node);
        self.check_stopped(at, result);
        Some(at)
    }
}
