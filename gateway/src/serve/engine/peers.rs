//! Asks an engine without users whether a caller is one of its readers, who alone may use the gateway.
//!
//! Such an engine admits clients by their host and local account. It sees every caller as the gateway's account, so the
//! gateway passes on the caller's connection, and the engine judges that instead. The gateway needs no privilege for it.
//!
//! - **Overload**: only a few questions are in flight. There is one a second for each busy connection, or for all of them
//!   if the engine's verdict does not depend on the caller.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use eventstream_client::Error;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::Engine;
use super::connector::{CHECK_TIMEOUT, CallerVerdict};
use super::publishers::GIVE_UP_AFTER;
use crate::serve::caller::{Caller, Peer};
use crate::serve::problem::Problem;
use crate::sync::lock;

const QUESTIONS_MAX: usize = 16;
/// How long the gateway relies on an admission. The readers and the engine's settings can change.
const VERDICT_TTL: Duration = Duration::from_secs(1);
/// Interval at which a question is repeated while the engine restarts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub struct Peers {
    questions: Semaphore,
    /// The time of the engine's last verdict, if that held for any caller.
    open_at: Mutex<Option<Instant>>,
}

impl Default for Peers {
    fn default() -> Self {
        Self { questions: Semaphore::new(QUESTIONS_MAX), open_at: Mutex::default() }
    }
}

fn is_recent(admitted_at: &Mutex<Option<Instant>>) -> bool {
    lock(admitted_at).is_some_and(|at| at.elapsed() < VERDICT_TTL)
}

impl Engine {
    /// Checks what only the gateway can check about a caller. The engine enforces the permissions of a token itself.
    pub(super) async fn admit(&self, caller: &Caller) -> Result<(), Problem> {
        let Peer { client, server, admitted_at } = &caller.peer;
        let is_known = || (!caller.is_proxied && is_recent(admitted_at)) || is_recent(&self.peers.open_at);
        if is_known() {
            return Ok(());
        }
        let started = Instant::now();
        let ask = async {
            let _turn = self.peers.questions.acquire().await;
            if is_known() {
                return Ok(CallerVerdict::Admitted);
            }
            // An engine of 0.6.0 requires `reads`, and may still run during an upgrade.
            let question = json!({"client": client, "server": server, "proxied": caller.is_proxied, "reads": true});
            let verdict = loop {
                match self.connector.judge_caller(&question.to_string()).await {
                    Err(_) if started.elapsed() < GIVE_UP_AFTER => sleep(RETRY_INTERVAL).await,
                    verdict => break verdict?,
                }
            };
            *lock(&self.peers.open_at) = matches!(verdict, CallerVerdict::AnyCaller).then(Instant::now);
            *lock(admitted_at) = matches!(verdict, CallerVerdict::Admitted).then(Instant::now);
            Ok(verdict)
        };
        let late = |_| Err(Error::Socket(format!("no response within {CHECK_TIMEOUT:?}")));
        match timeout(CHECK_TIMEOUT, ask).await.unwrap_or_else(late) {
            Ok(CallerVerdict::AnyCaller | CallerVerdict::Admitted) => Ok(()),
            Ok(CallerVerdict::Refused(why)) => Err(Problem::new(StatusCode::FORBIDDEN, "not_allowed", why)),
            Err(error) => Err(error.into()),
        }
    }
}
