//! Validates the command line, runs the selected generator and builds the report.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use rustix::thread::{CpuSet, sched_setaffinity};

use crate::devices::Traffic;
use crate::link::Link;
use crate::mix::{Content, Layout};
use crate::options::{
    AfxdpArgs, Cli, CommonArgs, Kind, PktgenArgs, RawArgs, SocketArgs, TcpArgs, TestrunArgs, TurnsArgs, UdpArgs,
};
use crate::pace::{Rate, Schedule};
use crate::packet::{Endpoints, Headers};
use crate::report::{Outcome, Report, RunInfo};
use crate::send::programs::Programs;
use crate::send::{self, TcpFlows, UdpFlow};
use crate::stop;

/// Drivers whose packets never leave this machine.
const LOCAL_DRIVERS: [&str; 2] = ["veth", "dummy"];
/// Number of packets per wakeup when AF_XDP is used as the fallback for `pktgen`.
const PKTGEN_BATCH: usize = 32;

/// Runs the selected generator. On `Err`, nothing was sent, and the message names the offending option.
pub fn run(cli: &Cli) -> Result<Report, String> {
    stop::on_signals().map_err(|error| format!("cannot install signal handlers: {error}"))?;
    match &cli.kind {
        Kind::Testrun(args) => testrun(args),
        Kind::Afxdp(args) => afxdp(args),
        Kind::Raw(args) => raw(args),
        Kind::Pktgen(args) => pktgen(args),
        Kind::Gso(args) => udp("gso", args),
        Kind::Udp(args) => udp("udp", args),
        Kind::Tcp(args) => tcp(args),
    }
}

fn testrun(args: &TestrunArgs) -> Result<Report, String> {
    args.check()?;
    let layout = args.common.layout(args.malformed.malformed)?;
    let link = raw_link(&args.raw, &args.common)?;
    let endpoints = endpoints(&args.raw, &args.common, &link)?;
    headers(&endpoints, &layout, &link)?;
    // The program's counters are per CPU. Without pinning, the sequence numbers would be split randomly between CPUs.
    pin(args.common.cpu.or(Some(0)))?;
    measured("testrun", Some(&link), &layout, || {
        send::testrun(&endpoints, &link, layout.mix(), || schedule(&args.common, Rate::Max))
    })
}

fn afxdp(args: &AfxdpArgs) -> Result<Report, String> {
    let layout = args.common.layout_of(args.content.content(), args.malformed.malformed)?;
    if args.queues.0.len() > 1 && has_flows(&layout) {
        return Err("--queues: use one queue for flows, because each exporter has one sequence".to_owned());
    }
    let rate = args.rate.rate(layout.events_per_datagram())?;
    let link = raw_link(&args.raw, &args.common)?;
    let headers = headers(&endpoints(&args.raw, &args.common, &link)?, &layout, &link)?;
    pin(args.common.cpu)?;
    measured("afxdp", Some(&link), &layout, || {
        let (queues, batch) = (&args.queues.0, usize::from(args.batch));
        send::afxdp(&link, queues, batch, &headers, &layout, || schedule(&args.common, rate))
    })
}

fn raw(args: &TurnsArgs) -> Result<Report, String> {
    args.check()?;
    let layout = args.common.layout_of(args.devices.content(), 0)?;
    let link = raw_link(&args.raw, &args.common)?;
    let headers = headers(&endpoints(&args.raw, &args.common, &link)?, &layout, &link)?;
    let feed = veth("--feed", &args.feed)?;
    let _programs = Programs::multiply(veth("--feed-peer", &args.feed_peer)?.name(), &link, !args.one_sender)?;
    pin(args.common.cpu)?;
    measured("raw", Some(&link), &layout, || {
        send::turns(&feed, Duration::from_secs_f64(args.turn), headers, &layout, || schedule(&args.common, Rate::Max))
    })
}

