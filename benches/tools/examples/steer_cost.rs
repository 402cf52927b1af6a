//! Measures the per-packet cost of the XDP steering program. The kernel runs the program a million times on one packet
//! and reports the mean.
//!
//! The socket map is empty, so only the steering decision and its counters are measured. Without a socket, a packet
//! goes through every check and is then passed to the kernel. Run as root:
//!
//! ```text
//! cargo run --release --package eventstream-tools --example steer_cost
//! ```
//!
//! The cost of network filters and per-source rate limits depends on the number of sources, because each source has its
//! own entry in memory. It is measured as the difference between runs with and without the rules, on the same packets.
//! The entries for 100 sources stay in cache, so the program runs many times per source. The entries for 100,000
//! sources do not, so it runs once per source, in an order that defeats prefetching. Each of those runs starts with a
//! system call, which evicts more of the cache than a burst from a NIC would.
//!
//! To compare two builds, set `EVENTSTREAM_STEER_OBJECT` to an object file to use instead of the built-in program.

use std::error::Error;
use std::net::IpAddr;
use std::time::Duration;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, MapData};
use aya::programs::{TestRun, TestRunOptions, Xdp};
use aya::{Ebpf, EbpfLoader};
use eventstream_steer::STEER_OBJECT;
use eventstream_steer::maps::{
    self, AddressKey, CHECKSUM_DROP, CHECKSUM_UNVERIFIED, LinkKey, MODE_STEER, SteerConfig, link_key, mac, port_bit,
    v4_mapped,
};
use eventstream_steer::senders::{NetworkKey, PORT_BITS, SourceRate, network_key};
use eventstream_steer::shortcut::{Settings, Shortcut};
use eventstream_tools::packet::{Endpoints, Headers};

const PORT: u16 = 8_082;
const RUNS: u32 = 1_000_000;
/// Frame capacity, in bytes. Larger than any test packet.
const FRAME_CAPACITY: u32 = 1_792;
const XDP_PASS: u32 = 2;
/// Offset of the source address in an untagged IPv4 packet.
const SOURCE_AT: usize = 26;
const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const BRIDGE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 7];

/// The checks applied to a packet's source address.
#[derive(Clone, Copy, Default)]
struct Rules {
    networks: u32,
    has_rate: bool,
}

/// Number of networks in the filter, chosen to represent a long list.
const NETWORKS: u32 = 100;
/// A rate limit that is never reached. Packets over the limit are dropped early, which would understate the cost.
const RATE: SourceRate = SourceRate::new(10_000_000, 10_000_000);
/// Number of passes over all source addresses. The fastest pass is reported, because it has the least noise. Cases that
/// run the program several times per system call use fewer passes, since the kernel needs about 20 ms to set up such a
/// call.
const PASSES: u32 = 7;
const PASSES_IN_A_ROW: u32 = 2;

struct Steer {
    rules: Rules,
    object: Ebpf,
    addresses: Vec<AddressKey>,
    config: Array<MapData, [u8; size_of::<SteerConfig>()]>,
}

