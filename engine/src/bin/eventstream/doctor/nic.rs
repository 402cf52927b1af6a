//! Checks the XDP interface: link state, MTU, busy polling, queues and receive settings.

use eventstream::config::{Config, Xdp, XdpMode};
use eventstream::nic::{
    Hook, Interface, Interrupt, JumboLimit, PACKET_HEADROOM_BYTES, Queues, Settings, missing_busy_polling,
    program_in_the_way,
};
use eventstream::topology::{Machine, Nic};

use super::check::{Check, Level};
use super::usable_cpus;

/// Largest MTU whose packets fit in a UMEM frame of 4096 bytes.
const SINGLE_FRAME_MTU_MAX: u32 = 3826;
/// Minimum recommended ring size. A smaller ring fills in under a millisecond at one million packets per second.
const RING_MIN: u32 = 1024;
/// Largest `xdp.frames` or `xdp.rx_ring` that counts as small. Copies of an older `default.yaml` have this value.
const SMALL_UMEM_FRAMES: u32 = 4096;

/// Runs the checks. `is_root` indicates whether the engine will run as root.
pub fn checks(config: &Config, machine: &Machine, is_root: bool) -> Vec<Check> {
    let Some(name) = &config.xdp.interface else { return Vec::new() };
    let interface = match Interface::named(name) {
        Ok(interface) => interface,
        Err(error) => {
            let names = Interface::names().unwrap_or_default().join(", ");
            let found = format!("cannot query interface {name}: {error}; available interfaces: {names}");
            let fix = "set xdp.interface or --iface to one of the available interfaces";
            return vec![Check::problem("nic", found, "the engine fails to start").with_fix(fix)];
        }
    };
    let settings = interface.settings().unwrap_or_default();
    let cpus = usable_cpus(machine);
    let found = [
        link(&interface),
        program(&interface),
        members(&interface),
        mtu(&interface, &config.xdp, JumboLimit::of(&interface)),
        config.xdp.busy_poll.then(|| busy_polling(&interface, is_root)),
        settings.queues.and_then(|queues| self::queues(name, queues, cpus)),
        flow_hash(name, &settings),
        ring(name, &settings),
        small_umem(config),
        vlan_tags(name, &settings),
        merging(name, &settings),
        interrupts(&interface.interrupts(), interface.numa_node, machine),
    ];
    let mut checks: Vec<Check> = found.into_iter().flatten().collect();
    if checks.iter().all(|check| check.level == Level::Ok) {
        let (driver, count) = (&interface.driver, interface.queue_count);
        checks
            .push(Check::ok("nic", format!("{name} ({driver}) is configured correctly, with {count} receive queues")));
    }
    checks
}

fn link(interface: &Interface) -> Option<Check> {
    let name = &interface.name;
    (!interface.is_up).then(|| {
        Check::problem("nic link", format!("{name} is down"), "no packets are received")
            .with_fix(format!("ip link set dev {name} up"))
    })
}

fn program(interface: &Interface) -> Option<Check> {
    let found = program_in_the_way(interface)?;
    let hook = match interface.attached.first()?.hook {
        Hook::Native => "xdpdrv",
        Hook::Generic => "xdpgeneric",
        Hook::Hardware => "xdpoffload",
    };
    let costs = "all datagrams go through the slower kernel UDP socket";
    Some(Check::problem("nic program", found, costs).with_fix(format!("ip link set dev {} {hook} off", interface.name)))
}

fn members(interface: &Interface) -> Option<Check> {
    let (name, driver) = (&interface.name, &interface.driver);
    interface.receives_through_others().then(|| {
        let found = format!("{name} ({driver}) receives packets through the queues of other devices");
        Check::advice("nic", found, "the engine uses generic XDP, which is slower")
            .with_fix("set xdp.interface to the underlying device, if all datagrams arrive on that device")
    })
}

