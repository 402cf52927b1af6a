//! Reads the NUMA node and the queue interrupts of a NIC or disk from sysfs and procfs.
//!
//! - **Thread**: control, at startup. Virtual devices (veth, loopback) have no node or interrupts.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::profile::InterruptNames;

/// An interrupt of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Interrupt {
    pub number: u32,
    /// The name that the driver gave the interrupt.
    pub name: String,
    /// The receive queue, if the name identifies one that is in use.
    pub queue: Option<u32>,
    /// The CPUs that may handle the interrupt, as a list such as `0-3,8`. `effective` lists the CPUs that actually
    /// handle it.
    pub allowed: String,
    pub effective: String,
    /// Number of times the interrupt has fired since boot.
    pub count: u64,
}

/// A device's directory in sysfs, under a given file system root.
pub struct Device {
    root: PathBuf,
    directory: PathBuf,
}

impl Device {
    /// Creates a device from its sysfs directory, or from a subdirectory of it.
    pub fn at(root: &Path, directory: PathBuf) -> Self {
        Self { root: root.to_owned(), directory }
    }

    /// Finds a device by interface name. Falls back to its PCI address if sysfs belongs to another network namespace.
    pub fn of(root: &Path, interface: &str, bus: &str) -> Option<Self> {
        let places = [format!("sys/class/net/{interface}/device"), format!("sys/bus/pci/devices/{bus}")];
        let known = places.iter().zip([interface, bus]).filter(|(_, name)| !name.is_empty());
        let directory = known.into_iter().find_map(|(place, _)| fs::canonicalize(root.join(place)).ok())?;
        Some(Self::at(root, directory))
    }

    /// Iterates over the device's directory and its ancestors. For a device on a nested bus, such as virtio, the NUMA
    /// node and interrupts belong to the parent device.
    fn with_parents(&self) -> impl Iterator<Item = &Path> {
        let devices = fs::canonicalize(self.root.join("sys/devices")).unwrap_or_default();
        self.directory
            .ancestors()
            .take_while(move |directory| **directory != *devices && directory.starts_with(&devices))
    }

    /// Returns the device's NUMA node, or `None` if the firmware does not report one (sysfs shows -1).
    pub fn numa_node(&self) -> Option<u32> {
        self.with_parents().find_map(|directory| text(&directory.join("numa_node")))?.parse().ok()
    }

    /// Reads a file in the device's own directory.
    pub(super) fn attribute(&self, name: &str) -> Option<String> {
        text(&self.directory.join(name))
    }

    pub fn interrupts(&self) -> Vec<Interrupt> {
        let Some(listing) = self.with_parents().find_map(|directory| fs::read_dir(directory.join("msi_irqs")).ok())
        else {
            return Vec::new();
        };
        let numbers = listing.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let mut interrupts: Vec<Interrupt> = numbers.filter_map(|number| self.interrupt(number)).collect();
        interrupts.sort_by_key(|interrupt| interrupt.number);
        interrupts
    }

    /// Returns the interrupts of a NIC that uses `queue_count` queues. After `ethtool -L`, mlx5 keeps those of the
    /// removed queues under the same names: `mlx5_comp_eqn_get` creates them, and closing a channel frees none.
    pub(super) fn nic_interrupts(&self, interface: &str, scheme: InterruptNames, queue_count: u32) -> Vec<Interrupt> {
        let mut interrupts = self.interrupts();
        let names: Vec<&str> = interrupts.iter().map(|interrupt| interrupt.name.as_str()).collect();
        for (queue, interrupt) in receive_queues(&names, interface, scheme).into_iter().zip(&mut interrupts) {
            interrupt.queue = queue.filter(|queue| *queue < queue_count);
        }
        interrupts
    }