/// Runs the kernel's `pktgen` if it is available, and otherwise falls back to AF_XDP on queue 0.
fn pktgen(args: &PktgenArgs) -> Result<Report, String> {
    let layout = args.common.layout_of(Content::Pktgen, 0)?;
    let rate = args.rate.rate(1)?;
    let link = raw_link(&args.raw, &args.common)?;
    let endpoints = endpoints(&args.raw, &args.common, &link)?;
    let headers = headers(&endpoints, &layout, &link)?;
    pin(args.common.cpu)?;
    let schedule = || schedule(&args.common, rate);
    measured("pktgen", Some(&link), &layout, || {
        if send::has_pktgen() {
            let interval = match rate {
                Rate::Max => Duration::ZERO,
                Rate::DatagramsPerS(rate) | Rate::InTicks { datagrams_per_s: rate, .. } => {
                    Duration::from_secs_f64(1.0 / rate)
                }
            };
            send::pktgen(&endpoints, &link, &layout, (interval, args.common.cpu.unwrap_or(0)), schedule)
        } else {
            eprintln!("blast: this kernel has no pktgen; sending the same packets through AF_XDP instead");
            send::afxdp(&link, &[(0, 1)], PKTGEN_BATCH, &headers, &layout, schedule)
        }
    })
}

fn udp(kind: &'static str, args: &UdpArgs) -> Result<Report, String> {
    let layout = args.common.layout_of(args.content.content(), args.malformed.malformed)?;
    if kind == "gso" && matches!(layout.mix().content, Content::Devices(_)) {
        return Err("--devices: segmentation offload needs datagrams of equal size; use udp or afxdp".to_owned());
    }
    let rate = args.rate.rate(layout.events_per_datagram())?;
    let remote = args.common.destination(args.port)?;
    let link = socket_link(&args.socket)?;
    let local = local_address(&args.socket, remote, args.src_port)?;
    let flow = UdpFlow { local, remote, batch: usize::from(args.batch) };
    pin(args.common.cpu)?;
    measured(kind, link.as_ref(), &layout, || {
        let schedule = || schedule(&args.common, rate);
        if kind == "gso" { send::gso(flow, &layout, schedule) } else { send::udp(flow, &layout, schedule) }
    })
}

fn tcp(args: &TcpArgs) -> Result<Report, String> {
    let layout = args.common.layout_of(args.devices.content(), 0)?;
    if has_flows(&layout) {
        return Err("--devices: flows cannot be sent over TCP; use udp or afxdp".to_owned());
    }
    let rate = args.rate.rate(layout.events_per_datagram())?;
    let remote = args.common.destination(args.port)?;
    let link = socket_link(&args.socket)?;
    let local = args.socket.src.map(|_| local_address(&args.socket, remote, 0)).transpose()?;
    let flows = TcpFlows { local, remote, connections: args.connections as usize };
    pin(args.common.cpu)?;
    measured("tcp", link.as_ref(), &layout, || send::tcp(flows, &layout, || schedule(&args.common, rate)))
}

fn has_flows(layout: &Layout) -> bool {
    matches!(layout.mix().content, Content::Devices(Traffic::Flows(_)))
}

/// Runs `send`, reading the link's drop counter before and after, and builds the report.
fn measured(
    kind: &'static str,
    link: Option<&Link>,
    layout: &Layout,
    send: impl FnOnce() -> Result<(Outcome, Schedule), String>,
) -> Result<Report, String> {
    let dropped = || link.map(|link| link.counters().map(|counters| counters.dropped)).transpose();
    let before = dropped().map_err(|error| error.to_string())?;
    let (mut outcome, schedule) = send()?;
    let link_dropped = match dropped() {
        Ok(after) => after.zip(before).map(|(after, before)| after.saturating_sub(before)),
        // Still report what was sent, with the drop count marked as unknown.
        Err(error) => {
            outcome.failure = outcome.failure.or(Some(error.to_string()));
            None
        }
    };
    Ok(Report::new(
        outcome,
        RunInfo {
            kind,
            elapsed: schedule.elapsed(),
            bytes_per_datagram: layout.datagram_bytes(),
            behind_datagrams: schedule.behind(),
            link_dropped,
            interrupted: stop::is_requested(),
        },
    ))
}

