//! Finds the CPU that handles IRQs for the data disk.
//!
//! A disk with one queue per CPU, such as NVMe, interrupts the CPU that submitted the request. A single-queue disk,
//! which is common in virtual machines, always interrupts the same CPU. Those interrupts take time from any data thread
//! on that CPU, and add latency for a thread that waits for a sync on another CPU.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use eventstream_nic::Device;

use super::Machine;

impl Machine {
    /// Records the CPU that handles interrupts for a directory's disk. The directory need not exist yet.
    pub fn with_disk_of(self, directory: Option<&Path>) -> Self {
        // A synthetic topology has no disk information.
        let there = directory
            .filter(|_| self.is_this_system)
            .and_then(|directory| directory.ancestors().find_map(|place| fs::metadata(place).ok()));
        let number = there.map(|there| (rustix::fs::major(there.dev()), rustix::fs::minor(there.dev())));
        Self { disk_cpu: number.and_then(|number| interrupted_cpu(Path::new("/"), number)), ..self }
    }
}

/// Returns the CPU that handles interrupts for a block device, or for its parent disk if it is a partition. Returns
/// `None` for multi-queue disks and for stacked devices.
fn interrupted_cpu(root: &Path, (major, minor): (u32, u32)) -> Option<u32> {
    let directory = fs::canonicalize(root.join(format!("sys/dev/block/{major}:{minor}"))).ok()?;
    let queues = directory.ancestors().find_map(|directory| fs::read_dir(directory.join("mq")).ok())?.count();
    let interrupts = Device::at(root, directory).interrupts();
    let busiest = interrupts.iter().max_by_key(|interrupt| interrupt.count).filter(|_| queues == 1)?;
    busiest.effective.parse().ok()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// Builds a fake PCI disk with the given queue count and interrupt affinity, and returns the detected CPU.
    fn disk(queues: u32, effective: &str) -> Option<u32> {
        let scratch = TempDir::new().unwrap();
        let root = scratch.path();
        let file = |path: &str, content: &str| {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), content).unwrap();
        };
        let device = "sys/devices/pci0000:00/0000:00:02.0";
        (0..queues).for_each(|queue| file(&format!("{device}/virtio1/block/vda/mq/{queue}/nr_tags"), "256"));
        file(&format!("{device}/virtio1/block/vda/vda1/partition"), "1");
        for (number, name, counts, cpus) in
            [(35, "virtio1-config", "0,3", "0"), (36, "virtio1-req.0", "7,9", effective)]
        {
            file(&format!("{device}/msi_irqs/{number}"), "msix");
            file(&format!("sys/kernel/irq/{number}/actions"), name);
            file(&format!("sys/kernel/irq/{number}/per_cpu_count"), counts);
            file(&format!("proc/irq/{number}/effective_affinity_list"), cpus);
        }
        fs::create_dir_all(root.join("sys/dev/block")).unwrap();
        std::os::unix::fs::symlink(root.join(device).join("virtio1/block/vda/vda1"), root.join("sys/dev/block/254:1"))
            .unwrap();
        assert_eq!(interrupted_cpu(root, (254, 2)), None);
        interrupted_cpu(root, (254, 1))
    }

    #[test]
    fn a_disk_with_one_queue_interrupts_one_cpu() {
        assert_eq!(disk(1, "1\n"), Some(1));
        assert_eq!(disk(2, "1\n"), None, "a multi-queue disk interrupts the submitting CPU");
        assert_eq!(disk(1, "0-3\n"), None, "any");
    }
}
