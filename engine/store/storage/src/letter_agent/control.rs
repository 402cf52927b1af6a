//! Operator commands for the dead letter queue of a running engine.
//!
//! - **Threads**: any control thread sends a command and waits. The log writer's runner responds between two duty
//!   cycles. Dead letters are read on the calling thread, and only operations that modify a queue run on the runner.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use eventstream_core::clock::unix_now;
use eventstream_core::dedup::{IdKey, Scope};
use eventstream_core::runtime::waker::Waker;

use super::{LetterAgent, LetterAgentSpec};
use crate::format::{Kind, LetterQueue, RecordView, reason_of_letter};
use crate::letters::{HeldLetters, LetterFilter};
use crate::log::{Position, Refused, records_in};
use crate::replay::{Queues, ReplayOrder, ReplayStatus, Replayer};

/// Command timeout, long enough to allow for a slow disk.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of dead letters purged per command, so that log writes can proceed in between.
const PURGED_AT_ONCE: usize = 1024;

type LetterCommand = Box<dyn FnOnce(&mut LetterAgent) + Send>;

/// Dead letters to purge, each with the keys of its claim.
struct Purge {
    queue: LetterQueue,
    letters: Vec<(Position, Option<[IdKey; 2]>)>,
}

/// A handle for sending commands to the dead letter agent.
#[derive(Clone)]
pub struct LetterControl {
    commands: Sender<LetterCommand>,
    waker: Waker,
}

/// The dead letter agent's receiver for commands.
pub struct LetterCommands(Receiver<LetterCommand>);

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
    /// Runs `command` on the agent's thread, and waits for its result.
    fn run<T: Send + 'static>(
        &self,
        command: impl FnOnce(&mut LetterAgent) -> T + Send + 'static,
    ) -> Result<T, String> {
        let (sender, receiver) = channel();
        // Ignore a send error: the caller may have timed out.
        let command: LetterCommand = Box::new(move |agent| drop(sender.send(command(agent))));
        self.commands.send(command).map_err(|_| "the engine is shutting down")?;
        self.waker.wake();
        let result = receiver.recv_timeout(COMMAND_TIMEOUT);
        result.map_err(|_| "the engine is shutting down, or its disk is not responding".to_owned())
    }

    /// Syncs the queues before `command`, which would otherwise miss the dead letters that are waiting for a sync.
    fn run_synced<T: Send + 'static>(
        &self,
        command: impl FnOnce(&mut LetterAgent) -> T + Send + 'static,
    ) -> Result<T, String> {
        self.run(|agent| {
            let now = agent.now;
            agent.queues().into_iter().for_each(|letters| letters.expedite_sync(now));
            agent.flush();
            agent.settle();
            command(agent)
        })
    }

    /// Returns a snapshot of the dead letters held in each queue. The caller can read it for as long as needed.
    pub fn held(&self) -> Result<Vec<(LetterQueue, HeldLetters)>, String> {
        self.run_synced(|agent| {
            LetterQueue::ALL.into_iter().zip(agent.queues().map(|it| it.letters().clone())).collect()
        })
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
        let unwritten =
            self.run_synced(|agent| agent.queues().map(|it| Vec::from_iter(it.log().unwritten()).concat()))?;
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
            let keys = letter.event().id().map(|id| Scope::all_keys(id, letter.user, letter.event().topic_bytes()));
            let one = (Position { epoch: letter.epoch, offset: letter.offset }, keys);
            match found.last_mut() {
                Some(purge) if purge.queue == queue && purge.letters.len() < PURGED_AT_ONCE => purge.letters.push(one),
                _ => found.push(Purge { queue, letters: vec![one] }),
            }
            true
        })?;
        let mut purged = 0;
        for purge in found {
            purged += self.run_synced(|agent| agent.purge(purge))??;
        }
        Ok(purged)
    }

    /// Starts replaying the matching dead letters.
    pub fn replay(&self, order: ReplayOrder) -> Result<(), String> {
        self.run_synced(|LetterAgent { spec, replayer, now, .. }| {
            let replayer = replayer.as_mut().ok_or("this engine cannot replay dead letters")?;
            replayer.begin(order, &mut Queues { failed: &mut spec.failed, shed: &mut spec.shed }, *now)
        })?
    }

    pub fn replay_status(&self) -> Result<ReplayStatus, String> {
        self.run(|agent| agent.replayer.as_ref().map(Replayer::status).unwrap_or_default())
    }
}

impl LetterAgent {
    /// Runs the next operator command, if there is one.
    pub(super) fn run_command(&mut self) -> usize {
        let Some(Ok(command)) = self.spec.commands.as_ref().map(|commands| commands.0.try_recv()) else { return 0 };
        command(self);
        1
    }

    /// Purges dead letters and releases their claims. Returns the number purged.
    fn purge(&mut self, Purge { queue, letters: which }: Purge) -> Result<u64, String> {
        let LetterAgentSpec { failed, shed, claims, .. } = &mut self.spec;
        let letters = if queue == LetterQueue::Failed { failed } else { shed };
        let claims = claims.as_deref().filter(|_| queue == LetterQueue::Failed);
        let mut purged = 0;
        for (position, keys) in which {
            let mut removed = letters.remove(position, false, unix_now());
            if removed == Err(Refused::Full) {
                letters.write(self.now).and_then(|()| letters.sync(self.now)).map_err(|error| error.to_string())?;
                removed = letters.remove(position, false, unix_now());
            }
            let failure = |_| format!("a disk error occurred after {purged} dead letters were purged; try again");
            if removed.map_err(failure)? {
                purged += 1;
                if let (Some(claims), Some(keys)) = (claims, keys) {
                    keys.iter().for_each(|key| claims.release_dead_letter(key));
                }
            }
        }
        Ok(purged)
    }
}
