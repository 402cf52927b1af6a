//! `eventstream log`: the subcommands of the library's [`LogCommand`], which cannot gain variants, and later ones.

use std::path::PathBuf;

use eventstream_data_cli::{LogCommand, Verdict, accept_loss, decompress_newer_than};

#[derive(clap::Subcommand)]
pub enum LogAction {
    #[command(flatten)]
    Released(LogCommand),
    /// Converts segments to an older format, so that an earlier release can open the directory.
    Decompress {
        /// The newest format that the earlier release reads. With 5, newer segments stay compressed; otherwise they become plain.
        #[arg(long, value_name = "VERSION", default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..=5))]
        keep_format: u32,
        /// The data directory (storage.directory). It must not be in use by an engine.
        #[arg(long)]
        directory: PathBuf,
    },
    /// Accepts the corrupt or missing data that `verify` lists, so that it is no longer reported. Deletes no events.
    AcceptLoss {
        /// The data directory (storage.directory). An engine may be running on it.
        #[arg(long)]
        directory: PathBuf,
    },
}

impl LogAction {
    pub fn run(&self) -> Result<Verdict, String> {
        match self {
            Self::Released(command) => command.run(),
            Self::Decompress { directory, keep_format } => decompress_newer_than(directory, *keep_format),
            Self::AcceptLoss { directory } => accept_loss(directory),
        }
    }
}
