//! `eventstream backup`: copies a data directory, whether or not an engine is running on it.

use std::path::PathBuf;

use eventstream::admin::Request;
use eventstream::cli::{Verdict, back_up};
use eventstream::config::Config;

use crate::control_socket::ask;

#[derive(clap::Args)]
pub struct BackupOptions {
    /// The directory that receives the backup. It must be new, empty, or an earlier backup of the same engine.
    #[arg(value_name = "DIR")]
    target: PathBuf,
    /// The engine's configuration file. Without it or --directory, the running engine reports its data directory.
    #[arg(long)]
    config: Option<PathBuf>,
    /// The data directory to copy (storage.directory).
    #[arg(long, conflicts_with = "config")]
    directory: Option<PathBuf>,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

impl BackupOptions {
    pub fn run(&self) -> Result<Verdict, String> {
        let source = self.directory.clone().map_or_else(|| self.engine_directory(), Ok)?;
        back_up(&source, &self.target, self.json)
    }

    /// Returns the data directory of the running engine or, if none is running, the one in the configuration.
    fn engine_directory(&self) -> Result<PathBuf, String> {
        let directory = match (ask(&Request::Status, self.config.as_deref()), &self.config) {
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
        let directory = match (directory, &self.config) {
            (None, Some(path)) => Config::load(path).map_err(|errors| errors.to_string())?.storage.directory,
            (directory, _) => directory,
        };
        directory
            .ok_or_else(|| "the engine has no data directory (storage.directory); pass one with --directory".into())
    }
}
