//! Checks each XDP interface: link state, the driver's conditions, MTU, busy polling, queues and receive settings.

use eventstream_config::{Config, Xdp, XdpMode, XdpRequire};
use eventstream_control::topology::{Machine, Nic, Plan};
use eventstream_nic::{
    Hook, Interface, Interrupt, JumboLimit, Mode, Obstacle, PACKET_HEADROOM_BYTES, Remedy, Settings,
    missing_busy_polling, program_in_the_way,
};

use super::check::{Check, Level};

pub(super) const QUEUE_CHECK: &str = "nic queues";
/// Largest MTU whose packets fit in a UMEM frame of 4096 bytes.
const SINGLE_FRAME_MTU_MAX: u32 = 3826;
/// Minimum recommended ring size. A smaller ring fills in under a millisecond at one million packets per second.
const RING_MIN: u32 = 1024;
/// Largest `xdp.frames` or `xdp.rx_ring` that counts as small. Copies of an older `default.yaml` have this value.
const SMALL_UMEM_FRAMES: u32 = 4096;
/// Recommended number of receive queues, if the NIC's node has the CPUs. Half or twice as many are not reported. The
/// queues divide one UMEM budget, which by default gives each of eight 16,384 frames.
const USEFUL_QUEUES: u32 = 8;

/// Runs the checks. `is_root` indicates whether the engine will run as root.
pub fn checks(config: &Config, machine: &Machine, is_root: bool) -> Vec<Check> {
    let mut checks = Vec::new();
    for check in config.xdp.interface.iter().flat_map(|name| interface(name, config, machine, is_root)) {
        // Some checks concern the whole host or configuration, and so are the same for each interface.
        if !checks.contains(&check) {
            checks.push(check);
        }
    }
    checks
}

fn interface(name: &str, config: &Config, machine: &Machine, is_root: bool) -> Vec<Check> {
    let interface = match Interface::named(name) {
        Ok(interface) => interface,
        Err(error) => {
            let names = Interface::names().unwrap_or_default().join(", ");
            let found = format!("cannot query interface {name}: {error}; available interfaces: {names}");
            let fix = "set xdp.interface or --iface to one of the available interfaces";
            return vec![Check::problem("nic", found, "the engine fails to start").with_fix(fix)];
        }
    };
    let mut sized = config.clone();
    let host = Nic::wanted(config).unwrap_or_default().0.umem_host(config).unwrap_or_default();
    sized.choose_umem_sizes(host);
    let selected = Nic::assignment(config, name).ok();
    let excess = selected.as_ref().and_then(|found| Some(found.explain_excess(*found.excess.first()?)));
    let devices = Nic::devices(config, name);
    // All interfaces, and the members of a bond, share the memory.
    let device_count: usize = config.xdp.interface.iter().map(|name| Nic::devices(config, name).len()).sum();
    let affordable = (config.affordable_queues(host) / device_count.max(1) as u32).max(1);
    let runners = Plan::for_host(config, machine).map_or(Vec::new(), |plan| plan.runners);
    let data_cpus: Vec<u32> = runners.iter().filter_map(|runner| runner.cpu).collect();
    let mut checks: Vec<Check> =
        devices.iter().flat_map(|found| device(found, &sized, machine, &data_cpus, affordable, is_root)).collect();
    checks.extend(link(&interface).filter(|_| devices.iter().all(|device| device.index != interface.index)));
    checks.extend(excess.map(|found| obstacle(found, &config.xdp)));
    checks.extend(small_umem(config));
    let latency = selected.map_or(Vec::new(), |nic| super::latency::checks(&nic, &runners));
    // Advise only one queue count.
    if latency.iter().any(|check| check.check == QUEUE_CHECK && check.fix.is_some()) {
        checks.retain(|check| check.check != QUEUE_CHECK);
    }
    checks.extend(latency);
    if devices.iter().any(|device| !device.attached.is_empty()) {
        checks.iter_mut().filter_map(|check| check.fix.as_mut()).for_each(add_need_for_stop);
    }
    if checks.iter().all(|check| check.level == Level::Ok) {
        let (driver, count) = (&interface.driver, devices.iter().map(|device| device.queue_count).sum::<u32>());
        checks
            .push(Check::ok("nic", format!("{name} ({driver}) is configured correctly, with {count} receive queues")));
    }
    checks
}

