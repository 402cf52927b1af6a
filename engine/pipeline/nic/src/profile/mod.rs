//! The properties in which drivers differ. The [`table`] has one row of their values for each driver.

mod table;

pub(crate) use table::ZERO_COPY;

/// The XDP features of a driver.
#[derive(Clone, Copy, Debug, Default)]
pub struct Support {
    pub is_native: bool,
    /// Whether a native program can pass a packet to a socket. Otherwise, the driver drops that packet.
    pub can_redirect: bool,
    pub is_multi_buffer: bool,
    /// Maximum number of frames per packet in zero-copy mode, or 0 without that mode.
    pub zero_copy_frames: u32,
}

/// One row of the table: the behavior of a driver from some version on.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    names: &'static [&'static str],
    /// The first release of the vendor's own driver to which the row applies.
    release: [u32; 3],
    /// The first release of Linux to which the row applies.
    linux: [u32; 3],

    /// The features to assume if the driver advertises none, as before Linux 6.3.
    pub(crate) support: Option<Support>,
    /// Whether the driver advertises no features while a setting prevents XDP.
    pub(crate) hides_features: bool,
    /// Whether the driver advertises multi-buffer XDP although it was built without.
    pub(crate) feigns_multi_buffer: bool,
    /// The way to get a version that has the missing modes.
    pub(crate) upgrade: Option<&'static str>,

    /// Whether native XDP needs LRO and hardware GRO off. Other drivers turn them off themselves.
    pub(crate) refuses_merging: bool,
    pub(crate) refuses_sriov: bool,
    pub(crate) cpus_max: u32,
    pub(crate) channels: Channels,
    /// The largest MTU for a single-buffer program, with pages of 4 KiB.
    pub(crate) single_buffer_mtu: Option<u32>,
    pub(crate) large_packets: LargePackets,
    /// Whether a cloud's network sets the MTU of all hosts.
    pub has_cloud_mtu: bool,

    pub(crate) frame_size: FrameSize,
    /// Whether the device with a PCI id uses a whole zero-copy buffer. Otherwise, it may round the size down to KiB.
    pub(crate) has_exact_buffers: fn(u16) -> bool,
    /// The number of zero-copy buffers above which the NIC drops a packet, whatever the driver advertises.
    pub(crate) chained_frames_max: u32,
    /// Whether the driver stops polling a zero-copy queue while its rx ring is full, if the socket uses
    /// `XDP_USE_NEED_WAKEUP`. That blocks the host's traffic too. Without the flag, it drops only the engine's packet.
    pub(crate) stops_at_full_ring: bool,

    /// Whether the driver resets the whole NIC to bind or release one zero-copy queue.
    pub(crate) resets_at_bind: bool,
    /// Whether the driver resets the NIC even when one native program replaces another.
    pub(crate) resets_at_program_change: bool,
    /// Whether the driver forgets a native program when the link, the MTU or a ring changes, although the kernel still
    /// lists it.
    drops_program_at_reset: bool,
    /// Whether each reset moves the interrupts back to the driver's choice of CPUs.
    pub moves_interrupts_at_reset: bool,

    /// The counters of missed packets, which do not overlap. The first one counts the packets that found the ring
    /// empty, and the second those that overflowed the port's buffer.
    pub(crate) missed: &'static [Counter],
    /// The counters of the packets that exceeded a cloud instance's limits. The hypervisor either delays or drops such
    /// a packet, and some cover both directions, so they are not added to the missed packets.
    pub(crate) allowances: &'static [&'static str],
    /// Whether the link's `rx_packets` comes from the port, and so includes packets for other hosts.
    pub(crate) counts_filtered_packets: bool,

    pub hash: FlowHash,
    /// Whether `ethtool -X` works on all of the driver's devices.
    pub has_rss_table: bool,
    pub(crate) interrupt_names: InterruptNames,
    pub lower: Lower,
    /// Whether most packets may arrive with a partial UDP checksum, which a local sender has left to a real NIC.
    pub(crate) has_partial_checksums: bool,
}

