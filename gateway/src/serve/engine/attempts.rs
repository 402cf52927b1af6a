//! Authenticates callers before their requests use any resources, without getting the gateway locked out of the engine.
//!
//! After `access.max_auth_failures` invalid tokens, an engine refuses all tokens from that address for a minute. The
//! engine sees every caller as the gateway's address, so the gateway keeps its failure count below the default limit of
//! 100:
//!
//! - Requests with the same token share one check, and the result is cached.
//! - Unknown tokens have a failure budget, of which each network may use only a part. A check in flight counts against
//!   both limits.
//! - Refused tokens are rechecked periodically, because a reload may have added their user. Rechecks have a separate
//!   budget, so a caller that repeats an invalid token cannot block new tokens, even from the same address.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::StatusCode;
use eventstream_text::network;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

use crate::serve::caller::{Caller, Token};
use crate::serve::problem::Problem;
use crate::sync::lock;

/// The window over which the engine counts authentication failures.
const WINDOW: Duration = Duration::from_secs(60);
const FIRST_FAILURES_MAX: usize = 50;
const FIRST_FAILURES_MAX_OF_ONE_NETWORK: usize = 10;
const REPEATED_FAILURES_MAX: usize = 25;
/// Number of refusals after which a token is rechecked only once per [`RECHECK_INTERVAL`].
const QUICK_RETRIES: u32 = 3;
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const REFUSAL_TTL: Duration = Duration::from_secs(600);
/// Maximum number of subscriptions that may authenticate with the same token concurrently. If the token has just been
/// revoked, the engine counts each of these attempts as a failure.
const CONCURRENT_USES_MAX: usize = 4;
/// Maximum time to wait for other requests' token checks.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// Memory limit for the token cache, in bytes. It is needed because an engine without users accepts any token.
const KNOWN_BYTES_MAX: usize = 16 << 20;
const KNOWN_OVERHEAD_BYTES: usize = 256;

type Verdict = Result<(), Problem>;
/// Callback that checks whether the engine accepts a token, or an anonymous client if the token is `None`.
type Check = Box<dyn Fn(Option<Token>) -> BoxFuture<'static, Verdict> + Send + Sync>;

pub struct Attempts {
    check: Check,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    known: HashMap<Option<Token>, CachedVerdict>,
    known_bytes: usize,
    pending: HashMap<Option<Token>, Pending>,
    /// Recent failed checks, oldest first.
    failures: VecDeque<(Instant, Budget)>,
}

/// The cached result of the last check of a token.
struct CachedVerdict {
    verdict: Verdict,
    checked: Instant,
    refusal_count: u32,
    uses: Arc<Semaphore>,
}

/// A token check in flight.
struct Pending {
    budget: Budget,
    verdict: watch::Receiver<Option<Verdict>>,
}

/// The rate limit that a failed token check counts against.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Budget {
    First(IpAddr),
    Repeated,
    /// An anonymous check, which the engine does not count as a failure.
    None,
}

enum Step {
    Done(Verdict),
    /// Wait for the check of this token.
    Await(watch::Receiver<Option<Verdict>>),
    /// The rate limit has been reached because of checks that are still in flight. The caller must wait for one of them
    /// to finish, and then retry.
    Queue(watch::Receiver<Option<Verdict>>),
}

fn busy() -> Problem {
    Problem::busy("the engine is taking too long to check tokens; try again")
}

async fn verdict_of(mut check: watch::Receiver<Option<Verdict>>) -> Verdict {
    let verdict = check.wait_for(Option::is_some).await.ok().and_then(|verdict| verdict.clone());
    verdict.unwrap_or_else(|| Err(busy()))
}

impl Attempts {
    pub fn new(check: Check) -> Arc<Self> {
        Arc::new(Self { check, state: Mutex::default() })
    }

    /// Checks whether the engine accepts this caller, using the cached result if possible.
    pub async fn authenticate(self: &Arc<Self>, caller: &Caller) -> Verdict {
        let mut deadline = None;
        loop {
            match self.step(caller) {
                Step::Done(verdict) => return verdict,
                Step::Await(check) => return verdict_of(check).await,
                Step::Queue(other) => {
                    let deadline = *deadline.get_or_insert_with(|| Instant::now() + WAIT_MAX);
                    let _ = tokio::time::timeout_at(deadline, verdict_of(other)).await.map_err(|_| busy())?;
                }
            }
        }
    }

    fn step(self: &Arc<Self>, caller: &Caller) -> Step {
        let (mut state, token) = (lock(&self.state), &caller.token);
        let Some(known) = state.known.get_mut(token) else { return self.step_of_unknown(&mut state, caller) };
        let (verdict, age) = (known.verdict.clone(), known.checked.elapsed());
        if verdict.is_ok() {
            if age >= WINDOW {
                // Revalidate in the background, so that requests with an active token never wait.
                known.checked = Instant::now();
                self.check_again(&mut state, token);
            }
            return Step::Done(verdict);
        }
        if token.is_some() && known.refusal_count > QUICK_RETRIES && age < RECHECK_INTERVAL {
            return Step::Done(verdict);
        }
        self.check_again(&mut state, token).map_or(Step::Done(verdict), Step::Await)
    }

