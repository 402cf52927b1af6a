//! `eventstream log accept-loss`: clears the reports of corrupt or missing data.

use std::io::Write as _;
use std::path::Path;

use eventstream_storage::losses::accept_losses;

use super::read_only;
use crate::{Verdict, printed};

/// Accepts the current losses in a data directory, whether or not an engine is running on it.
pub fn accept_loss(directory: &Path) -> Result<Verdict, String> {
    let losses = accept_losses(&read_only(directory)?).map_err(|error| error.to_string())?;
    let mut out = std::io::stdout().lock();
    printed(if losses.is_empty() {
        writeln!(out, "there is no new loss to accept")
    } else {
        losses.iter().try_for_each(|loss| writeln!(out, "accepted: {loss}"))
    })?;
    Ok(Verdict::of(false))
}
