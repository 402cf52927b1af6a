//! Access to the engine on behalf of callers, using their own tokens.
//!
//! ```text
//! connector   opens connections and checks tokens
//! attempts    caches token checks and rate-limits failures
//! peers       asks an engine without users about each caller
//! publishers  one publishing connection per token
//! upstream    a connection for a single subscription
//! feeds       live subscriptions shared by many callers
//! searches    a connection for a single search
//! ```
//!
//! **Invariant**: every request to the engine uses the token of the caller that made it. Callers share a connection
//! only if they have the same token.

mod attempts;
pub mod connector;
pub mod feeds;
mod peers;
mod publishers;
pub mod searches;
pub mod upstream;

use std::sync::Arc;

use eventstream_client::{Acknowledgement, Error, Message, Subscription};

use self::attempts::Attempts;
use self::connector::Connector;
use self::feeds::Feeds;
use self::peers::Peers;
use self::publishers::Publishers;
use self::upstream::Upstream;
use super::caller::Caller;
use super::problem::Problem;
use crate::config::EngineAddress;

pub struct Engine {
    attempts: Arc<Attempts>,
    peers: Peers,
    publishers: Publishers,
    pub connector: Arc<Connector>,
    feeds: Feeds,
}

pub type Outcome = Result<Acknowledgement, Error>;

impl Engine {
    pub fn new(address: EngineAddress) -> Result<Self, Error> {
        let connector = Arc::new(Connector::new(&address)?);
        let checker = connector.clone();
        let attempts = Attempts::new(Box::new(move |token| {
            let connector = checker.clone();
            Box::pin(async move { connector.check(token.as_ref()).await })
        }));
        Ok(Self {
            attempts,
            connector,
            peers: Peers::default(),
            publishers: Publishers::new(address),
            feeds: Feeds::default(),
        })
    }

    /// Checks whether the engine accepts this caller. Only the first request with a given token waits for the engine.
    pub async fn authenticate(&self, caller: &Caller) -> Result<(), Problem> {
        self.attempts.authenticate(caller).await?;
        self.admit(caller).await
    }

    /// Submits events to the engine, preserving the order of calls. Returns a future with the outcome of each event,
    /// or with an error if all events failed for the same reason.
    pub async fn submit(
        &self,
        caller: &Caller,
        events: &[Message<'_>],
    ) -> Result<impl Future<Output = Result<Vec<Outcome>, Problem>> + use<>, Problem> {
        // The token may have been revoked while the body was being read.
        self.authenticate(caller).await?;
        let outcomes = self.publishers.submit(caller.token.as_ref(), events).await?;
        let attempts = self.attempts.clone();
        let token = caller.token.clone();
        Ok(async move {
            let outcomes = outcomes.await;
            let mut errors = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
            if let Some(refusal) = errors.find(|error| matches!(error, Error::AccessRefused { .. })) {
                attempts.note(&token, &refusal.clone().into());
            }
            match &outcomes[..] {
                [Err(error), rest @ ..] if rest.iter().all(|other| other.as_ref() == Err(error)) => {
                    Err(error.clone().into())
                }
                _ => Ok(outcomes),
            }
        })
    }

    /// Subscribes over a dedicated connection. Tries each cluster node in turn, because only one node may be able to
    /// serve the subscription.
    pub async fn subscribe(&self, caller: &Caller, subscription: Subscription) -> Result<Upstream, Problem> {
        self.admit(caller).await?;
        let can_fail_over = self.connector.nodes.len() > 1;
        let subscribe =
            |node| Upstream::subscribe(node, &self.attempts, &caller.token, subscription.clone(), can_fail_over);
        self.connector.first_reachable(subscribe).await
    }

    /// Closes idle connections and evicts expired tokens.
    pub fn clean_up(&self) {
        self.publishers.clean_up();
        self.attempts.clean_up();
    }
}
