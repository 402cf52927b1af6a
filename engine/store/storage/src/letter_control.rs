//! Operator commands for the dead letter queue of a running engine.
//!
//! - **Threads**: any control thread sends a command and waits. The log writer's runner responds between two duty
//!   cycles. Dead letters are read on the calling thread, and only operations that modify a queue run on the runner.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use eventstream_core::dedup::{EventId, Scope};
use eventstream_core::runtime::waker::Waker;

use super::format::{Kind, LetterQueue, RecordView, reason_of_letter};
use super::letters::{HeldLetters, LetterFilter};
use super::log::{Position, records_in};
use super::replay::{ReplayOrder, ReplayStatus};

/// Command timeout, long enough to allow for a slow disk.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of dead letters purged per command, so that log writes can proceed in between.
const PURGED_AT_ONCE: usize = 1024;

pub(super) struct Purge {
    pub queue: LetterQueue,
    pub letters: Vec<(Position, Option<[EventId; 2]>)>,
}

pub(super) enum LetterCommand {
    Held(Sender<Vec<(LetterQueue, HeldLetters)>>),
    /// Requests the records that wait for the disk, indexed by queue.
    Unwritten(Sender<[Vec<u8>; 2]>),
    Purge(Purge, Sender<Result<u64, String>>),
    Replay(ReplayOrder, Sender<Result<(), String>>),
    Status(Sender<ReplayStatus>),
}

/// A handle for sending commands to the dead letter agent.
#[derive(Clone)]
pub struct LetterControl {
    commands: Sender<LetterCommand>,
    waker: Waker,
}

/// The dead letter agent's receiver for commands.
pub struct LetterCommands(pub(super) Receiver<LetterCommand>);

/// Statistics for the dead letters in one queue that share a reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct HeldFor {
    pub queue: &'static str,
    pub reason: String,
    pub letters: u64,
    /// The part of `letters` that is only in memory, because the disk is full or failing.
    pub waiting_for_disk: u64,
    pub payload_bytes: u64,
    pub oldest_ns: u64,
    pub newest_ns: u64,
}

/// Creates both ends of the command channel. `waker` wakes the log writer's runner.
pub fn letter_control(waker: Waker) -> (LetterControl, LetterCommands) {
    let (commands, receiver) = channel();
    (LetterControl { commands, waker }, LetterCommands(receiver))
}

impl LetterControl {
    fn ask<T>(&self, command: impl FnOnce(Sender<T>) -> LetterCommand) -> Result<T, String> {
        let (sender, receiver) = channel();
        let ending = |_| "the engine is shutting down, or its disk is not responding".to_owned();
        self.commands.send(command(sender)).map_err(|_| "the engine is shutting down".to_owned())?;
        self.waker.wake();
        receiver.recv_timeout(COMMAND_TIMEOUT).map_err(ending)
    }

    /// Returns a snapshot of the dead letters held in each queue. The caller can read it for as long as needed.
    pub fn held(&self) -> Result<Vec<(LetterQueue, HeldLetters)>, String> {
        self.ask(LetterCommand::Held)
    }

    /// Calls `visit` with each durable dead letter that matches the filter. Stops if `visit` returns `false`.
    pub fn visit(
        &self,
        wanted: Option<LetterQueue>,
        filter: &LetterFilter,
        mut visit: impl FnMut(LetterQueue, &RecordView<'_>) -> bool,
    ) -> Result<(), String> {
        for (queue, held) in self.held()? {
            if wanted.is_none_or(|wanted| wanted == queue) && !held.visit(filter, |letter| Ok(visit(queue, letter)))? {
                break;
            }
        }
        Ok(())
    }

    /// Counts the matching dead letters, including those that wait for the disk.
    pub fn stats(&self, wanted: Option<LetterQueue>, filter: &LetterFilter) -> Result<Vec<HeldFor>, String> {
        let mut all: Vec<HeldFor> = Vec::new();
        let mut count = |queue: LetterQueue, letter: &RecordView<'_>, is_waiting: bool| {
            let (queue, reason) = (queue.as_str(), reason_of_letter(letter));
            let place = all.iter().position(|held| held.queue == queue && held.reason == reason);
            let place = place.unwrap_or_else(|| {
                let reason = reason.into_owned();
                all.push(HeldFor { queue, reason, oldest_ns: letter.time_ns, ..HeldFor::default() });
                all.len() - 1
            });
            let held = &mut all[place];
            held.letters += 1;
            held.waiting_for_disk += u64::from(is_waiting);
            held.payload_bytes += letter.event().payload().len() as u64;
            held.newest_ns = held.newest_ns.max(letter.time_ns);
        };
        let unwritten = self.ask(LetterCommand::Unwritten)?;
        // The disk may recover in between, which must not count a dead letter twice.
        let ends = unwritten.each_ref().map(|bytes| records_in(bytes).next().map_or(u64::MAX, |first| first.offset));
        self.visit(wanted, filter, |queue, letter| {
            if letter.offset < ends[queue as usize] {
                count(queue, letter, false);
            }
            true
        })?;
        for queue in LetterQueue::ALL.into_iter().filter(|queue| wanted.is_none_or(|wanted| wanted == *queue)) {
            let letters = records_in(&unwritten[queue as usize]).filter(|record| record.kind == Kind::DeadLetter);
            letters.filter(|letter| filter.matches(letter)).for_each(|letter| count(queue, &letter, true));
        }
        Ok(all)
    }

    /// Purges the matching dead letters and returns how many were removed.
    pub fn purge(&self, wanted: Option<LetterQueue>, filter: &LetterFilter) -> Result<u64, String> {
        let mut found: Vec<Purge> = Vec::new();
        self.visit(wanted, filter, |queue, letter| {
            let keys = letter.event().id().map(|id| Scope::all_keys(id, letter.event().topic_bytes()));
            let one = (Position { epoch: letter.epoch, offset: letter.offset }, keys);
            match found.last_mut() {
                Some(purge) if purge.queue == queue && purge.letters.len() < PURGED_AT_ONCE => purge.letters.push(one),
                _ => found.push(Purge { queue, letters: vec![one] }),
            }
            true
        })?;
        let mut purged = 0;
        for purge in found {
            purged += self.ask(|sender| LetterCommand::Purge(purge, sender))??;
        }
        Ok(purged)
    }

    /// Starts replaying the matching dead letters.
    pub fn replay(&self, order: ReplayOrder) -> Result<(), String> {
        self.ask(|sender| LetterCommand::Replay(order, sender))?
    }

    pub fn replay_status(&self) -> Result<ReplayStatus, String> {
        self.ask(LetterCommand::Status)
    }
}
