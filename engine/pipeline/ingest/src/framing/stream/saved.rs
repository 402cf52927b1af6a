//! Saves a connection's framing state, and restores it in the next run.
//!
//! **Invariant**: bytes that change runs count as received only in the run that completes them.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_core::memory::Peer;
use serde::{Deserialize, Serialize};

use super::Lines;
use super::continuation::LastHeader;
use super::splitter::{End, Splitter};
use crate::inputs::InputEntry;

/// The state of [`Lines`] without its buffers. Different releases exchange it, so it can only gain optional keys.
#[derive(Serialize, Deserialize)]
pub struct SavedLines {
    pub sender: SocketAddr,
    proxy: Option<SocketAddr>,
    splitter: Splitter,
    end: End,
    has_received: bool,
    left_bytes: Option<usize>,
    pending_count: u64,
    pending_bytes: u64,
    #[serde(default, skip_serializing_if = "LastHeader::is_empty")]
    last_header: LastHeader,
}

/// Buffered bytes that have left this run. Dropping this removes them from the input's totals. Keep it until the run
/// stops, so that no scrape sees a counter decrease.
pub struct PassedBytes(InputEntry, u64);

impl Drop for PassedBytes {
    fn drop(&mut self) {
        let totals = &self.0.totals.stream;
        totals.buffered_bytes.fetch_sub(self.1, Relaxed);
        totals.received_bytes.fetch_sub(self.1, Relaxed);
    }
}

impl Lines {
    /// Appends the encoded messages to `frames`. Returns the state, and the bytes that have not been split yet.
    pub fn save(mut self, frames: &mut Vec<u8>) -> (SavedLines, Vec<u8>, PassedBytes) {
        self.report_buffered();
        frames.extend_from_slice(self.frames.filled());
        *frames = eventstream_storage::format::rows::print_frames(frames);
        let unsplit = std::mem::take(&mut self.read).filled().to_vec();
        let saved = SavedLines {
            sender: self.peer.socket_address(),
            proxy: self.proxy.map(|proxy| proxy.socket_address()),
            splitter: self.splitter,
            end: std::mem::replace(&mut self.end, End::Closed),
            has_received: self.has_received,
            left_bytes: self.left_bytes,
            pending_count: std::mem::take(&mut self.pending_count),
            pending_bytes: std::mem::take(&mut self.pending_bytes),
            last_header: std::mem::take(&mut self.last_header),
        };
        (saved, unsplit, PassedBytes(self.entry.clone(), std::mem::take(&mut self.reported_bytes)))
    }

    /// Returns whether a connection without TLS closes after the bytes that have already arrived.
    pub fn is_stopping(&self) -> bool {
        self.left_bytes.is_some()
    }

    /// Continues a saved connection. The caller publishes the saved frames before it reads new ones.
    pub fn restore(entry: InputEntry, saved: &SavedLines, unsplit: &[u8]) -> Self {
        let mut lines = Self::new(entry, saved.sender.into(), saved.proxy.map(Peer::from), None);
        lines.splitter = saved.splitter;
        lines.splitter.framing = lines.entry.input.stream.framing;
        lines.splitter.may_hold = true;
        lines.last_header = saved.last_header.clone();
        (lines.end, lines.has_received, lines.left_bytes) = (saved.end, saved.has_received, saved.left_bytes);
        (lines.pending_count, lines.pending_bytes) = (saved.pending_count, saved.pending_bytes);
        lines.needs_bytes = false;
        let spare = lines.read.spare();
        let count = unsplit.len().min(spare.len());
        spare[..count].copy_from_slice(&unsplit[..count]);
        lines.read.commit(count);
        // If another release had a larger buffer, the ledger shows the excess as missing.
        lines.totals().received_bytes.fetch_add(unsplit.len() as u64 + saved.pending_bytes, Relaxed);
        lines.report_buffered();
        lines
    }
}
