//! Tests of the rules, on devices as their drivers describe them.

use super::facts::{Facts, Peer};
use super::obstacles::Buffers;
use crate::ethtool::{Queues, Settings};
use crate::options::{Attach, Mode, Require, XdpOptions};
use crate::profile::Support;

const NO_XDP: Option<Support> =
    Some(Support { is_native: false, can_redirect: false, is_multi_buffer: false, zero_copy_frames: 0 });
const NO_FIX: &str = "";
const SENDERS: &str = " # lower the senders' MTU first";
const AMAZON: &str = "install Amazon's ena driver 2.18 or later, on Linux 5.18 or later";

/// Returns a device that uses 4 of 8 channels, on a kernel that does not advertise XDP features.
fn nic(driver: &str, mtu: u32) -> Facts {
    let settings = Settings { ring: Some((1024, 8192)), ..Settings::default() };
    let (name, driver, version, kernel_release) = ("eth0".into(), driver.into(), "6.1.0".into(), "6.1.0".into());
    Facts { name, driver, version, kernel_release, mtu, settings, page_bytes: 4096, ..Facts::default() }.using(4, 4)
}

fn google(mtu: u32) -> Facts {
    Facts { version: "1.4.6".into(), ..nic("gve", mtu) }
}

/// Returns options that accept every loss, so that only the drivers' own conditions remain.
fn options(frame_bytes: u32) -> XdpOptions {
    let (attach, require) = (Attach::Native, Require::Zerocopy);
    XdpOptions { frame_bytes, multi_buffer: true, attach, require, ..XdpOptions::new("eth0", 0) }
}

fn amazon(version: &str, mtu: u32) -> Facts {
    Facts { version: version.into(), ..nic("ena", mtu) }
}

fn veth(mtu: u32, peer_mtu: u32, transmit_queues: u32) -> Facts {
    Facts { peer: Some(Peer { name: "peer".into(), mtu: peer_mtu, transmit_queues }), ..nic("veth", mtu) }
}

impl Facts {
    fn using(mut self, in_use: u32, transmit_in_use: u32) -> Self {
        let are_combined = !matches!(self.driver.as_str(), "gve" | "veth" | "mlx4_en");
        let receive_only = if are_combined && in_use == transmit_in_use { 0 } else { in_use };
        self.settings.queues =
            Some(Queues { in_use, max: 8, transmit_in_use, transmit_max: 8, receive_only, are_combined });
        self
    }

    fn offloading(mut self, has_lro: bool, has_gro: bool) -> Self {
        (self.settings.merges_packets, self.settings.has_hardware_gro) = (Some(has_lro), Some(has_gro));
        self
    }

    fn advertising(self, is_multi_buffer: bool, zero_copy_frames: u32) -> Self {
        Self {
            advertised: Some(Support { is_native: true, can_redirect: true, is_multi_buffer, zero_copy_frames }),
            ..self
        }
    }

    fn hiding(self) -> Self {
        Self { advertised: NO_XDP, ..self }
    }

    fn fixes(&self, mode: Mode, frame_bytes: u32) -> Vec<String> {
        let found = self.obstacles(&options(frame_bytes)).into_iter();
        let refusals = found.filter(|obstacle| obstacle.prevents == mode && obstacle.is_refusal);
        refusals.map(|obstacle| obstacle.fix.unwrap_or_default().replace(SENDERS, "")).collect()
    }
}

