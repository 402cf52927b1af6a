//! Checks each XDP interface: link state, the driver's conditions, MTU, busy polling, queues and receive settings.

#[cfg(test)]
mod cloud_tests;
mod interrupts;
mod settings;

use eventstream_config::{Config, Xdp, XdpMode};
use eventstream_control::topology::{Machine, Nic, Plan};
use eventstream_nic::{Facts, Hook, Interface, Lower, missing_busy_polling, program_in_the_way};

use self::settings::{NATIVE_CHECK, obstacle};
use super::check::{Check, Level};

pub(super) const QUEUE_CHECK: &str = "nic queues";
/// Largest `xdp.frames` or `xdp.rx_ring` that counts as small. Copies of an older `default.yaml` have this value.
const SMALL_UMEM_FRAMES: u32 = 4096;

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
    let facts = Facts::of(interface);
    let cpus = interrupts::near_cpus(interface.numa_node, machine).len() as u32;
    let jumbo_bytes = interface.jumbo_packet_bytes(xdp.frame_bytes);
    let settings = settings::checks(&facts, config, jumbo_bytes, cpus, affordable_queues);
    let is_generic = xdp.mode == XdpMode::Generic
        || facts.profile().lower == Lower::Members
        || settings.iter().any(|check| check.check == NATIVE_CHECK);
    let found = [
        link(interface),
        program(interface),
        xdp.busy_poll.then(|| busy_polling(interface, is_root)),
        interrupts::check(&interface.interrupts(), facts.profile(), interface.numa_node, machine, data_cpus),
        is_generic.then(|| interface.coalescing_obstacle()).flatten().map(|found| obstacle(found, xdp)),
    ];
    found.into_iter().flatten().chain(settings).collect()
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
