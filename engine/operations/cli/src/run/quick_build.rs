//! Warns when a build with the profile `quick` gets work for which it is not optimized.

use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_config::Config;

use super::LOG_TARGET;

/// Whether this is such a build, and it has not warned yet.
pub static IS_DUE: AtomicBool = AtomicBool::new(false);

/// Logs the warning for the first configuration that stores or decodes. Returns whether it did.
pub(crate) fn warn_once(config: &Config) -> bool {
    let is_slow = config.storage.directory.is_some() || config.inputs.iter().any(|input| input.decoding.is_some());
    let is_due = is_slow && IS_DUE.swap(false, Ordering::Relaxed);
    if is_due {
        tracing::warn!(
            target: LOG_TARGET,
            "this is a quick build, which takes about four times the CPU time to store or decode events; for real \
         traffic, install a package or run `cargo build --release --package eventstream`"
        );
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_configuration_that_stores_or_decodes_gets_the_warning() {
        let config = |text| Config::parse(text, "test").unwrap();
        let undecoded = config("inputs: [{udp_port: 5514, format: datagram, topic: t}]");
        for text in ["storage: {directory: /data}", "inputs: [{udp_port: 5514, decode: syslog, topic: t}]"] {
            IS_DUE.store(true, Ordering::Relaxed);
            let logged = [&undecoded, &config(text), &config(text)].map(warn_once);
            assert_eq!(logged, [false, true, false], "{text}");
        }
    }
}
