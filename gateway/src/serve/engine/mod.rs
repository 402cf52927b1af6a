//! The engine, as callers with their own tokens reach it.
//!
//! ```text
//! connector   opens connections, and checks a token
//! attempts    the engine's verdicts on tokens, and the budgets for wrong ones
//! publishers  a connection for each token that publishes
//! upstream    a connection for one subscription
//! feeds       live subscriptions that many callers share
//! ```
//!
//! **Invariant**: nothing is asked of the engine but with the token of the caller that wants it. What callers share, they share with the same token.

mod attempts;
pub mod connector;
pub mod feeds;
mod publishers;
pub mod upstream;

use std::sync::Arc;

use eventstream_client::{Acknowledgement, Error, Message, Subscription};

use self::attempts::Attempts;
use self::connector::Connector;
use self::feeds::Feeds;
use self::publishers::{Publishers, Submitted};
use self::upstream::Upstream;
use super::caller::{Caller, Token};
use super::problem::Problem;
use crate::config::EngineAddress;

pub struct Engine {
    attempts: Arc<Attempts>,
    publishers: Publishers,
    connector: Arc<Connector>,
    pub feeds: Feeds,
}

pub type Outcome = Result<Acknowledgement, Error>;

impl Engine {
    pub fn new(address: EngineAddress) -> Result<Self, Error> {
        let connector = Arc::new(Connector::new(&address)?);
        let checker = connector.clone();
        let attempts = Attempts::new(Box::new(move |token| {
            let connector = checker.clone();
            Box::pin(async move { Ok(connector.check(token.as_ref()).await?) })
        }));
        Ok(Self { attempts, connector, publishers: Publishers::new(address), feeds: Feeds::default() })
    }

    /// Returns whether the engine serves this caller. Only the first request with a token waits for the engine.
    pub async fn authenticate(&self, caller: &Caller) -> Result<(), Problem> {
        self.attempts.authenticate(caller).await
    }

    /// Gives events to the engine, in the order of the calls.
    pub async fn submit(&self, caller: &Caller, events: &[Message<'_>]) -> Result<Submission, Problem> {
        // The token may have been refused while the body arrived.
        self.authenticate(caller).await?;
        let submitted = self.publishers.submit(caller.token.as_ref(), events).await?;
        Ok(Submission { attempts: self.attempts.clone(), token: caller.token.clone(), submitted })
    }

    /// Subscribes over a connection of its own. Of a cluster's nodes, only one may serve the subscription.
    pub async fn subscribe(&self, caller: &Caller, subscription: Subscription) -> Result<Upstream, Problem> {
        let mut last = Err(Problem::invalid("there is no address"));
        for node in &self.connector.nodes {
            last = Upstream::subscribe(node, &self.attempts, &caller.token, subscription.clone()).await;
            if !last.as_ref().is_err_and(Problem::is_unreachable) {
                break;
            }
        }
        last
    }

    /// Closes what nobody has used for a while.
    pub fn tidy(&self) {
        self.publishers.tidy();
        self.attempts.tidy();
    }
}

/// Events of one request that the engine has been given.
pub struct Submission {
    attempts: Arc<Attempts>,
    token: Option<Token>,
    submitted: Submitted,
}

impl Submission {
    /// Waits until each event has ended. An error: none of them was acknowledged, and all for the same reason.
    pub async fn outcomes(self) -> Result<Vec<Outcome>, Problem> {
        let outcomes = self.submitted.outcomes().await;
        if let Some(Err(refusal)) = outcomes.iter().find(|outcome| matches!(outcome, Err(Error::AccessRefused { .. })))
        {
            self.attempts.note(&self.token, &refusal.clone().into());
        }
        match &outcomes[..] {
            [Err(error), rest @ ..] if rest.iter().all(|other| other.as_ref() == Err(error)) => {
                Err(error.clone().into())
            }
            _ => Ok(outcomes),
        }
    }
}
