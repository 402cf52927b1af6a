//! Connects the node's replicated streams to the other nodes, which read from them and repair them.
//!
//! - **Threads**: `cluster-read` serves the other nodes, and the `compress` thread fetches from them.

use std::sync::Arc;

use eventstream_cluster::driver::Handle;
use eventstream_cluster::transport::wire::{ReadStream, StreamRead};
use eventstream_cluster::{Excerpt, StreamQueue};
use eventstream_storage::log::{Fetch, View};

use super::link::NodeLink;

impl NodeLink {
    /// Call this before the node starts.
    pub fn set_streams(&self, views: Vec<Arc<View>>, queue: Arc<StreamQueue>) {
        let _ = self.0.streams.set((views, queue));
    }

    pub fn views(&self) -> &[Arc<View>] {
        self.0.streams.get().map_or(&[], |(views, _)| views)
    }

    /// Returns whether subscribers on this node wait for new events.
    pub fn has_followers(&self) -> bool {
        self.views().iter().any(|view| view.is_followed())
    }

    /// Returns whether this node's streams lack events that it knows to be committed, apart from the last few.
    pub(super) fn is_filling_streams(&self) -> bool {
        self.0.streams.get().is_some_and(|(_, queue)| queue.is_behind())
    }

    /// Returns why this node cannot serve its streams.
    pub(super) fn serving_fault(&self) -> Option<String> {
        self.0.streams.get()?.1.fault()
    }

    pub(super) fn repair_streams_from(&self, handle: &Handle) {
        let handle = handle.clone();
        let fetch: Fetch = Arc::new(move |stream, offsets| handle.fetch(stream, offsets));
        self.views().iter().filter_map(|view| view.copy()).for_each(|copy| _ = copy.fetch.set(fetch.clone()));
    }

    /// Describes the corruption that is not repaired yet, and the events that no node has.
    pub(super) fn stream_faults(&self) -> (Vec<String>, Vec<String>) {
        let (corruption, gaps): (Vec<_>, Vec<_>) = self.views().iter().map(|view| view.repair_report()).unzip();
        (corruption.concat(), gaps.concat())
    }

    /// Serves a request for events or for their checksum.
    pub fn read_stream(
        &self,
        &ReadStream { ref stream, from, checks_until }: &ReadStream,
    ) -> Result<StreamRead, String> {
        let found = self.views().iter().find_map(|view| Some((view, view.copy().filter(|copy| copy.key == *stream)?)));
        let (Some((view, copy)), Some((_, queue))) = (found, self.0.streams.get()) else {
            return Err(format!("the node must be restarted before it serves stream {stream}"));
        };
        if checks_until == 0 && from >= queue.progress(stream).written {
            return queue.excerpt_after_end(stream, from).map(StreamRead::from);
        }
        if checks_until == 0 {
            return view.excerpt(from).map(StreamRead::from).map_err(|error| error.to_string());
        }
        view.await_written();
        if view.has_expired(from) {
            return Ok(Excerpt::Expired(view.start_offset().unwrap_or(from)).into());
        }
        let until = checks_until.min(view.end_offset()).max(from);
        let (next, checksum) = view.checksum(from..until).map_err(|error| error.to_string())?;
        let (is_corrupt, is_lost) = (checksum.is_none(), checksum.is_none() && copy.is_lost(from));
        if is_corrupt && !is_lost {
            copy.suspect(from);
        }
        Ok(StreamRead {
            first: from,
            next,
            checksum: checksum.unwrap_or(0),
            is_corrupt,
            is_lost,
            ..StreamRead::default()
        })
    }

    /// Returns the name, the raft log's name and the end of each replicated stream.
    pub fn stream_ends(&self) -> Vec<(String, String, u64)> {
        let ends = self.views().iter().inspect(|view| view.await_written());
        ends.filter_map(|view| Some((view.stream.clone(), view.copy()?.key.clone(), view.end_offset()))).collect()
    }
}