impl Steer {
    /// Loads the program and configures it to steer [`PORT`] on the given addresses.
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
        // Load the program before taking the maps, so that it keeps them alive after their handles are dropped.
        let program: &mut Xdp =
            object.program_mut(maps::STEER_PROGRAM).ok_or("the object has no steering program")?.try_into()?;
        program.load()?;
        let mut take = |name: &str| object.take_map(name).ok_or(format!("the object has no map {name}"));
        let mut ports = Array::<_, u64>::try_from(take(maps::PORTS)?)?;
        let (word, bit) = port_bit(PORT);
        ports.set(word, &bit, 0)?;
        let mut own = HashMap::<_, AddressKey, u32>::try_from(take(maps::ADDRESSES)?)?;
        for address in addresses {
            own.insert(&key(address), &1, 0)?;
        }
        // Older object files lack these maps.
        if let Ok(cache) = take(maps::ADDRESS_CACHE) {
            let mut cache = Array::<_, maps::AddressWords>::try_from(cache)?;
            for words in addresses.iter().rev().map(key).map(maps::address_words) {
                cache.set(maps::cache_index(words), &words, 0)?;
            }
        }
        if let (Ok(own_mac), Ok(links)) = (take(maps::OWN_MAC), take(maps::LINKS)) {
            Array::<_, u64>::try_from(own_mac)?.set(0, &mac(OWN_MAC), 0)?;
            HashMap::<_, LinkKey, u32>::try_from(links)?.insert(&link_key(0, Some(mac(BRIDGE_MAC))), &1, 0)?;
        }
        if rules.networks > 0 {
            let mut networks = LpmTrie::<_, NetworkKey, u32>::try_from(take(maps::NETWORKS)?)?;
            // The first network contains all test sources, and the others are adjacent to it.
            for network in 0..rules.networks as u8 {
                let first = v4_mapped([10 + network, 0, 0, 0]);
                networks.insert(&Key::new(PORT_BITS + 96 + 8, network_key(PORT, &first)), &1, 0)?;
            }
        }
        let config = Array::try_from(take(maps::CONFIG)?)?;
        Ok(Self { rules, object, addresses: addresses.iter().map(key).collect(), config })
    }

    fn configure(&mut self, verify_checksum: bool) -> Result<(), Box<dyn Error>> {
        let verify = if verify_checksum { CHECKSUM_DROP } else { CHECKSUM_UNVERIFIED };
        let check_networks = u32::from(self.rules.networks > 0);
        let config =
            SteerConfig { mode: MODE_STEER, verify_checksum: verify, frame_room: FRAME_CAPACITY, check_networks };
        self.config.set(0, &config.to_bytes(), 0)?;
        if let Some(map) = self.object.map_mut(maps::SHORTCUT) {
            let addresses = &self.addresses;
            let settings = Settings { config, own_mac: mac(OWN_MAC), addresses, ports: &[PORT], ..Settings::default() };
            Array::<_, [u8; size_of::<Shortcut>()]>::try_from(map)?.set(0, &Shortcut::new(&settings).to_bytes(), 0)?;
        }
        Ok(())
    }

    /// Returns the mean time per run in nanoseconds, with `repeat` consecutive runs per source.
    fn cost_of_sources(&mut self, packet: &[u8], sources: u32, repeat: u32) -> Result<f64, Box<dyn Error>> {
        self.configure(false)?;
        let mut packet = packet.to_vec();
        let mut cheapest = f64::MAX;
        for _ in 0..if repeat > 1 { PASSES_IN_A_ROW } else { PASSES } {
            let mut sum = Duration::ZERO;
            for run in 0..sources {
                // A prime stride visits every source once before repeating.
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
        let program: &Xdp =
            self.object.program(maps::STEER_PROGRAM).ok_or("the object has no steering program")?.try_into()?;
        let options = TestRunOptions { data_in: Some(packet), repeat, ..TestRunOptions::new() };
        let result = program.test_run(options)?;
        if result.return_value != XDP_PASS {
            return Err(format!("the program returned {} instead of XDP_PASS", result.return_value).into());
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
    let headers = Headers::new(&endpoints, payload_bytes).ok_or("cannot build the packet headers")?;
    let mut packet = headers.bytes().to_vec();
    packet.resize(packet.len() + payload_bytes, 0x5a);
    headers.finish(&mut packet);
    Ok(packet)
}

fn main() -> Result<(), Box<dyn Error>> {
    let (v4, v6): (IpAddr, IpAddr) = ("198.18.0.1".parse()?, "fd00::1".parse()?);
    let mut steer = Steer::load(&[v4, v6], Rules::default())?;
    for (what, to, own, port, payload_bytes, verify_checksum) in [
        ("another port, IPv4, 64 bytes", OWN_MAC, v4, PORT + 1, 64, false),
        ("ours, IPv4, 64 bytes", OWN_MAC, v4, PORT, 64, false),
        ("ours, IPv4, 64 bytes, via a bridge", BRIDGE_MAC, v4, PORT, 64, false),
        ("ours, IPv4, 1472 bytes", OWN_MAC, v4, PORT, 1_472, false),
        ("ours, IPv4, 64 bytes, verified", OWN_MAC, v4, PORT, 64, true),
        ("ours, IPv4, 1472 bytes, verified", OWN_MAC, v4, PORT, 1_472, true),
        ("ours, IPv6, 64 bytes", OWN_MAC, v6, PORT, 64, false),
        ("ours, IPv6, 64 bytes, verified", OWN_MAC, v6, PORT, 64, true),
        ("ours, IPv6, 1452 bytes, verified", OWN_MAC, v6, PORT, 1_452, true),
    ] {
        let cost = steer.cost(&packet(to, own, port, payload_bytes)?, verify_checksum)?;
        println!("{what:<34} {:>6} ns per packet", cost.as_nanos());
    }
    if std::env::var_os("EVENTSTREAM_STEER_OBJECT").is_some() {
        return Ok(()); // The object may not support source rules.
    }
    let packet = packet(OWN_MAC, v4, PORT, 64)?;
    for (sources, repeat) in [(100, 10_000), (100_000, 1)] {
        let without = steer.cost_of_sources(&packet, sources, repeat)?;
        for (what, rules) in [
            ("networks", Rules { networks: NETWORKS, has_rate: false }),
            ("rate limit", Rules { networks: 0, has_rate: true }),
            ("both", Rules { networks: NETWORKS, has_rate: true }),
        ] {
            let with = Steer::load(&[v4, v6], rules)?.cost_of_sources(&packet, sources, repeat)?;
            println!("{what:<10} {sources:>7} sources {:>11.0} ns per packet on top of {without:.0}", with - without);
        }
    }
    Ok(())
}
