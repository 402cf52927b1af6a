//! Tells the next start about the losses of a stop or a failure, because that run's own findings end with it.
//!
//! The file has the run's id on its first line, and then a description. It is in the data directory, or else beside the
//! control socket.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use eventstream_config::Config;
use eventstream_control::engine::Control;
use eventstream_text::file_mode::file_options;

use super::LOG_TARGET;

pub(super) fn path(config: &Config, control_socket: Option<&Path>) -> Option<PathBuf> {
    let in_data_directory = config.storage.directory.as_ref().map(|directory| directory.join("stop-losses"));
    in_data_directory.or_else(|| Some(control_socket?.with_added_extension("stop-losses")))
}

pub(super) fn save(path: &Path, run_id: &str, losses: &str) {
    let written = file_options().create(true).truncate(true).open(path).and_then(|mut file| {
        write!(file, "{run_id}\n{losses}")?;
        file.sync_all()
    });
    if let Err(error) = written {
        let file = path.display();
        tracing::warn!(target: LOG_TARGET, %file, %error, "cannot record the losses; the next start will not report them");
    }
}

/// Reports the losses that the previous run has saved, and removes them.
pub(super) fn report(path: &Path, control: &Control) {
    let taken = fs::read_to_string(path).and_then(|text| {
        let (run_id, losses) = text.split_once('\n').unwrap_or(("unknown", "Its log has the losses."));
        control.report_stop_losses(run_id, losses);
        fs::remove_file(path)
    });
    if let Some(error) = taken.err().filter(|error| error.kind() != ErrorKind::NotFound) {
        let file = path.display();
        tracing::warn!(target: LOG_TARGET, %file, %error, "cannot read or remove the previous run's losses; delete the file");
    }
}
