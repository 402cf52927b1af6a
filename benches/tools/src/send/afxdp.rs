//! AF_XDP generator. Stamps packets in a UMEM and submits them directly to a driver queue, bypassing the network stack.
//!
//! It runs on one thread. Each queue has its own socket, UMEM and producer number. Every frame is prefilled with the
//! template, so sending only requires stamping, submitting a descriptor and waking the kernel. In copy mode, the only
//! mode that veth supports, the wakeup call transmits on this thread. A completion then means that the receiving side
//! has released the copy, not that the packet was delivered.
//!
//! Overload: packets that the link rejects count as link drops. If no frames complete, the sender blocks for up to
//! [`STALL_TIMEOUT`]. At a fixed rate, it holds back up to [`DEFERRED_MAX`] packets while a veth's queue is full.

use std::error::Error;
use std::num::NonZeroU32;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

use xsk_rs::config::{BindFlags, FrameSize, Interface, LibxdpFlags, QueueSize, SocketConfig, UmemConfig};
use xsk_rs::socket::SocketCreateError;
use xsk_rs::{CompQueue, FillQueue, FrameDesc, RxQueue, Socket, TxQueue, Umem};

use super::{flow_outcome, with_causes};
use crate::link::Link;
use crate::mix::{Layout, Stamped, Stamper, Tally};
use crate::pace::Schedule;
use crate::packet::Headers;
use crate::report::{FlowOutcome, Outcome};
use crate::stop;

/// Number of frames per queue. A small count keeps the frames in the L2 cache. Ring sizes of 512 to 2048 measured
/// fastest on veth.
const FRAME_COUNT: u32 = 1_024;
const FRAME_BYTES: u32 = 2_048;
const LARGE_FRAME_BYTES: u32 = 4_096;
/// Socket send buffer size. Copy mode charges packets to this buffer, and the default of 208 KiB holds fewer than 100.
const SEND_BUFFER_BYTES: usize = 8 << 20;
/// Maximum time to wait for completions before assuming that the link is down.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for a queue to become available after its previous socket has closed.
const RELEASE: Duration = Duration::from_secs(2);
/// `VETH_RING_SIZE` in `drivers/net/veth.c`. It lasts only 5 ms at 50,000 packets/s.
const VETH_QUEUE_PACKETS: usize = 256;
/// Number of packets that may wait for that queue, as they would in a NIC's receive ring.
const DEFERRED_MAX: u64 = 4_096;

struct Queue {
    number: u32,
    share: u32,
    is_veth: bool,
    umem: Umem,
    tx: TxQueue,
    completion: CompQueue,
    /// Rings that are never used. They must also be dropped before the device is released.
    _rx: RxQueue,
    _fill: FillQueue,
    /// Descriptors, indexed by frame number. Descriptors from the completion ring have no length, so they cannot be
    /// resubmitted.
    frames: Vec<FrameDesc>,
    free: Vec<u32>,
    frame_bytes: usize,
    stamper: Stamper,
    tally: Tally,
    completed: u64,
    pending: Vec<(FrameDesc, Stamped)>,
    to_send: Vec<FrameDesc>,
    consumed: Vec<FrameDesc>,
}

/// Sends over `queues`, given as queue number and weight, with at most `batch` datagrams per wakeup.
pub fn afxdp(
    link: &Link,
    queues: &[(u32, u32)],
    batch: usize,
    headers: &Headers,
    layout: &Layout,
    schedule: impl FnOnce() -> Schedule,
) -> Result<(Outcome, Schedule), String> {
    let mut opened = Vec::with_capacity(queues.len());
    for (flow, (number, share)) in queues.iter().enumerate() {
        let stamper = Stamper::new(layout, flow as u64);
        let queue = Queue::open(link, *number, *share, headers, layout, stamper);
        opened.push(queue.map_err(|error| format!("AF_XDP on {} queue {number}: {error}", link.name()))?);
    }
    let mut schedule = schedule();
    let mut failure = run(&mut opened, batch, &mut headers.clone(), &mut schedule).err();
    schedule.stop();
    for queue in &mut opened {
        failure = failure.or(queue.settle().err());
    }
    let flows = opened.into_iter().map(Queue::outcome).collect();
    Ok((Outcome { flows, failure }, schedule))
}

fn run(queues: &mut [Queue], batch: usize, headers: &mut Headers, schedule: &mut Schedule) -> Result<(), String> {
    loop {
        let index = next_queue(queues);
        let queue = &mut queues[index];
        if !queue.wait_for_frames(batch)? {
            return Ok(());
        }
        let Some(due) = schedule.next(batch) else { return Ok(()) };
        while queue.would_overflow(due.count) && schedule.can_defer(DEFERRED_MAX) {
            queue.wake()?;
            queue.reclaim();
        }
        queue.stamp(due.count, headers, |index| due.time_ns(index));
        queue.send()?;
    }
}

