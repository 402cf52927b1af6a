//! Reassembles IPv4 and IPv6 fragments, in any order and with bounded memory.
//!
//! **Invariant**: every fragment becomes part of a datagram, or is counted as skipped.

use std::collections::{BTreeMap, HashMap};

use super::headers::{DatagramKey, IpPacket};
use super::skipped::{Skip, Skipped};

/// Time for which fragments wait: the default of Linux's `ipfrag_time`.
const TIMEOUT_NS: u64 = 30_000_000_000;
/// Number of later datagrams for which fragments wait. They must be gone before a 16-bit identification is reused.
const DISTANCE_MAX: u64 = 1 << 14;
const HELD_BYTES_MAX: usize = 32 << 20;
/// Memory charged for a fragment in addition to its payload.
const OVERHEAD_BYTES: usize = 128;

/// The fragments of one datagram. They never overlap.
#[derive(Default)]
pub(crate) struct Assembly {
    sequence: u64,
    started_ns: i64,
    parts: BTreeMap<usize, Vec<u8>>,
    received_bytes: usize,
    /// Known once the last fragment has arrived.
    length: Option<usize>,
    pub protocol: etherparse::IpNumber,
}

impl Assembly {
    pub fn packet_count(&self) -> u64 {
        self.parts.len() as u64
    }

    pub fn into_payload(self) -> Vec<u8> {
        Vec::from_iter(self.parts.into_values()).concat()
    }

    /// Returns whether a fragment neither overlaps another one nor contradicts the datagram's length.
    fn fits(&self, fragment: &IpPacket<'_>) -> bool {
        let end = fragment.position + fragment.payload.len();
        let limit = if fragment.has_more_fragments { end } else { usize::MAX };
        let previous = self.parts.range(..limit).next_back();
        previous.is_none_or(|(position, part)| position + part.len() <= fragment.position)
            && self.length.is_none_or(|length| end <= length)
    }
}

#[derive(Default)]
pub(crate) struct Fragments {
    assemblies: HashMap<DatagramKey, Assembly>,
    by_sequence: BTreeMap<u64, DatagramKey>,
    sequence: u64,
    held_bytes: usize,
}

impl Fragments {
    /// Adds a fragment, and returns the datagram if it is now complete.
    pub fn add(
        &mut self,
        fragment: &IpPacket<'_>,
        time_ns: i64,
        skipped: &mut Skipped,
    ) -> Result<Option<Assembly>, Skip> {
        let IpPacket { key, position, payload, .. } = *fragment;
        if payload.is_empty() || position + payload.len() > usize::from(u16::MAX) {
            return Err(Skip::IpFragment);
        }
        while let Some((&sequence, &oldest)) = self.by_sequence.first_key_value()
            && (self.held_bytes > HELD_BYTES_MAX || self.sequence - sequence > DISTANCE_MAX)
        {
            self.discard(oldest, skipped);
        }
        if let Some(assembly) = self.assemblies.get(&key) {
            let is_current = time_ns.abs_diff(assembly.started_ns) <= TIMEOUT_NS;
            if is_current && assembly.parts.get(&position).is_some_and(|part| part == payload) {
                return Err(Skip::Duplicate);
            }
            // The fragment may belong to a new datagram with the same identification.
            if !is_current || !assembly.fits(fragment) {
                self.discard(key, skipped);
            }
        }
        let assembly = self.assemblies.entry(key).or_insert_with(|| {
            self.sequence += 1;
            self.by_sequence.insert(self.sequence, key);
            Assembly { sequence: self.sequence, started_ns: time_ns, ..Assembly::default() }
        });
        assembly.parts.insert(position, payload.to_vec());
        assembly.received_bytes += payload.len();
        self.held_bytes += payload.len() + OVERHEAD_BYTES;
        if position == 0 {
            assembly.protocol = fragment.protocol;
        }
        if !fragment.has_more_fragments {
            assembly.length = Some(position + payload.len());
        }
        Ok(if assembly.length == Some(assembly.received_bytes) { self.remove(key) } else { None })
    }

    /// Counts the fragments that are still waiting at the end of the capture.
    pub fn finish(self, skipped: &mut Skipped) {
        self.assemblies.values().for_each(|assembly| skipped.add(Skip::IpFragment, assembly.packet_count()));
    }

    fn discard(&mut self, key: DatagramKey, skipped: &mut Skipped) {
        if let Some(assembly) = self.remove(key) {
            skipped.add(Skip::IpFragment, assembly.packet_count());
        }
    }

    fn remove(&mut self, key: DatagramKey) -> Option<Assembly> {
        let assembly = self.assemblies.remove(&key)?;
        self.by_sequence.remove(&assembly.sequence);
        self.held_bytes -= assembly.received_bytes + assembly.parts.len() * OVERHEAD_BYTES;
        Some(assembly)
    }
}
