//! Checks the host's kernel, capabilities, ports, resource limits, memory and clock.

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};

use eventstream_config::Config;
use eventstream_control::engine::{check_files, check_multicast};
use eventstream_control::topology::Plan;
use eventstream_core::runtime::clock::{self, Clock};
use eventstream_core::runtime::{IdleStrategy, descriptors};
use eventstream_nic::{PortKind, holder_name, holder_of, missing_rights};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketType};
use rustix::process::{Resource, getrlimit};

use super::check::Check;
use super::service::Service;
use crate::cgroup::Limits;

/// The oldest kernel version on which the XDP program is tested.
const KERNEL_MIN: (u32, u32) = (5, 10);
/// Binding a port below this number requires `CAP_NET_BIND_SERVICE`.
const LOW_PORTS: u16 = 1024;
/// The capabilities that the package's `xdp.conf` adds to the service.
const XDP_DROP_IN: [&str; 3] = ["CAP_BPF", "CAP_PERFMON", "CAP_NET_RAW"];

pub fn checks(config: &Config, plan: &Result<Plan, String>, service: Option<&Service>) -> Vec<Check> {
    let mut checks = vec![kernel(config)];
    checks.extend(ports(config));
    checks.extend(startup_errors(config));
    checks.push(open_files(config, service.map_or_else(descriptors::hard_limit, Service::open_files)));
    if let Ok(plan) = plan {
        let limits = service.map_or_else(|| Limits::of(None), Service::limits);
        checks.extend(memory(plan.memory_bytes(), &read("/proc/meminfo"), limits.memory_bytes));
        checks.extend(limits.cpu_percent.map(|percent| cpu_limit(plan, percent)));
    }
    checks.extend(clocks());
    checks
}

