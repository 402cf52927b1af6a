//! Tests the first start on each cloud, and the advice that it gets.
//!
//! No description was taken on a cloud machine. Each is what the cited source reports on a VM with 8 CPUs.

use eventstream_config::{Config, UmemHost};
use eventstream_control::topology::Nic;
use eventstream_nic::{Facts, Mode, Queues, Settings, Support};

use super::settings::checks;
use crate::doctor::check::Level;

/// An input that needs each host's datagrams in order.
const SYSLOG: &str = "inputs: [{udp_port: 514, decode: syslog, topic: t}]";

const NO_XDP: Support = Support { is_native: false, can_redirect: false, is_multi_buffer: false, zero_copy_frames: 0 };
const COPY: Support = Support { is_native: true, can_redirect: true, ..NO_XDP };
const ZERO_COPY: Support = Support { zero_copy_frames: 1, ..COPY };
const JUMBO: Support = Support { is_multi_buffer: true, ..ZERO_COPY };

const INSTALL_ENA: &str = "install Amazon's ena driver 2.18 or later, on Linux 5.18 or later";
const INSTALL_GVE: &str = "upgrade to Linux 6.17 or later, or install Google's gve driver 1.4.6 or later";
const NO_FIX: &str = "use a NIC that supports this mode; see docs/internals/tuning.md#nic-drivers";
const FIXED_PORT: &str = "give each sender a fixed source port";
const ONE_QUEUE: &str = "give each sender a fixed source port, or receive on one queue: ethtool -X eth0 equal 1";

/// Returns an in-tree driver's device with `in_use` of 8 combined channels. Without `advertised`, it runs Linux 6.1.
fn device(driver: &str, mtu: u32, in_use: u32, advertised: Option<Support>) -> Facts {
    let release = if advertised.is_some() { "6.12.0" } else { "6.1.0" };
    let queues =
        Queues { in_use, max: 8, transmit_in_use: in_use, transmit_max: 8, receive_only: 0, are_combined: true };
    Facts {
        name: "eth0".into(),
        driver: driver.into(),
        version: release.into(),
        kernel_release: release.into(),
        mtu,
        queue_count: in_use,
        settings: Settings { queues: Some(queues), ring: Some((1024, 1024)), ..Settings::default() },
        advertised,
        lacks_multi_buffer_sockets: advertised.is_none(),
        page_bytes: 4096,
        ..Facts::default()
    }
}

/// Linux's drivers/net/ethernet/amazon/ena. `ena_probe` advertises XDP only while half of the channels are free.
fn ena(mtu: u32, in_use: u32) -> Facts {
    device("ena", mtu, in_use, Some(if in_use > 4 { NO_XDP } else { COPY }))
}

/// github.com/amzn/amzn-drivers: `ENA_XDP_FEATURES`, `DRV_MODULE_GENERATION` and RELEASENOTES.md.
fn amazon(version: &str, in_use: u32, advertised: Option<Support>) -> Facts {
    Facts { version: version.into(), ..device("ena", 9001, in_use, advertised) }
}

/// Linux's drivers/net/ethernet/google/gve: `GVE_VERSION`, `gve_get_channels` and `gve_set_netdev_xdp_features`.
fn gve(in_use: u32, advertised: Option<Support>) -> Facts {
    let mut facts = Facts { version: "1.0.0".into(), device_mtu: 8896, ..device("gve", 1460, in_use, advertised) };
    facts.settings.queues =
        facts.settings.queues.map(|all| Queues { receive_only: in_use, are_combined: false, ..all });
    facts
}

/// github.com/GoogleCloudPlatform/compute-virtual-ethernet-linux, which turns hardware GRO on for DQO.
fn google(in_use: u32, has_hardware_gro: bool) -> Facts {
    let mut facts = Facts { version: "1.4.13".into(), ..gve(in_use, Some(ZERO_COPY)) };
    facts.settings.has_hardware_gro = Some(has_hardware_gro);
    facts
}

