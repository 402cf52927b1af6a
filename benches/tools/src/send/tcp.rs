//! TCP generator that sends a continuous stream of frames, or the messages of simulated devices as lines.
//!
//! One thread serves all connections, each of which has its own producer number and buffer. When the engine applies
//! backpressure, the connection is skipped until it is writable again, and the report shows the shortfall. Partially
//! written frames are completed before closing.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};

use super::{during, flow_outcome};
use crate::mix::{Layout, Stamped, Stamper, Tally};
use crate::pace::Schedule;
use crate::report::Outcome;
use crate::stop;

/// Size of each connection's buffer. Large enough to need few system calls, and small enough to stay in cache.
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum time to wait at shutdown for the peer to read the remaining data.
const FINISH: Duration = Duration::from_secs(5);

/// The addresses and number of connections to open.
#[derive(Clone, Copy, Debug)]
pub struct TcpFlows {
    pub local: Option<SocketAddr>,
    pub remote: SocketAddr,
    pub connections: usize,
}

struct Connection {
    stream: TcpStream,
    stamper: Stamper,
    buffer: Vec<u8>,
    /// Number of stamped bytes in `buffer`. The kernel has accepted the first `written` of them.
    filled: usize,
    written: usize,
    /// The groups in `buffer` that are not completely written, each with its end position.
    pending: VecDeque<(usize, Stamped)>,
    tally: Tally,
    is_blocked: bool,
}

/// Sends until the schedule is over, then waits until the peer has read everything.
pub fn tcp(
    flows: TcpFlows,
    layout: &Layout,
    schedule: impl FnOnce() -> Schedule,
) -> Result<(Outcome, Schedule), String> {
    let group_bytes = layout.datagram_bytes();
    let mut connections = Vec::with_capacity(flows.connections);
    for index in 0..flows.connections {
        let stream = connect(&flows).map_err(during(format!("connection {} to {}", index + 1, flows.remote)))?;
        connections.push(Connection::new(stream, Stamper::new(layout, index as u64), layout));
    }
    let mut schedule = schedule();
    let mut failure = run(&mut connections, group_bytes, &mut schedule).err();
    schedule.stop();
    let deadline = Instant::now() + FINISH;
    for connection in &mut connections {
        let finished = if failure.is_none() { connection.finish(deadline) } else { Ok(()) };
        failure = failure.or(finished.err());
    }
    let outcomes = connections.iter().enumerate().map(|(index, connection)| {
        flow_outcome(format!("connection {index}"), &connection.stamper, connection.tally, None)
    });
    Ok((Outcome { flows: outcomes.collect(), failure }, schedule))
}

fn connect(flows: &TcpFlows) -> io::Result<TcpStream> {
    let stream = match flows.local {
        None => TcpStream::connect(flows.remote)?,
        Some(local) => connect_from(local, flows.remote)?,
    };
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

fn connect_from(local: SocketAddr, remote: SocketAddr) -> io::Result<TcpStream> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, connect, socket_with};
    let family = if remote.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    bind(&socket, &local)?;
    connect(&socket, &remote)?;
    Ok(TcpStream::from(socket))
}

/// Serves the connections round-robin, one buffer at a time.
fn run(connections: &mut [Connection], group_bytes: usize, schedule: &mut Schedule) -> Result<(), String> {
    let mut turn = 0;
    while !schedule.is_over() {
        let Some(index) = next_open(connections, turn) else {
            wait_until_writable(connections).map_err(during("waiting for connections"))?;
            continue;
        };
        turn = index + 1;
        let connection = &mut connections[index];
        if connection.written == connection.filled {
            let Some(batch) = schedule.next(connection.buffer.len() / group_bytes) else { break };
            (connection.filled, connection.written) = (0, 0);
            for group in 0..batch.count {
                let bytes = &mut connection.buffer[connection.filled..][..group_bytes];
                let stamped = connection.stamper.stamp(bytes, batch.time_ns(group));
                connection.filled += stamped.bytes;
                if stamped.devices.datagrams > 0 {
                    bytes[stamped.bytes] = b'\n';
                    connection.filled += 1;
                }
                connection.pending.push_back((connection.filled, stamped));
            }
        }
        connection.write()?;
    }
    Ok(())
}

