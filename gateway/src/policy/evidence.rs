//! Decides whether rejections are caused by invalid events or by a broken target, based on what the bridge's lanes have
//! stored recently.
//!
//! Each stored event earns credit, and dead letters spend it. A lane loses its credit when the target starts to reject
//! its events, so that past successes cannot mask a target that has just broken.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Grace period for all lanes to detect a target failure. A lane may use the other lanes' credit only after this
/// period.
pub const GRACE: Duration = Duration::from_millis(500);
/// Maximum time between another lane's last success and the first rejection for that lane's credit to count.
const RECENT: Duration = Duration::from_secs(10);
/// Maximum credit per lane, in stored events.
const CREDIT_MAX: usize = 2048;
/// Maximum number of consecutive events that may be dead-lettered while no event is stored.
const UNEXPLAINED_MAX: usize = 10;

pub struct Evidence {
    /// Maximum percentage of events that may become dead letters.
    rejected_percent_max: usize,
    state: Mutex<State>,
}

struct State {
    lanes: Vec<Account>,
    /// Number of events dead-lettered without credit since an event was last stored.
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
        Self { rejected_percent_max, state: Mutex::new(State { lanes, unexplained: 0, not_before: now }) }
    }

    pub fn note_stored(&self, lane: usize, count: usize) {
        let mut state = self.lock();
        state.unexplained = 0;
        let account = &mut state.lanes[lane];
        (account.credit, account.last_stored) = ((account.credit + count).min(CREDIT_MAX), Instant::now());
    }

    pub fn note_first_rejection(&self, lane: usize) {
        self.lock().lanes[lane].credit = 0;
    }

    pub fn note_suspects(&self, lane: usize, count: usize) {
        self.lock().lanes[lane].suspects = count;
    }

    /// Returns the credit, in stored events, needed to dead-letter `rejected` events.
    pub fn price(&self, rejected: usize) -> usize {
        (rejected * (100 - self.rejected_percent_max)).div_ceil(self.rejected_percent_max).min(CREDIT_MAX)
    }

    /// Spends credit to dead-letter the `rejected` events that a lane has accumulated since `since`. Returns false if
    /// there is not enough credit.
    pub fn spend(&self, lane: usize, rejected: usize, since: Instant) -> bool {
        let (mut state, mut price) = (self.lock(), self.price(rejected));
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

    /// Returns whether the bridge has few enough rejected events to dead-letter them without credit.
    pub fn are_few(&self) -> bool {
        let state = self.lock();
        state.unexplained + state.lanes.iter().map(|account| account.suspects).sum::<usize>() <= UNEXPLAINED_MAX
    }

    /// Records that a lane is dead-lettering its rejected events without credit.
    pub fn note_unexplained(&self, lane: usize) {
        let mut state = self.lock();
        state.unexplained += std::mem::take(&mut state.lanes[lane].suspects);
    }

    pub fn not_before(&self) -> Instant {
        self.lock().not_before
    }

    pub fn postpone(&self, delay: Duration) {
        let mut state = self.lock();
        state.not_before = state.not_before.max(Instant::now() + delay);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