fn mtu(interface: &Interface, xdp: &Xdp, limit: Option<JumboLimit>) -> Option<Check> {
    let packet_bytes = interface.jumbo_packet_bytes(xdp.frame_bytes)?;
    let (name, mtu, capacity) = (&interface.name, interface.mtu, xdp.frame_bytes - PACKET_HEADROOM_BYTES);
    let found = format!("{name} has an MTU of {mtu}; the largest packet that fits in a UMEM frame is {capacity} bytes");
    let advice = |found: String, costs: &str, alternative: &str| {
        let fix = format!("ip link set dev {name} mtu 1500{alternative}");
        Some(Check::advice("nic mtu", found, costs).with_fix(fix))
    };
    let applies = |limit: &JumboLimit| match limit {
        JumboLimit::Kernel => true,
        JumboLimit::Driver => xdp.mode != XdpMode::Generic && mtu > SINGLE_FRAME_MTU_MAX,
        JumboLimit::ZeroCopy => xdp.mode != XdpMode::Generic && xdp.zero_copy,
    };
    let fits_a_frame = mtu <= SINGLE_FRAME_MTU_MAX;
    let larger_frames = if fits_a_frame { " # or set xdp.frame_bytes: 4096" } else { "" };
    match limit.filter(applies) {
        _ if !xdp.multi_buffer => advice(found, JumboLimit::Kernel.cost(), " # or set xdp.multi_buffer: true"),
        Some(limit) => advice(format!("{found}; {limit}"), limit.cost(), larger_frames),
        None if fits_a_frame => advice(found, "larger packets must be copied for reassembly", larger_frames),
        None => Some(Check::ok("nic mtu", format!("{found}; multi-buffer AF_XDP receives up to {packet_bytes} bytes"))),
    }
}

fn busy_polling(interface: &Interface, is_root: bool) -> Check {
    const CHECK: &str = "nic busy poll";
    const COSTS: &str = "xdp.busy_poll has no effect, and the engine uses interrupts";
    let name = &interface.name;
    match missing_busy_polling().map_or_else(|| interface.missing_busy_poll_settings(), Err) {
        Err(reason) => Check::problem(CHECK, reason, COSTS).with_fix("set xdp.busy_poll: false"),
        Ok(missing) if !is_root && !missing.is_empty() => {
            let command = |(file, value): &(&str, &str)| format!("echo {value} > /sys/class/net/{name}/{file}");
            let found = format!("{name} does not defer interrupts, and only root can change this setting");
            Check::problem(CHECK, found, COSTS).with_fix(missing.iter().map(command).collect::<Vec<_>>().join("; "))
        }
        Ok(_) if interface.is_virtual() => {
            let found = format!("{name} ({}) is a software device without interrupts", interface.driver);
            Check::advice(CHECK, found, "busy polling has no benefit and may be unavailable")
                .with_fix("set xdp.busy_poll: false")
        }
        Ok(_) => Check::ok(CHECK, format!("the kernel supports busy polling, and {name} can defer its interrupts")),
    }
}

fn queues(name: &str, queues: Queues, cpus: u32) -> Option<Check> {
    let Queues { in_use, max, are_combined } = queues;
    // Leave one CPU for the kernel, the control plane and disk I/O.
    let wanted = max.min(cpus.saturating_sub(1)).max(1);
    let kind = if are_combined { "combined" } else { "rx" };
    let fix = format!("ethtool -L {name} {kind} {wanted}");
    let found = format!("{name} has {in_use} receive queues for {cpus} CPUs");
    if in_use > cpus {
        Some(
            Check::advice("nic queues", found, "data threads share CPUs, and each extra queue uses memory")
                .with_fix(fix),
        )
    } else if in_use > 0 && in_use < wanted {
        Some(Check::advice("nic queues", found, "the remaining CPUs receive no packets").with_fix(fix))
    } else {
        None
    }
}

fn flow_hash(name: &str, settings: &Settings) -> Option<Check> {
    let has_several = settings.queues.is_some_and(|queues| queues.in_use > 1);
    (has_several && settings.hashes_udp_ports == Some(false)).then(|| {
        let found = format!("{name} assigns UDP datagrams to queues by IP address only, ignoring ports");
        Check::advice("nic rss", found, "all datagrams from one sender go to a single queue while the others are idle")
            .with_fix(format!("ethtool -N {name} rx-flow-hash udp4 sdfn"))
    })
}

