//! Tracks the source of each configuration value, for errors that can only be detected on the target machine.

use std::collections::HashMap;

use super::UdpMemory;
use super::error::Position;

/// The source of every key: a position in a file, a command-line option, or the default.
#[derive(Clone, Debug, Default)]
pub struct Places {
    pub(super) file: Option<String>,
    positions: HashMap<String, Position>,
    overrides: HashMap<&'static str, &'static str>,
    /// Warnings about the file's text that cannot be derived from the parsed values.
    pub(super) warnings: Vec<String>,
    /// The cgroup's memory limit, if the defaults were fitted to one.
    pub(super) memory_limit_bytes: Option<u64>,
    /// The values that have replaced `auto` in `xdp.frames` and `xdp.rx_ring`.
    pub(super) chosen_frames: Option<u32>,
    pub(super) chosen_rx_ring: Option<u32>,
    /// Whether the engine runs an application's handlers, which changes the meaning of `layout.shards: auto`.
    pub has_custom_handlers: bool,
    /// Whether a supervisor starts the engine, so that a missing address, interface or file costs only its own part.
    pub is_unattended: bool,
    /// Whether `tcp.agents` has been raised for the host.
    pub(super) has_chosen_tcp_agents: bool,
    /// Whether `udp.sockets` has been chosen for the host.
    pub(super) has_chosen_sockets: bool,
    /// The host's limit for all UDP buffers, if they were fitted to it.
    pub udp_memory: Option<UdpMemory>,
    /// The default of `udp.receive_buffer_bytes` before it was fitted.
    pub(super) default_buffer_bytes: Option<u32>,
    /// Number of datagram agents whose tables were fitted to the memory limit.
    pub(super) fitted_agent_count: Option<usize>,
    /// The configured `xdp.frame_bytes`, if the driver needs larger frames.
    pub(super) raised_frame_bytes: Option<u32>,
}

/// Always returns `true`, so that comparing two configurations ignores where their values came from.
impl PartialEq for Places {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Places {
    pub(super) fn of_file(file: &str, positions: HashMap<String, Position>) -> Self {
        Self { file: Some(file.to_owned()), positions, ..Self::default() }
    }

    /// Records that a command-line option set `key`.
    pub fn override_by(&mut self, key: &'static str, option: &'static str) {
        self.overrides.insert(key, option);
    }

    /// Returns whether a command-line option set `key`.
    pub(super) fn is_overridden(&self, key: &str) -> bool {
        self.overrides.contains_key(key)
    }

    /// Returns whether `key` is set in the file or by a command-line option.
    pub fn has(&self, key: &str) -> bool {
        self.is_overridden(key) || self.positions.contains_key(key)
    }

    /// Returns whether the file has no keys.
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    /// Formats a key and its location as an error message prefix, such as `c.yaml:3:5: layout.cpus[0]`, `--cpus:
    /// layout.cpus[0]` or `layout.mode (default)`. A key that is not in the file uses the location of its enclosing
    /// section.
    pub fn of(&self, key: &str) -> String {
        let mut enclosing = key;
        loop {
            if let Some(option) = self.overrides.get(enclosing) {
                return format!("{option}: {key}");
            }
            if let (Some(file), Some(at)) = (&self.file, self.positions.get(enclosing)) {
                return format!("{file}:{}:{}: {key}", at.line, at.column);
            }
            match enclosing.rfind(['.', '[']) {
                Some(end) => enclosing = &enclosing[..end],
                None => return format!("{key} (default)"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_key_uses_the_location_of_its_section() {
        let positions = [("layout", 2), ("layout.runners[1].cpu", 7)]
            .map(|(key, line)| (key.to_owned(), Position { line, column: 3 }));
        let mut places = Places::of_file("c.yaml", positions.into());
        assert_eq!(places.of("layout.runners[1].cpu"), "c.yaml:7:3: layout.runners[1].cpu");
        assert_eq!(places.of("layout.runners[0].cpu"), "c.yaml:2:3: layout.runners[0].cpu");
        assert_eq!(places.of("udp.sockets"), "udp.sockets (default)");
        places.override_by("layout.cpus", "--cpus");
        assert_eq!(places.of("layout.cpus[4]"), "--cpus: layout.cpus[4]");
        assert_eq!(Places::default().of("layout.mode"), "layout.mode (default)");
    }
}
