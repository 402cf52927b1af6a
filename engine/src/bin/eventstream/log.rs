//! `eventstream log`: the subcommands of the library's [`LogCommand`], which cannot gain variants, and later ones.

use std::path::PathBuf;

use eventstream::cli::{LogCommand, Verdict, decompress};

#[derive(clap::Subcommand)]
pub enum LogAction {
    #[command(flatten)]
    Released(LogCommand),
    /// Converts compressed segments to the plain format, so that a release without compression can open the directory.
    Decompress {
        /// The data directory (storage.directory). It must not be in use by an engine.
        #[arg(long)]
        directory: PathBuf,
    },
}

impl LogAction {
    pub fn run(&self) -> Result<Verdict, String> {
        match self {
            Self::Released(command) => command.run(),
            Self::Decompress { directory } => decompress(directory),
        }
    }
}