fn ring(name: &str, settings: &Settings) -> Option<Check> {
    let (now, max) = settings.ring?;
    (now < RING_MIN.min(max)).then(|| {
        let found = format!("the receive rings of {name} have {now} descriptors (the maximum is {max})");
        let costs = format!(
            "at one million packets per second, a ring fills up in {now} µs, after which the NIC drops packets"
        );
        Check::advice("nic ring", found, costs).with_fix(format!("ethtool -G {name} rx {}", max.min(2 * RING_MIN)))
    })
}

/// Reports a small `xdp.frames` or `xdp.rx_ring`, if the default would be larger.
fn small_umem(config: &Config) -> Option<Check> {
    let sizes = [("xdp.frames", config.xdp.frames), ("xdp.rx_ring", config.xdp.rx_ring)];
    let (key, size) = sizes.into_iter().filter(|(_, size)| *size != Xdp::AUTO).min_by_key(|(_, size)| *size)?;
    let mut automatic = config.clone();
    (automatic.xdp.frames, automatic.xdp.rx_ring) = (Xdp::AUTO, Xdp::AUTO);
    Nic::wanted(config).ok()?.0.size_umems(&mut automatic);
    (size <= SMALL_UMEM_FRAMES && size < automatic.xdp.frames).then(|| {
        let found = format!("{key} is {size}, but the default for this host is {}", automatic.xdp.frames);
        let costs = format!("at 100,000 packets per second, a queue drops packets after a pause of {} ms", size / 100);
        Check::advice("nic frames", found, costs).with_fix("remove xdp.frames and xdp.rx_ring, or set them to auto")
    })
}

fn vlan_tags(name: &str, settings: &Settings) -> Option<Check> {
    (settings.removes_vlan_tags == Some(true)).then(|| {
        let found = format!("{name} strips VLAN tags before XDP sees the packets");
        let costs = "if the interface carries VLANs for other hosts, the engine also receives their datagrams";
        Check::advice("nic offloads", found, costs).with_fix(format!("ethtool -K {name} rxvlan off"))
    })
}

fn merging(name: &str, settings: &Settings) -> Option<Check> {
    (settings.merges_packets == Some(true)).then(|| {
        let found = format!("{name} merges TCP packets (LRO)");
        Check::advice(
            "nic offloads",
            found,
            "many drivers do not support native XDP with LRO, and generic XDP is slower",
        )
        .with_fix(format!("ethtool -K {name} lro off"))
    })
}

/// Reports receive interrupts that all go to one CPU, or that go to a different NUMA node than the NIC's.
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
        let found = format!("interrupt {number} is handled by CPU {cpu}, which is not on the NIC's NUMA node");
        (found, "every packet is transferred between NUMA nodes")
    } else if placed.len() > 1 && near.len() > 1 && placed.iter().all(|(_, cpu)| *cpu == first) {
        let found = format!("the interrupts of all {} receive queues are handled by CPU {first}", placed.len());
        (found, "a single CPU handles kernel packet processing for all queues")
    } else {
        return None;
    };
    let spread = placed.iter().zip(near.iter().cycle());
    let commands = spread.map(|((number, _), cpu)| format!("echo {cpu} > /proc/irq/{number}/smp_affinity_list"));
    let check = Check::advice("nic interrupts", found, costs);
    Some(check.with_fix(commands.collect::<Vec<_>>().join("; ")))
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
    fn concentrated_or_remote_interrupts_are_spread_over_the_nics_node() {
        let fix = |cpus: [u32; 2], node| {
            interrupts(&[interrupt(0, cpus[0]), interrupt(1, cpus[1])], node, &machine()).and_then(|check| check.fix)
        };
        let near = "echo 2 > /proc/irq/30/smp_affinity_list; echo 3 > /proc/irq/31/smp_affinity_list";
        assert_eq!(fix([2, 2], Some(1)).as_deref(), Some(near));
        assert_eq!(fix([2, 0], Some(1)).as_deref(), Some(near));
        assert_eq!(fix([2, 3], Some(1)), None);
        assert_eq!(fix([0, 3], None), None, "the NIC's node is unknown");
        assert!(interrupts(&[], Some(1), &machine()).is_none(), "a virtual device has no interrupts");
    }

    #[test]
    fn settings_that_lose_packets_are_reported_with_a_fix() {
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
        assert!(
            ring("eth0", &Settings { ring: Some((256, 256)), ..settings }).is_none(),
            "the ring is already at its maximum size"
        );
    }
}
