//! Baselines that receive from a UDP socket, 64 datagrams per call.

use std::io::{self, BufWriter, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use eventstream_core::memory::{FramePool, PoolSpec, Region, Slot};
use eventstream_nic::{Gro, Messages, UdpSocket, UdpSocketOptions};

use super::{IdleTracker, Report, Seen, wait_for};
use crate::stop;

const BATCH: usize = 64;
/// Buffer size for one datagram at a standard MTU. Small buffers keep the cache footprint low, so the larger
/// `RUN_BYTES` is used only with GRO.
const DATAGRAM_BYTES: usize = 2048;
const RUN_BYTES: usize = 65_536;
/// Socket receive buffer size. Matches the engine's default.
const RECEIVE_BUFFER_BYTES: u32 = 8 << 20;
/// Pause of `store` once its socket is empty. It saves a wakeup per datagram.
const READ_INTERVAL: Duration = Duration::from_millis(1);
/// Default capacity of a pipe, and so the size of each write to the compressor.
const PIPE_BYTES: usize = 64 << 10;

pub fn receive(port: u16, gro: bool, ready: impl FnOnce()) -> Result<Report, String> {
    with_socket(port, gro, ready, serve)
}

/// Writes every datagram to `file`, through a `zstd` child process.
pub fn store(port: u16, file: &Path, ready: impl FnOnce()) -> Result<Report, String> {
    let failed = |error| format!("cannot run zstd: {error}");
    let mut command = Command::new("zstd");
    command.args(["-1", "--single-thread", "--quiet", "-o"]).arg(file);
    let mut zstd = command.stdin(Stdio::piped()).spawn().map_err(failed)?;
    let pipe = BufWriter::with_capacity(PIPE_BYTES, zstd.stdin.take().expect("stdin is piped"));
    let report = with_socket(port, false, ready, |socket, pool, slots| copy(socket, pool, slots, pipe));
    let status = zstd.wait().map_err(failed)?;
    if status.success() { report } else { Err(format!("zstd could not write {}: {status}", file.display())) }
}

/// Binds the socket and allocates the buffers for the loop `work`.
fn with_socket(
    port: u16,
    gro: bool,
    ready: impl FnOnce(),
    work: impl FnOnce(&UdpSocket, &FramePool, &mut [Slot]) -> io::Result<Report>,
) -> Result<Report, String> {
    let socket = bind(port, if gro { Gro::On } else { Gro::Off })?;
    let slot_bytes = if gro { RUN_BYTES } else { DATAGRAM_BYTES };
    let region =
        Region::map(BATCH * slot_bytes).map_err(|error| format!("cannot allocate receive buffers: {error}"))?;
    let mut pool = FramePool::new(0, region, &PoolSpec { slot_bytes, reliable: false });
    let mut slots: Vec<Slot> = std::iter::from_fn(|| pool.acquire()).collect();
    ready();
    let report = work(&socket, &pool, &mut slots).map_err(|error| format!("--port {port}: {error}"));
    slots.into_iter().for_each(|slot| pool.give_back(slot));
    report
}

/// Binds a UDP socket with the same options as the engine.
pub(super) fn bind(port: u16, gro: Gro) -> Result<UdpSocket, String> {
    let address = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let receive_buffer_bytes = RECEIVE_BUFFER_BYTES;
    UdpSocket::bind(&UdpSocketOptions { address, port, reuse_port: false, receive_buffer_bytes, gro })
}

fn serve(socket: &UdpSocket, pool: &FramePool, slots: &mut [Slot]) -> io::Result<Report> {
    let (mut seen, mut tracker) = (Seen::default(), IdleTracker::default());
    let mut messages = Messages::new(slots.len());
    while !stop::is_requested() {
        let count = or_zero(messages.receive(socket, pool, slots))?;
        if count > 0 {
            tracker.found();
        } else {
            tracker.record_empty_poll();
            wait_for(socket.as_fd())?;
            tracker.waited();
        }
        for (index, slot) in slots[..count].iter().enumerate() {
            let message = messages.message(index);
            let bytes = pool.bytes(slot);
            let bytes = &bytes[..message.bytes.min(bytes.len())];
            match message.segment_bytes {
                0 => seen.datagram(bytes),
                segment => bytes.chunks(segment).for_each(|datagram| seen.datagram(datagram)),
            }
        }
    }
    let (seconds, busy_seconds) = (tracker.seconds(), tracker.busy_seconds());
    Ok(Report { seconds, busy_seconds, dropped: u64::from(socket.drops()?), seen, latency_ns: None })
}

fn copy(socket: &UdpSocket, pool: &FramePool, slots: &mut [Slot], mut output: impl Write) -> io::Result<Report> {
    let mut seen = Seen::default();
    let mut messages = Messages::new(slots.len());
    while !stop::is_requested() {
        let count = or_zero(messages.receive(socket, pool, slots))?;
        for (index, slot) in slots[..count].iter().enumerate() {
            let bytes = pool.bytes(slot);
            output.write_all(&bytes[..messages.message(index).bytes.min(bytes.len())])?;
        }
        seen.datagrams += count as u64;
        if count < slots.len() {
            thread::sleep(READ_INTERVAL);
        }
    }
    output.flush()?;
    Ok(Report { dropped: u64::from(socket.drops()?), seen, ..Report::default() })
}

/// Turns an empty socket or a signal into a count of zero.
#[inline]
fn or_zero(received: io::Result<usize>) -> io::Result<usize> {
    match received {
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(0),
        received => received,
    }
}
