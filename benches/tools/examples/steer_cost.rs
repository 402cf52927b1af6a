//! What the steering program costs a packet: the kernel runs it a million times on one packet and says the mean.
//!
//! No socket is in its map, so that nothing but the decision and its counters is measured: the packet of a queue without
//! a socket goes the whole way and passes at its end. Run as root:
//!
//! ```text
//! cargo run --release --package eventstream-tools --example steer_cost
//! ```
//!
//! What networks and a rate for each source cost depends on how many sources there are, because each has its place in memory. The cost is
//! the difference between the program with the rules and without, on the same packets. The places of 100 sources stay in the caches, and
//! so the program is run many times for each. Those of 100,000 do not: it is run once for each, in an order that no cache foresees. Each
//! such run begins with a system call, which leaves less of the caches than a NIC's burst would.
//!
//! `EVENTSTREAM_STEER_OBJECT` names another object than the built-in one: to compare two, run both in turn.

use std::error::Error;
use std::net::IpAddr;
use std::time::Duration;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, MapData};
use aya::programs::{TestRun, TestRunOptions, Xdp};
use aya::{Ebpf, EbpfLoader};
use eventstream_steer::STEER_OBJECT;
use eventstream_steer::maps::{
    self, AddressKey, CHECKSUM_DROP, CHECKSUM_UNVERIFIED, LinkKey, MODE_STEER, link_key, mac, port_bit, v4_mapped,
};
use eventstream_steer::senders::{NetworkKey, PORT_BITS, SourceRate, network_key};
use eventstream_tools::packet::{Endpoints, Headers};

const PORT: u16 = 8_082;
const RUNS: u32 = 1_000_000;
/// Longer than any packet here.
const FRAME_ROOM: u32 = 1_792;
const XDP_PASS: u32 = 2;
/// Of the source address in an untagged IPv4 packet.
const SOURCE_AT: usize = 26;
const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const BRIDGE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 7];

/// What is looked up of a packet's source.
#[derive(Clone, Copy, Default)]
struct Rules {
    networks: u32,
    has_rate: bool,
}

/// Networks of a long list.
const NETWORKS: u32 = 100;
/// Never reached here: a packet above its rate ends sooner, and costs less.
const RATE: SourceRate = SourceRate::new(10_000_000, 10_000_000);
/// Passes over all sources, of which the cheapest counts: the others were disturbed. Where a call runs the program many times, the
/// kernel takes some 20 ms to prepare it.
const PASSES: u32 = 7;
const PASSES_IN_A_ROW: u32 = 2;

struct Steer {
    rules: Rules,
    object: Ebpf,
    config: Array<MapData, [u32; 4]>,
}

impl Steer {
    /// Loaded, for [`PORT`] at these addresses.
    fn load(addresses: &[IpAddr], rules: Rules) -> Result<Self, Box<dyn Error>> {
        let mut loader = EbpfLoader::new();
        if rules.has_rate {
            loader.override_global(maps::SOURCE_INTERVAL_NS, &RATE.interval_ns, true);
            loader.override_global(maps::SOURCE_BURST_NS, &RATE.burst_ns, true);
            loader.map_max_entries(maps::SOURCES, maps::SOURCE_COUNT);
        }
        let mut object = match std::env::var_os("EVENTSTREAM_STEER_OBJECT") {
            Some(path) => loader.load_file(path)?,
            None => loader.load(STEER_OBJECT)?,
        };
        // Before the maps are taken: those dropped here are the program's from then on.
        let program: &mut Xdp = object.program_mut(maps::STEER_PROGRAM).ok_or("no program")?.try_into()?;
        program.load()?;
        let mut take = |name: &str| object.take_map(name).ok_or(format!("the object has no map {name}"));
        let mut ports = Array::<_, u64>::try_from(take(maps::PORTS)?)?;
        let (word, bit) = port_bit(PORT);
        ports.set(word, bit, 0)?;
        let mut own = HashMap::<_, AddressKey, u32>::try_from(take(maps::ADDRESSES)?)?;
        for address in addresses {
            own.insert(key(address), 1, 0)?;
        }
        // Objects of earlier versions do not have these.
        if let (Ok(own_mac), Ok(links)) = (take(maps::OWN_MAC), take(maps::LINKS)) {
            Array::<_, u64>::try_from(own_mac)?.set(0, mac(OWN_MAC), 0)?;
            HashMap::<_, LinkKey, u32>::try_from(links)?.insert(link_key(0, Some(mac(BRIDGE_MAC))), 1, 0)?;
        }
        if rules.networks > 0 {
            let mut networks = LpmTrie::<_, NetworkKey, u32>::try_from(take(maps::NETWORKS)?)?;
            // The first has all sources of the measurements, the others lie beside it.
            for network in 0..rules.networks as u8 {
                let first = v4_mapped([10 + network, 0, 0, 0]);
                networks.insert(&Key::new(PORT_BITS + 96 + 8, network_key(PORT, &first)), 1, 0)?;
            }
        }
        let config = Array::try_from(take(maps::CONFIG)?)?;
        Ok(Self { rules, object, config })
    }

