//! The control thread's state of one queue that has an agent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_steer::maps::SHARED_ROW;

use super::LOG_TARGET;
use super::binder::Socket;
use super::evidence::ArrivalWatch;
use crate::options::Mode;
use crate::program::SteerProgram;
use crate::renewal::Renewal;
use crate::umem::Umem;
use crate::xsk::XskRings;

/// Time without a heartbeat after which an agent is considered stuck in a handler. An idle agent sends ten heartbeats
/// per second.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// The most that one check adds to that time. After a longer gap, the whole process may have been starting or stopped.
const SILENCE_PER_CHECK_MAX: Duration = Duration::from_secs(1);
/// Number of packets after which the CPU that receives them is determined again.
const CPU_SAMPLE_PACKETS: u32 = 1024;
/// Maximum number of threads that close sockets at once.
const CLOSING_THREADS: usize = 64;

pub(super) struct ServedQueue {
    pub number: u32,
    pub umem: Umem,
    pub renewal: Arc<Renewal<XskRings>>,
    /// `None` while the kernel UDP socket receives the queue's packets.
    pub socket: Option<Socket>,
    /// The reason for the mode of a socket that is not served yet.
    pub mode_reason: String,
    /// Whether the agent has populated the socket's fill ring, so that packets may be steered to it.
    pub is_served: bool,
    arrival_watch: ArrivalWatch,
    counted_fill_ring_empty: u64,
    heartbeat: Heartbeat,
    /// The rx ring's index, and the program's runs on each CPU, when the receiving CPU was last determined.
    cpu_sample: (u32, Vec<u64>),
}

/// Measures for how long the control thread has watched an agent without a heartbeat.
#[derive(Default)]
struct Heartbeat {
    /// The agent's count at the last check, and the time of that check.
    last: Option<(u64, Instant)>,
    silence: Duration,
}

impl Heartbeat {
    fn record(&mut self, rounds: u64, now: Instant) {
        self.silence = match self.last.replace((rounds, now)) {
            Some((before, at)) if before == rounds => self.silence + (now - at).min(SILENCE_PER_CHECK_MAX),
            _ => Duration::ZERO,
        };
    }
}

impl ServedQueue {
    pub fn new(number: u32, umem: Umem, renewal: Arc<Renewal<XskRings>>, socket: Socket) -> Self {
        let mut queue = Self {
            number,
            umem,
            renewal,
            socket: Some(socket),
            mode_reason: String::new(),
            is_served: false,
            arrival_watch: ArrivalWatch::default(),
            counted_fill_ring_empty: 0,
            heartbeat: Heartbeat::default(),
            cpu_sample: (0, Vec::new()),
        };
        queue.serve(0);
        queue
    }

    /// Records that the socket's fill ring is populated.
    pub fn serve(&mut self, steered_before: u64) {
        self.is_served = true;
        self.arrival_watch = ArrivalWatch::starting_at(steered_before);
        // The driver always finds the ring empty while the socket is being bound.
        self.take_fill_ring_empty();
    }

    pub fn served_socket(&self) -> Option<&Socket> {
        self.socket.as_ref().filter(|_| self.is_served)
    }

    pub fn is_zero_copy(&self) -> bool {
        self.socket.as_ref().is_some_and(|socket| socket.mode == Mode::NativeZerocopy)
    }

    pub fn record_heartbeat(&mut self, now: Instant) {
        self.heartbeat.record(self.renewal.rounds(), now);
    }

    /// Notifies the agent of the CPU that has copied most of the recent packets. Interrupts and NAPI threads can move.
    pub fn find_copying_cpu(&mut self, program: &SteerProgram) {
        let Some(socket) = self.served_socket().filter(|_| !self.is_zero_copy()) else { return };
        let (produced, (sampled, before)) = (socket.hold.produced(), &self.cpu_sample);
        if produced.wrapping_sub(*sampled) >= CPU_SAMPLE_PACKETS
            && let Some(runs) = program.runs_by_cpu(self.number)
        {
            socket.hold.set_copying_cpu(dominant_cpu(before, &runs));
            self.cpu_sample = (produced, runs);
        }
    }