    fn step_of_unknown(self: &Arc<Self>, state: &mut State, caller: &Caller) -> Step {
        if let Some(pending) = state.pending.get(&caller.token) {
            return Step::Await(pending.verdict.clone());
        }
        if caller.token.is_none() {
            return Step::Await(self.start(state, None, Budget::None));
        }
        let own = Budget::First(network::of_host(caller.peer.client.ip()));
        let limits: [(&dyn Fn(Budget) -> bool, usize); 2] = [
            (&|budget| budget == own, FIRST_FAILURES_MAX_OF_ONE_NETWORK),
            (&|budget| matches!(budget, Budget::First(_)), FIRST_FAILURES_MAX),
        ];
        for (counts, most) in limits {
            if state.used(counts) < most {
                continue;
            }
            return match state.pending.values().find(|pending| counts(pending.budget)) {
                Some(other) => Step::Queue(other.verdict.clone()),
                None => {
                    let message = "too many invalid tokens; try again in a minute";
                    Step::Done(Err(Problem::new(StatusCode::TOO_MANY_REQUESTS, "too_many_attempts", message)))
                }
            };
        }
        Step::Await(self.start(state, caller.token.clone(), own))
    }

    /// Starts a new check of a cached token, or joins a check that is already in flight. Returns `None` if the rate
    /// limit for rechecks has been reached.
    fn check_again(
        self: &Arc<Self>,
        state: &mut State,
        token: &Option<Token>,
    ) -> Option<watch::Receiver<Option<Verdict>>> {
        if let Some(pending) = state.pending.get(token) {
            return Some(pending.verdict.clone());
        }
        let budget = if token.is_some() { Budget::Repeated } else { Budget::None };
        let is_allowed = token.is_none() || state.used(&|other| other == budget) < REPEATED_FAILURES_MAX;
        is_allowed.then(|| self.start(state, token.clone(), budget))
    }

    /// Starts a check in a separate task, so that a failure is counted even if the caller disconnects.
    fn start(
        self: &Arc<Self>,
        state: &mut State,
        token: Option<Token>,
        budget: Budget,
    ) -> watch::Receiver<Option<Verdict>> {
        let (sender, receiver) = watch::channel(None);
        state.pending.insert(token.clone(), Pending { budget, verdict: receiver.clone() });
        let attempts = self.clone();
        tokio::spawn(async move {
            let verdict = (attempts.check)(token.clone()).await;
            let mut state = lock(&attempts.state);
            state.pending.remove(&token);
            state.record(token, &verdict, budget);
            sender.send_replace(Some(verdict));
        });
        receiver
    }

    /// Rechecks a previously accepted token, and returns the error if it has been revoked.
    pub async fn revocation(self: Arc<Self>, token: Option<Token>) -> Option<Problem> {
        let check = {
            let mut state = lock(&self.state);
            if let Some(refusal) = state.refusal(&token) {
                return Some(refusal);
            }
            self.check_again(&mut state, &token)?
        };
        verdict_of(check).await.err().filter(Problem::is_unauthenticated)
    }

    /// Waits for a permit to authenticate another connection with this token. Fails if the token was refused in the
    /// meantime.
    pub async fn admit(&self, token: &Option<Token>) -> Result<Option<OwnedSemaphorePermit>, Problem> {
        let uses = token.as_ref().and_then(|_| Some(lock(&self.state).known.get(token)?.uses.clone()));
        let Some(uses) = uses else { return Ok(None) };
        let permit = timeout(WAIT_MAX, uses.acquire_owned()).await.map_err(|_| busy())?.ok();
        lock(&self.state).refusal(token).map_or(Ok(permit), Err)
    }

    /// Marks the token as refused if a connection failed because of an authentication error.
    pub fn note(&self, token: &Option<Token>, problem: &Problem) {
        let mut state = lock(&self.state);
        // Many requests share one connection, so count its failure only once.
        if problem.is_unauthenticated() && state.refusal(token).is_none() {
            state.record(token.clone(), &Err(problem.clone()), Budget::Repeated);
        }
    }

    /// Evicts tokens that were refused long ago from the cache.
    pub fn clean_up(&self) {
        let mut state = lock(&self.state);
        state.known.retain(|_, known| known.verdict.is_ok() || known.checked.elapsed() < REFUSAL_TTL);
        state.known_bytes = state.known.keys().map(bytes_of).sum();
    }
}

fn bytes_of(token: &Option<Token>) -> usize {
    KNOWN_OVERHEAD_BYTES + token.as_ref().map_or(0, |token| token.as_str().len())
}