/// Marks a command that does not work beside a running engine. The kernel keeps the queues that have a socket, ice and
/// i40e also their rings, and the engine chooses its mode, queues and frame size only at startup.
fn add_need_for_stop(fix: &mut String) {
    const NEEDS_STOP: [&str; 6] = ["ethtool -L", "ethtool -G", " mtu ", " lro off", "rx-gro-hw", "sriov_numvfs"];
    if NEEDS_STOP.iter().any(|part| fix.contains(part)) {
        fix.push_str(if fix.contains('#') { "; stop the engine first" } else { " # stop the engine first" });
    }
}

/// Checks one device that receives packets. The automatic sizes in `xdp` must have been chosen.
fn device(
    interface: &Interface,
    config: &Config,
    machine: &Machine,
    data_cpus: &[u32],
    affordable_queues: u32,
    is_root: bool,
) -> Vec<Check> {
    let xdp = &config.xdp;
    let (name, settings) = (&interface.name, interface.settings().unwrap_or_default());
    let is_generic = xdp.mode == XdpMode::Generic || interface.receives_through_others();
    let mut obstacles =
        if is_generic { Vec::new() } else { interface.obstacles(xdp.frame_bytes, xdp.frames, xdp.multi_buffer) };
    obstacles.retain(|obstacle| xdp.zero_copy || obstacle.prevents != Mode::NativeZerocopy);
    if is_generic || obstacles.iter().any(|obstacle| obstacle.prevents == Mode::NativeCopy) {
        obstacles.extend(interface.coalescing_obstacle());
    }
    // Advice must not contradict the fix for an obstacle.
    let is_free = |remedy| obstacles.iter().all(|found| found.remedy != remedy);
    let cpus = near_cpus(interface.numa_node, machine).len() as u32;
    let mut in_use = interface.interrupts();
    in_use.retain(|interrupt| interrupt.queue.is_some());
    let found = [
        link(interface),
        program(interface),
        members(interface),
        mtu(interface, xdp).filter(|_| is_free(Remedy::Mtu) && is_free(Remedy::XdpFrameBytes)),
        xdp.busy_poll.then(|| busy_polling(interface, is_root)),
        // On a software device, the sender chooses the queue, so only the memory matters.
        queues(name, interface.queue_count, cpus, |wanted| interface.native_queues(wanted.min(affordable_queues)))
            .filter(|_| !interface.is_virtual())
            .or_else(|| shallow_queues(interface, xdp, affordable_queues))
            .filter(|_| is_free(Remedy::QueueCount)),
        flow_hash(name, &interface.driver, &settings, config),
        ring(name, &settings, xdp),
        vlan_tags(name, &settings),
        interrupts(&in_use, interface.numa_node, machine, data_cpus),
    ];
    found.into_iter().flatten().chain(obstacles.into_iter().map(|found| obstacle(found, xdp))).collect()
}

