//! Chooses the exit code of a failed start, from which a supervisor decides whether to try again.
//!
//! systemd closes the stored descriptors once it gives up on a service (`FileDescriptorStoreMax=` in
//! systemd.service(5)). While it holds any, every failure is therefore temporary, even an invalid configuration.

use std::time::Duration;

use eventstream_config::{Config, LogFormat};
use eventstream_handover::store;

use super::supervisor::Supervisor;
use crate::FAILED;
use crate::logging::print_error;
use crate::options::{machine_of, planned};

/// `EX_TEMPFAIL` from sysexits.h.
pub(super) const TEMPORARY_FAILURE: u8 = 75;

/// Pause before exiting with a temporary failure, because the packaged unit restarts the engine almost at once.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns whether a supervisor has started this process, and starts it again after a temporary failure.
pub(super) fn is_supervised() -> bool {
    std::env::var_os("EVENTSTREAM_EXIT_TEMPFAIL").is_some_and(|value| value == "1")
}

/// Returns the exit code after `error` has been printed. `config` is absent if it is the cause.
///
/// A supervisor can set `EVENTSTREAM_EXIT_TEMPFAIL` to get a distinct code for failures that are worth retrying. A
/// failure counts as temporary if the configuration's text is valid, since a port, a file or the data directory may
/// only be missing briefly. A takeover also needs valid files.
pub fn exit_code(error: &str, config: Option<&Config>, format: LogFormat) -> u8 {
    let is_valid = |config: &Config| {
        planned(config, &machine_of(config)).is_ok()
            && (config.places.is_unattended || eventstream_control::engine::check_files(config).is_ok())
    };
    if store::has_descriptors() {
        let advice = "systemd keeps the queued datagrams, and retries every second. Correct the error, but do not stop \
                      the service, which would discard them";
        print_error(advice, format);
    } else if !(is_supervised() && config.is_some_and(is_valid)) {
        return FAILED;
    }
    if store::capacity().is_some() {
        Supervisor::from_env().iter_mut().for_each(|supervisor| supervisor.notify_failure(error));
        std::thread::sleep(RETRY_PAUSE);
    }
    TEMPORARY_FAILURE
}
