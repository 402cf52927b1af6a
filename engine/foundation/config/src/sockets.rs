//! Decides how many sockets each UDP port has, how large they are, and how datagrams are spread over them.

use super::{Config, Input, Udp, UdpSpread};

/// Each socket gets a core, and leaves another for the log, the gateway and the kernel.
const CORES_PER_SOCKET: usize = 2;
/// Beyond this, the threads that all shards share limit most recipes.
const DEFAULT_SOCKETS_MAX: usize = 4;
/// The kernel's buffers get one part in this many of a memory limit, and the engine gets the others.
const KERNEL_SHARE: u64 = 8;
/// Buffers that take more than one part in this many of a memory limit cause a warning.
const TOLERATED_KERNEL_SHARE: u64 = 4;
/// Sockets may take one part in this many from a table that the memory limit has already reduced.
const TOLERATED_SHARE: usize = 4;
/// The default receive buffer is a multiple of this size, and at least as large.
const BUFFER_STEP_BYTES: u64 = 1 << 20;

/// The memory that the kernel grants to all UDP sockets together. Beyond it, even an empty socket drops datagrams.
#[derive(Clone, Copy, Debug)]
pub struct UdpMemory {
    /// The limit, in bytes.
    pub bytes: u64,
    /// Whether `bytes` is the kernel's default, because a network namespace hides the setting.
    pub is_assumed: bool,
    /// The memory limit of the cgroup, which is charged for queued datagrams and cannot reclaim them.
    pub cgroup_bytes: Option<u64>,
}

impl Input {
    pub(super) fn is_statsd(&self) -> bool {
        self.decoding.as_ref().is_some_and(|decoding| decoding.decode.properties().has_series)
    }

    /// Returns whether the input can have several sockets. A multicast group has a single one of its own. So has
    /// each line of an A/B feed: the first UDP agent reads all single sockets, which keeps the lines in order.
    fn gains_from_sockets(&self, inputs: &[Self]) -> bool {
        let is_multicast = !self.multicast_groups.is_empty() || self.address.is_some_and(|it| it.is_multicast());
        self.udp_port.is_some() && !self.is_statsd() && !is_multicast && !self.has_other_line(inputs)
    }
}

/// The sockets of a run. A reload does not change these settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketLayout {
    count: usize,
    is_set: bool,
    /// Whether only the sender's address chooses among an input's sockets.
    pub is_by_address: bool,
}

impl SocketLayout {
    /// Returns the number of sockets on `listen.udp_port`.
    pub fn native_count(self) -> usize {
        if self.is_set { self.count } else { 1 }
    }

    /// Returns the number of sockets on the port of one of the `inputs`. statsd has one, because gauges need an order,
    /// and merging series costs more than reading them.
    pub fn count_for(self, input: &Input, inputs: &[Input]) -> usize {
        if input.gains_from_sockets(inputs) { self.count } else { 1 }
    }
}

impl Config {
    /// Returns whether the file or the application has set `udp.sockets`.
    pub(super) fn sets_sockets(&self) -> bool {
        !self.places.has_chosen_sockets && (self.places.has("udp.sockets") || self.udp.sockets != 1)
    }

    /// Returns the number of sockets on each port, and how they share its datagrams.
    pub fn socket_layout(&self) -> SocketLayout {
        let is_set = self.sets_sockets();
        let is_by_address = self.udp.spread != UdpSpread::Port;
        SocketLayout { count: self.udp.sockets as usize, is_set, is_by_address }
    }

    /// Raises the default of `udp.sockets` as far as the host allows. `planned_bytes` returns the memory of a
    /// candidate's buffers, or `None` if its sockets would not get a shard each.
    pub fn choose_sockets(&mut self, core_count: usize, planned_bytes: &dyn Fn(&Self) -> Option<u64>) {
        if self.sets_sockets()
            || self.xdp.is_on()
            || !self.inputs.iter().any(|input| input.gains_from_sockets(&self.inputs))
        {
            return;
        }
        let most = self.places.fitted_agent_count.unwrap_or(usize::MAX).min(DEFAULT_SOCKETS_MAX);
        for count in (1..=most.min(core_count / CORES_PER_SOCKET)).rev() {
            self.udp.sockets = count as u32;
            self.places.has_chosen_sockets = count > 1;
            let fits_kernel = self.socket_buffer_warning().is_none();
            if count > 1 && fits_kernel && planned_bytes(self).is_some_and(|bytes| self.do_sockets_fit(bytes)) {
                return;
            }
        }
    }