/// Checks this process's capabilities. The process must already have switched to the engine's user.
pub fn capabilities(config: &Config, service: Option<&Service>) -> Vec<Check> {
    [required_capabilities(config, service)].into_iter().chain(receive_buffer(config)).collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Reads a file that contains a single number.
fn number(path: &str) -> Option<u64> {
    read(path).trim().parse().ok()
}

fn kernel(config: &Config) -> Check {
    let uname = rustix::system::uname();
    let release = uname.release().to_string_lossy();
    let mut numbers = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    let found = format!("Linux {release}");
    // A kernel that has these sockets refuses an unprivileged process with another error.
    if rustix::net::socket(AddressFamily::XDP, SocketType::RAW, None).err() == Some(Errno::AFNOSUPPORT) {
        let found = format!("{found} offers no AF_XDP sockets");
        let check = if config.xdp.is_on() { Check::problem } else { Check::advice };
        return check("kernel", found, "all datagrams go through the slower kernel UDP socket")
            .with_fix("use a kernel with CONFIG_XDP_SOCKETS, such as Debian's");
    }
    if !config.xdp.is_on() {
        let without =
            format!("{found}; no xdp.interface is configured, so all datagrams go through the kernel's UDP socket");
        return Check::advice("kernel", without, "every datagram goes through the kernel's network stack")
            .with_fix("set xdp.interface or --iface to the interface that receives the datagrams");
    }
    if version < KERNEL_MIN {
        let costs = "all datagrams go through the slower kernel UDP socket";
        return Check::problem("kernel", found, costs).with_fix("upgrade to Linux 5.10 or later");
    }
    if number("/proc/sys/net/core/bpf_jit_enable") == Some(0) {
        let found = format!("{found} has the BPF JIT compiler disabled");
        return Check::problem("kernel", found, "XDP takes several times longer per packet")
            .with_fix("sysctl -w net.core.bpf_jit_enable=1");
    }
    Check::ok("kernel", found)
}

/// Returns the protocol, address and configuration key of every configured port.
fn all_ports(config: &Config) -> Vec<(PortKind, SocketAddr, String)> {
    let listen = &config.listen;
    let udp = SocketAddr::from((listen.udp_address, listen.udp_port));
    let mut ports = vec![(PortKind::Udp, udp, "listen.udp_port".to_owned())];
    if config.tcp.enabled {
        ports.push((PortKind::Tcp, (listen.tcp_address, listen.tcp_port).into(), "listen.tcp_port".to_owned()));
    }
    if config.admin.enabled {
        ports.push((PortKind::Tcp, (config.admin.address, config.admin.port).into(), "admin.port".to_owned()));
    }
    for input in &config.inputs {
        let kind = if input.udp_port.is_some() { PortKind::Udp } else { PortKind::Tcp };
        ports.push((kind, input.socket_address(listen), format!("input {}", input.name)));
    }
    // Port 0 means any free port.
    ports.retain(|(_, address, _)| address.port() != 0);
    ports
}

fn required_capabilities(config: &Config, service: Option<&Service>) -> Check {
    let low_port = all_ports(config).iter().any(|(_, address, _)| address.port() < LOW_PORTS);
    let xdp = config.xdp.is_on();
    let mut missing = missing_rights(xdp, low_port);
    // Without XDP, only the receive buffer needs `CAP_NET_ADMIN`, and that has its own check.
    missing.retain(|capability| xdp || *capability != "CAP_NET_ADMIN");
    if service.map_or_else(|| getrlimit(Resource::Memlock).current.is_none(), Service::has_unlimited_locked_memory) {
        missing.retain(|capability| *capability != "CAP_IPC_LOCK");
    }
    let who = if service.is_some() { "the service" } else { "this user" };
    if missing.is_empty() {
        return Check::ok("rights", format!("{who} has every capability that the configuration needs"));
    }
    let program = std::env::current_exe().map_or_else(|_| "eventstream".into(), |path| path.display().to_string());
    let names = missing.join(",").to_lowercase();
    let costs = match (xdp, missing.contains(&"CAP_NET_BIND_SERVICE")) {
        (_, true) => "the engine cannot bind ports below 1024",
        _ => "all datagrams go through the slower kernel UDP socket",
    };
    let fix = match service {
        None => format!("setcap {names}+ep {program} # or run the engine as root"),
        Some(_) if missing.iter().all(|capability| XDP_DROP_IN.contains(capability)) => {
            let directory = "/etc/systemd/system/eventstream.service.d";
            format!(
                "mkdir -p {directory} && ln -sf /usr/share/eventstream/xdp.conf {directory}/ && systemctl daemon-reload"
            )
        }
        Some(_) => {
            format!(
                "systemctl edit eventstream # add {} to AmbientCapabilities= and CapabilityBoundingSet=",
                missing.join(" ")
            )
        }
    };
    Check::problem("rights", format!("{who} lacks {}", missing.join(", ")), costs).with_fix(fix)
}

/// Checks the receive buffer size against `net.core.rmem_max`, which applies unless the process has `CAP_NET_ADMIN`.
fn receive_buffer(config: &Config) -> Option<Check> {
    let (wanted, limit) = (u64::from(config.udp.receive_buffer_bytes), number("/proc/sys/net/core/rmem_max")?);
    if limit >= wanted || missing_rights(false, false).is_empty() {
        return None;
    }
    let found = format!(
        "udp.receive_buffer_bytes is {wanted}, but the kernel limits the buffer to {limit} (net.core.rmem_max)"
    );
    let fix = format!("sysctl -w net.core.rmem_max={wanted} # or give the engine CAP_NET_ADMIN");
    Some(
        Check::problem("receive buffer", found, "the UDP socket overflows sooner during bursts and drops datagrams")
            .with_fix(fix),
    )
}

fn ports(config: &Config) -> Vec<Check> {
    let ports = all_ports(config);
    // Ignore ports held by a running engine, which is presumably using this configuration. With its own
    // handlers, it has the name of this program.
    let own_name = std::fs::read_to_string("/proc/self/comm").unwrap_or_default();
    let is_engine = |name: String| name == "eventstream" || name == own_name.trim_end();
    let foreign = ports.iter().filter(|(kind, address, _)| !holder_name(*kind, *address).is_some_and(is_engine));
    let mut checks: Vec<Check> = foreign
        .filter_map(|(kind, address, key)| Some((address, key, holder_of(*kind, *address)?)))
        .map(|(address, key, holder)| {
            let found = format!("{key}: {address} is in use: {holder}");
            Check::problem("ports", found, "the engine fails to start, or runs without this port")
                .with_fix("stop that process, or choose another port; systemd may only be keeping it during a restart")
        })
        .collect();
    if checks.is_empty() {
        let numbers: Vec<String> = ports.iter().map(|(_, address, _)| address.port().to_string()).collect();
        checks.push(Check::ok("ports", format!("no other process is using {}", numbers.join(", "))));
    }
    checks
}

/// Checks the remaining startup requirements: addresses, multicast interfaces, certificates and users.
fn startup_errors(config: &Config) -> Vec<Check> {
    let is_foreign = |address: &SocketAddr| {
        let bound = UdpSocket::bind((address.ip(), 0));
        !address.ip().is_unspecified() && bound.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
    };
    let foreign = all_ports(config).into_iter().filter(|(_, address, _)| is_foreign(address));
    let addresses =
        foreign.map(|(_, address, key)| ("ports", format!("{key}: this host has no address {}", address.ip())));
    let groups = check_multicast(config).into_iter().take(1).map(|error| ("multicast", error));
    let files = check_files(config).err().map(|error| ("files", error));
    let problem = |(check, found)| {
        Check::problem(check, found, "the engine fails to start").with_fix("correct the setting named above")
    };
    addresses.chain(groups).chain(files).map(problem).collect()
}

fn open_files(config: &Config, limit: u64) -> Check {
    let (clients, found) = (descriptors::clients_below(limit), format!("the process is limited to {limit} open files"));
    let wanted = u64::from(config.tcp.max_connections);
    if !config.tcp.enabled || clients >= wanted {
        return Check::ok("open files", found);
    }
    let costs = format!("only {clients} TCP clients can connect at a time, although tcp.max_connections is {wanted}");
    Check::advice("open files", found, costs).with_fix(format!(
        "ulimit -n {0} # as root; or set LimitNOFILE={0} in the systemd unit",
        wanted + limit - clients
    ))
}

fn memory(needed: u64, meminfo: &str, limit: Option<u64>) -> Option<Check> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let available = line.trim().trim_end_matches(" kB").parse::<u64>().ok()? * 1024;
    let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
    let mut found =
        format!("the engine needs up to {} MiB, and {} MiB are available", mebibytes(needed), mebibytes(available));
    let mut fix =
        "eventstream run --check-config # shows memory use; lower xdp.frames, udp.slots or tcp.slots".to_owned();
    if let Some(limit) = limit {
        found += &format!(", and the cgroup's limit is {} MiB", mebibytes(limit));
        if limit < needed {
            fix += &format!(
                ", or raise the limit (MemoryMax={}M and any MemoryHigh in a systemd unit, limits.memory in Kubernetes)",
                mebibytes(needed)
            );
        }
    }
    Some(if needed <= available.min(limit.unwrap_or(u64::MAX)) {
        Check::ok("memory", found)
    } else {
        Check::problem("memory", found, "the kernel may kill the engine under load").with_fix(fix)
    })
}

