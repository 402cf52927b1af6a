//! A pool with one engine connection per publishing token, shared by all requests that use the token.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_client::{Error, Message, Options, Publisher};
use tokio::sync::Semaphore;

use super::Outcome;
use crate::config::{EngineAddress, Limits};
use crate::serve::caller::Token;
use crate::serve::problem::Problem;
use crate::sync::lock;

/// Maximum number of tokens that may publish concurrently. Each needs its own threads and connection.
const PUBLISHERS_MAX: usize = 1024;
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How long the engine may be unreachable before requests fail.
pub const GIVE_UP_AFTER: Duration = Duration::from_secs(5);

pub struct Publishers {
    engine: EngineAddress,
    open: Mutex<HashMap<Option<Token>, Arc<PooledPublisher>>>,
}

struct PooledPublisher {
    /// Always `Some`, except during drop.
    publisher: Option<Publisher>,
    /// Limits the number of unacknowledged events. Without this limit, a full publisher would block the runtime thread
    /// and stall every other request on that thread.
    permits: Arc<Semaphore>,
    used: Mutex<Instant>,
    /// Number of events resent after the deduplication window had expired, as of the last log message about them.
    late_resends: AtomicU64,
}

impl PooledPublisher {
    fn log_late_resends(&self) {
        let total = self.publisher.as_ref().map_or(0, Publisher::late_resends);
        let events = total - self.late_resends.swap(total, Ordering::Relaxed);
        if events > 0 {
            tracing::warn!(
                events,
                "events were resent after the engine's deduplication window (dedup.window_ms) had expired, so \
                 they may be stored twice"
            );
        }
    }
}

impl Drop for PooledPublisher {
    fn drop(&mut self) {
        // Drop the publisher on another thread. It joins its threads, and one of them may be blocked connecting.
        let publisher = self.publisher.take();
        std::thread::spawn(move || drop(publisher));
    }
}

impl Publishers {
    pub fn new(engine: EngineAddress) -> Self {
        Self { engine, open: Mutex::default() }
    }

    /// Submits events to the engine, preserving the order of calls. Returns a future with the outcome of each event.
    /// Poll it to completion, because it holds the events' in-flight permits.
    pub async fn submit(
        &self,
        token: Option<&Token>,
        events: &[Message<'_>],
    ) -> Result<impl Future<Output = Vec<Outcome>> + use<>, Problem> {
        let shared = self.of(token)?;
        let permits = shared.permits.clone().acquire_many_owned(events.len() as u32).await;
        let permits = permits.map_err(|_| Problem::from(Error::Closed))?;
        let publisher = shared.publisher.as_ref().ok_or(Error::Closed)?;
        let receipts: Vec<_> = events.iter().map(|event| publisher.publish(*event)).collect();
        Ok(async move {
            let _held = (permits, shared);
            let mut outcomes = Vec::with_capacity(receipts.len());
            // Await the last receipt first. By then most others are complete too, so the task is woken only once.
            for receipt in receipts.into_iter().rev() {
                outcomes.push(match receipt {
                    Ok(receipt) => receipt.await,
                    Err(error) => Err(error),
                });
            }
            outcomes.reverse();
            outcomes
        })
    }

    fn of(&self, token: Option<&Token>) -> Result<Arc<PooledPublisher>, Problem> {
        let mut open = lock(&self.open);
        let token = token.cloned();
        if let Some(shared) = open.get(&token) {
            *lock(&shared.used) = Instant::now();
            return Ok(shared.clone());
        }
        if open.len() >= PUBLISHERS_MAX {
            return Err(Problem::busy(
                "too many clients with different tokens are publishing at the same time; try again in a minute",
            ));
        }
        let endpoint = self.engine.endpoint(token.as_ref().map(Token::as_str));
        let options = Options { max_outstanding: 2 * Limits::OUTSTANDING, give_up_after: Some(GIVE_UP_AFTER) };
        let shared = Arc::new(PooledPublisher {
            publisher: Some(Publisher::connect(&endpoint, options)?.relaying()),
            permits: Arc::new(Semaphore::new(Limits::OUTSTANDING)),
            used: Mutex::new(Instant::now()),
            late_resends: AtomicU64::new(0),
        });
        open.insert(token, shared.clone());
        Ok(shared)
    }

    /// Logs a warning if events were resent after the deduplication window had expired. Also closes connections that
    /// have been idle for longer than `IDLE_MAX`.
    pub fn clean_up(&self) {
        let is_used = |shared: &Arc<PooledPublisher>| {
            let used = *lock(&shared.used);
            Arc::strong_count(shared) > 1 || used.elapsed() < IDLE_MAX
        };
        let mut open = lock(&self.open);
        open.values().for_each(|shared| shared.log_late_resends());
        open.retain(|_, shared| is_used(shared));
    }
}