/// GCE's device has mergeable buffers without `any_header_sg`: https://github.com/cilium/cilium/issues/12105
fn virtio() -> Facts {
    Facts { virtio_features: Some(1 << 15), ..device("virtio_net", 1460, 8, Some(JUMBO)) }
}

/// Linux's drivers/net/hyperv/netvsc_drv.c: `netvsc_probe` and `netvsc_init_settings`.
fn netvsc(in_use: u32, function: Option<Facts>) -> Facts {
    let mut facts = Facts { lower: function.map(Box::new), ..device("hv_netvsc", 1500, in_use, Some(COPY)) };
    facts.settings.merges_packets = Some(true);
    facts.settings.hashes_udp_ports = Some(true);
    facts
}

/// The name and the ring are those in Microsoft's "How Accelerated Networking works in Linux and FreeBSD VMs".
fn mlx5() -> Facts {
    let mut facts = device("mlx5_core", 1500, 8, Some(JUMBO));
    facts.settings.hashes_udp_ports = Some(true);
    Facts { name: "enP53091s1np0".into(), master: Some("eth0".into()), ..facts }
}

/// Linux's drivers/net/ethernet/microsoft/mana: `mana_probe_port` and `DEF_RX_BUFFERS_PER_QUEUE`.
fn mana() -> Facts {
    let mut facts = device("mana", 1500, 8, Some(COPY));
    facts.settings.ring = Some((512, 8192));
    Facts { name: "eth1".into(), master: Some("eth0".into()), ..facts }
}

/// Linux's drivers/net/ethernet/intel/ixgbevf, on older EC2 types. It has no channels, and cannot redirect.
fn ixgbevf(advertised: Option<Support>) -> Facts {
    let mut facts = device("ixgbevf", 1500, 2, advertised);
    facts.settings.queues = None;
    facts
}

/// Returns the fastest mode that nothing rules out, and the level and the fix of each finding.
fn start(facts: &Facts, text: &str) -> (Mode, Vec<(Level, String)>) {
    let mut config = Config::parse(text, "").unwrap();
    let zero_copy_frame_bytes = facts.zero_copy_frame_bytes(&Nic::mode_options(&config, "eth0")).unwrap_or(0);
    config.choose_umem_sizes(UmemHost { queue_count: 8, zero_copy_frame_bytes, ..UmemHost::default() });
    let options = Nic::mode_options(&config, "eth0");
    let is_refused = |mode| facts.obstacles(&options).iter().any(|found| found.is_refusal && found.prevents == mode);
    let mode = if facts.native_hazard(&options).is_some() || is_refused(Mode::NativeCopy) {
        Mode::GenericCopy
    } else if facts.zero_copy_hazard(&options).is_some() || is_refused(Mode::NativeZerocopy) {
        Mode::NativeCopy
    } else {
        Mode::NativeZerocopy
    };
    let found = checks(facts, &config, (facts.mtu > 1778).then_some(facts.mtu + 22), 8, 8);
    (mode, found.into_iter().filter_map(|check| Some((check.level, check.fix?))).collect())
}

fn assert_first_starts(cases: &[(&str, Facts, Mode, &[&str])]) {
    for (case, facts, mode, fixes) in cases {
        let advice = fixes.iter().map(|fix| (Level::Advice, (*fix).to_owned())).collect();
        assert_eq!(start(facts, SYSLOG), (*mode, advice), "{case}");
    }
}

#[test]
fn ec2_keeps_its_mtu_and_uses_copy_mode() {
    let halve = "ethtool -L eth0 combined 4";
    let upgrade = "upgrade to Linux 6.6 or later";
    assert_first_starts(&[
        ("in-tree", ena(9001, 8), Mode::GenericCopy, &[ONE_QUEUE, INSTALL_ENA]),
        ("in-tree, with a lowered MTU", ena(1500, 4), Mode::GenericCopy, &[ONE_QUEUE, INSTALL_ENA]),
        ("2.14", amazon("2.14.0g", 8, Some(JUMBO)), Mode::GenericCopy, &[ONE_QUEUE, halve]),
        ("2.14, after the advice", amazon("2.14.0g", 4, Some(JUMBO)), Mode::NativeCopy, &[ONE_QUEUE]),
        ("2.17 on Linux 6.1", amazon("2.17.0g", 8, None), Mode::NativeCopy, &[upgrade, ONE_QUEUE]),
        ("3.0", amazon("3.0.0g", 8, Some(JUMBO)), Mode::NativeCopy, &[ONE_QUEUE]),
        ("3.0 at 1500", Facts { mtu: 1500, ..amazon("3.0.0g", 8, Some(JUMBO)) }, Mode::NativeCopy, &[ONE_QUEUE]),
        ("ixgbevf", ixgbevf(Some(Support { can_redirect: false, ..COPY })), Mode::GenericCopy, &[NO_FIX]),
        ("ixgbevf on Linux 6.1", ixgbevf(None), Mode::GenericCopy, &[NO_FIX]),
    ]);
}

