//! The NIC models of the emulated machine.

use eventstream_support::{Error, Result};

/// The model of the NIC on which the engine receives. Its name is also that of its driver, except for virtio.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nic(pub &'static str);

pub const VIRTIO: Nic = Nic("virtio");
/// The models that need a recent QEMU and a kernel with all drivers, and so run only with `verify --full`. They have
/// zero-copy, native and generic XDP, in this order.
pub const OTHER_NICS: [Nic; 3] = [Nic("igb"), Nic("vmxnet3"), Nic("e1000e")];

impl Nic {
    pub fn named(name: &str) -> Result<Self> {
        let all = || [VIRTIO].into_iter().chain(OTHER_NICS);
        all().find(|nic| nic.0 == name).ok_or_else(|| {
            let known: Vec<_> = all().map(|nic| nic.0).collect();
            Error::failed(format!("unknown NIC {name}; choose one of {}", known.join(", ")))
        })
    }

    /// Returns QEMU's `-netdev` and `-device` for the NIC of a NUMA node. Node 0 sends, and node 1 receives.
    pub fn arguments(self, node: u32) -> [String; 4] {
        let (backend, device) = if self == VIRTIO {
            // Disable offloads so that packets have complete checksums, as on a physical link. The other options are
            // required for zero-copy mode.
            let device = "virtio-net-pci,mq=on,vectors=18,iommu_platform=on,disable-legacy=on,guest_tso4=off,\
                          guest_tso6=off,guest_ecn=off,guest_ufo=off,guest_csum=off,rx_queue_size=1024";
            (format!("tap,ifname=t{node},script=no,downscript=no,vhost=off,queues=4"), device)
        } else {
            ("hubport,hubid=0".to_owned(), if node == 0 { "igb" } else { self.0 })
        };
        let device = format!("{device},netdev=net{node},mac=52:54:00:00:00:0{},bus=port{node},romfile=", node + 1);
        ["-netdev".to_owned(), format!("{backend},id=net{node}"), "-device".to_owned(), device]
    }
}
