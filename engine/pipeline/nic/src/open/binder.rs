//! Binds AF_XDP sockets to the queues of one device, each in the fastest mode that works.
//!
//! - **Thread**: the thread that starts the engine, and then control.

use std::time::{Duration, Instant};

use super::LOG_TARGET;
use crate::drivers::Facts;
use crate::interface::{Hook, Interface};
use crate::options::{Mode, XdpOptions};
use crate::queue::{zero_copy_frames, zero_copy_rx_ring};
use crate::umem::{SocketError, Umem, UnboundSocket};
use crate::xsk::{Binding, XskHandle, XskRings, XskSpec};

const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// Time to wait for the kernel to release the sockets of an engine that has just stopped, in total and per queue. i40e
/// takes 50 ms for each (`i40e_queue_pair_disable`).
const RELEASE_TIME: Duration = Duration::from_millis(500);
const RELEASE_TIME_PER_QUEUE: Duration = Duration::from_millis(60);

/// The control thread's view of a socket.
pub(super) struct Socket {
    pub hold: XskHandle,
    pub mode: Mode,
    /// The parameters for binding the socket, if that has been [deferred](Binder::deferring).
    deferred: Option<XskSpec>,
}

impl Socket {
    /// Binds the socket, if that has been deferred.
    pub fn complete(&mut self, wait: &mut ReleaseWait) -> Result<(), SocketError> {
        self.deferred.take().map_or(Ok(()), |spec| wait.retry(|| self.hold.bind(&spec)))
    }
}

/// The remaining time to wait for closed sockets, whose queues and memory the kernel releases asynchronously.
#[derive(Default)]
pub(super) struct ReleaseWait(Duration);

impl ReleaseWait {
    pub fn at_start(device: &Interface) -> Self {
        Self(RELEASE_TIME + RELEASE_TIME_PER_QUEUE * device.queue_count)
    }

    fn retry<T>(&mut self, mut attempt: impl FnMut() -> Result<T, SocketError>) -> Result<T, SocketError> {
        loop {
            let started = Instant::now();
            match attempt() {
                Err(error) if error.is_transient() && !self.0.is_zero() => std::thread::sleep(RETRY_PAUSE),
                other => return other,
            }
            self.0 = self.0.saturating_sub(started.elapsed());
        }
    }
}

pub(super) struct Binder<'a> {
    options: &'a XdpOptions,
    device: Interface,
    hook: Hook,
    hardware_ring: u32,
    /// Whether a full zero-copy rx ring would corrupt packets.
    tears_packets: bool,
    /// The reason why zero-copy mode is not tried. One refusal applies to all later queues, because each attempt may
    /// reset the NIC.
    without_zero_copy: Option<String>,
    wait: ReleaseWait,
    defers: bool,
    /// The binding that the driver has accepted for a queue.
    accepted: Option<Binding>,
    has_warned: bool,
}

impl<'a> Binder<'a> {
    pub fn new(options: &'a XdpOptions, device: &Interface, hook: Hook, wait: ReleaseWait) -> Self {
        Self {
            options,
            device: device.clone(),
            hook,
            hardware_ring: device.hardware_ring(),
            tears_packets: options.multi_buffer && Facts::of(device).torn_packets().is_some(),
            without_zero_copy: without_zero_copy(options, device),
            wait,
            defers: false,
            accepted: None,
            has_warned: false,
        }
    }

    /// Binds only until a queue has shown which mode works, and leaves the rest to [`Socket::complete`]. A driver may
    /// take tens of milliseconds for each queue, during which a restart reads no socket.
    pub fn deferring(self, defers: bool) -> Self {
        Self { defers, ..self }
    }

