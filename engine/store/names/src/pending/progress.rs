//! Tracks when a member has made progress, and which deliveries it has passed over.

use std::collections::VecDeque;

use eventstream_core::runtime::clock::Nanos;

/// Number of periods per ack timeout. A record that is passed over can time out early by the length of one.
const PERIODS: usize = 32;

#[derive(Clone, Copy, Debug)]
struct Period {
    start: Nanos,
    /// The earliest delivery that the member has finished in this period.
    first_turn: u64,
}

/// The deliveries that a member has finished in one response.
#[derive(Clone, Copy, Debug)]
pub struct Finished {
    pub(super) first_turn: u64,
    /// The sequence number before which the member has finished or passed over all deliveries.
    pub(super) end_turn: u64,
}

impl Finished {
    pub(super) const fn of(turn: u64) -> Self {
        Self { first_turn: turn, end_turn: turn + 1 }
    }

    pub fn and(self, other: Self) -> Self {
        Self { first_turn: self.first_turn.min(other.first_turn), end_turn: self.end_turn.max(other.end_turn) }
    }
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The time of the member's last response, or of its last stall.
    pub last_at: Nanos,
    /// The sequence number after the latest delivery that the member has finished.
    end_turn: u64,
    /// The deliveries of the current response.
    pub finished: Option<Finished>,
    /// The recent periods in which the member has finished anything, oldest first.
    periods: VecDeque<Period>,
}

impl Progress {
    pub fn finish(&mut self, finished: Finished) {
        self.finished = Some(self.finished.map_or(finished, |earlier| earlier.and(finished)));
    }

    /// Completes a response, with the deliveries that it has finished in all streams.
    pub fn respond(&mut self, finished: Option<Finished>, ack_wait: Option<Nanos>, now: Nanos) {
        self.last_at = now;
        self.finished = None;
        let Some((Finished { first_turn, end_turn }, ack_wait)) = finished.zip(ack_wait) else { return };
        self.end_turn = self.end_turn.max(end_turn);
        match self.periods.back_mut().filter(|last| now <= last.start + ack_wait / PERIODS as Nanos) {
            Some(last) => last.first_turn = last.first_turn.min(first_turn),
            None => self.periods.push_back(Period { start: now, first_turn }),
        }
        if self.periods.len() > PERIODS + 1 {
            self.periods.pop_front();
        }
    }

    /// Returns the time since which the member has finished only later deliveries than `turn`, if it has finished any.
    pub fn passed_over_since(&self, turn: u64) -> Option<Nanos> {
        let only_later = self.periods.iter().rev().take_while(|period| period.first_turn > turn);
        let since = only_later.last().or(self.periods.back());
        since.filter(|_| turn < self.end_turn).map(|period| period.start)
    }
}