#[test]
fn obstacles_to_native_xdp_name_their_fix() {
    let crowded = Facts { possible_cpus: 192, virtual_functions: 2, ..nic("ixgbe", 1500) };
    let virtio = |features| Facts { virtio_features: Some(features), ..nic("virtio_net", 1500) };
    let cases: &[(Facts, &[&str])] = &[
        (nic("ena", 9001).using(8, 8).hiding(), &[AMAZON]),
        (nic("ena", 1500).using(8, 8).hiding(), &["ethtool -L eth0 combined 4"]),
        (Facts { kernel_release: "5.15.0".into(), ..amazon("2.17.0g", 9001) }, &[AMAZON]),
        (nic("ena", 3498), &[]),
        (amazon("2.14.0g", 9001).using(8, 8), &["ethtool -L eth0 combined 4"]),
        (amazon("2.17.0g", 9001).using(8, 8), &[]),
        (Facts { kernel_release: "6.18.0".into(), ..amazon("2.17.4g", 9001) }, &[AMAZON]),
        (Facts { kernel_release: "6.18.0".into(), ..amazon("2.18.0g", 9001) }, &[]),
        (google(8896), &["use a network in which every host has an MTU of at most 2032"]),
        (nic("mana", 3506), &[]),
        (nic("mana", 3507), &["use a network in which every host has an MTU of at most 3506"]),
        (nic("vmxnet3", 3051), &["ip link set dev eth0 mtu 3050"]),
        (google(1460).using(2, 4), &["ethtool -L eth0 rx 2 tx 2"]),
        (google(1460).using(8, 8).hiding(), &[NO_FIX]),
        (nic("mlx5_core", 9000).offloading(false, true).hiding(), &["ethtool -K eth0 rx-gro-hw off"]),
        (nic("ixgbe", 9000).offloading(true, false), &["ethtool -K eth0 lro off", "ip link set dev eth0 mtu 3046"]),
        (Facts { version: "5.22.5".into(), ..crowded.clone() }, &[]),
        (crowded, &["echo 0 > /sys/class/net/eth0/device/sriov_numvfs", "boot with the kernel parameter nr_cpus=128"]),
        (nic("bnxt_en", 9000).offloading(true, true), &[]),
        (nic("bnxt_en", 1500).using(4, 2), &["ethtool -L eth0 rx 0 tx 0 combined 4"]),
        (nic("ice", 9000).advertising(true, 8), &[]),
        (Facts { master: Some("bond0".into()), ..nic("ice", 9000) }, &["ip link set dev bond0 mtu 3046"]),
        (Facts { page_bytes: 65_536, ..nic("mlx4_en", 9000) }, &[]),
        (nic("igc", 1501), &["ip link set dev eth0 mtu 1500"]),
        (
            virtio(0x182),
            &["on Google Compute Engine, create the VM with gVNIC; in QEMU, set ctrl_guest_offloads=on for the device"],
        ),
        (virtio(0x186), &[]),
        (veth(1500, 9000, 5).hiding(), &["ethtool -L peer tx 4", "ip link set dev peer mtu 3506"]),
        (veth(9000, 9000, 4), &[]),
        (nic("veth", 1500).hiding(), &["ethtool -L PEER tx 4 # in the peer's namespace"]),
        (nic("unknown", 9000).advertising(false, 0), &["ip link set dev eth0 mtu 1500"]),
        (nic("unknown", 9000), &[]),
    ];
    for (facts, fixes) in cases {
        assert_eq!(facts.fixes(Mode::NativeCopy, 2048), *fixes, "{facts:?}");
    }
    assert_eq!(nic("mlx5_core", 3600).fixes(Mode::NativeCopy, 4096), ["set xdp.frame_bytes: 2048"]);
}

#[test]
fn larger_frames_are_chosen_only_if_they_make_zero_copy_work() {
    const FRAMES: &str = "set xdp.frame_bytes: 4096";
    const MTU: &str = "ip link set dev eth0 mtu 3498; with xdp.frame_bytes: 4096";
    let virtio = |features| Facts { virtio_features: Some(features), ..nic("virtio_net", 1500).advertising(true, 1) };
    let cases: &[(Facts, &[&str])] = &[
        (nic("mlx5_core", 1500), &[]),
        (nic("mlx5_core", 3498), &[FRAMES]),
        (nic("mlx5_core", 3499), &[MTU]),
        (nic("mlx5_core", 9000), &[MTU]),
        (amazon("2.17.0g", 1500), &[FRAMES]),
        (
            amazon("2.17.0g", 9001),
            &["use a network in which every host has an MTU of at most 3498; with xdp.frame_bytes: 4096"],
        ),
        (nic("ena", 1500), &[AMAZON]),
        (nic("igb", 1500).advertising(false, 1), &[FRAMES]),
        (nic("igb", 998).advertising(false, 1), &[]),
        (nic("igb", 1500), &[NO_FIX]),
        (nic("igc", 1500), &[FRAMES]),
        (Facts { pci_device_id: Some(0x10fb), ..nic("ixgbe", 1500) }, &[FRAMES]),
        (Facts { pci_device_id: Some(0x1563), ..nic("ixgbe", 1500) }, &[]),
        (nic("unknown", 1500).advertising(false, 1), &[FRAMES]),
        (nic("unknown", 1500), &[FRAMES]),
        (Facts { is_virtual: true, ..nic("unknown", 1500) }, &[]),
        (Facts { kernel_release: "5.15.0-91".into(), ..nic("mlx5_core", 1500) }, &["upgrade to Linux 6.1 or later"]),
        (Facts { kernel_release: "5.14.0-503".into(), ..nic("mlx5_core", 1500).advertising(true, 1) }, &[]),
        (nic("ice", 3400).advertising(true, 8), &[]),
        (nic("ice", 9000).advertising(true, 8), &[FRAMES]),
        (Facts { device_mtu: 1460, ..google(1460) }, &[]),
        (Facts { device_mtu: 2000, ..google(1460) }, &[FRAMES]),
        (Facts { device_mtu: 8896, ..google(1460) }, &[NO_FIX]),
        (virtio(1 << 32), &["in QEMU, set iommu_platform=on,disable-legacy=on for the device"]),
        (virtio(3 << 32), &[]),
        (veth(3000, 3000, 1), &[NO_FIX]),
    ];
    for (facts, fixes) in cases {
        assert_eq!(facts.fixes(Mode::NativeZerocopy, 2048), *fixes, "{facts:?}");
        assert_eq!(facts.zero_copy_frame_bytes(&options(2048)), (*fixes == [FRAMES]).then_some(4096), "{facts:?}");
    }
}

