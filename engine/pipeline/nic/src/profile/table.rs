//! The behavior of each driver, from its source. The comments name the functions that a row predicts.
//!
//! A later row of the same driver replaces an earlier one, from its `release` or `linux` on.

use super::Counter::{Ethtool, Link};
use super::{Channels, FlowHash, FrameSize, InterruptNames, LargePackets, Lower, Profile, Support};

const COPY: Support = Support { is_native: true, can_redirect: true, is_multi_buffer: false, zero_copy_frames: 0 };
pub(crate) const ZERO_COPY: Support = Support { zero_copy_frames: 1, ..COPY };

pub(super) const UNKNOWN: Profile = Profile {
    names: &[],
    release: [0; 3],
    linux: [0; 3],
    support: None,
    hides_features: false,
    feigns_multi_buffer: false,
    upgrade: None,
    refuses_merging: false,
    refuses_sriov: false,
    cpus_max: u32::MAX,
    channels: Channels::Any,
    single_buffer_mtu: None,
    large_packets: LargePackets::Prevented,
    has_cloud_mtu: false,
    frame_size: FrameSize::Any,
    has_exact_buffers: |_| false,
    chained_frames_max: u32::MAX,
    stops_at_full_ring: false,
    resets_at_bind: false,
    resets_at_program_change: false,
    drops_program_at_reset: false,
    moves_interrupts_at_reset: false,
    missed: &[],
    allowances: &[],
    counts_filtered_packets: false,
    hash: FlowHash::Configurable,
    has_rss_table: true,
    interrupt_names: InterruptNames::Usual,
    lower: Lower::None,
    has_partial_checksums: false,
};

/// The in-tree driver. Amazon's own has the same name.
const ENA: Profile = Profile {
    names: &["ena"],
    support: Some(COPY),
    hides_features: true, // ena_set_channels
    upgrade: Some("install Amazon's ena driver 2.18 or later, on Linux 5.18 or later"),
    channels: Channels::HalfFree,         // ena_xdp_legal_queue_count
    single_buffer_mtu: Some(3498),        // ena_xdp_allowed
    large_packets: LargePackets::Dropped, // ena_xdp_handle_buff
    has_cloud_mtu: true,
    frame_size: FrameSize::Page, // ena_is_xsk_pool_params_allowed
    has_exact_buffers: |_| true,
    resets_at_bind: true,            // ena_xsk_pool_enable
    moves_interrupts_at_reset: true, // ena_request_io_irq
    allowances: &["pps_allowance_exceeded", "bw_in_allowance_exceeded", "conntrack_allowance_exceeded"],
    hash: FlowHash::Ports, // "RSS" in Amazon's README
    ..UNKNOWN
};
const ENA_2_9: Profile = Profile { release: [2, 9, 0], missed: &[Link("rx_over_errors")], ..ENA }; // ena_get_stats64
const ENA_2_12: Profile = Profile { release: [2, 12, 0], moves_interrupts_at_reset: false, ..ENA_2_9 };
const ENA_2_14: Profile =
    Profile { release: [2, 14, 0], support: Some(Support { is_multi_buffer: true, ..ZERO_COPY }), ..ENA_2_12 };
const ENA_2_17: Profile = Profile { release: [2, 17, 0], channels: Channels::Any, ..ENA_2_14 };

/// The in-tree driver, whose version is always 1.0.0. It has had XDP since Linux 6.4, and so advertises it.
const GVE: Profile = Profile {
    names: &["gve"],
    support: Some(Support { is_native: false, ..COPY }),
    // These have XDP for the DQO-RDA queue format as well as for GQI-QPL.
    upgrade: Some("upgrade to Linux 6.17 or later, or install Google's gve driver 1.4.6 or later"),
    refuses_merging: true, // gve_verify_xdp_configuration, as are the next two
    channels: Channels::HalfFreeAndEqual,
    single_buffer_mtu: Some(2032),
    has_cloud_mtu: true,
    frame_size: FrameSize::DeviceMtu, // gve_xsk_pool_enable
    has_exact_buffers: |_| true,
    // gve_xsk_pool_enable does so for DQO-RDA. With GQI-QPL, zero-copy mode copies every packet anyway.
    resets_at_bind: true,
    missed: &[Ethtool(&["rx_no_buffers_posted"])], // the device reports it every 20 s
    hash: FlowHash::Ports,                         // gve_adminq_configure_rss
    has_rss_table: false,
    interrupt_names: InterruptNames::SecondHalf("-ntfy-bl"), // gve_rx_idx_to_ntfy
    ..UNKNOWN
};