fn obstacle(obstacle: Obstacle, xdp: &Xdp) -> Check {
    let Obstacle { prevents, cause, fix, is_refusal, .. } = obstacle;
    let is_native = prevents != Mode::NativeZerocopy;
    let name = if is_native { "nic native xdp" } else { "nic zero-copy" };
    let check = if !is_refusal {
        Check::advice(name, cause, "the NIC can drop packets before XDP sees them")
    } else if xdp.require == XdpRequire::Zerocopy || is_native && xdp.require == XdpRequire::Native {
        Check::problem(name, cause, "the engine fails to start, because of xdp.require")
    } else if prevents == Mode::GenericCopy {
        Check::advice("nic", cause, "datagrams go through the slower kernel UDP socket")
    } else if is_native && xdp.mode == XdpMode::Native {
        Check::problem(name, cause, "all datagrams go through the slower kernel UDP socket")
    } else if is_native {
        Check::advice(name, cause, "the engine uses generic XDP, which is slower")
    } else if fix.is_some() {
        Check::advice(name, cause, "the kernel copies every packet")
    } else {
        return Check::ok(name, format!("{cause}, so the kernel copies every packet"));
    };
    check.with_fix(
        fix.unwrap_or_else(|| "use a NIC that supports this mode; see docs/internals/tuning.md#nic-drivers".to_owned()),
    )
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

fn mtu(interface: &Interface, xdp: &Xdp) -> Option<Check> {
    let packet_bytes = interface.jumbo_packet_bytes(xdp.frame_bytes)?;
    let (name, mtu, capacity) = (&interface.name, interface.mtu, xdp.frame_bytes - PACKET_HEADROOM_BYTES);
    let found = format!("{name} has an MTU of {mtu}; the largest packet that fits in a UMEM frame is {capacity} bytes");
    let advice = |found: String, costs: &str, alternative: &str| {
        let fix = format!("ip link set dev {name} mtu 1500{alternative}");
        Some(Check::advice("nic mtu", found, costs).with_fix(fix))
    };
    // With larger frames, the engine loads a single-buffer program, which the driver may refuse at this MTU.
    let native_obstacles = |frame_bytes| {
        let obstacles = interface.obstacles(frame_bytes, xdp.frames, xdp.multi_buffer);
        obstacles.iter().filter(|found| found.prevents == Mode::NativeCopy).count()
    };
    let fits_a_frame = mtu <= SINGLE_FRAME_MTU_MAX && native_obstacles(4096) <= native_obstacles(xdp.frame_bytes);
    let larger_frames = if fits_a_frame { " # or set xdp.frame_bytes: 4096" } else { "" };
    // The driver's limits are reported as obstacles.
    match JumboLimit::of(interface).filter(|limit| *limit == JumboLimit::Kernel) {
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

/// Compares the number of queues with the `cpus` on the NIC's node. `allowed` is [`Interface::native_queues`].
fn queues(name: &str, in_use: u32, cpus: u32, allowed: impl Fn(u32) -> Option<(u32, String)>) -> Option<Check> {
    // Leave one CPU for the kernel, the control plane and disk I/O.
    let (wanted, fix) = allowed(cpus.saturating_sub(1).clamp(1, USEFUL_QUEUES))?;
    let costs = if in_use > cpus.clamp(1, 2 * USEFUL_QUEUES) {
        "the queues divide one memory budget, so each absorbs a shorter burst"
    } else if in_use < wanted.min(USEFUL_QUEUES / 2) {
        "the remaining CPUs receive no packets"
    } else {
        return None;
    };
    let found = format!("{name} has {in_use} receive queues for {cpus} nearby CPUs");
    Some(Check::advice(QUEUE_CHECK, found, costs).with_fix(fix))
}

/// Reports that the memory does not give every queue enough frames for a burst.
fn shallow_queues(interface: &Interface, xdp: &Xdp, affordable: u32) -> Option<Check> {
    let (name, count, frames) = (&interface.name, interface.queue_count, xdp.frames);
    (count > affordable && frames < Xdp::BURST_FRAMES).then(|| {
        let found = format!("{name} has {count} receive queues, so each gets only {frames} frames");
        let fix = interface.native_queues(affordable).map(|(_, command)| command);
        Check::advice(QUEUE_CHECK, found, "a queue drops a burst from one sender that a kernel socket would keep")
            .with_fix(fix.unwrap_or_else(|| format!("use fewer queues: at most {affordable}")))
    })
}

/// Reports a hash that includes the UDP ports if inputs need each host's order, and one that ignores them otherwise.
fn flow_hash(name: &str, driver: &str, settings: &Settings, config: &Config) -> Option<Check> {
    settings.queues.filter(|queues| queues.in_use > 1)?;
    // These hash the ports, but need not report it: see mlx4's `udp_rss` parameter, and "RSS" in Amazon's ENA README.
    let is_known_to_hash_ports = matches!(driver, "mlx4_en" | "ena");
    // mlx4_en_set_rxnfc and efx_ethtool_set_rxnfc reject ETHTOOL_SRXFH, and ENA devices do not implement it. The older
    // Solarflare drivers are called sfc_siena and sfc_falcon.
    let is_fixed = is_known_to_hash_ports || driver.starts_with("sfc");
    let hashes_ports = settings.hashes_udp_ports.or(is_known_to_hash_ports.then_some(true))?;
    let has_inputs = config.inputs.iter().any(|input| input.udp_port.is_some() && input.multicast_groups.is_empty());
    if has_inputs && config.socket_layout().is_by_address {
        let found = format!("{name} assigns UDP datagrams to queues by port as well as by address");
        let effect = "a host that changes its source port is reordered; for a single relay, set `udp.spread: port`";
        let fix = if is_fixed {
            format!("give each sender a fixed source port, or receive on one queue: ethtool -X {name} equal 1")
        } else {
            ["udp4", "udp6"].map(|kind| format!("ethtool -N {name} rx-flow-hash {kind} sd")).join("; ")
        };
        return hashes_ports.then(|| Check::advice("nic rss", found, effect).with_fix(fix));
    }
    (!hashes_ports).then(|| {
        let found = format!("{name} assigns UDP datagrams to queues by IP address only, ignoring ports");
        let fix = if is_fixed {
            format!("send from or to several IP addresses, because {driver} cannot change the hashed fields")
        } else {
            format!("ethtool -N {name} rx-flow-hash udp4 sdfn")
        };
        Check::advice("nic rss", found, "all datagrams from one sender go to a single queue while the others are idle")
            .with_fix(fix)
    })
}

fn ring(name: &str, settings: &Settings, xdp: &Xdp) -> Option<Check> {
    let (now, max) = settings.ring?;
    // In zero-copy mode, each descriptor holds a frame. Leave half of the frames for the packets being processed.
    let wanted = max.min(2 * RING_MIN).min(if xdp.zero_copy { xdp.frames / 2 } else { u32::MAX });
    (now < RING_MIN.min(wanted)).then(|| {
        let found = format!("the receive rings of {name} have {now} descriptors (the maximum is {max})");
        let costs = format!(
            "at one million packets per second, a ring fills up in {now} µs, after which the NIC drops packets"
        );
        Check::advice("nic ring", found, costs).with_fix(format!("ethtool -G {name} rx {wanted}"))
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

/// Returns whether `cpu` is on `node`, or either location is unknown.
fn is_near(cpu: u32, node: Option<u32>, machine: &Machine) -> bool {
    node.is_none() || machine.cpu(cpu).is_none_or(|cpu| cpu.node.is_none() || cpu.node == node)
}

/// Returns the usable CPUs on `node`, or all usable CPUs if it has none.
fn near_cpus(node: Option<u32>, machine: &Machine) -> Vec<u32> {
    let near: Vec<u32> = machine.usable().into_iter().filter(|cpu| is_near(*cpu, node, machine)).collect();
    if near.is_empty() { machine.usable() } else { near }
}

/// Reports receive interrupts that all go to one CPU, or that go to a different NUMA node than the NIC's.
fn interrupts(interrupts: &[Interrupt], node: Option<u32>, machine: &Machine, data_cpus: &[u32]) -> Option<Check> {
    let placed: Vec<(u32, u32)> =
        interrupts.iter().filter_map(|interrupt| Some((interrupt.number, interrupt.effective.parse().ok()?))).collect();
    let near = near_cpus(node, machine);
    let is_far = |cpu: &u32| !is_near(*cpu, node, machine) && !near.contains(cpu);
    let (_, first) = *placed.first()?;
    let (found, costs) = if let Some((number, cpu)) = placed.iter().find(|(_, cpu)| is_far(cpu)) {
        let found = format!("interrupt {number} is handled by CPU {cpu}, which is not on the NIC's NUMA node");
        (found, "every packet is transferred between NUMA nodes")
    } else if placed.len() > 1 && near.len() > 1 && placed.iter().all(|(_, cpu)| *cpu == first) {
        let found = format!("the interrupts of all {} receive queues are handled by CPU {first}", placed.len());
        (found, "a single CPU handles kernel packet processing for all queues")
    } else {
        return None;
    };
    // Keep the interrupts off the data threads' cores, unless that would crowd them onto too few.
    let is_free = |cpu: &u32| !data_cpus.iter().any(|data| machine.share_core(*cpu, *data));
    let free: Vec<u32> = near.iter().copied().filter(is_free).collect();
    let targets = if free.len() >= placed.len().min(data_cpus.len().max(2)) { free } else { near };
    let spread = placed.iter().zip(targets.iter().cycle());
    let commands = spread.map(|((number, _), cpu)| format!("echo {cpu} > /proc/irq/{number}/smp_affinity_list"));
    let check = Check::advice("nic interrupts", found, costs);
    Some(check.with_fix(commands.collect::<Vec<_>>().join("; ")))
}

#[cfg(test)]
mod tests {
    use eventstream_control::topology::Cpu;
    use eventstream_nic::Queues;

    use super::*;

    const TWO_QUEUES: Queues =
        Queues { in_use: 2, max: 2, transmit_in_use: 2, transmit_max: 2, receive_only: 0, are_combined: true };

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
            interrupts(&[interrupt(0, cpus[0]), interrupt(1, cpus[1])], node, &machine(), &[0, 1])
                .and_then(|check| check.fix)
        };
        let near = "echo 2 > /proc/irq/30/smp_affinity_list; echo 3 > /proc/irq/31/smp_affinity_list";
        assert_eq!(fix([2, 2], Some(1)).as_deref(), Some(near));
        assert_eq!(fix([2, 0], Some(1)).as_deref(), Some(near));
        assert_eq!(fix([0, 0], None).as_deref(), Some(near), "the data threads are avoided");
        assert_eq!(fix([2, 3], Some(1)), None);
        assert_eq!(fix([0, 3], None), None, "the NIC's node is unknown");
        assert!(interrupts(&[], Some(1), &machine(), &[]).is_none(), "a virtual device has no interrupts");
    }

    #[test]
    fn an_obstacle_is_a_problem_only_if_the_mode_is_required() {
        let levels = |prevents, is_refusal| {
            [XdpRequire::Any, XdpRequire::Native, XdpRequire::Zerocopy].map(|require| {
                let mut found = Obstacle::native(String::new(), None);
                (found.prevents, found.is_refusal) = (prevents, is_refusal);
                obstacle(found, &Xdp { require, ..Config::default().xdp }).level
            })
        };
        assert_eq!(levels(Mode::NativeCopy, true), [Level::Advice, Level::Problem, Level::Problem]);
        assert_eq!(levels(Mode::NativeZerocopy, true), [Level::Ok, Level::Ok, Level::Problem]);
        assert_eq!(levels(Mode::NativeZerocopy, false), [Level::Advice; 3]);
    }

    #[test]
    fn a_driver_with_fixed_hash_fields_gets_another_remedy() {
        const ORDERED: &str = "inputs: [{udp_port: 514, decode: syslog, topic: t}]";
        const NO_INPUTS: &str = "";
        let fix = |driver, hashes_udp_ports, text| {
            let settings = Settings { hashes_udp_ports, queues: Some(TWO_QUEUES), ..Settings::default() };
            flow_hash("eth0", driver, &settings, &Config::parse(text, "").unwrap()).map(|check| check.fix.unwrap())
        };
        for (driver, hashes_ports, text, remedy) in [
            ("mlx4_en", None, ORDERED, "fixed source port"),
            ("ena", None, ORDERED, "fixed source port"),
            ("ena", Some(true), ORDERED, "fixed source port"),
            ("sfc", Some(true), ORDERED, "fixed source port"),
            ("sfc", Some(false), NO_INPUTS, "several IP addresses"),
            ("sfc_siena", Some(false), NO_INPUTS, "several IP addresses"),
        ] {
            let fix = fix(driver, hashes_ports, text).unwrap_or_default();
            assert!(fix.contains(remedy) && !fix.contains("rx-flow-hash"), "{driver}, {hashes_ports:?}: {fix}");
        }
        assert_eq!(fix("mlx4_en", None, NO_INPUTS), None, "no input needs the order");
        assert_eq!(fix("sfc", Some(false), ORDERED), None, "each host stays on one queue");
        assert_eq!(fix("veth", None, ORDERED), None, "the hash is unknown");
    }

    #[test]
    fn settings_that_lose_packets_are_reported_with_a_fix() {
        let fix = |check: Option<Check>| check.and_then(|check| check.fix).unwrap_or_default();
        let allowed = |wanted: u32| Some((wanted, wanted.to_string()));
        let counted = |in_use, cpus| fix(queues("eth0", in_use, cpus, allowed));
        assert_eq!([counted(1, 4), counted(8, 4), counted(1, 64), counted(384, 384)], ["3", "3", "8", "8"]);
        assert_eq!([counted(3, 4), counted(4, 4), counted(1, 2), counted(4, 64), counted(16, 64)], [""; 5]);
        assert!(queues("eth0", 2, 64, |_| allowed(2)).is_none(), "the driver allows no more");
        let settings = Settings {
            queues: Some(TWO_QUEUES),
            ring: Some((512, 4096)),
            hashes_udp_ports: Some(false),
            ..Settings::default()
        };
        let umem = |frames| Xdp { frames, ..Config::default().xdp };
        let advised = [32_768, 2048, 1024].map(|frames| fix(ring("eth0", &settings, &umem(frames))));
        assert_eq!(advised, ["ethtool -G eth0 rx 2048", "ethtool -G eth0 rx 1024", ""]);
        let inputs = "inputs: [{udp_port: 514, decode: syslog, topic: t}]";
        let relayed = format!("{inputs}\nudp: {{spread: port}}");
        for (text, expected) in [("", ["sdfn", ""]), (inputs, ["", "sd"]), (&relayed, ["sdfn", ""])] {
            let config = Config::parse(text, "").unwrap();
            for (hashes_udp_ports, fields) in [Some(false), Some(true)].into_iter().zip(expected) {
                let settings = Settings { hashes_udp_ports, queues: settings.queues, ..Settings::default() };
                assert_eq!(
                    fix(flow_hash("eth0", "ice", &settings, &config)).rsplit(' ').next(),
                    Some(fields),
                    "{text}"
                );
            }
        }
        assert!(
            ring("eth0", &Settings { ring: Some((256, 256)), ..settings }, &umem(4096)).is_none(),
            "the ring is already at its maximum size"
        );
    }
}
