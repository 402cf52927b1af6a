//! Reloads the configuration file at runtime and returns the result to the requesting client. Between reloads, retries
//! the parts that could not start.

use std::time::Duration;

use eventstream_admin::ReloadRequest;
use eventstream_control::engine::Control;
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, timeout};

use super::blocking::on_new_thread;
use super::bridges::Bridges;
use super::quick_build;
use crate::check::retention;
use crate::options::{LayoutOptions, configured};

const LOG_TARGET: &str = "eventstream::run::reloads";

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Retries take at most one part in this many of the time, because a large table that is broken takes long to read.
const RETRY_SHARE: u32 = 10;

/// Handles requests one at a time. The file is loaded on a blocking thread, because a large file can take seconds.
pub async fn serve(mut requests: Receiver<ReloadRequest>, control: Control, layout: LayoutOptions, bridges: Bridges) {
    let mut pause = control.config().places.is_unattended.then_some(RETRY_PAUSE_MIN);
    loop {
        let request = match timeout(pause.unwrap_or(Duration::MAX), requests.recv()).await {
            Ok(Some(request)) => request,
            Ok(None) => return,
            Err(_) => {
                let (control, started) = (control.clone(), Instant::now());
                let is_needed = on_new_thread(move || control.retry_parts()).await.unwrap_or(true);
                let longer = |pause: Duration| RETRY_PAUSE_MAX.min(2 * pause).max(RETRY_SHARE * started.elapsed());
                pause = pause.filter(|_| is_needed).map(longer);
                continue;
            }
        };
        let (control, layout, bridges) = (control.clone(), layout.clone(), bridges.clone());
        let reloaded = on_new_thread(move || {
            let mut warnings = Vec::new();
            (reload(&control, &layout, &bridges, &mut warnings), warnings)
        });
        let (reloaded, warnings) = reloaded.await.unwrap_or_else(|error| (Err(error), Vec::new()));
        request.answer(reloaded, &warnings);
    }
}

/// Reloads the configuration. Returns the changed keys that need a restart.
fn reload(
    control: &Control,
    layout: &LayoutOptions,
    bridges: &Bridges,
    warnings: &mut Vec<String>,
) -> Result<Vec<String>, String> {
    let reloaded = match &layout.config {
        None => Err("the engine was started without --config, so it has no configuration file to reload".to_owned()),
        // Reapply the command-line overrides, or they would be seen as changes.
        Some(_) => configured(layout).and_then(|config| {
            *warnings = retention::warnings(&config);
            warnings.iter().for_each(|warning| tracing::warn!(target: LOG_TARGET, "{warning}"));
            let reloaded = bridges.reload(control, config)?;
            quick_build::warn_once(&control.config());
            warnings.extend(bridges.warnings().into_iter().chain(reloaded.warning));
            Ok(reloaded.restart_keys)
        }),
    };
    let reloaded = reloaded
        .map_err(|error| if control.reload_users() { error + "; only the users file was applied" } else { error });
    control.set_reload_error(reloaded.clone().err().filter(|_| layout.config.is_some()));
    match &reloaded {
        Err(error) => tracing::error!(target: LOG_TARGET, %error, "cannot reload; keeping the current configuration"),
        Ok(restart) if !restart.is_empty() => {
            tracing::warn!(target: LOG_TARGET, ?restart, "these changes take effect after a restart")
        }
        Ok(_) => {}
    }
    reloaded
}
