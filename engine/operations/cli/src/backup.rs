//! `eventstream backup`: copies a data directory, whether or not an engine is running on it.

use std::path::{Path, PathBuf};

use eventstream_admin::Request;
use eventstream_config::Config;
use eventstream_data_cli::{Verdict, back_up};

use crate::control_socket::ask;

#[derive(clap::Args)]
pub(crate) struct BackupOptions {
    /// The directory that receives the backup. It must be new, empty, or an earlier backup of the same engine.
    #[arg(value_name = "DIR")]
    target: PathBuf,
    /// The engine's configuration file. Without it or --directory, the running engine reports its data directory.
    #[arg(long)]
    config: Option<PathBuf>,
    /// The data directory to copy (storage.directory).
    #[arg(long, conflicts_with = "config")]
    directory: Option<PathBuf>,
    /// Verify only what this run copies. Of the backup's older segments, check just the size and the summary.
    #[arg(long)]
    only_new: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

impl BackupOptions {
    pub fn run(&self) -> Result<Verdict, String> {
        let source = self.directory.clone().map_or_else(|| self.engine_directory(), Ok)?;
        back_up(&source, &self.target, self.only_new, self.json)
    }

    /// Returns the data directory in the configuration. The running engine's is used only if there is no configuration
    /// or its path is relative, because a different engine may be using the same control socket.
    fn engine_directory(&self) -> Result<PathBuf, String> {
        let configured = self.config.as_deref().and_then(|path| Config::load(path).ok());
        let configured = configured.map(|config| config.storage.directory);
        let directory = match (ask::<serde_json::Value>(&Request::Status, self.config.as_deref()), &self.config) {
            (Ok(report), _) => {
                if report["cluster"]["role"].as_str().is_some_and(|role| role != "leader") {
                    eprintln!(
                        "eventstream: warning: this node is not the cluster's leader, so the backup may lack the \
                         latest replicated events"
                    );
                }
                report["storage"]["directory"].as_str().map(PathBuf::from)
            }
            (Err(_), Some(_)) => None,
            (Err(error), None) => return Err(format!("{error}; to copy a stopped engine's data, pass --directory")),
        };
        let directory = match (configured, directory, &self.config) {
            (Some(configured), ..) if configured.as_deref().is_none_or(Path::is_absolute) => configured,
            (_, None, Some(path)) => Config::load(path).map_err(|errors| errors.to_string())?.storage.directory,
            (_, directory, _) => directory,
        };
        directory
            .ok_or_else(|| "the engine has no data directory (storage.directory); pass one with --directory".into())
    }
}
