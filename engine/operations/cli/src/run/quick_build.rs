//! Warns when a build with the profile `quick` gets work for which it is not optimized.

use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_config::Config;

const LOG_TARGET: &str = "eventstream::run";

pub static WARNING: Warning = Warning { is_due: AtomicBool::new(false) };

pub struct Warning {
    is_due: AtomicBool,
}

impl Warning {
    pub(crate) fn set_due(&self, is_due: bool) {
        self.is_due.store(is_due, Ordering::Relaxed);
    }

    /// Logs the warning for the first configuration that stores or decodes. Returns whether it did.
    pub(crate) fn log_once(&self, config: &Config) -> bool {
        let is_slow = config.storage.directory.is_some() || config.inputs.iter().any(|input| input.decoding.is_some());
        let is_due = is_slow && self.is_due.swap(false, Ordering::Relaxed);
        if is_due {
            tracing::warn!(
                target: LOG_TARGET,
                "this is a quick build, which takes about four times the CPU time to store or decode events; for real \
                 traffic, install a package or run `cargo build --release --package eventstream`"
            );
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_configuration_that_stores_or_decodes_gets_the_warning() {
        let config = |text| Config::parse(text, "test").unwrap();
        let undecoded = config("inputs: [{udp_port: 5514, format: datagram, topic: t}]");
        for text in ["storage: {directory: /data}", "inputs: [{udp_port: 5514, decode: syslog, topic: t}]"] {
            let warning = Warning { is_due: AtomicBool::new(true) };
            let logged = [&undecoded, &config(text), &config(text)].map(|config| warning.log_once(config));
            assert_eq!(logged, [false, true, false], "{text}");
        }
    }
}
