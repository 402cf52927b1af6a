//! Baseline that receives through AF_XDP on queue 0 of an interface.
//!
//! It uses the engine's rings, steering program and prefetching, so the only difference from the engine is the
//! pipeline.

use eventstream_core::clock::unix_now;
use eventstream_core::memory::FramePool;
use eventstream_nic::{NicSetup, PREFETCH_AHEAD, Received, Require, XdpOptions, XskQueue, XskReady, XskRings, open};
use eventstream_steer::Datagram;

use super::latencies::LatencyHistogram;
use super::{IdleTracker, Report, Seen, wait_for};
use crate::stop;

/// The work to do for each packet.
#[derive(Debug)]
pub enum Work {
    Walk,
    /// Parses the packet and records its latency. This mode busy-polls instead of blocking.
    Age(LatencyHistogram),
}

pub fn receive(iface: &str, port: u16, mut work: Work, ready: impl FnOnce()) -> Result<Report, String> {
    let options = XdpOptions { queues: Some(vec![0]), require: Require::Native, ..XdpOptions::new(iface, port) };
    let NicSetup { program, mut queues, .. } = open(&options).map_err(|error| error.to_string())?;
    let XskReady { mut rings, mut pool, .. } = queues.pop().ok_or("the queue was not opened")?;
    ready();
    let report = serve(&mut rings, &mut pool, &mut work).map_err(|error| format!("--iface {iface}: {error}"));
    // Detach the program before closing the socket, so that no packets are steered to a closed socket.
    drop(program);
    report
}

fn serve(queue: &mut XskQueue<XskRings>, pool: &mut FramePool, work: &mut Work) -> std::io::Result<Report> {
    let (mut seen, mut tracker) = (Seen::default(), IdleTracker::default());
    let mut batch = XskQueue::<XskRings>::empty_batch();
    while !stop::is_requested() {
        if queue.fill(pool) > 0 {
            queue.wake_if_asked();
        }
        queue.receive(pool, &mut batch);
        if batch.is_empty() {
            queue.wake_if_asked();
            tracker.record_empty_poll();
            if !matches!(work, Work::Age(_))
                && let Some(file) = queue.file()
            {
                wait_for(file)?;
                tracker.waited();
            }
            continue;
        }
        // Read the clock first, so that the latency excludes processing time.
        let now = if let Work::Age(_) = work { unix_now() } else { 0 };
        tracker.found();
        while let Some(received) = batch.pop_front() {
            pool.prefetcher().lines(queue.ahead(pool, &batch, PREFETCH_AHEAD - 1));
            match payload(pool, &received) {
                Some(payload) => {
                    seen.datagram(payload);
                    if let Work::Age(latencies) = work {
                        latencies.record(payload, now);
                    }
                }
                None => seen.unreadable(),
            }
            pool.give_back(received.slot);
        }
    }
    let statistics = queue.statistics()?;
    let dropped = statistics.rx_dropped + statistics.rx_ring_full;
    let latency_ns = if let Work::Age(latencies) = work { Some(latencies.latency()) } else { None };
    Ok(Report { seconds: tracker.seconds(), busy_seconds: tracker.busy_seconds(), dropped, seen, latency_ns })
}

#[inline]
fn payload<'a>(pool: &'a FramePool, received: &'a Received) -> Option<&'a [u8]> {
    let packet = pool.bytes(&received.slot).get(received.offset..)?.get(..received.length)?;
    let found = Datagram::locate(packet).ok()?;
    packet.get(found.payload_at..)?.get(..found.payload_bytes)
}
