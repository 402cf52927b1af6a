//! Reload requests, and the responses to the clients that sent them.

use std::time::Duration;

use eventstream_protocol::released_text::{self, NEEDS_RESTART};
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{mpsc, oneshot};

use super::reply::{ControlError, Reply, ReplyCode};

/// Interval between keepalive lines during a reload. Control socket clients time out after ten seconds of silence.
const KEEPALIVE: Duration = Duration::from_secs(2);

/// A request to reload the configuration, with a channel for the result.
#[derive(Debug)]
pub struct ReloadRequest(Option<oneshot::Sender<Result<Reply, String>>>);

impl ReloadRequest {
    /// Creates a request that expects no response, as when a signal triggers the reload.
    pub const fn by_signal() -> Self {
        Self(None)
    }

    /// Returns whether a reload response from the control socket lists changes that were not applied.
    pub fn needs_restart(response: &str) -> bool {
        released_text::needs_restart(response)
    }

    /// Sends the result to the client: the keys that need a restart, or the reason why the reload failed.
    pub fn answer(self, reloaded: Result<Vec<String>, String>) {
        self.answer_with(reloaded, &[]);
    }

    /// Like [`answer`](Self::answer), with warnings about the new configuration.
    pub fn answer_with(self, reloaded: Result<Vec<String>, String>, warnings: &[String]) {
        let text =
            warnings.iter().fold("configuration reloaded".to_owned(), |text, warning| text + "; warning: " + warning);
        let reloaded = reloaded.map(|keys| match keys.is_empty() {
            true => Reply::ok(text),
            false => Reply {
                code: ReplyCode::NeedsRestart,
                value: format!("{text}; {NEEDS_RESTART}{}", keys.join(", ")).into(),
            },
        });
        if let Some(client) = self.0 {
            // The client may have disconnected.
            let _ = client.send(reloaded);
        }
    }
}

/// The channel that receives reload requests.
#[derive(Clone)]
pub(super) enum Reloads {
    Unanswered(mpsc::Sender<()>),
    Answered(mpsc::Sender<ReloadRequest>),
}

impl Reloads {
    /// Requests a reload and returns the response for the client.
    pub async fn ask(&self, write: &mut OwnedWriteHalf) -> Result<Reply, ControlError> {
        let draining = || ReplyCode::Unavailable.error("cannot reload: the engine is shutting down");
        let reloads = match self {
            Self::Unanswered(reloads) => {
                reloads.send(()).await.map_err(|_| draining())?;
                return Ok(Reply::ok("reload requested; see the engine's log for the result"));
            }
            Self::Answered(reloads) => reloads,
        };
        let (sender, mut result) = oneshot::channel();
        reloads.send(ReloadRequest(Some(sender))).await.map_err(|_| draining())?;
        loop {
            match tokio::time::timeout(KEEPALIVE, &mut result).await {
                Ok(reloaded) => return Ok(reloaded.map_err(|_| draining())??),
                Err(_) => write.write_all(b"{}\n").await.map_err(|error| error.to_string())?,
            }
        }
    }
}