fn schedule(common: &CommonArgs, rate: Rate) -> Schedule {
    Schedule::start(rate, common.seconds, common.limit(), !common.quiet).with_actual_times(common.timestamps)
}

/// Looks up the interface on which to send raw packets. Raw packets bypass the routing table, so this also checks that
/// the interface's driver keeps packets on this machine.
fn raw_link(raw: &RawArgs, common: &CommonArgs) -> Result<Link, String> {
    let link = find_link(&raw.iface)?;
    let driver = link.driver().map_err(|error| format!("--iface {}: cannot query the driver: {error}", raw.iface))?;
    if !common.i_own_this_network && !LOCAL_DRIVERS.contains(&driver.as_str()) {
        return Err(format!(
            "--iface {}: packets sent through driver {driver} may reach other machines; if you own them, add \
             --i-own-this-network",
            raw.iface
        ));
    }
    Ok(link)
}

/// Looks up an interface that a tool takes over completely. Refuses a NIC, which would lose all other traffic.
pub(crate) fn veth(option: &str, name: &str) -> Result<Link, String> {
    let link = Link::find(name).map_err(|error| format!("{option} {name}: {error}"))?;
    let is_veth = link.driver().is_ok_and(|driver| driver == "veth");
    if is_veth { Ok(link) } else { Err(format!("{option} {name}: must be one end of a veth pair")) }
}

fn socket_link(socket: &SocketArgs) -> Result<Option<Link>, String> {
    socket.iface.as_deref().map(find_link).transpose()
}

fn find_link(name: &str) -> Result<Link, String> {
    Link::find(name).map_err(|error| format!("--iface {name}: {error}"))
}

fn endpoints(raw: &RawArgs, common: &CommonArgs, link: &Link) -> Result<Endpoints, String> {
    let destination = common.destination(raw.port)?;
    let source_mac = match raw.src_mac {
        Some(mac) => mac,
        None => link.mac().map_err(|error| format!("--iface {}: cannot read the MAC address: {error}", raw.iface))?,
    };
    Ok(Endpoints {
        source_mac,
        destination_mac: raw.dst_mac,
        source: raw.src,
        destination: destination.ip(),
        source_port: raw.src_port,
        destination_port: destination.port(),
    })
}

fn headers(endpoints: &Endpoints, layout: &Layout, link: &Link) -> Result<Headers, String> {
    let (source, destination) = (endpoints.source, endpoints.destination);
    let headers = Headers::new(endpoints, layout.datagram_bytes())
        .ok_or_else(|| format!("--src {source} and --dst {destination} must be of the same address family"))?;
    let mtu = link.mtu().map_err(|error| format!("--iface {}: cannot read the MTU: {error}", link.name()))?;
    let ip_bytes = headers.bytes().len() - 14 + layout.datagram_bytes();
    if ip_bytes > mtu {
        return Err(format!(
            "--iface {}: packets of {ip_bytes} bytes exceed the MTU of {mtu}; reduce --events-per-datagram or \
             --frame-bytes",
            link.name()
        ));
    }
    Ok(headers)
}

fn local_address(socket: &SocketArgs, remote: SocketAddr, port: u16) -> Result<SocketAddr, String> {
    let any = if remote.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let address = socket.src.unwrap_or(any);
    if address.is_ipv4() != remote.is_ipv4() {
        return Err(format!("--src {address} and --dst {} must be of the same address family", remote.ip()));
    }
    Ok(SocketAddr::new(address, port))
}

pub(crate) fn pin(cpu: Option<usize>) -> Result<(), String> {
    let Some(cpu) = cpu else { return Ok(()) };
    if cpu >= CpuSet::MAX_CPU {
        return Err(format!("--cpu {cpu}: must be below {}", CpuSet::MAX_CPU));
    }
    let mut cpus = CpuSet::new();
    cpus.set(cpu);
    sched_setaffinity(None, &cpus).map_err(|error| format!("--cpu {cpu}: {error}"))
}