    /// Sets `udp.receive_buffer_bytes` to as much of `default_bytes` as `memory` holds, unless the file has the key.
    /// Call this before [`choose_sockets`](Self::choose_sockets), which adds sockets only if they fit too.
    pub fn fit_socket_buffers(&mut self, default_bytes: u32, memory: UdpMemory) {
        self.places.udp_memory = Some(memory);
        if !self.places.has("udp.receive_buffer_bytes") {
            let total_bytes = memory.cgroup_bytes.map_or(memory.bytes, |limit| memory.bytes.min(limit / KERNEL_SHARE));
            let step_count = (total_bytes / self.socket_count() / 2 / BUFFER_STEP_BYTES).max(1);
            self.udp.receive_buffer_bytes = (step_count * BUFFER_STEP_BYTES).min(default_bytes.into()) as u32;
            self.places.default_buffer_bytes = Some(default_bytes);
        }
    }

    /// Returns a warning if full receive buffers would exceed the host's limit, or take too much of the cgroup's.
    pub fn socket_buffer_warning(&self) -> Option<String> {
        let socket_count = self.socket_count();
        let needed_bytes = socket_count * self.kernel_buffer_bytes();
        let memory = self.places.udp_memory?;
        if let Some(limit_bytes) = memory.cgroup_bytes.filter(|limit| limit / TOLERATED_KERNEL_SHARE < needed_bytes) {
            return Some(format!(
                "{}: {socket_count} UDP sockets can take {} MiB of the memory limit of {} MiB, so a burst can get the \
                 engine killed. Raise that limit, or use fewer or smaller sockets",
                self.places.of("udp.receive_buffer_bytes"),
                needed_bytes.div_ceil(1 << 20),
                limit_bytes >> 20,
            ));
        }
        (memory.bytes < needed_bytes).then(|| format!(
            "{}: {socket_count} UDP sockets can take {} MiB, but the first value of net.ipv4.udp_mem allows {} MiB{}, so \
             a full socket can make the others drop datagrams. Raise that limit, or use fewer or smaller sockets",
            self.places.of("udp.receive_buffer_bytes"),
            needed_bytes.div_ceil(1 << 20),
            memory.bytes >> 20,
            if memory.is_assumed { " by default (this network namespace cannot read it)" } else { "" },
        ))
    }

    /// Returns the number of UDP sockets, including those of the native port and of multicast channels.
    fn socket_count(&self) -> u64 {
        let layout = self.socket_layout();
        let group_count = self.xdp.multicast_groups.len();
        let of_input = |input: &Input| {
            let unicast_count =
                if input.takes_unicast(&self.inputs) { layout.count_for(input, &self.inputs) } else { 0 };
            let joins_xdp_groups = input.multicast_groups.is_empty() && input.address.is_none();
            unicast_count + if joins_xdp_groups { group_count } else { input.channels().len() }
        };
        let input_count: usize = self.inputs.iter().filter(|input| input.udp_port.is_some()).map(of_input).sum();
        (layout.native_count() + group_count + input_count) as u64
    }

    /// Returns the memory that one socket can take. The kernel doubles the requested size.
    fn kernel_buffer_bytes(&self) -> u64 {
        2 * u64::from(self.udp.receive_buffer_bytes)
    }

    /// Returns whether the sockets fit the memory limit, and leave the tables their space.
    fn do_sockets_fit(&self, buffer_bytes: u64) -> bool {
        let Some(limit_bytes) = self.places.memory_limit_bytes else { return true };
        let layout = self.socket_layout();
        let [(_, with_one), (table_bytes, with_all)] =
            [1, layout.count].map(|count| self.clone().fit_tables(limit_bytes, count));
        // A table whose limit is lowered anyway has all the remaining memory, so it shrinks with every socket.
        let keeps_limits = with_one.into_iter().zip(with_all).all(|limits| match limits {
            (Some(before), Some(after)) => after >= before - before / TOLERATED_SHARE,
            (_, after) => after.is_none(),
        });
        let ports = self.inputs.iter().filter(|input| input.udp_port.is_some());
        let socket_count: usize = ports.map(|input| layout.count_for(input, &self.inputs)).sum();
        let kernel_bytes = limit_bytes / KERNEL_SHARE;
        socket_count as u64 * self.kernel_buffer_bytes() <= kernel_bytes
            && buffer_bytes + table_bytes <= limit_bytes - kernel_bytes
            && keeps_limits
    }

