//! Syslog over UDP. A message counts as delivered once it is sent, unless an ICMP error has arrived.

use std::io;
use std::net::UdpSocket;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::config::SyslogTarget;
use crate::targets::stream::{PROBATION, resolve};

/// How long a socket is used before the receiver's name is resolved again.
const LIFETIME: Duration = Duration::from_secs(60);
/// How far the sender may run ahead of its rate.
const BURST: Duration = Duration::from_millis(2);

pub struct Datagrams {
    socket: UdpSocket,
    opened_at: Instant,
    /// The time between two messages. UDP has no flow control, so a backlog would otherwise overrun the receiver.
    interval: Duration,
    next_at: Instant,
}

impl Datagrams {
    fn open(config: &SyslogTarget) -> Result<Self, String> {
        // A name such as `localhost` often has an IPv6 address on which nothing listens, and UDP cannot probe for that.
        let addresses = resolve(&config.address)?;
        let address = addresses.iter().min_by_key(|address| address.is_ipv6()).ok_or("the name has no address")?;
        let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).and_then(|socket| {
            socket.set_write_timeout(Some(Duration::from_millis(config.timeout_ms)))?;
            socket.connect(address).map(|()| socket)
        });
        let (socket, now) = (socket.map_err(|error| error.to_string())?, Instant::now());
        Ok(Self { socket, opened_at: now, interval: Duration::from_secs(1) / config.udp_rate(), next_at: now })
    }

    /// Sends messages, and returns the socket for the next batch. `previous` is absent after a failure.
    pub fn send<'a>(
        previous: Option<Self>,
        config: &SyslogTarget,
        messages: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Self, String> {
        let is_trusted = previous.is_some();
        let fresh = previous.filter(|previous| previous.opened_at.elapsed() < LIFETIME);
        let mut datagrams = fresh.map_or_else(|| Self::open(config), Ok)?;
        datagrams.write(messages, is_trusted).map(|()| datagrams).map_err(|error| error.to_string())
    }

    /// Unless the receiver `is_trusted`, the first message probes for a closed port.
    fn write<'a>(&mut self, messages: impl Iterator<Item = &'a [u8]>, is_trusted: bool) -> io::Result<()> {
        for (index, message) in messages.enumerate() {
            let now = Instant::now();
            self.next_at = self.next_at.max(now) + self.interval;
            if self.next_at > now + self.interval + BURST {
                sleep(self.next_at - self.interval - now - BURST / 2);
            }
            self.socket.send(message)?;
            if index == 0 && !is_trusted {
                sleep(PROBATION);
            }
        }
        self.socket.take_error()?.map_or(Ok(()), Err)
    }
}