    /// Binds a socket on `umem`, using the `prepared` one if possible. Appends the reason for each fallback to
    /// `reasons`.
    pub fn bind(
        &mut self,
        queue: u32,
        umem: &Umem,
        mut prepared: Option<UnboundSocket>,
        reasons: &mut Vec<String>,
    ) -> Option<(XskRings, Socket)> {
        let is_native = self.hook == Hook::Native;
        if is_native && self.without_zero_copy.is_none() {
            match self.try_bind(queue, umem, prepared.take(), Binding::Zerocopy) {
                Ok(bound) => {
                    self.warn_of_losses();
                    return Some(bound);
                }
                Err(error) if error.is_transient() => {
                    reasons.push(error.to_string());
                    return None;
                }
                Err(error) => {
                    let refusal = format!("zero-copy: {error}");
                    self.without_zero_copy = Some(explain(refusal, Mode::NativeZerocopy, &self.device, self.options));
                }
            }
        }
        reasons.extend(self.without_zero_copy.clone().filter(|_| is_native));
        let bound = self.try_bind(queue, umem, prepared, Binding::Copy);
        bound.inspect_err(|error| reasons.push(format!("copy: {error}"))).ok()
    }

    fn try_bind(
        &mut self,
        queue: u32,
        umem: &Umem,
        mut prepared: Option<UnboundSocket>,
        binding: Binding,
    ) -> Result<(XskRings, Socket), SocketError> {
        let spec = self.spec(queue, binding);
        let unbound = self.wait.retry(|| prepared.take().map_or_else(|| umem.open_socket(), Ok))?;
        let (rings, hold) = XskRings::new(unbound, &spec)?;
        let mode = match (binding, self.hook) {
            (Binding::Zerocopy, _) => Mode::NativeZerocopy,
            (Binding::Copy, Hook::Native) => Mode::NativeCopy,
            (Binding::Copy, _) => Mode::GenericCopy,
        };
        let mut socket = Socket { hold, mode, deferred: Some(spec) };
        if !(self.defers && self.accepted == Some(binding)) {
            socket.complete(&mut self.wait)?;
            self.accepted = Some(binding);
        }
        Ok((rings, socket))
    }

    fn spec(&self, queue: u32, binding: Binding) -> XskSpec {
        let XdpOptions { frames, rx_ring, fill_ring, multi_buffer, .. } = *self.options;
        let spec = XskSpec {
            interface_index: self.device.index,
            queue,
            rx_ring,
            fill_ring,
            binding,
            is_multi_buffer: multi_buffer,
            uses_wakeups: true,
        };
        match binding {
            Binding::Copy => spec,
            Binding::Zerocopy if self.tears_packets => XskSpec { rx_ring: frames, fill_ring: frames, ..spec },
            Binding::Zerocopy => XskSpec {
                rx_ring: rx_ring.min(zero_copy_rx_ring(frames, self.hardware_ring)),
                fill_ring: frames,
                // Without wakeups, a driver polls for as long as it cannot fill its ring.
                uses_wakeups: !self.device.profile.stops_at_full_ring || frames < zero_copy_frames(self.hardware_ring),
                ..spec
            },
        }
    }

    /// Warns once of the settings that a driver accepts in zero-copy mode although they lose packets.
    fn warn_of_losses(&mut self) {
        if std::mem::replace(&mut self.has_warned, true) {
            return;
        }
        let obstacles = Facts::of(&self.device).obstacles(self.options);
        for obstacle in obstacles.iter().filter(|obstacle| !obstacle.is_refusal) {
            tracing::warn!(target: LOG_TARGET, "the NIC may drop any of the host's packets: {obstacle}");
        }
    }
}

/// Returns the reason why zero-copy mode is not tried on a device, if there is one.
pub(super) fn without_zero_copy(options: &XdpOptions, device: &Interface) -> Option<String> {
    if !options.zero_copy {
        return Some("zero-copy: disabled by xdp.zero_copy".to_owned());
    }
    Facts::of(device).zero_copy_hazard(options).map(|obstacle| format!("zero-copy: {obstacle}"))
}

/// Adds the known causes and their fixes to a driver's `refusal` of a mode.
pub(super) fn explain(refusal: String, mode: Mode, device: &Interface, options: &XdpOptions) -> String {
    let obstacles = Facts::of(device).obstacles(options).into_iter();
    obstacles.filter(|obstacle| obstacle.prevents == mode).fold(refusal, |text, obstacle| format!("{text}; {obstacle}"))
}
