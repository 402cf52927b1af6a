//! The interface that XDP serves: link, MTU, queues, and how its device is set to receive.

use eventstream::config::Config;
use eventstream::nic::{Hook, Interface, Interrupt, Queues, Settings, program_in_the_way};
use eventstream::topology::Machine;

use super::check::Check;
use super::usable_cpus;

/// What the kernel keeps of each UMEM frame for itself, and an Ethernet header.
const HEADROOM_BYTES: u32 = 256;
const HEADER_BYTES: u32 = 14;
/// A ring with fewer descriptors is full after less than a millisecond at a million packets a second.
const RING_MIN: u32 = 1024;

pub fn checks(config: &Config, machine: &Machine) -> Vec<Check> {
    let Some(name) = &config.xdp.interface else { return Vec::new() };
    let interface = match Interface::named(name) {
        Ok(interface) => interface,
        Err(error) => {
            let names = Interface::names().unwrap_or_default().join(", ");
            let found = format!("interface {name} cannot be queried: {error}; this host has {names}");
            let fix = "set xdp.interface, or --iface, to one of them";
            return vec![Check::problem("nic", found, "the engine does not start").mended_by(fix)];
        }
    };
    let settings = interface.settings().unwrap_or_default();
    let cpus = usable_cpus(machine);
    let found = [
        link(&interface),
        program(&interface),
        members(&interface),
        mtu(&interface, config.xdp.frame_bytes),
        settings.queues.and_then(|queues| self::queues(name, queues, cpus)),
        flow_hash(name, &settings),
        ring(name, &settings),
        vlan_tags(name, &settings),
        merging(name, &settings),
        interrupts(&interface.interrupts(), interface.numa_node, machine),
    ];
    let mut checks: Vec<Check> = found.into_iter().flatten().collect();
    if checks.is_empty() {
        let (driver, count) = (&interface.driver, interface.queue_count);
        checks.push(Check::ok("nic", format!("{name} ({driver}) is well set, with {count} receive queues")));
    }
    checks
}

fn link(interface: &Interface) -> Option<Check> {
    let name = &interface.name;
    (!interface.is_up).then(|| {
        Check::problem("nic link", format!("{name} is down"), "no packet comes in")
            .mended_by(format!("ip link set dev {name} up"))
    })
}

fn program(interface: &Interface) -> Option<Check> {
    let found = program_in_the_way(interface)?;
    let hook = match interface.attached.first()?.hook {
        Hook::Native => "xdpdrv",
        Hook::Generic => "xdpgeneric",
        Hook::Hardware => "xdpoffload",
    };
    let costs = "the kernel's slower UDP socket takes all datagrams";
    Some(
        Check::problem("nic program", found, costs).mended_by(format!("ip link set dev {} {hook} off", interface.name)),
    )
}

fn members(interface: &Interface) -> Option<Check> {
    let (name, driver) = (&interface.name, &interface.driver);
    interface.receives_through_others().then(|| {
        let found = format!("{name} ({driver}) receives on the queues of other devices");
        Check::advice("nic", found, "the engine uses generic XDP, which is slower")
            .mended_by("set xdp.interface to the device behind it, if all datagrams come in there")
    })
}

fn mtu(interface: &Interface, frame_bytes: u32) -> Option<Check> {
    let (name, mtu, room) = (&interface.name, interface.mtu, frame_bytes - HEADROOM_BYTES);
    (mtu + HEADER_BYTES > room).then(|| {
        let found = format!("{name} has an MTU of {mtu}, but a UMEM frame holds packets of {room} bytes");
        Check::advice("nic mtu", found, "longer packets take the kernel's slower UDP socket")
            .mended_by(format!("ip link set dev {name} mtu 1500 # or set xdp.frame_bytes: 4096"))
    })
}

fn queues(name: &str, queues: Queues, cpus: u32) -> Option<Check> {
    let Queues { in_use, max, are_combined } = queues;
    // One CPU is for the kernel, the control plane and the disk.
    let wanted = max.min(cpus.saturating_sub(1)).max(1);
    let kind = if are_combined { "combined" } else { "rx" };
    let fix = format!("ethtool -L {name} {kind} {wanted}");
    let found = format!("{name} has {in_use} receive queues, for {cpus} CPUs");
    if in_use > cpus {
        Some(Check::advice("nic queues", found, "data threads share CPUs, and each queue takes memory").mended_by(fix))
    } else if in_use > 0 && in_use < wanted {
        Some(Check::advice("nic queues", found, "the other CPUs take in no packets").mended_by(fix))
    } else {
        None
    }
}

fn flow_hash(name: &str, settings: &Settings) -> Option<Check> {
    let has_several = settings.queues.is_some_and(|queues| queues.in_use > 1);
    (has_several && settings.hashes_udp_ports == Some(false)).then(|| {
        let found = format!("{name} chooses the queue of a UDP datagram by its addresses alone");
        Check::advice("nic rss", found, "all datagrams of one sender fill one queue, and the others stay empty")
            .mended_by(format!("ethtool -N {name} rx-flow-hash udp4 sdfn"))
    })
}

fn ring(name: &str, settings: &Settings) -> Option<Check> {
    let (now, max) = settings.ring?;
    (now < RING_MIN.min(max)).then(|| {
        let found = format!("the receive rings of {name} have {now} descriptors, of at most {max}");
        let costs = format!("at a million packets a second they are full after {now} µs, and the NIC drops packets");
        Check::advice("nic ring", found, costs).mended_by(format!("ethtool -G {name} rx {}", max.min(2 * RING_MIN)))
    })
}

