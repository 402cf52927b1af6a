//! Registers a range of a frame pool as the UMEM of a new AF_XDP socket.
//!
//! This is the part of a socket's setup that needs privileges and memory. It does not touch the interface, so it can
//! run while another engine uses the queue.

use std::os::fd::OwnedFd;
use std::{fmt, io};

use eventstream_core::memory::PoolMemory;
use rustix::net::xdp::{XdpUmemReg, XdpUmemRegFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::error::describe;
use super::privileges;

/// The frames of one queue.
#[derive(Clone)]
pub(super) struct Umem {
    memory: PoolMemory,
    first_slot: u32,
    frames: u32,
}

/// A socket with a UMEM, but without rings or a queue.
pub(super) struct UnboundSocket {
    pub descriptor: OwnedFd,
    /// Position of the UMEM in its pool.
    pub base: u64,
    pub slot_shift: u32,
}

impl Umem {
    /// Returns the UMEM with the given index in a pool that is divided into UMEMs of `frames` frames.
    pub fn new(memory: PoolMemory, index: usize, frames: u32) -> Self {
        assert!((index + 1) * frames as usize * memory.slot_bytes() <= memory.bytes(), "UMEM outside its pool");
        Self { memory, first_slot: index as u32 * frames, frames }
    }

    pub fn open_socket(&self) -> Result<UnboundSocket, SocketError> {
        let descriptor = rustix::net::socket_with(AddressFamily::XDP, SocketType::RAW, SocketFlags::CLOEXEC, None)
            .map_err(SocketError::at("AF_XDP socket"))?;
        let slot_shift = self.memory.slot_bytes().trailing_zeros();
        let base = u64::from(self.first_slot) << slot_shift;
        let registration = XdpUmemReg {
            addr: self.memory.address() as u64 + base,
            len: u64::from(self.frames) << slot_shift,
            chunk_size: 1 << slot_shift,
            headroom: 0,
            flags: XdpUmemRegFlags::empty(),
            tx_metadata_len: 0,
        };
        sockopt::set_xdp_umem_reg(&descriptor, registration).map_err(SocketError::at("UMEM"))?;
        Ok(UnboundSocket { descriptor, base, slot_shift })
    }
}

/// A failed step in the setup of a socket. The message is meant for the operator.
#[derive(Debug)]
pub(super) struct SocketError {
    step: &'static str,
    error: io::Error,
}

impl SocketError {
    pub fn at<E: Into<io::Error>>(step: &'static str) -> impl FnOnce(E) -> Self {
        move |error| Self { step, error: error.into() }
    }

    /// Returns whether another socket holds the queue, or the locked memory that this one needs.
    pub fn is_transient(&self) -> bool {
        matches!(self.error.raw_os_error(), Some(libc::EBUSY | libc::ENOBUFS))
    }
}

impl fmt::Display for SocketError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = format!("{}: {}", self.step, describe(&self.error));
        f.write_str(&privileges::explain(message, &self.error, privileges::SOCKET))
    }
}
