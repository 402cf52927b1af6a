//! Checks a device's settings against its driver's conditions. Reads nothing but the device's [`Facts`].

use eventstream_config::{Config, Xdp, XdpMode, XdpRequire};
use eventstream_control::topology::Nic;
use eventstream_nic::{
    Facts, FlowHash, JumboLimit, Lower, Mode, Obstacle, PACKET_HEADROOM_BYTES, Remedy, Settings, XdpOptions,
};

use super::QUEUE_CHECK;
use crate::doctor::check::Check;

pub(super) const NATIVE_CHECK: &str = "nic native xdp";
/// Largest MTU whose packets fit in a UMEM frame of 4096 bytes.
const SINGLE_FRAME_MTU_MAX: u32 = 3826;
/// Minimum recommended ring size. A smaller ring fills in under a millisecond at one million packets per second.
const RING_MIN: u32 = 1024;
/// Recommended number of receive queues, if the NIC's node has the CPUs. Half or twice as many are not reported. The
/// queues divide one UMEM budget, which by default gives each of eight 16,384 frames.
const USEFUL_QUEUES: u32 = 8;

/// Runs the checks for a device with `cpus` nearby CPUs. `jumbo_bytes` is the size of the largest packet, if it exceeds
/// a frame.
pub(super) fn checks(
    facts: &Facts,
    config: &Config,
    jumbo_bytes: Option<u32>,
    cpus: u32,
    affordable_queues: u32,
) -> Vec<Check> {
    let xdp = &config.xdp;
    let options = Nic::mode_options(config, &facts.name);
    let is_generic = xdp.mode == XdpMode::Generic || facts.profile().lower == Lower::Members;
    let mut obstacles = if is_generic { Vec::new() } else { facts.obstacles(&options) };
    obstacles.retain(|obstacle| xdp.zero_copy || obstacle.prevents != Mode::NativeZerocopy);
    // Advice must not contradict the fix for an obstacle.
    let is_free = |remedy| obstacles.iter().all(|found| found.remedy != remedy);
    // The hash and the rings of a synthetic NIC do not apply to the packets of its virtual function.
    let receiver = facts.lower.as_deref().unwrap_or(facts);
    let found = [
        members(facts),
        jumbo_bytes
            .map(|bytes| mtu(facts, &options, bytes))
            .filter(|_| is_free(Remedy::Mtu) && is_free(Remedy::XdpFrameBytes)),
        // On a software device, the sender chooses the queue, so only the memory matters.
        queues(&facts.name, facts.queue_count, cpus, |wanted| facts.native_queues(wanted.min(affordable_queues)))
            .filter(|_| !receiver.is_virtual)
            .or_else(|| shallow_queues(facts, xdp, affordable_queues))
            .or_else(|| crowded_queue(facts))
            .filter(|_| is_free(Remedy::QueueCount)),
        flow_hash(receiver, config),
        ring(&receiver.name, &receiver.settings, xdp),
        vlan_tags(&facts.name, &facts.settings),
    ];
    found.into_iter().flatten().chain(obstacles.into_iter().map(|found| obstacle(found, xdp))).collect()
}