const MLX5: Profile = Profile {
    names: &["mlx5_core"],
    support: Some(Support { is_multi_buffer: true, ..ZERO_COPY }),
    hides_features: true,
    refuses_merging: true,         // mlx5e_xdp_allowed
    single_buffer_mtu: Some(3498), // mlx5e_params_validate_xdp
    has_exact_buffers: |_| true,
    // mlx5e_get_stats reports the first as `rx_dropped` or `rx_missed_errors`, depending on the kernel.
    missed: &[Ethtool(&["rx_out_of_buffer"]), Ethtool(&["rx_discards_phy"])],
    ..UNKNOWN
};

const INTEL: Profile = Profile {
    support: Some(ZERO_COPY),
    single_buffer_mtu: Some(3046), // ice_max_xdp_frame_size, i40e_max_xdp_frame_size, ixgbe_xdp_setup, igb_xdp_setup
    stops_at_full_ring: true,      // ICE_XDP_EXIT
    ..UNKNOWN
};

const IXGBE: Profile = Profile {
    names: &["ixgbe"],
    refuses_merging: true, // ixgbe_xdp_setup
    // ixgbe_configure_srrctl rounds only for the 82599. These are the X540 and later devices.
    has_exact_buffers: |id| matches!(id, 0x1528 | 0x1560..),
    missed: &[Ethtool(&["rx_no_dma_resources"]), Link("rx_missed_errors")], // ixgbe_update_stats
    ..INTEL
};

