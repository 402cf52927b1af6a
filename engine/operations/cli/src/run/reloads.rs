//! Reloads the configuration file at runtime and returns the result to the requesting client.

use eventstream_admin::ReloadRequest;
use eventstream_control::engine::Control;
use tokio::sync::mpsc::Receiver;

use super::bridges::Bridges;
use super::quick_build;
use crate::check::retention;
use crate::options::{LayoutOptions, configured};

const LOG_TARGET: &str = "eventstream::run::reloads";

/// Handles requests one at a time. The file is loaded on a blocking thread, because a large file can take seconds.
pub async fn serve(mut requests: Receiver<ReloadRequest>, control: Control, layout: LayoutOptions, bridges: Bridges) {
    while let Some(request) = requests.recv().await {
        let (control, layout, bridges) = (control.clone(), layout.clone(), bridges.clone());
        let reloaded = tokio::task::spawn_blocking(move || {
            let mut warnings = Vec::new();
            (reload(&control, &layout, &bridges, &mut warnings), warnings)
        });
        let reloaded = reloaded.await;
        let (reloaded, warnings) = reloaded.unwrap_or_else(|error| (Err(error.to_string()), Vec::new()));
        request.answer_with(reloaded, &warnings);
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
            quick_build::WARNING.log_once(&control.config());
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
