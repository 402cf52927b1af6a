//! The outcomes of the steering decision.

/// The outcome for a packet. Exactly one is counted for each run of the program.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// Given to the AF_XDP socket of its queue.
    Steered = 0,
    /// Ours, but the engine is paused or draining: dropped.
    Refused = 1,
    /// Ours, but its UDP checksum is wrong: dropped, as the configuration wants it.
    Filtered = 2,
    /// A header goes beyond the end of the packet.
    Truncated = 3,
    /// Neither IPv4 nor IPv6.
    NotIp = 4,
    /// More than two VLAN tags.
    VlanDepth = 5,
    /// IP version or header length contradict the Ethernet type or the standard, or an address is not valid on the wire (a martian).
    IpHeader = 6,
    /// A fragment, or an IPv6 packet with a fragment header.
    Fragment = 7,
    /// IPv6 with any other extension header.
    ExtensionHeader = 8,
    NotUdp = 9,
    OtherPort = 10,
    OtherAddress = 11,
    /// IP and UDP lengths disagree, say less than a header, or say more than the packet holds.
    LengthMismatch = 12,
    /// Does not fit a UMEM frame, or is longer than a checksum can be verified over.
    TooLarge = 13,
    /// Ours, but its queue has no AF_XDP socket.
    NoSocket = 14,
    /// To our address, but another host's MAC address: a virtual machine behind a bridge, or a port that sees all traffic.
    OtherMac = 15,
    /// In a VLAN that the host does not have on the interface.
    OtherVlan = 16,
    /// Ours, but its UDP checksum is wrong, or one that a sender on this machine has left unfinished: the kernel knows.
    WrongChecksum = 17,
    /// To one of our ports, from a network that may not send to it: dropped.
    SourceRefused = 18,
    /// Ours, but its source sends faster than it may: dropped.
    SourceOverRate = 19,
}

impl Verdict {
    pub const COUNT: usize = 20;

    /// Every verdict, at the index of its counter.
    pub const ALL: [Self; Self::COUNT] = [
        Self::Steered,
        Self::Refused,
        Self::Filtered,
        Self::Truncated,
        Self::NotIp,
        Self::VlanDepth,
        Self::IpHeader,
        Self::Fragment,
        Self::ExtensionHeader,
        Self::NotUdp,
        Self::OtherPort,
        Self::OtherAddress,
        Self::LengthMismatch,
        Self::TooLarge,
        Self::NoSocket,
        Self::OtherMac,
        Self::OtherVlan,
        Self::WrongChecksum,
        Self::SourceRefused,
        Self::SourceOverRate,
    ];

    /// The verdicts that drop the packet.
    pub const DROPPED: [Self; 4] = [Self::Refused, Self::Filtered, Self::SourceRefused, Self::SourceOverRate];

    /// The verdicts that leave the packet to the kernel.
    pub const PASSED: [Self; 15] = [
        Self::Truncated,
        Self::NotIp,
        Self::VlanDepth,
        Self::IpHeader,
        Self::Fragment,
        Self::ExtensionHeader,
        Self::NotUdp,
        Self::OtherPort,
        Self::OtherAddress,
        Self::LengthMismatch,
        Self::TooLarge,
        Self::NoSocket,
        Self::OtherMac,
        Self::OtherVlan,
        Self::WrongChecksum,
    ];

    /// The verdict's stable name, as metrics and reports use it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Steered => "steered",
            Self::Refused => "refused",
            Self::Filtered => "filtered",
            Self::Truncated => "passed_truncated",
            Self::NotIp => "passed_not_ip",
            Self::VlanDepth => "passed_vlan_depth",
            Self::IpHeader => "passed_ip_header",
            Self::Fragment => "passed_fragment",
            Self::ExtensionHeader => "passed_extension_header",
            Self::NotUdp => "passed_not_udp",
            Self::OtherPort => "passed_other_port",
            Self::OtherAddress => "passed_other_address",
            Self::LengthMismatch => "passed_length_mismatch",
            Self::TooLarge => "passed_too_large",
            Self::NoSocket => "passed_no_socket",
            Self::OtherMac => "passed_other_mac",
            Self::OtherVlan => "passed_other_vlan",
            Self::WrongChecksum => "passed_wrong_checksum",
            Self::SourceRefused => "source_refused",
            Self::SourceOverRate => "source_over_rate",
        }
    }

    /// Whether the packet is left to the kernel.
    pub const fn is_passed(self) -> bool {
        !matches!(self, Self::Steered) && !self.is_dropped()
    }

    /// Whether the packet is dropped.
    pub const fn is_dropped(self) -> bool {
        matches!(self, Self::Refused | Self::Filtered | Self::SourceRefused | Self::SourceOverRate)
    }
}
