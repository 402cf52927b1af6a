//! Paced senders of syslog, flows and statsd, each on its own thread.
//!
//! They write IP headers to a raw socket, so that one thread can stand for 100,000 addresses. The packets go only to
//! loopback or over a test's own link.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use eventstream_support::testbed::Link;
use eventstream_tools::devices::{FLOWS_PER_DATAGRAM, FlowFormat, Flows, Generator, Syslog, Totals, Traffic};
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with};

const TICK: Duration = Duration::from_millis(1);
const NETFLOW5_HEADER_BYTES: usize = 24;
const NETFLOW5_FLOW_BYTES: usize = 48;

/// The way to the engine.
pub struct Route {
    socket: Arc<OwnedFd>,
    engine: Ipv4Addr,
}

impl Route {
    /// Returns a route over `link`, or over loopback. Fails without `CAP_NET_RAW`.
    pub fn over(link: Option<&Link>) -> Result<Self, String> {
        let open = || socket_with(AddressFamily::INET, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::RAW));
        let socket = link.map_or_else(open, |link| link.in_namespace(open).unwrap());
        let socket = socket.map_err(|error| format!("cannot open a raw socket: {error}"))?;
        Ok(Self { socket: Arc::new(socket), engine: link.map_or(Ipv4Addr::LOCALHOST, |link| link.engine_ip) })
    }

    /// Returns the sender address with this index, which must be below 110,000.
    pub fn address(&self, index: u32) -> Ipv4Addr {
        let first = if self.engine.is_loopback() { [127, 1, 0, 0] } else { [198, 18, 64, 0] };
        Ipv4Addr::from_bits(u32::from_be_bytes(first) + index)
    }

    /// Starts sending to `port`, from the addresses with the indexes `sources` in turn.
    pub fn send(&self, content: Content, sources: std::ops::Range<u32>, port: u16, datagrams_per_s: u64) -> Sender {
        let (totals, is_stopped) = (Arc::<Mutex<Totals>>::default(), Arc::<AtomicBool>::default());
        let (socket, shared_totals, stop) = (self.socket.clone(), totals.clone(), is_stopped.clone());
        let (to, first) = (SocketAddrV4::new(self.engine, port), self.address(sources.start).to_bits());
        let thread = std::thread::spawn(move || {
            let mut generator = Generator::new(content.traffic(), first.into());
            let (mut sent, mut payload, mut packet) = (Totals::default(), Vec::new(), Vec::new());
            let started = Instant::now();
            while !stop.load(Ordering::Relaxed) {
                let due = (started.elapsed().as_secs_f64() * datagrams_per_s as f64) as u64;
                let unix_ns = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64;
                // After a stall, catch up in bursts that fit in the link's own queue.
                for number in sent.datagrams..due.min(sent.datagrams + 128) {
                    sent += content.write(&mut generator, unix_ns, &mut payload);
                    let from = Ipv4Addr::from_bits(first + (number % sources.len() as u64) as u32);
                    write_packet(from, to, &payload, &mut packet);
                    sendto(&*socket, &packet, SendFlags::empty(), &to).expect("the datagram is sent");
                }
                *shared_totals.lock().unwrap() = sent;
                std::thread::sleep(TICK);
            }
        });
        Sender { totals, is_stopped, thread: Some(thread) }
    }
}

/// Writes an IPv4 packet without a UDP checksum. The kernel fills in the IP header's length, id and checksum.
fn write_packet(from: Ipv4Addr, to: SocketAddrV4, payload: &[u8], packet: &mut Vec<u8>) {
    packet.clear();
    packet.extend_from_slice(&[0x45, 0, 0, 0, 0, 0, 0, 0, 64, 17, 0, 0]);
    packet.extend_from_slice(&from.octets());
    packet.extend_from_slice(&to.ip().octets());
    for field in [40_000, to.port(), 8 + payload.len() as u16, 0] {
        packet.extend_from_slice(&field.to_be_bytes());
    }
    packet.extend_from_slice(payload);
}

/// The payload of a sender's datagrams.
#[derive(Clone, Copy, Debug)]
pub enum Content {
    Devices(Traffic),
    /// Syslog messages padded to this many bytes, which load the disk more than the CPU.
    LongSyslog(usize),
    /// This many flows in NetFlow v5, which needs no templates.
    Netflow5(usize),
}

impl Content {
    pub const FULL_NETFLOW5: Self = Self::Netflow5(FLOWS_PER_DATAGRAM);

    fn traffic(self) -> Traffic {
        match self {
            Self::Devices(traffic) => traffic,
            Self::LongSyslog(_) => Traffic::Syslog(Syslog::default()),
            Self::Netflow5(_) => Traffic::Flows(Flows { format: FlowFormat::Netflow5, ..Flows::default() }),
        }
    }

    fn write(self, generator: &mut Generator, unix_ns: u64, payload: &mut Vec<u8>) -> Totals {
        let (datagram, mut content) = generator.next(unix_ns);
        payload.clear();
        payload.extend_from_slice(datagram);
        match self {
            Self::Devices(_) => {}
            Self::LongSyslog(bytes) => payload.extend_from_slice(&[b'.'; 1_400][datagram.len()..bytes]),
            Self::Netflow5(count) => {
                payload[3] = count as u8;
                payload.truncate(NETFLOW5_HEADER_BYTES + count * NETFLOW5_FLOW_BYTES);
                content.records = count as u64;
            }
        }
        content
    }
}

/// A running sender. It stops when it is dropped.
pub struct Sender {
    totals: Arc<Mutex<Totals>>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Sender {
    pub fn sent(&self) -> Totals {
        *self.totals.lock().unwrap()
    }

    /// Waits until at least `records` have been sent in total.
    pub fn wait_for(&self, records: u64) {
        while self.sent().records < records {
            assert!(self.thread.as_ref().is_some_and(|thread| !thread.is_finished()), "the sender has failed");
            std::thread::sleep(10 * TICK);
        }
    }

    pub fn stop(mut self) -> Totals {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.take().expect("it stops once").join().expect("the sender does not panic");
        self.sent()
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}