    fn configure(&mut self, verify_checksum: bool) -> Result<(), Box<dyn Error>> {
        let verify = if verify_checksum { CHECKSUM_DROP } else { CHECKSUM_UNVERIFIED };
        self.config.set(0, [MODE_STEER, verify, FRAME_ROOM, u32::from(self.rules.networks > 0)], 0)?;
        Ok(())
    }

    /// Mean of a run, in nanoseconds, with `repeat` of them in a row for each source.
    fn cost_of_sources(&mut self, packet: &[u8], sources: u32, repeat: u32) -> Result<f64, Box<dyn Error>> {
        self.configure(false)?;
        let mut packet = packet.to_vec();
        let mut cheapest = f64::MAX;
        for _ in 0..if repeat > 1 { PASSES_IN_A_ROW } else { PASSES } {
            let mut sum = Duration::ZERO;
            for run in 0..sources {
                // A prime, so that each source comes before any comes again.
                let [_, b, c, d] = (run.wrapping_mul(7_919) % sources).to_be_bytes();
                packet[SOURCE_AT..SOURCE_AT + 4].copy_from_slice(&[10, b, c, d]);
                sum += self.run(&packet, repeat)?;
            }
            cheapest = cheapest.min(sum.as_nanos() as f64 / f64::from(sources));
        }
        Ok(cheapest)
    }

    fn cost(&mut self, packet: &[u8], verify_checksum: bool) -> Result<Duration, Box<dyn Error>> {
        self.configure(verify_checksum)?;
        self.run(packet, RUNS)
    }

    fn run(&self, packet: &[u8], repeat: u32) -> Result<Duration, Box<dyn Error>> {
        let program: &Xdp = self.object.program(maps::STEER_PROGRAM).ok_or("no program")?.try_into()?;
        let options = TestRunOptions { data_in: Some(packet), repeat, ..TestRunOptions::new() };
        let result = program.test_run(options)?;
        if result.return_value != XDP_PASS {
            return Err(format!("the program answered {} and not XDP_PASS", result.return_value).into());
        }
        Ok(result.duration)
    }
}

fn key(address: &IpAddr) -> AddressKey {
    match address {
        IpAddr::V4(address) => v4_mapped(address.octets()),
        IpAddr::V6(address) => address.octets(),
    }
}

fn packet(to: [u8; 6], own: IpAddr, port: u16, payload_bytes: usize) -> Result<Vec<u8>, Box<dyn Error>> {
    let source = if own.is_ipv4() { "198.18.0.2" } else { "fd00::2" }.parse()?;
    let endpoints = Endpoints {
        source_mac: [2, 0, 0, 0, 0, 2],
        destination_mac: to,
        source,
        destination: own,
        source_port: 40_000,
        destination_port: port,
    };
    let headers = Headers::new(&endpoints, payload_bytes).ok_or("no such packet")?;
    let mut packet = headers.bytes().to_vec();
    packet.resize(packet.len() + payload_bytes, 0x5a);
    headers.finish(&mut packet);
    Ok(packet)
}

fn main() -> Result<(), Box<dyn Error>> {
    let (v4, v6): (IpAddr, IpAddr) = ("198.18.0.1".parse()?, "fd00::1".parse()?);
    let mut steer = Steer::load(&[v4, v6], Rules::default())?;
    // Over IPv4 these packets say that they have no checksum, so there is nothing to verify.
    for (what, to, own, port, payload_bytes, verify_checksum) in [
        ("another port, IPv4, 64 bytes", OWN_MAC, v4, PORT + 1, 64, false),
        ("ours, IPv4, 64 bytes", OWN_MAC, v4, PORT, 64, false),
        ("ours, IPv4, 64 bytes, by a bridge", BRIDGE_MAC, v4, PORT, 64, false),
        ("ours, IPv4, 1472 bytes", OWN_MAC, v4, PORT, 1_472, false),
        ("ours, IPv6, 64 bytes", OWN_MAC, v6, PORT, 64, false),
        ("ours, IPv6, 64 bytes, verified", OWN_MAC, v6, PORT, 64, true),
        ("ours, IPv6, 1452 bytes, verified", OWN_MAC, v6, PORT, 1_452, true),
    ] {
        let cost = steer.cost(&packet(to, own, port, payload_bytes)?, verify_checksum)?;
        println!("{what:<34} {:>6} ns a packet", cost.as_nanos());
    }
    if std::env::var_os("EVENTSTREAM_STEER_OBJECT").is_some() {
        return Ok(()); // it may know no rules
    }
    let packet = packet(OWN_MAC, v4, PORT, 64)?;
    for (sources, repeat) in [(100, 10_000), (100_000, 1)] {
        let without = steer.cost_of_sources(&packet, sources, repeat)?;
        for (what, rules) in [
            ("networks", Rules { networks: NETWORKS, has_rate: false }),
            ("a rate", Rules { networks: 0, has_rate: true }),
            ("both", Rules { networks: NETWORKS, has_rate: true }),
        ] {
            let with = Steer::load(&[v4, v6], rules)?.cost_of_sources(&packet, sources, repeat)?;
            println!("{what:<10} {sources:>7} sources {:>11.0} ns a packet more than {without:.0}", with - without);
        }
    }
    Ok(())
}