impl State {
    /// Returns the number of recent failures and in-flight checks, across the budgets for which `counts` returns
    /// `true`.
    fn used(&mut self, counts: &dyn Fn(Budget) -> bool) -> usize {
        while self.failures.pop_front_if(|(at, _)| at.elapsed() >= WINDOW).is_some() {}
        let failed = self.failures.iter().map(|(_, budget)| *budget);
        failed.chain(self.pending.values().map(|pending| pending.budget)).filter(|budget| counts(*budget)).count()
    }

    fn refusal(&self, token: &Option<Token>) -> Option<Problem> {
        self.known.get(token)?.verdict.clone().err()
    }

    fn record(&mut self, token: Option<Token>, verdict: &Verdict, budget: Budget) {
        match verdict {
            // A connection error does not show whether the token is valid.
            Err(problem) if !problem.is_unauthenticated() => return,
            Err(_) if token.is_some() => self.failures.push_back((Instant::now(), budget)),
            _ => {}
        }
        if !self.known.contains_key(&token) {
            if self.known_bytes >= KNOWN_BYTES_MAX {
                self.known.clear();
                self.known_bytes = 0;
            }
            self.known_bytes += bytes_of(&token);
        }
        let checked = Instant::now();
        let new = || CachedVerdict {
            verdict: Ok(()),
            checked,
            refusal_count: 0,
            uses: Arc::new(Semaphore::new(CONCURRENT_USES_MAX)),
        };
        let known = self.known.entry(token).or_insert_with(new);
        known.refusal_count = if verdict.is_ok() { 0 } else { known.refusal_count.saturating_add(1) };
        (known.verdict, known.checked) = (verdict.clone(), checked);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use axum::http::Request;
    use futures_util::future::join_all;

    use super::*;
    use crate::serve::caller::Peer;

    /// A mock engine that responds after a short delay. It accepts tokens that start with `right`, or all tokens once
    /// `accepts_all` is set.
    #[derive(Default)]
    struct Engine {
        failure_count: AtomicUsize,
        accepts_all: AtomicBool,
    }

    fn attempts() -> (Arc<Attempts>, Arc<Engine>) {
        let engine = Arc::new(Engine::default());
        let shared = engine.clone();
        let attempts = Attempts::new(Box::new(move |token| {
            let engine = shared.clone();
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(10)).await;
                if token.unwrap().as_str().starts_with("right") || engine.accepts_all.load(Ordering::Relaxed) {
                    return Ok(());
                }
                engine.failure_count.fetch_add(1, Ordering::Relaxed);
                Err(Problem::new(StatusCode::UNAUTHORIZED, "auth_failed", ""))
            })
        }));
        (attempts, engine)
    }

    async fn status(attempts: &Arc<Attempts>, token: String, address: String) -> u16 {
        let peer = Peer { client: std::net::SocketAddr::new(address.parse().unwrap(), 1), ..Peer::default() };
        let request = Request::builder().header("authorization", format!("Bearer {token}")).extension(peer);
        let caller = Caller::new(&request.body(()).unwrap().into_parts().0).unwrap();
        attempts.authenticate(&caller).await.map_or_else(|problem| problem.status.as_u16(), |()| 200)
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_wrong_token_causes_no_lockout_and_works_once_its_user_is_added() {
        let (attempts, engine) = attempts();
        let ask = |token: String| status(&attempts, token, "10.0.0.1".into());
        for _ in 0..50 {
            assert_eq!(join_all((0..100).map(|_| ask("wrong".into()))).await, [401; 100]);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert!(engine.failure_count.load(Ordering::Relaxed) <= 10);
        assert_eq!(join_all((0..100).map(|number| ask(format!("right{number}")))).await, [200; 100]);
        engine.accepts_all.store(true, Ordering::Relaxed);
        tokio::time::sleep(RECHECK_INTERVAL).await;
        assert_eq!(ask("wrong".into()).await, 200);
    }

    #[tokio::test(start_paused = true)]
    async fn many_wrong_tokens_lock_out_neither_known_ones_nor_other_networks() {
        let (attempts, engine) = attempts();
        let ask = |token: &str, address: &str| status(&attempts, token.into(), address.into());
        assert_eq!(ask("right", "fd00::1").await, 200);
        join_all((0..200).map(|number| ask(&format!("wrong{number}"), &format!("fd00::{number}")))).await;
        assert_eq!(engine.failure_count.load(Ordering::Relaxed), FIRST_FAILURES_MAX_OF_ONE_NETWORK);
        assert_eq!(ask("right1", "fd00::1").await, 429);
        assert_eq!((ask("right", "fd00::1").await, ask("right1", "10.0.0.1").await), (200, 200));
        for _ in 0..10 {
            join_all((0..200).map(|number| ask(&format!("wrong{number}"), &format!("10.0.0.{number}")))).await;
        }
        assert_eq!(engine.failure_count.load(Ordering::Relaxed), FIRST_FAILURES_MAX + REPEATED_FAILURES_MAX);
        assert_eq!((ask("right", "10.0.1.1").await, ask("right2", "10.0.1.1").await), (200, 429));
        tokio::time::sleep(WINDOW).await;
        assert_eq!(ask("right2", "fd00::1").await, 200);
    }
}
