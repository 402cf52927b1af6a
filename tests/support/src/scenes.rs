//! The incidents that the demo plants for a new user to find, and that the browser tests look for: a traffic spike, a
//! router that goes silent, and an error on a host.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, SystemTime};

/// The router that stops sending.
pub const SILENT_ROUTER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 77);
/// The router that reports the spike, and the sender of the error.
const OTHER_SENDERS: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 78), Ipv4Addr::new(127, 0, 0, 79)];
/// The address that causes the spike.
pub const SPIKE_SOURCE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 66);
pub const ERROR_HOST: &str = "billing-01.fra1.lan";
/// The severity, application and text of what that host logs, two lines per second, which is too short a time to
/// count as a steady sender. The error is the only `emerg`.
pub const INCIDENT: [(u8, &str, &str); 9] = [
    (6, "invoices", "nightly run started for 48,210 accounts"),
    (5, "smartd", "Device: /dev/sdb, 312 currently unreadable (pending) sectors"),
    (6, "invoices", "batch 17 of 49 written"),
    (4, "kernel", "ata2.00: failed command: WRITE FPDMA QUEUED"),
    (0, "kernel", "EXT4-fs (sdb1): journal has aborted, remounting filesystem read-only"),
    (4, "invoices", "cannot write /srv/invoices/batch-18.pdf: read-only file system"),
    (5, "systemd", "invoices.service: Main process exited, status=1"),
    (6, "systemd", "invoices.service: Scheduled restart job, restart counter is at 1"),
    (6, "sshd", "Accepted publickey for oncall from 10.9.0.4 port 50122 ssh2"),
];
pub const FLOWS_PER_DATAGRAM: u32 = 30;
/// The timeout that docs/inputs.md sets on routers.
const ACTIVE_TIMEOUT_MS: u32 = 60_000;

/// The scenes repeat with this period, in seconds. The other times are seconds within it.
const PERIOD_S: u64 = 600;
const INCIDENT_START_S: u64 = 10;
const SPIKE_S: std::ops::Range<u64> = 40..55;
const ROUTER_SILENT_FROM_S: u64 = 120;

/// A NetFlow v5 exporter on loopback.
pub struct Router {
    socket: UdpSocket,
    /// Number of flows that it has sent.
    pub flow_count: u32,
}

impl Router {
    /// Creates a router that sends from `address` to a port of 127.0.0.1.
    pub fn new(address: Ipv4Addr, port: u16) -> io::Result<Self> {
        Ok(Self { socket: connect(address, port)?, flow_count: 0 })
    }

    /// Sends a datagram with the flows of an office network.
    pub fn send_usual(&mut self) -> io::Result<()> {
        self.send(0, |number| (Ipv4Addr::new(10, 77, 0, 1 + (number % 40) as u8), 443, 6, 40 + number % 13 * 10))
    }

    /// Sends a datagram with a few of the large flows of the spike.
    pub fn send_spike(&mut self) -> io::Result<()> {
        self.send(0, |number| (SPIKE_SOURCE, 11211, 17, 900 + number % 20 * 10))
    }

    /// Sends a datagram with the transfers of a backup, which have reached the active timeout.
    pub fn send_long(&mut self) -> io::Result<()> {
        self.send(ACTIVE_TIMEOUT_MS, |_| (Ipv4Addr::new(10, 77, 1, 9), 873, 6, 40))
    }

    /// `flow` returns the source, the destination port, the protocol and the packets for a flow's number.
    fn send(&mut self, duration_ms: u32, flow: impl Fn(u32) -> (Ipv4Addr, u32, u32, u32)) -> io::Result<()> {
        const SAMPLING_RATE: u32 = 1;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        // The router has booted at a fixed time.
        let uptime_ms = now.as_millis() as u32;
        let start_ms = uptime_ms.wrapping_sub(duration_ms);
        let mut words = vec![5 << 16 | FLOWS_PER_DATAGRAM, uptime_ms, now.as_secs() as u32];
        words.extend([now.subsec_millis() * 1_000_000, self.flow_count, 1 << 14 | SAMPLING_RATE]);
        for number in (0..FLOWS_PER_DATAGRAM).map(|index| self.flow_count.wrapping_add(index)) {
            let ((source, port, protocol, packets), destination) = (flow(number), Ipv4Addr::new(203, 0, 113, 10));
            words.extend([source.to_bits(), destination.to_bits(), 0, 1 << 16 | 2, packets, packets * 1200]);
            words.extend([start_ms, uptime_ms, (40_000 + number % 20_000) << 16 | port, protocol << 8, 0, 0]);
        }
        self.flow_count = self.flow_count.wrapping_add(FLOWS_PER_DATAGRAM);
        self.socket.send(&Vec::from_iter(words.into_iter().flat_map(u32::to_be_bytes))).map(drop)
    }
}

fn connect(address: Ipv4Addr, port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((address, 0))?;
    socket.connect((Ipv4Addr::LOCALHOST, port)).map(|()| socket)
}

/// Returns a line of [`INCIDENT`] as a syslog message.
pub fn incident_line((severity, app, text): (u8, &str, &str)) -> String {
    format!("<{}>1 - {ERROR_HOST} {app} - - - {text}", 3 * 8 + severity)
}

/// Plays the scenes in real time.
pub struct Scenes {
    silent_router: Router,
    spike_router: Router,
    host: UdpSocket,
    /// Number of lines that the host has sent.
    line_count: u64,
}

impl Scenes {
    pub fn new(flow_port: u16, syslog_port: u16) -> io::Result<Self> {
        Ok(Self {
            silent_router: Router::new(SILENT_ROUTER, flow_port)?,
            spike_router: Router::new(OTHER_SENDERS[0], flow_port)?,
            host: connect(OTHER_SENDERS[1], syslog_port)?,
            line_count: 0,
        })
    }

    /// Sends what is due. Call this ten times a second.
    pub fn advance(&mut self, elapsed: Duration) -> io::Result<()> {
        let (round, second) = (elapsed.as_secs() / PERIOD_S, elapsed.as_secs() % PERIOD_S);
        if second < ROUTER_SILENT_FROM_S {
            (0..5).try_for_each(|_| self.silent_router.send_usual())?;
        }
        if SPIKE_S.contains(&second) { self.spike_router.send_spike() } else { self.spike_router.send_usual() }?;
        self.spike_router.send_long()?;
        let length = INCIDENT.len() as u64;
        if self.line_count < round * length + (2 * second.saturating_sub(INCIDENT_START_S)).min(length) {
            self.host.send(incident_line(INCIDENT[(self.line_count % length) as usize]).as_bytes())?;
            self.line_count += 1;
        }
        Ok(())
    }
}