pub(super) static ROWS: &[Profile] = &[
    ENA,
    ENA_2_9,
    ENA_2_12,
    Profile { release: [2, 13, 0], support: Some(ZERO_COPY), ..ENA_2_12 },
    ENA_2_14,
    // Its build looks for a symbol that Linux 6.18 has renamed. See config/test_defs.sh.
    Profile { linux: [6, 18, 0], feigns_multi_buffer: true, ..ENA_2_14 },
    ENA_2_17,
    Profile { linux: [6, 18, 0], feigns_multi_buffer: true, ..ENA_2_17 },
    Profile { release: [2, 18, 0], ..ENA_2_17 },
    GVE,
    Profile { linux: [6, 17, 0], upgrade: None, ..GVE },
    Profile { release: [1, 3, 4], support: Some(ZERO_COPY), ..GVE },
    Profile { release: [1, 4, 6], support: Some(ZERO_COPY), upgrade: None, ..GVE },
    Profile {
        names: &["hv_netvsc"],
        hash: FlowHash::Transmit,      // netvsc_get_hash
        lower: Lower::VirtualFunction, // netvsc_vf_setxdp
        ..UNKNOWN
    },
    Profile {
        names: &["mana"],
        support: Some(COPY),
        single_buffer_mtu: Some(3506), // MANA_XDP_MTU_MAX
        has_cloud_mtu: true,
        resets_at_program_change: true, // mana_xdp_set, though not yet in Linux 6.12
        hash: FlowHash::Ports,          // MANA_HASH_L4
        interrupt_names: InterruptNames::Prefixed(&[("mana_q", 0), ("mana_msi", 1)]), // gdma_main.c
        ..UNKNOWN
    },
    // mlx5e_xsk_setup_pool took only the numbers of a second set of queues.
    Profile {
        support: Some(Support { is_multi_buffer: true, ..COPY }),
        upgrade: Some("upgrade to Linux 6.1 or later"),
        ..MLX5
    },
    Profile { linux: [6, 1, 0], ..MLX5 },
    Profile {
        names: &["mlx4_en"],
        support: Some(COPY),
        single_buffer_mtu: Some(3498),                               // MLX4_EN_MAX_XDP_MTU
        missed: &[Ethtool(&["rx_dropped"]), Link("rx_fifo_errors")], // mlx4_en_DUMP_ETH_STATS
        hash: FlowHash::Ports,                                       // mlx4_en_set_rxnfc, and the parameter `udp_rss`
        // mlx4_assign_eq: vector 0 is for events. The ports share the rest, so this is exact only for the first.
        interrupt_names: InterruptNames::Prefixed(&[("mlx4-", 1)]),
        ..UNKNOWN
    },
    Profile {
        names: &["ice"],
        has_exact_buffers: |_| true,
        chained_frames_max: 5,                                             // ice_setup_rx_ctx
        missed: &[Ethtool(&["rx_dropped"]), Ethtool(&["rx_dropped.nic"])], // ice_update_vsi_stats
        ..INTEL
    },
    Profile {
        names: &["i40e"],
        has_exact_buffers: |_| true,
        chained_frames_max: 5, // i40e_configure_rx_ring
        // i40e_update_vsi_stats
        missed: &[Ethtool(&["rx_missed_errors", "rx_dropped"]), Ethtool(&["port.rx_discards", "port.rx_dropped"])],
        ..INTEL
    },
    Profile { names: &["idpf"], has_exact_buffers: |_| true, stops_at_full_ring: true, ..UNKNOWN },
    Profile { refuses_sriov: true, cpus_max: 128, ..IXGBE }, // ixgbe_xdp_setup
    Profile { release: [1, 0, 0], ..IXGBE },                 // Intel's own driver
    // ixgbevf_run_xdp
    Profile {
        names: &["ixgbevf"],
        support: Some(Support { can_redirect: false, ..COPY }),
        has_cloud_mtu: true,
        ..UNKNOWN
    },
    Profile {
        names: &["igb"],
        support: Some(COPY),
        missed: &[Link("rx_fifo_errors"), Link("rx_missed_errors")], // igb_update_stats
        ..INTEL
    },
    Profile {
        names: &["igc"],
        support: Some(ZERO_COPY),
        single_buffer_mtu: Some(1500),                               // igc_xdp_set_prog
        missed: &[Link("rx_fifo_errors"), Link("rx_missed_errors")], // igc_update_stats
        ..UNKNOWN
    },
    Profile {
        names: &["bnxt_en"],
        support: Some(Support { is_multi_buffer: true, ..COPY }),
        channels: Channels::Combined, // bnxt_xdp_set, as are the next two
        single_buffer_mtu: Some(3502),
        resets_at_program_change: true,
        missed: &[Link("rx_missed_errors")], // bnxt_get_ring_stats
        ..UNKNOWN
    },
    Profile {
        names: &["sfc", "sfc_ef100", "sfc_siena", "sfc_falcon"],
        counts_filtered_packets: true,                 // efx_ef10_update_stats_common
        hash: FlowHash::Fixed,                         // efx_ethtool_set_rxnfc
        interrupt_names: InterruptNames::UsualOrPlain, // efx_get_channel_name
        ..UNKNOWN
    },
    Profile {
        names: &["vmxnet3"],
        support: Some(COPY),
        // The driver accepts a program up to 3494, but then takes the first page of a longer frame for a socket buffer.
        // See vmxnet3_adjust_rx_ring_size and vmxnet3_rq_rx_complete.
        single_buffer_mtu: Some(3050),
        large_packets: LargePackets::Corrupted,
        drops_program_at_reset: true,         // vmxnet3_rq_cleanup_all
        missed: &[Ethtool(&["pkts rx OOB"])], // vmxnet3_rq_dev_stats
        ..UNKNOWN
    },
    Profile {
        names: &["virtio_net"],
        support: Some(COPY),
        single_buffer_mtu: Some(3506), // virtnet_xdp_set
        has_exact_buffers: |_| true,
        has_partial_checksums: true,
        ..UNKNOWN
    },
    Profile {
        names: &["veth"],
        support: Some(Support { is_multi_buffer: true, ..COPY }),
        hides_features: true,
        channels: Channels::CoverPeer, // veth_xdp_set, as is the next
        single_buffer_mtu: Some(3506),
        has_partial_checksums: true,
        ..UNKNOWN
    },
    Profile { names: &["vif"], has_cloud_mtu: true, has_partial_checksums: true, ..UNKNOWN },
    Profile { names: &["tun", "netkit", "bridge", "dummy"], has_partial_checksums: true, ..UNKNOWN },
    Profile { names: &["bonding"], lower: Lower::Members, ..UNKNOWN },
    Profile {
        names: &["macvlan", "ipvlan", "vxlan", "geneve", "802.1Q VLAN Support"],
        lower: Lower::Hidden,
        ..UNKNOWN
    },
];