/// Checks the CPU quota. When the quota is exhausted, the kernel suspends all threads for the rest of the period, which
/// is 100 ms by default.
fn cpu_limit(plan: &Plan, percent: u64) -> Check {
    const NAME: &str = "cpu limit";
    let threads = plan.runners.len() as u64;
    let spinning = plan.runners.iter().filter(|runner| runner.idle != IdleStrategy::Backoff).count() as u64;
    let found =
        format!("the cgroup's CPU quota is {percent}% of one CPU; data threads: {threads} ({spinning} spinning)");
    // Allow one extra CPU for the event log, subscribers and the control plane.
    let wanted = threads + 1;
    let fix = format!(
        "raise the quota to {wanted} CPUs (CPUQuota={wanted}00% in a systemd unit, limits.cpu in Kubernetes), or \
         remove it"
    );
    if percent >= wanted * 100 {
        Check::ok(NAME, found)
    } else if percent <= spinning * 100 || percent < 100 {
        Check::problem(NAME, found, "the kernel throttles the data threads, which causes packet loss").with_fix(fix)
    } else {
        Check::advice(NAME, found, "the kernel throttles the engine under full load").with_fix(fix)
    }
}

fn clocks() -> Vec<Check> {
    let source = read("/sys/devices/system/clocksource/clocksource0/current_clocksource");
    let counter = if Clock::calibrated().source() != "clock_gettime" {
        Check::ok("clock", "the engine uses the CPU's time-stamp counter")
    } else {
        let found =
            format!("the CPU has no invariant time-stamp counter; the kernel's clock source is {}", source.trim());
        Check::advice("clock", found, "reading the clock is slower, and the engine reads it for every batch of events")
            .with_fix("on a virtual machine, enable an invariant TSC (QEMU: -cpu host,+invtsc)")
    };
    let wall = clock::is_wall_clock_synchronized().map(|is_synchronized| {
        if is_synchronized {
            Check::ok("time service", "the wall clock is synchronized")
        } else {
            let costs = "event timestamps may be wrong";
            Check::advice("time service", "the wall clock is not synchronized", costs)
                .with_fix("timedatectl set-ntp true")
        }
    });
    [Some(counter), wall].into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::super::check::Level;
    use super::*;

    #[test]
    fn low_memory_and_a_low_file_limit_are_reported() {
        let level =
            |needed| memory(needed, "MemTotal: 9 kB\nMemAvailable:    2048 kB\n", None).map(|check| check.level);
        assert_eq!([level(2 << 20), level((2 << 20) + 1)], [Some(Level::Ok), Some(Level::Problem)]);
        assert_eq!(memory(1, "", None), None);
        assert_eq!(memory(2000, "MemAvailable: 2048 kB", Some(1999)).unwrap().level, Level::Problem);
        let config = Config::default();
        let few = open_files(&config, 1024);
        assert_eq!(few.level, Level::Advice);
        assert!(few.costs.unwrap().starts_with("only 896 TCP clients"));
        assert_eq!(open_files(&config, 1 << 30).level, Level::Ok);
    }
}