/// Returns the index of the queue that is furthest below its share of the traffic.
fn next_queue(queues: &[Queue]) -> usize {
    let progress = |queue: &Queue| queue.tally.datagrams as f64 / f64::from(queue.share);
    let furthest = queues.iter().enumerate().min_by(|(_, one), (_, other)| progress(one).total_cmp(&progress(other)));
    furthest.map_or(0, |(index, _)| index)
}

impl Queue {
    fn open(
        link: &Link,
        number: u32,
        share: u32,
        headers: &Headers,
        layout: &Layout,
        stamper: Stamper,
    ) -> Result<Self, String> {
        let packet = [headers.bytes(), &layout.template()].concat();
        let size = |size| QueueSize::new(size).map_err(|error| with_causes(&error));
        let (umem, mut frames) = create_umem(packet.len(), size(FRAME_COUNT)?)?;
        for frame in &mut frames {
            // SAFETY: The frame belongs to this UMEM, and the kernel cannot access it because no socket exists yet.
            let mut data = unsafe { umem.data_mut(frame) };
            std::io::Write::write_all(&mut data.cursor(), &packet).map_err(|error| error.to_string())?;
        }
        let config = SocketConfig::builder()
            .tx_queue_size(size(FRAME_COUNT)?)
            .rx_queue_size(size(64)?)
            .libxdp_flags(LibxdpFlags::XSK_LIBXDP_FLAGS_INHIBIT_PROG_LOAD)
            .bind_flags(BindFlags::XDP_USE_NEED_WAKEUP)
            .build();
        let interface: Interface = link.name().parse().map_err(|error| format!("{error}"))?;
        let (tx, rx, rings) = bind(config, &umem, &interface, number)?;
        let (fill, completion) = rings.ok_or("the socket has no completion ring")?;
        enlarge_send_buffer(&tx)?;
        let frame_bytes = umem_frame_bytes(packet.len())? as usize;
        Ok(Self {
            number,
            share,
            is_veth: link.driver().is_ok_and(|driver| driver == "veth"),
            umem,
            tx,
            completion,
            _rx: rx,
            _fill: fill,
            free: (0..FRAME_COUNT).rev().collect(),
            frames,
            frame_bytes,
            stamper,
            tally: Tally::default(),
            completed: 0,
            pending: Vec::with_capacity(FRAME_COUNT as usize),
            to_send: Vec::with_capacity(FRAME_COUNT as usize),
            consumed: vec![FrameDesc::default(); FRAME_COUNT as usize],
        })
    }

    /// Waits until `count` frames are free. Returns `false` if a signal arrives first.
    fn wait_for_frames(&mut self, count: usize) -> Result<bool, String> {
        self.reclaim();
        if self.free.len() >= count {
            return Ok(true);
        }
        let waiting_since = Instant::now();
        while self.free.len() < count {
            if stop::is_requested() {
                return Ok(false);
            }
            if waiting_since.elapsed() > STALL_TIMEOUT {
                return Err(format!("queue {}: the kernel is not completing any frames; is the link up?", self.number));
            }
            self.wake()?;
            self.reclaim();
        }
        Ok(true)
    }

    /// Returns whether a veth may drop some of `count` more packets. A frame completes after it has left the queue.
    fn would_overflow(&self, count: usize) -> bool {
        // The kernel frees the queue's entries in batches, so fill only half of it.
        let in_flight = FRAME_COUNT as usize - self.free.len();
        self.is_veth && in_flight > 0 && in_flight + count > VETH_QUEUE_PACKETS / 2
    }

    /// Stamps `count` free frames. Call [`Queue::wait_for_frames`] first.
    fn stamp(&mut self, count: usize, headers: &mut Headers, time_ns: impl Fn(usize) -> u64) {
        let payload_at = headers.bytes().len();
        self.pending.clear();
        self.to_send.clear();
        for index in 0..count {
            let Some(number) = self.free.pop() else { break };
            // A copy, because the stored descriptor must keep the full length.
            let mut frame = self.frames[number as usize];
            // SAFETY: `frame` belongs to this UMEM and came from `free`, so it was either never submitted or has
            // completed.
            let mut data = unsafe { self.umem.data_mut(&mut frame) };
            let packet = data.contents_mut();
            let stamped = self.stamper.stamp(&mut packet[payload_at..], time_ns(index));
            let packet_bytes = payload_at + stamped.bytes;
            if stamped.devices.datagrams > 0 && headers.resize(stamped.bytes).is_some() {
                packet[..payload_at].copy_from_slice(headers.bytes());
            }
            headers.finish(&mut packet[..packet_bytes]);
            data.cursor().set_pos(packet_bytes);
            self.pending.push((frame, stamped));
            self.to_send.push(frame);
        }
    }

