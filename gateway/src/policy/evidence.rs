//! Decides whether rejections are caused by invalid events or by a broken target, based on how many events the bridge
//! has stored recently.
//!
//! A lane earns one credit for each event that it stores, and must spend credit to dead-letter events. Its credit is
//! reset when the target starts to reject its events, so that past successes cannot mask a target that has just broken.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::sync::lock;

/// Time that a lane must wait after a rejection before it may spend other lanes' credit. If the target is broken, this
/// gives the other lanes time to detect that.
pub const GRACE: Duration = Duration::from_millis(500);
/// How recently another lane must have stored an event for its credit to be usable. This is measured back from the
/// first rejection.
const RECENT: Duration = Duration::from_secs(10);
/// Maximum credit that a lane can accumulate. Each stored event earns one credit.
const CREDIT_MAX: usize = 2048;
/// Maximum number of events that may be dead-lettered in a row without any event being stored successfully.
const UNEXPLAINED_MAX: usize = 10;
/// How long a small share of rejected events may wait for the next stored one, such as the next flush of metrics.
const SMALL_SHARE_TIMEOUT: Duration = Duration::from_secs(65);
/// Maximum number of rejected events that count as a small share. A lane needs about 6 seconds to find this many.
const SMALL_SHARE_MAX: usize = 1000;

pub struct Evidence {
    /// Maximum percentage of events that may become dead letters.
    rejected_percent_max: usize,
    state: Mutex<State>,
}

struct State {
    lanes: Vec<Account>,
    /// The start of each of the last seconds in which events were stored, with their number.
    stored: VecDeque<(Instant, usize)>,
    /// Number of events that have been dead-lettered without spending credit. Reset whenever an event is stored.
    unexplained: usize,
    /// Earliest time at which any lane may send its next request, from `Retry-After`.
    not_before: Instant,
}

#[derive(Clone)]
struct Account {
    credit: usize,
    last_stored: Instant,
    suspects: usize,
}

impl Evidence {
    pub fn new(lanes: usize, rejected_percent_max: usize) -> Self {
        let now = Instant::now();
        let lanes = vec![Account { credit: 0, last_stored: now, suspects: 0 }; lanes];
        Self {
            rejected_percent_max,
            state: Mutex::new(State { lanes, stored: VecDeque::new(), unexplained: 0, not_before: now }),
        }
    }

    pub fn note_stored(&self, lane: usize, count: usize) {
        let mut state = lock(&self.state);
        state.unexplained = 0;
        match state.stored.front_mut().filter(|(start, _)| start.elapsed().as_secs() == 0) {
            Some((_, total)) => *total += count,
            None => state.stored.push_front((Instant::now(), count)),
        }
        state.stored.truncate(RECENT.as_secs() as usize);
        let account = &mut state.lanes[lane];
        (account.credit, account.last_stored) = ((account.credit + count).min(CREDIT_MAX), Instant::now());
    }

    pub fn note_first_rejection(&self, lane: usize) {
        lock(&self.state).lanes[lane].credit = 0;
    }

    pub fn note_suspects(&self, lane: usize, count: usize) {
        lock(&self.state).lanes[lane].suspects = count;
    }

    /// Returns how many events must be stored successfully before `rejected` events may be dead-lettered.
    pub fn price(&self, rejected: usize) -> usize {
        (rejected * (100 - self.rejected_percent_max)).div_ceil(self.rejected_percent_max).min(CREDIT_MAX)
    }

    /// Spends the credit needed to dead-letter `rejected` events. `since` is the time of the lane's first rejection.
    /// Returns `false` if there is not enough credit.
    pub fn spend(&self, lane: usize, rejected: usize, since: Instant) -> bool {
        let (mut state, mut price) = (lock(&self.state), self.price(rejected));
        let counts = |index, account: &Account| {
            index == lane || (since.elapsed() >= GRACE && account.last_stored + RECENT >= since)
        };
        let accounts = state.lanes.iter_mut().enumerate().filter(|(index, account)| counts(*index, account));
        let credits: Vec<&mut usize> = accounts.map(|(_, account)| &mut account.credit).collect();
        if credits.iter().map(|credit| **credit).sum::<usize>() < price {
            return false;
        }
        for credit in credits {
            let paid = price.min(*credit);
            (*credit, price) = (*credit - paid, price - paid);
        }
        true
    }

    /// Returns whether so few events have been rejected that they may be dead-lettered without spending credit.
    pub fn are_few(&self) -> bool {
        let state = lock(&self.state);
        state.unexplained + state.lanes.iter().map(|account| account.suspects).sum::<usize>() <= UNEXPLAINED_MAX
    }

    /// Returns whether the events rejected `since` then are at most a tenth of the recently stored and the `untried` ones.
    pub fn are_small_share(&self, untried: usize, since: Instant) -> bool {
        let state = lock(&self.state);
        let stored: usize = state.stored.iter().filter(|(start, _)| *start + RECENT >= since).map(|it| it.1).sum();
        let rejected: usize = state.lanes.iter().map(|account| account.suspects).sum();
        rejected <= SMALL_SHARE_MAX.min((stored + untried) / 10) && since.elapsed() < SMALL_SHARE_TIMEOUT
    }

    /// Records that a lane is dead-lettering its rejected events without spending credit.
    pub fn note_unexplained(&self, lane: usize) {
        let mut state = lock(&self.state);
        state.unexplained += std::mem::take(&mut state.lanes[lane].suspects);
    }

    pub fn not_before(&self) -> Instant {
        lock(&self.state).not_before
    }

    pub fn postpone(&self, delay: Duration) {
        let mut state = lock(&self.state);
        state.not_before = state.not_before.max(Instant::now() + delay);
    }
}