/// Returns the first unblocked connection at or after `turn`, wrapping around.
fn next_open(connections: &[Connection], turn: usize) -> Option<usize> {
    let count = connections.len();
    (0..count).map(|step| (turn + step) % count).find(|index| !connections[*index].is_blocked)
}

/// Waits until a blocked connection becomes writable or a short timeout expires.
fn wait_until_writable(connections: &mut [Connection]) -> io::Result<()> {
    let mut descriptors: Vec<PollFd<'_>> = connections
        .iter()
        .map(|connection| PollFd::from_borrowed_fd(connection.stream.as_fd(), PollFlags::OUT))
        .collect();
    match poll(&mut descriptors, Some(&stop::POLL_INTERVAL)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => {}
        Err(error) => return Err(error.into()),
    }
    let ready: Vec<bool> = descriptors.iter().map(|descriptor| !descriptor.revents().is_empty()).collect();
    for (connection, is_ready) in connections.iter_mut().zip(ready) {
        connection.is_blocked = !is_ready;
    }
    Ok(())
}

impl Connection {
    fn new(stream: TcpStream, stamper: Stamper, layout: &Layout) -> Self {
        let groups = (BUFFER_BYTES / layout.datagram_bytes()).max(1);
        Self {
            stream,
            stamper,
            buffer: layout.template().repeat(groups),
            pending: VecDeque::with_capacity(groups),
            filled: 0,
            written: 0,
            tally: Tally::default(),
            is_blocked: false,
        }
    }

    /// Writes as much as the kernel accepts, and counts the groups of frames that were written completely.
    fn write(&mut self) -> Result<(), String> {
        match self.stream.write(&self.buffer[self.written..self.filled]) {
            Ok(bytes) => {
                self.written += bytes;
                let whole_count = self.pending.partition_point(|(end, _)| *end <= self.written);
                self.pending.drain(..whole_count).for_each(|(_, stamped)| self.tally.count(&stamped));
                self.is_blocked = self.written < self.filled;
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.is_blocked = true;
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(()),
            Err(error) => Err(format!("connection closed: {error}{}", self.peer_message())),
        }
    }

    /// Flushes the buffer, shuts down the write side and waits for the peer to close, which indicates that it has read
    /// everything. If the peer stays open past the deadline, the data is assumed to be delivered.
    fn finish(&mut self, deadline: Instant) -> Result<(), String> {
        while self.written < self.filled {
            if Instant::now() > deadline {
                let rest = self.filled - self.written;
                return Err(format!("the peer did not read the last {rest} bytes within {} s", FINISH.as_secs()));
            }
            self.write()?;
            if self.is_blocked {
                wait_until_writable(std::slice::from_mut(self)).map_err(during("waiting for a connection"))?;
            }
        }
        self.stream.shutdown(Shutdown::Write).map_err(during("closing a connection"))?;
        let mut discarded = [0; 4_096];
        while Instant::now() < deadline {
            match self.stream.read(&mut discarded) {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(Duration::from_millis(1)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(format!("closing a connection: {error}")),
            }
            if stop::is_requested() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the printable part of any data that the peer sent before closing. The engine's error frames are mostly
    /// text.
    fn peer_message(&mut self) -> String {
        let mut bytes = [0; 1_024];
        match self.stream.read(&mut bytes) {
            Ok(count) if count > 0 => {
                let is_printable = |character: &char| matches!(character, ' '..='~');
                let text: String = String::from_utf8_lossy(&bytes[..count]).chars().filter(is_printable).collect();
                format!("; the peer sent {text:?}")
            }
            _ => String::new(),
        }
    }
}