    /// Submits the stamped frames. They always fit, because the ring has an entry for every frame.
    fn send(&mut self) -> Result<(), String> {
        // SAFETY: The frames belong to this UMEM. They were removed from `free` when stamped, so they are not accessed
        // again until they complete.
        let taken = unsafe { self.tx.produce(&self.to_send) };
        for (_, stamped) in &self.pending[..taken] {
            self.tally.count(stamped);
        }
        if taken < self.to_send.len() {
            return Err(format!("queue {}: the transmit ring is unexpectedly full", self.number));
        }
        self.wake()
    }

    /// Wakes the kernel, which triggers transmission in copy mode. `ENOBUFS`, `EAGAIN` and `EBUSY` are ignored, because
    /// unsent frames stay in the ring for the next call.
    fn wake(&mut self) -> Result<(), String> {
        if self.tx.needs_wakeup() {
            self.tx.wakeup().map_err(|error| format!("queue {}: cannot wake the kernel: {error}", self.number))?;
        }
        Ok(())
    }

    fn reclaim(&mut self) {
        // SAFETY: The completion ring and the frames belong to the same UMEM.
        let count = unsafe { self.completion.consume(&mut self.consumed) };
        self.completed += count as u64;
        for frame in &self.consumed[..count] {
            self.free.push((frame.addr() / self.frame_bytes) as u32);
        }
    }

    /// Waits until all submitted frames have completed. Frames still in the ring have not been sent.
    fn settle(&mut self) -> Result<(), String> {
        let started = Instant::now();
        while self.completed < self.tally.datagrams {
            if started.elapsed() > STALL_TIMEOUT {
                let missing = self.tally.datagrams - self.completed;
                return Err(format!("queue {}: {missing} datagrams counted as sent were never completed", self.number));
            }
            self.wake()?;
            self.reclaim();
        }
        Ok(())
    }

    fn outcome(self) -> FlowOutcome {
        flow_outcome(format!("queue {}", self.number), &self.stamper, self.tally, Some(self.completed))
    }
}

/// Returns the smallest frame size that fits a packet plus 256 bytes of kernel headroom.
fn umem_frame_bytes(packet_bytes: usize) -> Result<u32, String> {
    [FRAME_BYTES, LARGE_FRAME_BYTES]
        .into_iter()
        .find(|bytes| packet_bytes + 256 <= *bytes as usize)
        .ok_or_else(|| format!("packets of {packet_bytes} bytes do not fit a frame of {LARGE_FRAME_BYTES}"))
}

fn create_umem(packet_bytes: usize, ring: QueueSize) -> Result<(Umem, Vec<FrameDesc>), String> {
    let frame_size = FrameSize::new(umem_frame_bytes(packet_bytes)?).map_err(|error| with_causes(&error))?;
    let config = UmemConfig::builder()
        .frame_size(frame_size)
        .comp_queue_size(ring)
        .build()
        .map_err(|error| with_causes(&error))?;
    let count = NonZeroU32::new(FRAME_COUNT).ok_or("the frame count is zero")?;
    Umem::new(config, count, false).map_err(|error| with_causes(&error))
}

type Bound = (TxQueue, RxQueue, Option<(FillQueue, CompQueue)>);

/// Binds the socket, retrying while the queue is busy. The kernel releases a queue only some time after its previous
/// socket has closed.
fn bind(config: SocketConfig, umem: &Umem, interface: &Interface, number: u32) -> Result<Bound, String> {
    let started = Instant::now();
    loop {
        // SAFETY: The caller owns the UMEM exclusively, and no socket is bound to it. A failed attempt leaves no socket
        // behind.
        let result = unsafe { Socket::new(config, umem, interface, number) };
        match result {
            Ok(bound) => return Ok(bound),
            Err(error) if is_busy(&error) && started.elapsed() < RELEASE => {
                std::thread::sleep(Duration::from_millis(10));
            }
            Err(error) => return Err(with_causes(&error)),
        }
    }
}

fn is_busy(error: &SocketCreateError) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<std::io::Error>());
    cause.and_then(std::io::Error::raw_os_error) == Some(libc::EBUSY)
}

fn enlarge_send_buffer(tx: &TxQueue) -> Result<(), String> {
    // SAFETY: `tx` keeps the socket's file descriptor open for the duration of this function.
    let descriptor = unsafe { BorrowedFd::borrow_raw(tx.fd().as_raw_fd()) };
    rustix::net::sockopt::set_socket_send_buffer_size_force(descriptor, SEND_BUFFER_BYTES)
        .map_err(|error| format!("SO_SNDBUFFORCE: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_as_small_as_the_packet_allows() {
        assert_eq!(umem_frame_bytes(1_514), Ok(2_048));
        assert_eq!(umem_frame_bytes(1_792), Ok(2_048));
        assert_eq!(umem_frame_bytes(1_793), Ok(4_096));
        assert!(umem_frame_bytes(3_841).is_err());
    }
}
