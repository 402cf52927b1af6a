//! One AF_XDP socket: made over a frame pool's memory and bound to a queue; its rings for the agent, a hold on it for control.
//!
//! - **Threads**: made by the control thread. [`XskRings`] then belong to one ingest agent, [`XskHold`] stays with control.
//! - **Overload**: without a frame in the fill ring, or room in the rx ring, the kernel drops and counts.
//! - **Invariant**: a frame's address goes into the fill ring only while the pool says the kernel has it.
//!
//! The kernel frees a queue when nothing refers to its socket any more: no descriptor, and no mapping of a ring. Control can bring
//! that about by itself ([`XskHold::close`]) while the agent is stuck in a handler, which matters in zero-copy mode: there a
//! queue whose frames do not come back receives nothing at all, for anybody on the host.
//!
//! The memory outlives its sockets, so a queue that comes back is served from the same frames.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use eventstream_core::memory::PoolMemory;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;
use rustix::net::xdp::{
    SocketAddrXdp, SocketAddrXdpFlags, XDP_PGOFF_RX_RING, XDP_UMEM_PGOFF_FILL_RING, XdpUmemReg, XdpUmemRegFlags,
};
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, sockopt};

use super::error::describe;
use super::ring::{Mapping, Ring, RxEntry};
use super::rings::{Descriptor, Rings, XskStatistics};

/// In an rx entry's options: the packet goes on in the next entry.
const PACKET_CONTINUES: u32 = 1;
/// `XDP_PACKET_HEADROOM`: bytes that the kernel leaves free before a packet.
const PACKET_HEADROOM: u64 = 256;
/// Nothing is ever sent; the kernel binds no socket without a completion ring all the same.
const COMPLETION_RING: u32 = 2;

/// The kernel gives a closed socket's queue free in a work item of its own, some time after the close or the death of the
/// process: an engine that is started again at once may find its own queues taken.
const BUSY_LIMIT: Duration = Duration::from_millis(500);
const BUSY_PAUSE: Duration = Duration::from_millis(5);

/// How a socket is bound to its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Binding {
    Zerocopy,
    Copy,
}

impl Binding {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Zerocopy => "zero-copy",
            Self::Copy => "copy",
        }
    }
}

/// What a socket is made from.
#[derive(Clone, Copy, Debug)]
pub(super) struct XskSpec {
    pub interface_index: u32,
    pub queue: u32,
    pub rx_ring: u32,
    pub fill_ring: u32,
    pub binding: Binding,
}

/// A socket that its agent and control share.
struct Socket {
    descriptor: OwnedFd,
    /// Of both rings; a mapping keeps the socket open as a descriptor does.
    mappings: [Arc<Mapping>; 2],
    /// What the socket had counted when control closed it.
    last: OnceLock<XskStatistics>,
}

impl Socket {
    fn statistics(&self) -> io::Result<XskStatistics> {
        if let Some(last) = self.last.get() {
            return Ok(*last);
        }
        let found = sockopt::xdp_statistics(&self.descriptor)?;
        Ok(XskStatistics {
            rx_dropped: found.rx_dropped,
            rx_invalid: found.rx_invalid_descs,
            rx_ring_full: found.rx_ring_full.unwrap_or(0),
            fill_ring_empty: found.rx_fill_ring_empty_descs.unwrap_or(0),
        })
    }
}

/// Control's end of a socket.
pub(super) struct XskHold {
    socket: Arc<Socket>,
    rx: Ring<RxEntry>,
}