/// The channels that native XDP needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Channels {
    Any,
    /// A free transmit queue for each one in use.
    HalfFree,
    /// The same, and as many receive as transmit queues.
    HalfFreeAndEqual,
    Combined,
    /// A receive queue for each transmit queue of the veth peer.
    CoverPeer,
}

/// The fate of packets that exceed one buffer while a single-buffer program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LargePackets {
    /// The driver refuses the program at such an MTU.
    Prevented,
    /// The driver accepts the program, and mishandles them.
    Corrupted,
    /// The device can deliver them at any MTU, and the driver drops them before the program runs.
    Dropped,
}

/// The frames that the driver accepts for zero-copy mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameSize {
    Any,
    Page,
    /// Frames that hold the device's largest MTU, whatever the current one is.
    DeviceMtu,
}

/// The location of a counter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Counter {
    Link(&'static str),
    /// The first of these names that the driver's version has.
    Ethtool(&'static [&'static str]),
}

/// The meaning of `rx-flow-hash` for a driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowHash {
    Configurable,
    /// The driver reports the fields, but cannot change them.
    Fixed,
    /// The NIC hashes the UDP ports, which the driver cannot change and need not report.
    Ports,
    /// The setting only chooses the transmit queue.
    Transmit,
}

/// The names of the receive queues' interrupts. Each ends with a number, apart from a suffix such as `@pci:…`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum InterruptNames {
    /// A name with `rx`, `input` or `comp`, such as `eth0-TxRx-3` or `virtio0-input.0`.
    Usual,
    /// The same, or the interface's name alone, such as `eth0-3`.
    UsualOrPlain,
    /// One of these prefixes, each with the number that it gives to queue 0.
    Prefixed(&'static [(&'static str, u32)]),
    /// The second half of the names that contain this text.
    SecondHalf(&'static str),
}

/// The other devices through which an interface receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lower {
    None,
    /// The members of a bond.
    Members,
    /// A virtual function, which the hypervisor can add and remove at any time.
    VirtualFunction,
    /// A device that may be in another namespace, or below a tunnel.
    Hidden,
}

impl Profile {
    /// Returns the last row that applies to a driver's `version` on a release of Linux.
    pub(crate) fn of(driver: &str, version: &str, kernel_release: &str) -> &'static Self {
        Self::with_backports(driver, version, kernel_release, numbers(kernel_release))
    }

    /// Like [`of`](Self::of), for a kernel whose drivers are those of the release `linux`.
    pub(crate) fn with_backports(driver: &str, version: &str, kernel_release: &str, linux: [u32; 3]) -> &'static Self {
        // Most in-tree drivers report the kernel's release, which ethtool may truncate.
        let release = if kernel_release.starts_with(version) { [0; 3] } else { numbers(version) };
        let applies = |row: &&Self| row.names.contains(&driver) && row.release <= release && row.linux <= linux;
        table::ROWS.iter().rfind(applies).unwrap_or(&table::UNKNOWN)
    }

    pub(crate) fn drops_program_at_reset(&self) -> bool {
        self.drops_program_at_reset && !is_trusted()
    }
}

/// Returns the first three numbers of a version such as `2.13.0g` or `6.1.0-18-amd64`.
pub(crate) fn numbers(version: &str) -> [u32; 3] {
    let mut numbers = version.split(|letter: char| !letter.is_ascii_digit()).map_while(|number| number.parse().ok());
    std::array::from_fn(|_| numbers.next().unwrap_or(0))
}

pub(crate) fn kernel_release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// Returns whether `EVENTSTREAM_FAULT=trust:driver` has turned off the rules that avoid the drivers' faults, so that a
/// test can check that the engine notices such a fault in a driver that it does not know.
pub(crate) fn is_trusted() -> bool {
    injected("trust:").is_some_and(|subject| subject == "driver")
}

/// Returns the driver for which `EVENTSTREAM_FAULT=driver:NAME` makes the engine take every device, so that a test can
/// follow that driver's row on a veth.
pub(crate) fn pretended_driver() -> Option<String> {
    injected("driver:")
}

fn injected(kind: &str) -> Option<String> {
    let fault = cfg!(feature = "fault-injection").then(|| std::env::var("EVENTSTREAM_FAULT").ok())??;
    fault.strip_prefix(kind).map(str::to_owned)
}
