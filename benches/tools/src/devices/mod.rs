//! Simulated hosts, routers and applications: seeded generators of syslog, flow and statsd datagrams.
//!
//! A [`Generator`] runs on the sending thread, and does not allocate after it is created. The same settings, seed and
//! times give the same bytes. It counts what it writes, so that you can compare its [`Totals`] with the engine's ledger.
//!
//! ```
//! use eventstream_tools::devices::{Flows, Generator, Traffic};
//!
//! let mut routers = Generator::new(Traffic::Flows(Flows::default()), 1);
//! let (datagram, content) = routers.next(1_700_000_000_000_000_000);
//! assert_eq!((datagram.len() as u64, content.records), (content.payload_bytes, 28));
//! ```

mod flows;
mod random;
mod statsd;
mod syslog;

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

pub use flows::{FLOWS_PER_DATAGRAM, FlowFormat, Flows};
use random::Random;
pub use statsd::Statsd;
pub use syslog::Syslog;

/// Maximum size of a generated datagram. It fits an MTU of 1,500 bytes, also over IPv6.
pub const DATAGRAM_BYTES_MAX: usize = 1_452;

/// The kind of traffic, with its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    Syslog(Syslog),
    Flows(Flows),
    Statsd(Statsd),
}

impl Traffic {
    /// Returns the number of messages, flows or values in every datagram.
    pub fn records_per_datagram(&self) -> usize {
        match self {
            Self::Syslog(_) => 1,
            Self::Flows(flows) => flows.records_per_datagram(),
            Self::Statsd(statsd) => statsd.values_per_datagram(),
        }
    }
}

/// The content of one or more datagrams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    pub datagrams: u64,
    pub payload_bytes: u64,
    /// Number of messages, flows or statsd values.
    pub records: u64,
    /// Number of syslog messages with the severity `debug`.
    pub debug_records: u64,
    /// Sum of the flows' byte counters, without scaling by the sampling rate.
    pub flow_bytes: u64,
    /// Sum of the flows' packet counters, without scaling by the sampling rate.
    pub flow_packets: u64,
    /// Sum of the values of statsd counters.
    pub counter_sum: u64,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        self.datagrams += other.datagrams;
        self.payload_bytes += other.payload_bytes;
        self.records += other.records;
        self.debug_records += other.debug_records;
        self.flow_bytes += other.flow_bytes;
        self.flow_packets += other.flow_packets;
        self.counter_sum += other.counter_sum;
    }
}

#[derive(Clone, Debug)]
enum Devices {
    Hosts(Syslog),
    Routers(flows::Routers),
    Applications(Statsd),
}

/// An endless source of datagrams.
#[derive(Clone, Debug)]
pub struct Generator {
    devices: Devices,
    random: Random,
    datagram: Vec<u8>,
    totals: Totals,
}

impl Generator {
    pub fn new(traffic: Traffic, seed: u64) -> Self {
        let devices = match traffic {
            Traffic::Syslog(settings) => Devices::Hosts(settings),
            Traffic::Flows(settings) => Devices::Routers(flows::Routers::new(settings)),
            Traffic::Statsd(settings) => Devices::Applications(settings),
        };
        let datagram = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        Self { devices, random: Random::new(seed), datagram, totals: Totals::default() }
    }

    /// Returns the next datagram and its content. `unix_ns` is the time on the devices' clocks. Text has no trailing
    /// line break.
    pub fn next(&mut self, unix_ns: u64) -> (&[u8], Totals) {
        let (out, random, unix_ms) = (&mut self.datagram, &mut self.random, unix_ns / 1_000_000);
        out.clear();
        let content = match &mut self.devices {
            Devices::Hosts(hosts) => hosts.write(out, random, unix_ms),
            Devices::Routers(routers) => routers.write(out, random, unix_ms),
            Devices::Applications(applications) => applications.write(out, random),
        };
        let content = Totals { datagrams: 1, payload_bytes: out.len() as u64, ..content };
        self.totals += content;
        (out, content)
    }

    /// Returns the content of all datagrams so far.
    pub fn totals(&self) -> Totals {
        self.totals
    }
}

/// Appends `number` in decimal, padded with zeros to `width` digits.
fn decimal(out: &mut Vec<u8>, mut number: u64, width: usize) {
    let mut digits = [b'0'; 20];
    let mut start = digits.len();
    while number > 0 {
        start -= 1;
        digits[start] += (number % 10) as u8;
        number /= 10;
    }
    out.extend_from_slice(&digits[start.min(digits.len() - width)..]);
}
