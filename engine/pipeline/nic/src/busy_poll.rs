//! Preferred busy polling: each ingest agent runs its queue's driver in a system call, with interrupts masked.
//!
//! - **Thread**: control, at startup and at each check of the interface. The agents poll in [`XskRings`](crate::XskRings).
//! - **Overload**: if an agent sleeps or falls behind, a kernel timer runs the driver after `gro_flush_timeout`. After
//!   `napi_defer_hard_irqs` such polls without a packet, the kernel unmasks the interrupt.
//! - **Invariant**: the interface's settings are changed only while the sockets poll.
//!
//! See "Busy polling" in the kernel's Documentation/networking/napi.rst.

use std::fs;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;

use libc::c_int;

use super::error::describe;
use super::interface::Interface;
use super::setting::Setting;
use super::udp_socket::{get_words, set_int};
use super::xsk::XskHandle;

const LOG_TARGET: &str = "eventstream::nic::napi";

/// The interface settings that keep interrupts masked, with the values that DPDK recommends for AF_XDP. The timeout is in
/// nanoseconds.
const BUSY_POLL_SETTINGS: [(&str, &str); 2] = [("napi_defer_hard_irqs", "2"), ("gro_flush_timeout", "200000")];

/// The value of `SO_BUSY_POLL`, in microseconds. It only has to be positive, because an AF_XDP socket polls once per call.
const BUSY_POLL_US: c_int = 20;

// asm-generic/socket.h
const SO_INCOMING_NAPI_ID: c_int = 56;
const SO_PREFER_BUSY_POLL: c_int = 69;
const SO_BUSY_POLL_BUDGET: c_int = 70;

/// The busy polling state of one interface, while the XDP program is attached to it.
#[derive(Default)]
pub(super) enum BusyPolling {
    #[default]
    Off,
    /// Busy polling is enabled. Contains the interface settings that the engine changed.
    On { _settings: Vec<Setting> },
    /// Busy polling is unavailable, and a warning has been logged.
    Unavailable,
}

impl BusyPolling {
    /// Enables busy polling on all `sockets` that do not use it yet. If that fails or the driver does not support it,
    /// switches all sockets back to interrupts.
    pub fn keep(&mut self, interface: &Interface, sockets: &[&XskHandle], budget: u16) {
        if !matches!(self, Self::Unavailable)
            && let Err(reason) = self.enable(interface, sockets, budget)
        {
            sockets.iter().for_each(|socket| socket.set_busy_polling(false));
            *self = Self::Unavailable;
            tracing::warn!(
                target: LOG_TARGET, interface = %interface.name, %reason,
                "cannot busy-poll; falling back to interrupts. Run `eventstream doctor`, or set xdp.busy_poll: false"
            );
        }
    }

    fn enable(&mut self, interface: &Interface, sockets: &[&XskHandle], budget: u16) -> Result<(), String> {
        for socket in sockets {
            // The kernel records the NAPI instance when the socket is bound or, before Linux 6.14, with its first packet.
            if socket.arrivals() > Some(0) && napi_id(socket.descriptor()) == Some(0) {
                return Err("the driver does not let AF_XDP sockets poll its queues in this XDP mode".to_owned());
            }
            if !socket.is_busy_polling() {
                set_option(socket.descriptor(), SO_PREFER_BUSY_POLL, 1)?;
                set_option(socket.descriptor(), libc::SO_BUSY_POLL, BUSY_POLL_US)?;
                set_option(socket.descriptor(), SO_BUSY_POLL_BUDGET, budget.into())?;
            }
        }
        if matches!(self, Self::Off) {
            let change = |(name, value)| Setting::change(interface, name, value, None);
            let settings = interface.missing_busy_poll_settings()?.into_iter().map(change);
            *self = Self::On { _settings: settings.collect::<Result<_, _>>()? };
            tracing::info!(target: LOG_TARGET, interface = %interface.name, budget, "busy polling is enabled");
        }
        sockets.iter().for_each(|socket| socket.set_busy_polling(true));
        Ok(())
    }
}

impl Interface {
    /// Returns the name and recommended value of each busy polling setting that is currently zero. The engine keeps any
    /// value that the operator has set.
    pub fn missing_busy_poll_settings(&self) -> Result<Vec<(&'static str, &'static str)>, String> {
        let mut missing = Vec::new();
        for (name, value) in BUSY_POLL_SETTINGS {
            let path = Setting::path(self, name)?;
            let now = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            missing.extend((now.trim() == "0").then_some((name, value)));
        }
        Ok(missing)
    }
}

/// Returns the reason why the kernel does not support preferred busy polling, or `None` if it does. Requires no
/// privileges.
pub fn missing_busy_polling() -> Option<String> {
    set_option(UnixDatagram::unbound().ok()?.as_fd(), SO_PREFER_BUSY_POLL, 0).err()
}

fn set_option(socket: BorrowedFd<'_>, option: c_int, value: c_int) -> Result<(), String> {
    set_int(socket, libc::SOL_SOCKET, option, value).map_err(|error| match error.raw_os_error() {
        Some(libc::ENOPROTOOPT) => {
            "the kernel does not support preferred busy polling, which needs Linux 5.11 or later".to_owned()
        }
        _ => format!("cannot set the socket's busy polling options: {}", describe(&error)),
    })
}

/// Returns the ID of the NAPI instance that a socket polls, or zero if there is none.
fn napi_id(socket: BorrowedFd<'_>) -> Option<u32> {
    get_words(socket, libc::SOL_SOCKET, SO_INCOMING_NAPI_ID).ok().map(|[id]| id)
}
