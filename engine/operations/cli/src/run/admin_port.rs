//! Opens the admin port, and keeps trying if that fails.
//!
//! - **Thread**: the main thread.

use std::net::SocketAddr;
use std::time::Duration;

use eventstream_admin::start_http;
use eventstream_control::engine::Control;
use tokio::task::{AbortHandle, JoinHandle};

use super::LOG_TARGET;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the bound address if the port opens at once, and a task that closes the port when it is aborted.
pub fn open(address: SocketAddr, control: &Control) -> (Option<SocketAddr>, JoinHandle<()>) {
    match start_http(address, control.clone()) {
        Ok((bound, accepting)) => (Some(bound), accepting),
        Err(error) => {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot serve the admin interface; retrying. Until then, metrics and health checks are unavailable"
            );
            (None, tokio::spawn(retry(address, control.clone())))
        }
    }
}

async fn retry(address: SocketAddr, control: Control) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        // An attempt would wait for the drain, or open a port that the next run needs.
        if control.descriptors().is_handed_over() || control.state() == eventstream_core::runtime::State::Draining {
            return;
        }
        if let Ok((address, accepting)) = start_http(address, control.clone()) {
            tracing::info!(target: LOG_TARGET, %address, "serving the admin interface");
            let _closing = AbortOnDrop(accepting.abort_handle());
            return drop(accepting.await);
        }
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