fn vlan_tags(name: &str, settings: &Settings) -> Option<Check> {
    (settings.removes_vlan_tags == Some(true)).then(|| {
        let found = format!("{name} removes VLAN tags before XDP sees a packet");
        let costs = "if VLANs of other hosts come in on it, the engine takes their datagrams, too";
        Check::advice("nic offloads", found, costs).mended_by(format!("ethtool -K {name} rxvlan off"))
    })
}

fn merging(name: &str, settings: &Settings) -> Option<Check> {
    (settings.merges_packets == Some(true)).then(|| {
        let found = format!("{name} merges TCP packets (LRO)");
        Check::advice("nic offloads", found, "many drivers then refuse native XDP, and generic XDP is slower")
            .mended_by(format!("ethtool -K {name} lro off"))
    })
}

/// Receive interrupts that all come to one CPU, or to CPUs of another NUMA node than the device's.
fn interrupts(interrupts: &[Interrupt], node: Option<u32>, machine: &Machine) -> Option<Check> {
    let placed: Vec<(u32, u32)> = interrupts
        .iter()
        .filter(|interrupt| interrupt.queue.is_some())
        .filter_map(|interrupt| Some((interrupt.number, interrupt.effective.parse().ok()?)))
        .collect();
    let is_near =
        |cpu: u32| node.is_none() || machine.cpu(cpu).is_none_or(|cpu| cpu.node.is_none() || cpu.node == node);
    let near: Vec<u32> = machine.usable().into_iter().filter(|cpu| is_near(*cpu)).collect();
    let (_, first) = *placed.first()?;
    let (found, costs) = if let Some((number, cpu)) = placed.iter().find(|(_, cpu)| !is_near(*cpu)) {
        let found = format!("interrupt {number} comes to CPU {cpu}, on another NUMA node than the NIC");
        (found, "each packet crosses between the nodes")
    } else if placed.len() > 1 && near.len() > 1 && placed.iter().all(|(_, cpu)| *cpu == first) {
        let found = format!("the interrupts of all {} receive queues come to CPU {first}", placed.len());
        (found, "one CPU does the kernel's work for all of them")
    } else {
        return None;
    };
    let spread = placed.iter().zip(near.iter().cycle());
    let commands = spread.map(|((number, _), cpu)| format!("echo {cpu} > /proc/irq/{number}/smp_affinity_list"));
    let check = Check::advice("nic interrupts", found, costs);
    Some(check.mended_by(commands.collect::<Vec<_>>().join("; ")))
}

#[cfg(test)]
mod tests {
    use eventstream::topology::Cpu;

    use super::*;

    fn interrupt(queue: u32, cpu: u32) -> Interrupt {
        let (name, effective) = (format!("eth0-rx-{queue}"), cpu.to_string());
        Interrupt { number: 30 + queue, name, queue: Some(queue), allowed: "0-3".into(), effective, count: 1 }
    }

    /// CPUs 0 and 1 are on node 0, CPUs 2 and 3 on node 1.
    fn machine() -> Machine {
        let mut machine = Machine::flat(0..4);
        machine.cpus.iter_mut().for_each(|cpu: &mut Cpu| cpu.node = Some(cpu.number / 2));
        machine
    }

    #[test]
    fn interrupts_on_one_cpu_or_far_away_are_spread_near_the_nic() {
        let fix = |cpus: [u32; 2], node| {
            interrupts(&[interrupt(0, cpus[0]), interrupt(1, cpus[1])], node, &machine()).and_then(|check| check.fix)
        };
        let near = "echo 2 > /proc/irq/30/smp_affinity_list; echo 3 > /proc/irq/31/smp_affinity_list";
        assert_eq!(fix([2, 2], Some(1)).as_deref(), Some(near));
        assert_eq!(fix([2, 0], Some(1)).as_deref(), Some(near));
        assert_eq!(fix([2, 3], Some(1)), None);
        assert_eq!(fix([0, 3], None), None, "the NIC's node is unknown");
        assert!(interrupts(&[], Some(1), &machine()).is_none(), "a device without hardware");
    }

    #[test]
    fn settings_that_cost_packets_are_found_with_the_command() {
        let fix = |check: Option<Check>| check.and_then(|check| check.fix).unwrap_or_default();
        let counted = |in_use, cpus| fix(queues("eth0", Queues { in_use, max: 8, are_combined: true }, cpus));
        assert_eq!([counted(1, 4), counted(8, 4)], ["ethtool -L eth0 combined 3"; 2]);
        assert_eq!([counted(3, 4), counted(4, 4), counted(1, 2)], [""; 3]);
        let settings = Settings {
            queues: Some(Queues { in_use: 2, max: 2, are_combined: true }),
            ring: Some((512, 4096)),
            hashes_udp_ports: Some(false),
            removes_vlan_tags: Some(false),
            merges_packets: Some(true),
        };
        assert_eq!(fix(ring("eth0", &settings)), "ethtool -G eth0 rx 2048");
        assert_eq!(fix(flow_hash("eth0", &settings)), "ethtool -N eth0 rx-flow-hash udp4 sdfn");
        assert_eq!(fix(merging("eth0", &settings)), "ethtool -K eth0 lro off");
        assert!(ring("eth0", &Settings { ring: Some((256, 256)), ..settings }).is_none(), "it cannot have more");
    }
}