impl XskHold {
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.socket.descriptor.as_fd()
    }

    /// Whether any packet has come as far as the socket, if only to be dropped there.
    pub fn has_seen_packets(&self) -> bool {
        // Relaxed: nothing is read behind the index. It wraps back to zero once in 2^32 packets.
        let received = self.rx.producer().load(Ordering::Relaxed) != 0;
        received || self.socket.statistics().is_ok_and(|found| found.rx_dropped + found.rx_ring_full > 0)
    }

    /// Whether the socket still has its queue. It loses it for good when its interface goes away, also into another network
    /// namespace, and the socket itself is not told.
    pub fn is_bound(&self) -> bool {
        // There is no tx ring, so this never sends: the kernel says first what is wrong with the socket.
        rustix::net::send(&self.socket.descriptor, &[], SendFlags::DONTWAIT) != Err(Errno::NXIO)
    }

    /// Closes the socket under its agent's hands. The agent still reads what had been steered to it, and finds nothing after
    /// that; the steering program must be detached before and its last run over, or those packets are lost without a count.
    pub fn close(&self) -> io::Result<()> {
        if self.socket.last.get().is_some() {
            return Ok(());
        }
        let last = self.socket.statistics()?;
        for mapping in &self.socket.mappings {
            mapping.freeze()?;
        }
        // Never readable, and unlike a file it can be waited for.
        let nothing = eventfd(0, EventfdFlags::CLOEXEC)?;
        // From here on the socket answers no question any more.
        let _ = self.socket.last.set(last);
        // SAFETY: makes our own descriptor, which stays open, refer to another file. Who uses it meanwhile gets errors at worst.
        let result = unsafe { libc::dup3(nothing.as_raw_fd(), self.socket.descriptor.as_raw_fd(), libc::O_CLOEXEC) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

/// The rings of a bound socket.
pub struct XskRings {
    socket: Arc<Socket>,
    fill: Ring<u64>,
    rx: Ring<RxEntry>,
    /// Index behind the last address in the fill ring.
    filled: u32,
    /// How far the kernel had taken addresses off the fill ring when last looked at.
    fill_consumed: u32,
    /// Index of the first descriptor of the last `receive`, and behind the last.
    first: u32,
    received: u32,
    /// How far the kernel had filled the rx ring when last looked at.
    rx_produced: u32,
    slot_shift: u32,
}

impl XskRings {
    /// Makes a socket over the pool's memory and binds it. The reason on failure is for the operator.
    pub(super) fn bind(memory: &PoolMemory, spec: &XskSpec) -> Result<(Self, XskHold), String> {
        let refused = |step: &str, error: io::Error| format!("{step}: {}", describe(&error));
        let socket = rustix::net::socket_with(AddressFamily::XDP, SocketType::RAW, SocketFlags::CLOEXEC, None)
            .map_err(|error| refused("AF_XDP socket", error.into()))?;
        let registration = XdpUmemReg {
            addr: memory.address() as u64,
            len: memory.bytes() as u64,
            chunk_size: memory.slot_bytes() as u32,
            headroom: 0,
            flags: XdpUmemRegFlags::empty(),
            tx_metadata_len: 0,
        };
        sockopt::set_xdp_umem_reg(&socket, registration).map_err(|error| refused("UMEM", error.into()))?;
        let rings = rings(socket.as_fd(), spec).map_err(|error| refused("AF_XDP rings", error))?;
        bind(socket.as_fd(), spec).map_err(|error| refused("bind", error))?;
        let (fill, rx) = rings;
        let mappings = [fill.mapping(), rx.mapping()];
        let socket = Arc::new(Socket { descriptor: socket, mappings, last: OnceLock::new() });
        let hold = XskHold { socket: socket.clone(), rx: rx.view() };
        let slot_shift = memory.slot_bytes().trailing_zeros();
        let (filled, fill_consumed, first, received, rx_produced) = (0, 0, 0, 0, 0);
        Ok((Self { socket, fill, rx, filled, fill_consumed, first, received, rx_produced, slot_shift }, hold))
    }

    #[inline]
    fn descriptor_at(&self, index: u32) -> Descriptor {
        let entry = self.rx.read(index);
        let continues = entry.options & PACKET_CONTINUES != 0;
        Descriptor { address: entry.address, length: u64::from(entry.length), continues }
    }
}

fn rings(socket: BorrowedFd<'_>, spec: &XskSpec) -> io::Result<(Ring<u64>, Ring<RxEntry>)> {
    sockopt::set_xdp_umem_fill_ring_size(socket, spec.fill_ring)?;
    sockopt::set_xdp_umem_completion_ring_size(socket, COMPLETION_RING)?;
    sockopt::set_xdp_rx_ring_size(socket, spec.rx_ring)?;
    let at = sockopt::xdp_mmap_offsets(socket)?;
    let fill = Ring::map(socket, XDP_UMEM_PGOFF_FILL_RING, &at.fr, spec.fill_ring)?;
    let rx = Ring::map(socket, XDP_PGOFF_RX_RING, &at.rx, spec.rx_ring)?;
    Ok((fill, rx))
}

fn bind(socket: BorrowedFd<'_>, spec: &XskSpec) -> io::Result<()> {
    let mode = match spec.binding {
        Binding::Zerocopy => SocketAddrXdpFlags::XDP_ZEROCOPY,
        Binding::Copy => SocketAddrXdpFlags::XDP_COPY,
    };
    let flags = mode | SocketAddrXdpFlags::XDP_USE_NEED_WAKEUP;
    let address = SocketAddrXdp::new(flags, spec.interface_index, spec.queue);
    let start = Instant::now();
    loop {
        match rustix::net::bind(socket, &address) {
            Err(Errno::BUSY) if start.elapsed() < BUSY_LIMIT => std::thread::sleep(BUSY_PAUSE),
            other => return Ok(other?),
        }
    }
}

impl Rings for XskRings {
    #[inline]
    fn fill_room(&mut self, wanted: u32) -> u32 {
        let room = |consumed: u32, filled: u32, size: u32| size.saturating_sub(filled.wrapping_sub(consumed));
        let known = room(self.fill_consumed, self.filled, self.fill.size());
        if known >= wanted {
            return known;
        }
        // Acquire: the kernel has read the entries that it gives back; pairs with its release store.
        self.fill_consumed = self.fill.consumer().load(Ordering::Acquire);
        room(self.fill_consumed, self.filled, self.fill.size())
    }

    #[inline]
    unsafe fn fill(&mut self, slots: &[u32]) -> bool {
        if (self.fill_room(slots.len() as u32) as usize) < slots.len() {
            return false;
        }
        for slot in slots {
            self.fill.write(self.filled, u64::from(*slot) << self.slot_shift);
            self.filled = self.filled.wrapping_add(1);
        }
        // Release: the kernel sees the entries once it sees the index; pairs with its acquire load.
        self.fill.producer().store(self.filled, Ordering::Release);
        true
    }

    #[inline]
    fn needs_wakeup(&self) -> bool {
        self.fill.needs_wakeup()
    }

    fn wake(&mut self) -> io::Result<()> {
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut [PollFd::new(&self.socket.descriptor, PollFlags::IN)], Some(&now))?;
        Ok(())
    }

    #[inline]
    fn receive(&mut self, limit: usize) -> usize {
        if self.first != self.received {
            // Release: what was read of the entries comes before the kernel's next writes; pairs with its acquire load.
            self.rx.consumer().store(self.received, Ordering::Release);
        }
        self.first = self.received;
        let mut waiting = self.rx_produced.wrapping_sub(self.received);
        if waiting == 0 {
            // Acquire: the entries are there once the index is; pairs with the kernel's release store.
            self.rx_produced = self.rx.producer().load(Ordering::Acquire);
            waiting = self.rx_produced.wrapping_sub(self.received);
        }
        if waiting > self.rx.size() {
            // No ring holds so much: the index is nonsense, and there is nothing.
            self.rx_produced = self.received;
            return 0;
        }
        let count = (waiting as usize).min(limit);
        self.received = self.received.wrapping_add(count as u32);
        count
    }

    #[inline]
    fn descriptor(&self, index: usize) -> Descriptor {
        let count = self.received.wrapping_sub(self.first) as usize;
        assert!(index < count, "descriptor {index} of {count}");
        self.descriptor_at(self.first.wrapping_add(index as u32))
    }

    #[inline]
    fn waiting(&self, index: usize) -> Option<Descriptor> {
        let count = self.rx_produced.wrapping_sub(self.received) as usize;
        (index < count).then(|| self.descriptor_at(self.received.wrapping_add(index as u32)))
    }

    #[inline]
    fn has_packets(&self) -> bool {
        // Relaxed: `receive` reads the index again before any entry is believed.
        self.rx.producer().load(Ordering::Relaxed) != self.received
    }

    /// The frame that is next in the fill ring, which a driver may pass over, and what the next descriptor says so far.
    #[inline]
    fn likely_next(&self) -> Option<[u64; 2]> {
        Some([self.fill.read(self.received).wrapping_add(PACKET_HEADROOM), self.rx.read(self.received).address])
    }

    fn statistics(&self) -> io::Result<XskStatistics> {
        self.socket.statistics()
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        Some(self.socket.descriptor.as_fd())
    }
}