pub(super) fn obstacle(obstacle: Obstacle, xdp: &Xdp) -> Check {
    let Obstacle { prevents, cause, fix, is_refusal, .. } = obstacle;
    let is_native = prevents != Mode::NativeZerocopy;
    let name = if is_native { NATIVE_CHECK } else { "nic zero-copy" };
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

fn members(facts: &Facts) -> Option<Check> {
    let Facts { name, driver, .. } = facts;
    (facts.profile().lower == Lower::Members).then(|| {
        let found = format!("{name} ({driver}) receives packets through the queues of other devices");
        Check::advice("nic", found, "the engine uses generic XDP, which is slower")
            .with_fix("set xdp.interface to the underlying device, if all datagrams arrive on that device")
    })
}

fn mtu(facts: &Facts, options: &XdpOptions, packet_bytes: u32) -> Check {
    let Facts { name, mtu, .. } = facts;
    let capacity = options.frame_bytes - PACKET_HEADROOM_BYTES;
    let found = format!("{name} has an MTU of {mtu}; the largest packet that fits in a UMEM frame is {capacity} bytes");
    let advice = |found: String, costs: &str, alternative: &str| {
        let has_own_mtu = !facts.profile().has_cloud_mtu;
        let fix = if has_own_mtu { format!("{}; or {alternative}", facts.lower_mtu(1500)) } else { alternative.into() };
        Check::advice("nic mtu", found, costs).with_fix(fix)
    };
    // With larger frames, the engine loads a single-buffer program, which the driver may refuse at this MTU.
    let native_obstacles = |frame_bytes| {
        let obstacles = facts.obstacles(&XdpOptions { frame_bytes, ..options.clone() });
        obstacles.iter().filter(|found| found.prevents == Mode::NativeCopy).count()
    };
    let fits_a_frame = *mtu <= SINGLE_FRAME_MTU_MAX && native_obstacles(4096) <= native_obstacles(options.frame_bytes);
    let larger_frames = fits_a_frame.then_some("set xdp.frame_bytes: 4096");
    // The driver's limits are reported as obstacles.
    let limit = JumboLimit::Kernel;
    if !options.multi_buffer {
        advice(found, limit.cost(), "set xdp.multi_buffer: true")
    } else if facts.lacks_multi_buffer_sockets {
        advice(format!("{found}; {limit}"), limit.cost(), larger_frames.unwrap_or("upgrade to Linux 6.6 or later"))
    } else if let Some(fix) = larger_frames {
        advice(found, "larger packets must be copied for reassembly", fix)
    } else {
        Check::ok("nic mtu", format!("{found}; multi-buffer AF_XDP receives up to {packet_bytes} bytes"))
    }
}

/// Compares the number of queues with the `cpus` on the NIC's node. `allowed` is [`Facts::native_queues`].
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
fn shallow_queues(facts: &Facts, xdp: &Xdp, affordable: u32) -> Option<Check> {
    let (name, count, frames) = (&facts.name, facts.queue_count, xdp.frames);
    (count > affordable && frames < Xdp::BURST_FRAMES).then(|| {
        let found = format!("{name} has {count} receive queues, so each gets only {frames} frames");
        let fix = facts.native_queues(affordable).map(|(_, command)| command);
        Check::advice(QUEUE_CHECK, found, "a queue drops a burst from one sender that a kernel socket would keep")
            .with_fix(fix.unwrap_or_else(|| format!("use fewer queues: at most {affordable}")))
    })
}

/// Reports a virtual function with more queues than its synthetic NIC. See `netif_get_rxqueue`.
fn crowded_queue(facts: &Facts) -> Option<Check> {
    let Facts { name, queue_count, .. } = facts;
    let function = facts.lower.as_ref().filter(|function| function.queue_count > *queue_count)?;
    let (_, fix) = function.native_queues(*queue_count)?;
    let Facts { name: lower, queue_count: lower_count, .. } = &**function;
    let found = format!("{name} has {queue_count} receive queues, but its virtual function {lower} has {lower_count}");
    Some(Check::advice(QUEUE_CHECK, found, "the first queue also gets the packets of all further ones").with_fix(fix))
}

/// Reports a hash that includes the UDP ports if inputs need each host's order, and one that ignores them otherwise.
fn flow_hash(facts: &Facts, config: &Config) -> Option<Check> {
    let Facts { name, driver, settings, .. } = facts;
    let profile = facts.profile();
    let hashes_ports = match profile.hash {
        _ if facts.queue_count < 2 => return None,
        FlowHash::Transmit => return None,
        FlowHash::Ports => settings.hashes_udp_ports.unwrap_or(true),
        FlowHash::Configurable | FlowHash::Fixed => settings.hashes_udp_ports?,
    };
    let is_fixed = profile.hash != FlowHash::Configurable;
    let has_inputs = config.inputs.iter().any(|input| input.udp_port.is_some() && input.multicast_groups.is_empty());
    if has_inputs && config.socket_layout().is_by_address {
        let found = format!("{name} assigns UDP datagrams to queues by port as well as by address");
        let effect = "a host that changes its source port is reordered; for a single relay, set `udp.spread: port`";
        let fix = if is_fixed && profile.has_rss_table {
            format!("give each sender a fixed source port, or receive on one queue: ethtool -X {name} equal 1")
        } else if is_fixed {
            "give each sender a fixed source port".to_owned()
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

fn vlan_tags(name: &str, settings: &Settings) -> Option<Check> {
    (settings.removes_vlan_tags == Some(true)).then(|| {
        let found = format!("{name} strips VLAN tags before XDP sees the packets");
        let costs = "if the interface carries VLANs for other hosts, the engine also receives their datagrams";
        Check::advice("nic offloads", found, costs).with_fix(format!("ethtool -K {name} rxvlan off"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::check::Level;

    fn nic(driver: &str, hashes_udp_ports: Option<bool>) -> Facts {
        let settings = Settings { hashes_udp_ports, ..Settings::default() };
        Facts { name: "eth0".into(), driver: driver.into(), queue_count: 2, settings, ..Facts::default() }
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
            flow_hash(&nic(driver, hashes_udp_ports), &Config::parse(text, "").unwrap()).map(|check| check.fix.unwrap())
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
        let settings = Settings { ring: Some((512, 4096)), ..Settings::default() };
        let umem = |frames| Xdp { frames, ..Config::default().xdp };
        let advised = [32_768, 2048, 1024].map(|frames| fix(ring("eth0", &settings, &umem(frames))));
        assert_eq!(advised, ["ethtool -G eth0 rx 2048", "ethtool -G eth0 rx 1024", ""]);
        let inputs = "inputs: [{udp_port: 514, decode: syslog, topic: t}]";
        let relayed = format!("{inputs}\nudp: {{spread: port}}");
        for (text, expected) in [("", ["sdfn", ""]), (inputs, ["", "sd"]), (&relayed, ["sdfn", ""])] {
            let config = Config::parse(text, "").unwrap();
            for (hashes_udp_ports, fields) in [Some(false), Some(true)].into_iter().zip(expected) {
                assert_eq!(
                    fix(flow_hash(&nic("ice", hashes_udp_ports), &config)).rsplit(' ').next(),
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
