//! Baseline that receives from a UDP socket, 64 datagrams per call.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;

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

pub fn receive(port: u16, gro: bool, ready: impl FnOnce()) -> Result<Report, String> {
    let socket = bind(port, if gro { Gro::On } else { Gro::Off })?;
    let slot_bytes = if gro { RUN_BYTES } else { DATAGRAM_BYTES };
    let region =
        Region::map(BATCH * slot_bytes).map_err(|error| format!("cannot allocate receive buffers: {error}"))?;
    let mut pool = FramePool::new(0, region, &PoolSpec { slot_bytes, reliable: false });
    let mut slots: Vec<Slot> = std::iter::from_fn(|| pool.acquire()).collect();
    ready();
    let report = serve(&socket, &pool, &mut slots).map_err(|error| format!("--port {port}: {error}"));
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
        let count = match messages.receive(socket, pool, slots) {
            Ok(count) => count,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => 0,
            Err(error) => return Err(error),
        };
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
