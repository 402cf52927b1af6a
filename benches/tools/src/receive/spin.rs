//! Latency baseline that busy-polls a UDP socket.

use std::io;
use std::mem::MaybeUninit;

use eventstream_core::clock::unix_now;
use eventstream_nic::{Gro, UdpSocket};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use super::latencies::LatencyHistogram;
use super::{IdleTracker, Report, Seen, socket};
use crate::stop;

const DATAGRAM_BYTES: usize = 2048;

pub fn receive(port: u16, ready: impl FnOnce()) -> Result<Report, String> {
    let socket = socket::bind(port, Gro::Off)?;
    let mut latencies = LatencyHistogram::new()?;
    ready();
    serve(&socket, &mut latencies).map_err(|error| format!("--port {port}: {error}"))
}

fn serve(socket: &UdpSocket, latencies: &mut LatencyHistogram) -> io::Result<Report> {
    let (mut seen, mut tracker) = (Seen::default(), IdleTracker::default());
    let mut buffer = [MaybeUninit::<u8>::uninit(); DATAGRAM_BYTES];
    while !stop::is_requested() {
        let bytes = match recv(socket, &mut buffer[..], RecvFlags::DONTWAIT) {
            Ok(((bytes, _), _)) => bytes,
            Err(Errno::AGAIN | Errno::INTR) => {
                tracker.record_empty_poll();
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        // Read the clock first, so that the latency excludes processing time.
        let now = unix_now();
        tracker.found();
        seen.datagram(bytes);
        latencies.record(bytes, now);
    }
    Ok(Report {
        seconds: tracker.seconds(),
        busy_seconds: tracker.busy_seconds(),
        dropped: u64::from(socket.drops()?),
        seen,
        latency_ns: Some(latencies.latency()),
    })
}