    /// Reads the details of an interrupt. Returns `None` for an unused vector.
    fn interrupt(&self, number: u32) -> Option<Interrupt> {
        let name = text(&self.root.join(format!("sys/kernel/irq/{number}/actions"))).filter(|name| !name.is_empty())?;
        let counts = text(&self.root.join(format!("sys/kernel/irq/{number}/per_cpu_count"))).unwrap_or_default();
        let affinity = |which: &str| text(&self.root.join(format!("proc/irq/{number}/{which}"))).unwrap_or_default();
        Some(Interrupt {
            number,
            queue: None,
            name,
            allowed: affinity("smp_affinity_list"),
            effective: affinity("effective_affinity_list"),
            count: counts.split(',').filter_map(|count| count.parse::<u64>().ok()).sum(),
        })
    }
}

fn text(path: &Path) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}

/// Returns the receive queue of each of an interface's interrupts. Names such as `virtio0-config` and
/// `virtio0-output.0` have none.
fn receive_queues(names: &[&str], interface: &str, scheme: InterruptNames) -> Vec<Option<u32>> {
    let queue = |name: &&str| {
        let name = name.split('@').next()?;
        let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
        let has = |words: &[&str]| words.iter().any(|word| stem.to_ascii_lowercase().contains(word));
        let first = match scheme {
            InterruptNames::UsualOrPlain if stem.strip_suffix('-') == Some(interface) => 0,
            // i40e and ice name the queue of their flow director like a data queue.
            InterruptNames::Usual | InterruptNames::UsualOrPlain
                if has(&["rx", "input", "comp"]) && !has(&[":fdir-", ":ctrl-"]) =>
            {
                0
            }
            InterruptNames::Prefixed(prefixes) => prefixes.iter().find(|(prefix, _)| *prefix == stem)?.1,
            InterruptNames::SecondHalf(word) if has(&[word]) => {
                names.iter().filter(|name| name.contains(word)).count() as u32 / 2
            }
            _ => return None,
        };
        name[stem.len()..].parse::<u32>().ok()?.checked_sub(first)
    };
    names.iter().map(queue).collect()
}

