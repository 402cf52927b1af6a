//! Samples datagrams that arrive on the native port but contain no frames, so that the control thread can report them
//! to the operator.
//!
//! - **Thread**: the ingest thread.
//! - **Overload**: each sender is sampled at most once a minute, and only a few samples are buffered. The counters
//!   include every datagram.

use std::sync::{Arc, Mutex};

use eventstream_core::memory::{Peer, off_data_path};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::lock;

/// Minimum time between two samples from the same sender.
const INTERVAL_NS: Nanos = 60_000_000_000;
/// Maximum number of samples that an agent buffers between housekeeping calls.
const BUFFERED_MAX: usize = 8;
/// Maximum number of samples queued for the control thread.
const SAMPLES_MAX: usize = 64;

/// The first bytes of an unrecognized datagram, and its sender.
#[derive(Clone, Copy, Debug)]
pub struct UnknownDatagram {
    pub peer: Peer,
    pub length: usize,
    start: [u8; Self::START_BYTES],
}

impl UnknownDatagram {
    const START_BYTES: usize = 32;

    pub fn new(peer: Peer, bytes: &[u8]) -> Self {
        let mut start = [0; Self::START_BYTES];
        let count = bytes.len().min(Self::START_BYTES);
        start[..count].copy_from_slice(&bytes[..count]);
        Self { peer, length: bytes.len(), start }
    }

    pub fn start(&self) -> &[u8] {
        &self.start[..self.length.min(Self::START_BYTES)]
    }
}

/// A queue of samples from the agents to the control thread.
#[derive(Clone, Debug, Default)]
pub struct UnknownDatagrams(Arc<Mutex<Vec<UnknownDatagram>>>);

impl UnknownDatagrams {
    /// Removes and returns the samples published since the last call.
    pub fn take(&self) -> Vec<UnknownDatagram> {
        std::mem::take(&mut *lock(&self.0))
    }
}

/// One agent's sampling state.
pub(super) struct Sampler {
    samples: UnknownDatagrams,
    buffered: Vec<UnknownDatagram>,
    /// Recently sampled senders and the time until which each is suppressed, indexed by a hash of the address.
    suppressed: [([u8; 16], Nanos); 64],
}

impl Sampler {
    pub fn new(samples: UnknownDatagrams) -> Self {
        Self { samples, buffered: Vec::with_capacity(BUFFERED_MAX), suppressed: [([0; 16], 0); 64] }
    }

    pub fn note(&mut self, peer: Peer, bytes: &[u8], now: Nanos) {
        let [.., third, fourth] = peer.address;
        let (address, until) = &mut self.suppressed[usize::from(third ^ fourth) % 64];
        if self.buffered.len() < BUFFERED_MAX && (*address != peer.address || now >= *until) {
            (*address, *until) = (peer.address, now + INTERVAL_NS);
            self.buffered.push(UnknownDatagram::new(peer, bytes));
        }
    }

    /// Publishes the buffered samples, unless another thread holds the lock.
    pub fn publish(&mut self) {
        if self.buffered.is_empty() {
            return;
        }
        if let Ok(mut samples) = self.samples.0.try_lock() {
            let capacity = SAMPLES_MAX.saturating_sub(samples.len());
            off_data_path(|| samples.extend(self.buffered.drain(..).take(capacity)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(host: u8) -> Peer {
        Peer::from(std::net::SocketAddr::from(([198, 18, 0, host], 514)))
    }

    #[test]
    fn a_sender_is_sampled_once_a_minute() {
        let samples = UnknownDatagrams::default();
        let mut sampler = Sampler::new(samples.clone());
        let hosts = |samples: &UnknownDatagrams| -> Vec<u8> {
            samples.take().iter().map(|found| found.peer.address[15]).collect()
        };
        for now in [1, 2, INTERVAL_NS] {
            sampler.note(peer(1), b"<34>text", now);
            sampler.note(peer(2), &[7; 100], now);
        }
        sampler.publish();
        assert_eq!(hosts(&samples), [1, 2]);
        sampler.note(peer(1), b"<34>text", INTERVAL_NS + 1);
        sampler.publish();
        let found = samples.take();
        assert_eq!((found.len(), found[0].start(), found[0].length), (1, &b"<34>text"[..], 8));
        (0..100).for_each(|host| sampler.note(peer(host), b"", 3 * INTERVAL_NS));
        sampler.publish();
        assert_eq!(hosts(&samples).len(), BUFFERED_MAX);
    }
}