    pub fn is_stuck(&self) -> bool {
        self.heartbeat.silence >= STUCK_AFTER
    }

    /// Returns how often the driver has found a zero-copy fill ring empty since the last call.
    pub fn take_fill_ring_empty(&mut self) -> u64 {
        let socket = self.served_socket().filter(|_| self.is_zero_copy());
        let Some(count) = socket.and_then(|socket| socket.hold.fill_ring_empty()) else { return 0 };
        count.saturating_sub(std::mem::replace(&mut self.counted_fill_ring_empty, count))
    }

    /// Returns whether many of the packets that are steered to the socket do not reach it.
    pub fn is_losing_packets(&mut self, program: &SteerProgram) -> bool {
        self.arrivals().is_some_and(|arrivals| self.arrival_watch.observe(arrivals, program.steered(self.number)))
    }

    /// Returns the number of those packets. Steering to the socket must already have stopped.
    pub fn vanished(&self, program: &SteerProgram) -> u64 {
        self.arrivals().map_or(0, |arrivals| self.arrival_watch.vanished(arrivals, program.steered(self.number)))
    }

    fn arrivals(&self) -> Option<u64> {
        self.served_socket().filter(|_| self.number < SHARED_ROW)?.hold.arrivals()
    }

    /// Closes the queue's socket. Steering to the socket must already have stopped.
    pub fn close(&mut self) {
        let Some(socket) = self.socket.take() else { return };
        self.is_served = false;
        self.renewal.withdraw();
        if let Err(error) = socket.hold.close() {
            tracing::error!(
                target: LOG_TARGET, queue = self.number, %error,
                "cannot close an AF_XDP socket; its queue remains in use"
            );
        }
    }
}

/// Returns the CPU whose counter accounts for more than three quarters of the growth.
fn dominant_cpu(before: &[u64], after: &[u64]) -> Option<usize> {
    let growth = |cpu: usize| after[cpu].saturating_sub(before.get(cpu).copied().unwrap_or(0));
    let total: u64 = (0..after.len()).map(growth).sum();
    (0..after.len()).find(|cpu| 4 * growth(*cpu) > 3 * total)
}

/// Closes the queues' sockets concurrently, because each close waits for an RCU grace period.
pub(super) fn close_all<'a>(queues: impl IntoIterator<Item = &'a mut ServedQueue>) {
    let mut queues: Vec<_> = queues.into_iter().filter(|queue| queue.socket.is_some()).collect();
    let close = |queues: &mut [&mut ServedQueue]| queues.iter_mut().for_each(|queue| queue.close());
    if queues.len() > 1 {
        let per_thread = queues.len().div_ceil(CLOSING_THREADS);
        std::thread::scope(|scope| {
            for part in queues.chunks_mut(per_thread) {
                // If no thread can be started, the sockets are closed below.
                let _ = std::thread::Builder::new().name("xsk-close".into()).spawn_scoped(scope, move || close(part));
            }
        });
    }
    close(&mut queues);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_stuck_only_after_it_has_been_watched() {
        let start = Instant::now();
        let mut heartbeat = Heartbeat::default();
        for (when, second, rounds, is_stuck) in [
            ("at the first check of a slow start", 30, 0, false),
            ("with a heartbeat", 31, 5, false),
            ("after the process was stopped", 90, 5, false),
            ("a second later", 91, 5, true),
            ("with another heartbeat", 92, 6, false),
        ] {
            heartbeat.record(rounds, start + Duration::from_secs(second));
            assert_eq!(heartbeat.silence >= STUCK_AFTER, is_stuck, "{when}");
        }
    }

    #[test]
    fn the_copying_cpu_follows_the_recent_packets() {
        assert_eq!(dominant_cpu(&[], &[9000, 10]), Some(0));
        let later = [[9010, 900], [9500, 600], [9000, 10]].map(|after| dominant_cpu(&[9000, 10], &after));
        assert_eq!(later, [Some(1), None, None]);
    }
}