/// Assigns a virtual function's interrupts to the `queue_count` queues of its synthetic NIC. `netif_get_rxqueue` maps
/// any further queue to the first.
pub(super) fn seen_from_above(mut interrupts: Vec<Interrupt>, queue_count: u32) -> Vec<Interrupt> {
    let queues = interrupts.iter_mut().filter_map(|interrupt| interrupt.queue.as_mut());
    queues.filter(|queue| **queue >= queue_count).for_each(|queue| *queue = 0);
    interrupts
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::profile::Profile;

    struct Root(TempDir);

    impl Root {
        fn new() -> Self {
            Self(TempDir::new().unwrap())
        }

        fn file(&self, path: &str, content: &str) {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }

        fn device(&self, interface: &str, directory: &str) -> Device {
            let class = self.0.path().join("sys/class/net").join(interface);
            fs::create_dir_all(&class).unwrap();
            std::os::unix::fs::symlink(self.0.path().join(directory), class.join("device")).unwrap();
            Device::of(self.0.path(), interface, "").unwrap()
        }
    }

    #[test]
    fn numa_node_comes_from_the_device_or_its_parent() {
        let root = Root::new();
        root.file("sys/devices/pci0000:00/0000:00:03.0/numa_node", "1\n");
        root.file("sys/devices/pci0000:00/0000:00:03.0/virtio0/features", "0\n");
        root.file("sys/devices/pci0000:00/0000:00:04.0/numa_node", "-1\n");
        // Files above sys/devices must be ignored.
        root.file("sys/numa_node", "7\n");
        root.file("sys/devices/virtual/thing/x", "");
        assert_eq!(root.device("eth0", "sys/devices/pci0000:00/0000:00:03.0").numa_node(), Some(1));
        assert_eq!(root.device("eth1", "sys/devices/pci0000:00/0000:00:03.0/virtio0").numa_node(), Some(1));
        assert_eq!(root.device("eth2", "sys/devices/pci0000:00/0000:00:04.0").numa_node(), None);
        assert_eq!(root.device("eth3", "sys/devices/virtual/thing").numa_node(), None);
        assert!(Device::of(root.0.path(), "veth0", "").is_none());
    }

    #[test]
    fn interrupts_name_their_queues_and_cpus() {
        let root = Root::new();
        let names = [
            (24, "virtio0-config"),
            (25, "virtio0-input.0"),
            (26, "virtio0-output.0"),
            (27, ""),
            (28, "virtio0-input.1"),
        ];
        for (number, name) in names {
            root.file(&format!("sys/devices/pci0000:00/0000:00:03.0/msi_irqs/{number}"), "msix\n");
            root.file(&format!("sys/kernel/irq/{number}/actions"), &format!("{name}\n"));
        }
        root.file("proc/irq/25/smp_affinity_list", "0-3\n");
        root.file("proc/irq/25/effective_affinity_list", "2\n");
        fs::create_dir_all(root.0.path().join("sys/devices/pci0000:00/0000:00:03.0/virtio0")).unwrap();
        let device = root.device("eth0", "sys/devices/pci0000:00/0000:00:03.0/virtio0");
        let interrupts = device.nic_interrupts("eth0", InterruptNames::Usual, 1);
        let queues: Vec<_> = interrupts.iter().map(|interrupt| (interrupt.number, interrupt.queue)).collect();
        assert_eq!(queues, [(24, None), (25, Some(0)), (26, None), (28, None)], "queue 1 is not in use");
        assert_eq!((interrupts[1].allowed.as_str(), interrupts[1].effective.as_str()), ("0-3", "2"));

        let above = seen_from_above(device.nic_interrupts("eth0", InterruptNames::Usual, 2), 1);
        assert_eq!(Vec::from_iter(above.iter().map(|interrupt| interrupt.queue)), [None, Some(0), None, Some(0)]);
    }

    /// The names follow the format strings in each driver, such as those of `efx_get_channel_name` and of mana's
    /// gdma_main.c.
    #[test]
    fn interrupt_names_of_common_drivers_are_recognized() {
        let cases: &[(_, &[_], &[_])] = &[
            ("i40e", &["i40e-eth0-TxRx-13", "i40e-0000:3b:00.0:fdir-TxRx-0"], &[Some(13), None]),
            ("ice", &["ice-0000:3b:00.0:ctrl-TxRx-0"], &[None]),
            ("mlx5_core", &["mlx5_comp7@pci:0000:3b:00.0", "mlx5_async0@pci:0000:3b:00.0"], &[Some(7), None]),
            ("mlx4_en", &["mlx4-1@0000:3b:00.0"], &[Some(0)]),
            ("ena", &["eth0-Tx-Rx-2"], &[Some(2)]),
            ("ixgbevf", &["eth0-TxRx-1", "eth0-tx-1", "eth0"], &[Some(1), None, None]),
            ("sfc", &["eth0-3", "eth0-rx-2", "eth0-tx-0", "eth0-xdp-0"], &[Some(3), Some(2), None, None]),
            ("tg3", &["eth0-0", "eth0-txrx-1"], &[None, Some(1)]),
            ("mana", &["mana_hwc@pci:7870:00:00.0", "mana_q2@pci:7870:00:00.0"], &[None, Some(2)]),
            ("mana", &["mana_msi1@pci:7870:00:00.0"], &[Some(0)]),
            ("gve", &["gve-mgmnt@pci:0", "gve-ntfy-blk0@pci:0", "gve-ntfy-blk1@pci:0"], &[None, None, Some(0)]),
            ("gve", &["eth0-ntfy-block.0", "eth0-ntfy-block.1"], &[None, Some(0)]),
        ];
        for (driver, names, queues) in cases {
            assert_eq!(receive_queues(names, "eth0", Profile::of(driver, "", "").interrupt_names), *queues, "{driver}");
        }
    }
}
