//! Reloads the configuration file while the engine runs, and answers the client that asked for it.

use eventstream::admin::ReloadRequest;
use eventstream::engine::Control;
use tokio::sync::mpsc::Receiver;

use crate::options::{LayoutOptions, configured};

/// Serves requests one at a time. The file is read on a thread of its own: a large one takes seconds.
pub async fn serve(mut requests: Receiver<ReloadRequest>, control: Control, layout: LayoutOptions) {
    while let Some(request) = requests.recv().await {
        let (control, layout) = (control.clone(), layout.clone());
        let reloaded = tokio::task::spawn_blocking(move || reload(&control, &layout)).await;
        request.answer(reloaded.unwrap_or_else(|error| Err(error.to_string())));
    }
}

/// Returns the keys whose changes need a restart.
fn reload(control: &Control, layout: &LayoutOptions) -> Result<Vec<String>, String> {
    let reloaded = match &layout.config {
        None => Err("the engine was started without --config, so it has no file to reload".to_owned()),
        // Command-line overrides apply again; otherwise they would count as changes.
        Some(_) => {
            configured(layout).and_then(|config| control.reload_from_file(config).map_err(|error| error.to_string()))
        }
    };
    match &reloaded {
        Err(error) => tracing::error!(%error, "cannot reload; the engine keeps its configuration"),
        Ok(restart) if !restart.is_empty() => tracing::warn!(?restart, "these changes take effect after a restart"),
        Ok(_) => {}
    }
    reloaded
}
