//! Reload requests, and the responses to the clients that sent them.

use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{mpsc, oneshot};

use super::reply::{ControlError, RawReply, Reply, ReplyCode};

/// Interval between keepalive lines during a reload. Control socket clients time out after ten seconds of silence.
const KEEPALIVE: Duration = Duration::from_secs(2);

/// A request to reload the configuration, with a channel for the result.
#[derive(Debug)]
pub struct ReloadRequest(Option<oneshot::Sender<Result<RawReply, ControlError>>>);

impl ReloadRequest {
    /// Creates a request that expects no response, as when a signal triggers the reload.
    pub const fn by_signal() -> Self {
        Self(None)
    }

    /// Sends the result to the client: the keys that need a restart, or the reason why the reload failed.
    /// `warnings` are about the new configuration.
    pub fn answer(self, reloaded: Result<Vec<String>, String>, warnings: &[String]) {
        let text =
            warnings.iter().fold("configuration reloaded".to_owned(), |text, warning| text + "; warning: " + warning);
        let reloaded = reloaded.map_err(ControlError::from).and_then(|keys| {
            if keys.is_empty() {
                return RawReply::of(text);
            }
            let reply = RawReply::of(format!("{text}; these changes need a restart: {}", keys.join(", ")))?;
            Ok(Reply { code: ReplyCode::NeedsRestart, ..reply })
        });
        if let Some(client) = self.0 {
            // The client may have disconnected.
            let _ = client.send(reloaded);
        }
    }
}

/// The channel that receives reload requests.
pub(super) type Reloads = mpsc::Sender<ReloadRequest>;

/// Requests a reload and returns the response for the client.
pub(super) async fn reload(reloads: &Reloads, write: &mut OwnedWriteHalf) -> Result<RawReply, ControlError> {
    let draining = || ReplyCode::Unavailable.error("cannot reload: the engine is shutting down");
    let (sender, mut result) = oneshot::channel();
    reloads.send(ReloadRequest(Some(sender))).await.map_err(|_| draining())?;
    loop {
        match tokio::time::timeout(KEEPALIVE, &mut result).await {
            Ok(reloaded) => return reloaded.map_err(|_| draining())?,
            Err(_) => write.write_all(b"{}\n").await.map_err(|error| error.to_string())?,
        }
    }
}