#[test]
fn zero_copy_is_avoided_from_the_first_byte_that_does_not_fit() {
    // The buffer less 26 bytes of framing: 1 and 3 KiB if it is rounded, and otherwise the frame after its headroom.
    for (facts, frame_bytes, largest_mtu) in [
        (nic("igb", 0).advertising(false, 1), 2048, 998),
        (nic("igb", 0).advertising(false, 1), 4096, 3046),
        (nic("unknown", 0), 4096, 3046),
        (nic("ice", 0).advertising(true, 8), 2048, 1766),
    ] {
        let is_avoided =
            |mtu| Facts { mtu, ..facts.clone() }.oversized_packets(Buffers { frame_bytes, is_single: true }).is_some();
        assert_eq!([largest_mtu, largest_mtu + 1, 9000].map(is_avoided), [false, true, true], "{facts:?}");
    }
    assert_eq!(veth(9000, 9000, 1).zero_copy_hazard(&options(2048)), None, "the driver has no zero-copy mode");
}

#[test]
fn the_umem_must_be_twice_the_hardware_ring() {
    let facts = nic("ice", 1500);
    let [found] = &facts.obstacles(&XdpOptions { frames: 1024, ..options(2048) })[..] else {
        panic!("expected one obstacle")
    };
    let ending = "1024 frames cannot keep filled (fix: set xdp.frames: 2048 # or ethtool -G eth0 rx 512)";
    assert!(found.to_string().ends_with(ending) && !found.is_refusal, "{found}");
    assert_eq!(facts.obstacles(&XdpOptions { frames: 2048, ..options(2048) }), []);
}

#[test]
fn jumbo_frames_need_multi_buffer_xdp_and_a_kernel_that_drops_them_whole() {
    let ice = |release: &str| Facts { kernel_release: release.into(), ..nic("ice", 9000).advertising(true, 8) };
    assert_eq!(["6.12.9-amd64", "7.0.1"].map(|release| ice(release).torn_packets().is_some()), [true, false]);
    assert_eq!(nic("mlx5_core", 9000).torn_packets(), None);
    let single = ice("7.0.1").obstacles(&XdpOptions { multi_buffer: false, ..options(2048) });
    assert_eq!(single[0].fix.as_deref(), Some("set xdp.multi_buffer: true"));
    assert!(single[1].fix.as_ref().unwrap().contains(SENDERS), "lowering the MTU alone would drop packets");
}

#[test]
fn advised_queue_counts_allow_native_xdp() {
    for (facts, expected) in [(nic("ena", 1500), 4), (google(1500), 4), (nic("ice", 1500), 8)] {
        let (count, _) = facts.native_queues(127).unwrap();
        assert_eq!(count, expected, "{}", facts.driver);
        assert_eq!(facts.using(count, count).fixes(Mode::NativeCopy, 2048), [""; 0]);
    }
}

#[test]
fn a_driver_that_resets_for_each_queue_gets_zero_copy_only_if_it_is_required() {
    let native = XdpOptions { require: Require::Native, ..options(4096) };
    for facts in [amazon("2.17.0g", 1500), Facts { device_mtu: 2000, ..google(1460) }] {
        assert!(facts.zero_copy_hazard(&native).is_some(), "{}", facts.driver);
        assert_eq!(facts.zero_copy_frame_bytes(&native), None, "copy mode needs no larger frames");
        assert_eq!(facts.zero_copy_hazard(&options(4096)), None, "{}", facts.driver);
    }
}

#[test]
fn only_the_native_mode_accepts_that_ena_drops_large_packets() {
    let required = XdpOptions { attach: Attach::Auto, ..options(2048) };
    assert!(nic("ena", 3498).native_hazard(&required).is_some());
    assert_eq!(nic("ena", 3498).native_hazard(&options(2048)), None);
    assert!(!nic("ena", 3498).obstacles(&options(2048))[0].is_refusal, "the loss is still reported");
    assert_eq!(amazon("2.14.0g", 1500).native_hazard(&required), None);
}