#[test]
fn gce_gets_advice_that_its_driver_can_follow() {
    let halve = "ethtool -L eth0 rx 4 tx 4";
    let gvnic = "on Google Compute Engine, create the VM with gVNIC; in QEMU, set any_layout=on for the device";
    assert_first_starts(&[
        ("virtio", virtio(), Mode::GenericCopy, &[gvnic]),
        ("Linux 6.1", gve(8, None), Mode::GenericCopy, &[FIXED_PORT, INSTALL_GVE]),
        ("DQO on Linux 6.12", gve(8, Some(NO_XDP)), Mode::GenericCopy, &[FIXED_PORT, INSTALL_GVE]),
        ("GQI-QPL", gve(8, Some(ZERO_COPY)), Mode::GenericCopy, &[FIXED_PORT, halve]),
        ("GQI-QPL, after the advice", gve(4, Some(ZERO_COPY)), Mode::NativeCopy, &[FIXED_PORT]),
        ("DQO-RDA", google(8, true), Mode::GenericCopy, &[FIXED_PORT, "ethtool -K eth0 rx-gro-hw off", halve]),
        ("DQO-RDA, after the advice", google(4, false), Mode::NativeCopy, &[FIXED_PORT]),
        ("DQO-QPL", Facts { advertised: Some(NO_XDP), ..google(8, true) }, Mode::GenericCopy, &[FIXED_PORT, NO_FIX]),
    ]);
}

#[test]
fn azure_gets_advice_for_its_virtual_function() {
    let hash = "ethtool -N enP53091s1np0 rx-flow-hash udp4 sd; ethtool -N enP53091s1np0 rx-flow-hash udp6 sd";
    let name = "set xdp.interface: enP53091s1np0";
    let fewer = "ethtool -L enP53091s1np0 combined 4";
    let both = "ethtool -L eth0 combined 7; ethtool -L enP53091s1np0 combined 7";
    let of_mana = [&ONE_QUEUE.replace("eth0", "eth1"), "ethtool -G eth1 rx 2048", "set xdp.interface: eth1"];
    assert_first_starts(&[
        ("without a function", netvsc(8, None), Mode::GenericCopy, &[NO_FIX]),
        ("mlx5", netvsc(8, Some(mlx5())), Mode::GenericCopy, &[hash, name]),
        ("more queues on the function", netvsc(4, Some(mlx5())), Mode::GenericCopy, &[fewer, hash, name]),
        ("too few queues", netvsc(2, Some(mlx5())), Mode::GenericCopy, &[both, hash, name]),
        ("mana", netvsc(8, Some(mana())), Mode::GenericCopy, &of_mana),
        ("mana, after the advice", mana(), Mode::NativeCopy, &of_mana[..2]),
    ]);
}

#[test]
fn the_low_latency_example_fails_where_native_xdp_would_lose_packets() {
    const EXAMPLE: &str = include_str!("../../../../../../configs/low-latency.yaml");
    for (facts, fix) in [(netvsc(8, Some(mana())), "set xdp.interface: eth1"), (ena(1500, 4), INSTALL_ENA)] {
        let (mode, findings) = start(&facts, EXAMPLE);
        assert_eq!((mode, findings.last()), (Mode::GenericCopy, Some(&(Level::Problem, fix.to_owned()))));
    }
}
