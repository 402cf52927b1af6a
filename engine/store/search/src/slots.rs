//! Limits the number of searches and live views, in total and per user.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

use eventstream_client::SearchError;
use eventstream_core::runtime::lock;

use super::execution::PROGRESS_INTERVAL;

const WAITING_MAX: usize = 64;
/// Maximum number of live views. They never finish, so they do not share the limits of searches.
const LIVE_MAX: usize = 32;
/// One user may have this fraction of the waiting searches, and of the live views.
const USER_SHARE: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    Waiting,
    Running,
    Live,
}

/// A slot's purpose, and its user if the engine has users.
type Holder = (Use, Option<String>);

pub(super) struct Slots {
    running_max: usize,
    holders: Mutex<Vec<Holder>>,
    freed: Condvar,
}

/// A slot, which is freed on drop.
pub(super) struct Slot {
    slots: Arc<Slots>,
    holder: Holder,
}

impl Slots {
    pub(super) fn new(running_max: usize) -> Arc<Self> {
        Arc::new(Self { running_max, holders: Mutex::default(), freed: Condvar::new() })
    }

    /// Takes a slot without waiting.
    pub(super) fn take(self: &Arc<Self>, kind: Use, user: Option<String>) -> Result<Slot, SearchError> {
        let holder = (kind, user);
        let mut holders = lock(&self.holders);
        if self.is_full(&holders, &holder) {
            let message = match kind {
                Use::Live => "too many live views are open; close one, or try again later",
                _ => "too many searches are waiting (search.concurrent); try again later",
            };
            return Err(SearchError::refused("busy", message));
        }
        holders.push(holder.clone());
        Ok(Slot { slots: self.clone(), holder })
    }

    fn is_full(&self, holders: &[Holder], wanted: &Holder) -> bool {
        let (total_max, user_max) = match wanted.0 {
            Use::Waiting => (WAITING_MAX, WAITING_MAX / USER_SHARE),
            Use::Running => (self.running_max, self.running_max.div_ceil(2)),
            Use::Live => (LIVE_MAX, LIVE_MAX / USER_SHARE),
        };
        holders.iter().filter(|holder| holder.0 == wanted.0).count() >= total_max
            || (wanted.1.is_some() && holders.iter().filter(|holder| *holder == wanted).count() >= user_max)
    }
}

impl Slot {
    /// Waits briefly for a running slot. Returns whether the search may now run.
    pub(super) fn try_run(&mut self) -> bool {
        let (slots, wanted) = (&*self.slots, (Use::Running, self.holder.1.clone()));
        let is_full = |holders: &mut Vec<Holder>| slots.is_full(holders, &wanted);
        let waited = slots.freed.wait_timeout_while(lock(&slots.holders), PROGRESS_INTERVAL, is_full);
        let (mut holders, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        if let Some(holder) = holders.iter_mut().find(|holder| !waited.timed_out() && **holder == self.holder) {
            holder.0 = Use::Running;
            self.holder = wanted;
        }
        self.holder.0 == Use::Running
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut holders = lock(&self.slots.holders);
        if let Some(index) = holders.iter().position(|holder| *holder == self.holder) {
            holders.swap_remove(index);
        }
        self.slots.freed.notify_all();
    }
}
