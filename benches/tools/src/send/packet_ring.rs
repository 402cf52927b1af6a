//! The transmit ring of a packet socket, as `Documentation/networking/packet_mmap.rst` in Linux describes it.
//!
//! It sends several packets in one system call. So does `sendmmsg`, but that offers the CPU to other threads after
//! every packet. Invariant: the kernel writes to the ring only during [`PacketRing::send`], unless that call fails.

use std::io;
use std::mem::offset_of;
use std::os::fd::{AsRawFd, OwnedFd};

use libc::tpacket_hdr;
use rustix::net::{AddressFamily, SendFlags, SocketType, send, socket};

use crate::link::Link;

pub const FRAME_COUNT: usize = 4;
/// The ring must consist of whole pages, which have up to 64 KiB on arm64.
const FRAME_BYTES: usize = if cfg!(target_arch = "aarch64") { 16_384 } else { 4_096 };
const RING_BYTES: usize = FRAME_COUNT * FRAME_BYTES;
const PACKET_AT: usize = size_of::<tpacket_hdr>().next_multiple_of(libc::TPACKET_ALIGNMENT);

pub struct PacketRing {
    socket: OwnedFd,
    frames: *mut [[u8; FRAME_BYTES]; FRAME_COUNT],
    next_index: usize,
    packet_bytes: usize,
}

impl PacketRing {
    /// Opens a ring for packets of up to `packet_bytes`, including their Ethernet header.
    pub fn open(link: &Link, packet_bytes: usize) -> io::Result<Self> {
        if PACKET_AT + packet_bytes > FRAME_BYTES {
            return Err(io::Error::other(format!(
                "packets of {packet_bytes} bytes do not fit a frame of {FRAME_BYTES}"
            )));
        }
        let check = |is_ok: bool| if is_ok { Ok(()) } else { Err(io::Error::last_os_error()) };
        let socket = socket(AddressFamily::PACKET, SocketType::RAW, None)?;
        let file = socket.as_raw_fd();

        // SAFETY: `sockaddr_ll` contains only integers, so all zeros is a valid value.
        let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_ifindex = link.index() as i32;
        // SAFETY: The pointer and the size describe `address`, which the call only reads.
        check(unsafe { libc::bind(file, (&raw const address).cast(), size_of_val(&address) as u32) } == 0)?;

        let request = libc::tpacket_req {
            tp_block_size: RING_BYTES as u32,
            tp_block_nr: 1,
            tp_frame_size: FRAME_BYTES as u32,
            tp_frame_nr: FRAME_COUNT as u32,
        };
        let pointer = (&raw const request).cast();
        let size = size_of_val(&request) as u32;
        // SAFETY: The pointer and the size describe `request`, which the call only reads.
        check(unsafe { libc::setsockopt(file, libc::SOL_PACKET, libc::PACKET_TX_RING, pointer, size) } == 0)?;

        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: The kernel chooses the address, so the mapping replaces no other.
        let frames = unsafe { libc::mmap(std::ptr::null_mut(), RING_BYTES, access, libc::MAP_SHARED, file, 0) };
        check(frames != libc::MAP_FAILED)?;
        Ok(Self { socket, frames: frames.cast(), next_index: 0, packet_bytes })
    }

    /// Sends `count` packets, and waits until the kernel has released them. `write` fills in each one, and returns its
    /// length. A failure consumes the ring, because the kernel may still use its frames.
    pub fn send(mut self, count: usize, mut write: impl FnMut(&mut [u8]) -> usize) -> io::Result<Self> {
        assert!(count <= FRAME_COUNT);
        // SAFETY: The mapping lives as long as `self`, and the previous call waited for the kernel to release it.
        let frames = unsafe { &mut *self.frames };
        let mut queued_bytes = 0;
        for _ in 0..count {
            let (header, packet) = frames[self.next_index].split_at_mut(PACKET_AT);
            let packet_bytes = write(&mut packet[..self.packet_bytes]);
            queued_bytes += packet_bytes;
            let mut set = |at: usize, bytes: &[u8]| header[at..at + bytes.len()].copy_from_slice(bytes);
            set(offset_of!(tpacket_hdr, tp_len), &(packet_bytes as u32).to_ne_bytes());
            set(offset_of!(tpacket_hdr, tp_status), &libc::c_ulong::from(libc::TP_STATUS_SEND_REQUEST).to_ne_bytes());
            self.next_index = (self.next_index + 1) % FRAME_COUNT;
        }
        let sent_bytes = send(&self.socket, &[], SendFlags::empty())?;
        if sent_bytes == queued_bytes { Ok(self) } else { Err(io::ErrorKind::WriteZero.into()) }
    }
}

impl Drop for PacketRing {
    fn drop(&mut self) {
        // SAFETY: `open` mapped this range, and no reference to it outlives `send`.
        unsafe { libc::munmap(self.frames.cast(), RING_BYTES) };
    }
}