    /// Returns the `udp` section as it was before it was fitted to the host. A value stays fitted if `new` sets it,
    /// because an explicit value must not match a default that is not in effect.
    pub(super) fn udp_as_compared_with(&self, new: &Self) -> Udp {
        let wants_one_socket = new.sets_sockets() && new.udp.sockets == 1;
        let default_bytes = self.places.default_buffer_bytes.filter(|_| !new.places.has("udp.receive_buffer_bytes"));
        Udp {
            sockets: if self.places.has_chosen_sockets && !wants_one_socket { 1 } else { self.udp.sockets },
            receive_buffer_bytes: default_bytes.unwrap_or(self.udp.receive_buffer_bytes),
            ..self.udp.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diff_reload;

    const INPUT: &str = "{udp_port: 514, format: datagram, topic: t}";

    /// Fits the service's default to a host with 32 cores.
    fn fitted(udp: &str, inputs: &str, limit_mib: u64) -> Config {
        let mut config = Config::parse(&format!("udp: {{{udp}}}\ninputs: [{inputs}]"), "c.yaml").unwrap();
        config
            .fit_socket_buffers(128 << 20, UdpMemory { bytes: limit_mib << 20, is_assumed: false, cgroup_bytes: None });
        config.choose_sockets(32, &|_| Some(0));
        config
    }

    #[test]
    fn defaults_lose_sockets_before_size_and_set_values_get_a_warning() {
        let groups = "{udp_port: 9, format: datagram, topic: t, multicast_groups: [239.0.0.1, 239.0.0.2]}";
        // The native port has a socket too, and the kernel doubles each size.
        for (udp, inputs, limit_mib, expected) in [
            ("", INPUT, 1280, (4, 128, false)),
            ("", INPUT, 1279, (3, 128, false)),
            ("", INPUT, 512, (1, 128, false)),
            ("", INPUT, 400, (1, 100, false)),
            ("", INPUT, 3, (1, 1, true)),
            ("", groups, 400, (1, 50, false)),
            ("sockets: 4", INPUT, 400, (4, 25, false)),
            ("receive_buffer_bytes: 64MiB", INPUT, 400, (2, 64, false)),
            ("receive_buffer_bytes: 128MiB", INPUT, 400, (1, 128, true)),
        ] {
            let config = fitted(udp, inputs, limit_mib);
            let warns = config.warnings().iter().any(|warning| warning.contains("net.ipv4.udp_mem"));
            let found = (config.udp.sockets, config.udp.receive_buffer_bytes >> 20, warns);
            assert_eq!(found, expected, "{udp} {inputs} in {limit_mib} MiB");
        }
    }

    #[test]
    fn defaults_take_an_eighth_of_a_memory_limit_and_set_values_get_a_warning() {
        // Two sockets, whose sizes the kernel doubles.
        for (udp, limit_mib, expected) in [
            ("", 256, (8, false)),
            ("", 8192, (128, false)),
            ("receive_buffer_bytes: 16MiB", 256, (16, false)),
            ("receive_buffer_bytes: 17MiB", 256, (17, true)),
        ] {
            let mut config = Config::parse(&format!("udp: {{{udp}}}\ninputs: [{INPUT}]"), "c.yaml").unwrap();
            let memory = UdpMemory { bytes: u64::MAX, is_assumed: false, cgroup_bytes: Some(limit_mib << 20) };
            config.fit_socket_buffers(128 << 20, memory);
            let warns = config.warnings().iter().any(|warning| warning.contains("of the memory limit"));
            assert_eq!((config.udp.receive_buffer_bytes >> 20, warns), expected, "{udp} in {limit_mib} MiB");
        }
    }

    #[test]
    fn a_reload_needs_a_restart_only_for_a_size_that_it_sets_to_another_value() {
        let more = fitted("", &format!("{INPUT}, {}", INPUT.replace("514", "515")), 400);
        assert_eq!(more.udp.receive_buffer_bytes, 66 << 20);
        assert!(diff_reload(&fitted("", INPUT, 400), &more).restart.is_empty());
        for (size, needs_restart) in [("100MiB", false), ("128MiB", true)] {
            let set = fitted(&format!("receive_buffer_bytes: {size}"), INPUT, 400);
            assert_eq!(!diff_reload(&fitted("", INPUT, 400), &set).restart.is_empty(), needs_restart, "{size}");
        }
    }

    #[test]
    fn auto_means_that_sockets_is_not_set() {
        let [auto, unset, one] = ["sockets: auto", "", "sockets: 1"].map(|udp| fitted(udp, INPUT, 4096));
        assert_eq!((auto.socket_layout(), auto.udp.sockets, one.udp.sockets), (unset.socket_layout(), 4, 1));
        assert!(diff_reload(&auto, &unset).is_empty());
        assert_eq!(serde_json::to_value(&auto).unwrap()["udp"]["sockets"], 4);
    }
}
