//! Requests for a reload, and how long the asker is kept.

use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{mpsc, oneshot};

/// Interval of the lines that keep an asker waiting: clients of the control socket give up after ten seconds without any.
const KEEPALIVE: Duration = Duration::from_secs(2);
const DRAINING: &str = "the engine is draining and does not reload";
/// Precedes the keys that a reload could not apply. Released engines use the same words.
const NEEDS_RESTART: &str = "these changes need a restart: ";

/// A request to read the configuration again, and the way back to the asker.
#[derive(Debug)]
pub struct ReloadRequest(Option<oneshot::Sender<Result<Vec<String>, String>>>);

impl ReloadRequest {
    /// One that nobody waits for.
    pub const fn by_signal() -> Self {
        Self(None)
    }

    /// Returns whether the control socket's response to a reload lists changes that were not applied.
    pub fn needs_restart(response: &str) -> bool {
        response.contains(NEEDS_RESTART)
    }

    /// Tells the asker the keys that need a restart, or why nothing has changed.
    pub fn answer(self, reloaded: Result<Vec<String>, String>) {
        if let Some(asker) = self.0 {
            // The asker may have gone.
            let _ = asker.send(reloaded);
        }
    }
}

/// Where requests go.
#[derive(Clone)]
pub(super) enum Reloads {
    Unanswered(mpsc::Sender<()>),
    Answered(mpsc::Sender<ReloadRequest>),
}

impl Reloads {
    /// Returns what the asker is told.
    pub async fn ask(&self, write: &mut OwnedWriteHalf) -> Result<String, String> {
        let reloads = match self {
            Self::Unanswered(reloads) => {
                reloads.send(()).await.map_err(|_| DRAINING.to_owned())?;
                return Ok("reload requested; see the engine's log for the result".to_owned());
            }
            Self::Answered(reloads) => reloads,
        };
        let (sender, mut result) = oneshot::channel();
        reloads.send(ReloadRequest(Some(sender))).await.map_err(|_| DRAINING.to_owned())?;
        let restart = loop {
            match tokio::time::timeout(KEEPALIVE, &mut result).await {
                Ok(reloaded) => break reloaded.map_err(|_| DRAINING.to_owned())??,
                Err(_) => write.write_all(b"{}\n").await.map_err(|error| error.to_string())?,
            }
        };
        Ok(match restart.as_slice() {
            [] => "configuration reloaded".to_owned(),
            keys => format!("configuration reloaded; {NEEDS_RESTART}{}", keys.join(", ")),
        })
    }
}
