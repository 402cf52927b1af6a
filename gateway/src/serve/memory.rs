//! Enforces `limits.buffered_bytes`, the memory limit for requests in flight.
//!
//! Each token may use at most half of it, so that one user's stalled uploads cannot keep others from publishing.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::caller::{Caller, Token};
use super::problem::Problem;
use crate::config::Limits;
use crate::sync::lock;

pub struct Memory {
    all: Arc<Semaphore>,
    token_bytes_max: usize,
    by_token: Mutex<HashMap<Token, Arc<Semaphore>>>,
}

/// The memory budgets that apply to a caller: the per-token budget, if the caller has a token, and the global budget.
#[derive(Clone)]
pub struct Allowance([Option<Arc<Semaphore>>; 2]);

/// A memory reservation from an [`Allowance`], released on drop.
pub struct Share {
    allowance: Allowance,
    permits: [Option<OwnedSemaphorePermit>; 2],
    uncounted_bytes: usize,
}

impl Memory {
    pub fn new(limits: &Limits) -> Self {
        let token_bytes_max = (limits.buffered_bytes / 2).max(limits.body_bytes).max(limits.payload_bytes);
        Self { all: Arc::new(Semaphore::new(limits.buffered_bytes)), token_bytes_max, by_token: Mutex::default() }
    }

    pub fn free_bytes(&self) -> usize {
        self.all.available_permits()
    }

    /// Returns the allowance of an authenticated caller.
    pub fn of(&self, caller: &Caller) -> Allowance {
        let new = || Arc::new(Semaphore::new(self.token_bytes_max));
        let own = caller.token.clone().map(|token| lock(&self.by_token).entry(token).or_insert_with(new).clone());
        Allowance([own, Some(self.all.clone())])
    }

    /// Removes the budgets of tokens that have no requests in flight.
    pub fn clean_up(&self) {
        lock(&self.by_token).retain(|_, own| Arc::strong_count(own) > 1);
    }
}

fn exhausted() -> Problem {
    Problem::busy(
        "not enough memory for this request: other requests have used up either the shared buffer memory \
         (limits.buffered_bytes) or this token's quota (half of that limit)",
    )
}

fn missing(permit: &Option<OwnedSemaphorePermit>, bytes: usize) -> u32 {
    let held = permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
    u32::try_from(bytes.saturating_sub(held)).unwrap_or(u32::MAX)
}

fn add(permit: &mut Option<OwnedSemaphorePermit>, more: OwnedSemaphorePermit) {
    match permit {
        Some(permit) => permit.merge(more),
        None => *permit = Some(more),
    }
}

impl Share {
    /// Creates an empty reservation. Its first `uncounted_bytes` are not charged to the allowance.
    pub fn new(allowance: Allowance, uncounted_bytes: usize) -> Self {
        Self { allowance, permits: [None, None], uncounted_bytes }
    }

    /// Grows the reservation to a total of `bytes`, or fails if the memory is not available immediately.
    pub fn cover(&mut self, bytes: usize) -> Result<(), Problem> {
        for (pool, permit) in self.allowance.0.iter().zip(&mut self.permits) {
            if let (Some(pool), count @ 1..) = (pool, missing(permit, bytes.saturating_sub(self.uncounted_bytes))) {
                add(permit, pool.clone().try_acquire_many_owned(count).map_err(|_| exhausted())?);
            }
        }
        Ok(())
    }

    /// Grows the reservation to a total of `bytes`, waiting up to `timeout` for memory.
    pub async fn reserve(&mut self, bytes: usize, timeout: Duration) -> Result<(), Problem> {
        let reserved = async {
            for (pool, permit) in self.allowance.0.iter().zip(&mut self.permits) {
                if let (Some(pool), count @ 1..) = (pool, missing(permit, bytes.saturating_sub(self.uncounted_bytes))) {
                    add(permit, pool.clone().acquire_many_owned(count).await.map_err(|_| exhausted())?);
                }
            }
            Ok(())
        };
        tokio::time::timeout(timeout, reserved).await.map_err(|_| exhausted())?
    }

    pub fn release(&mut self) {
        self.permits = [None, None];
    }
}
