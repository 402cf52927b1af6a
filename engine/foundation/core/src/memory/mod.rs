//! Frame memory: regions divided into slots, slot ownership, and the events that point into slots.
//!
//! The lifecycle of a slot:
//!
//! ```text
//!   FramePool (owner) ──acquire──► Slot ──to the kernel──► address in fill/rx ring ──back──► Slot
//!        ▲                          │ seal(n) / open                                          │
//!        │ reclaim                  ▼                                                         ▼
//!   return ring ◄─── last of n ── Event × n, moved through the queues, released by the agent that completes them
//! ```
//!
//! All of these types are move-only. A slot cannot be handed out twice, an event cannot be used after it is released,
//! and code outside this module can read frames without `unsafe`. The type system cannot prevent an event from being
//! dropped without being released, so debug builds detect that at run time.

mod addresses;
mod allocations;
mod crc;
mod event;
mod heap;
#[cfg_attr(not(debug_assertions), path = "leak_checker/off.rs")]
mod leak_checker;
#[cfg(all(test, loom_model))]
mod models;
mod node;
mod paging;
mod peer;
mod pool;
mod pool_memory;
mod prefault;
mod prefetch;
mod region;
mod slab;
mod slot;

pub use allocations::{data_path_allocations, off_data_path, on_data_path};
pub use crc::crc32c_append;
pub use event::SlotCounter;
pub use event::{ArrivalBatch, BYTES_BEFORE_COPY, CopyPrefix, Event, EventMaker, EventSlot, Frames, Releaser, Route};
pub use heap::{FreedMemory, TrimTimer, set_heap_thresholds, trim_heap};
pub use leak_checker::LostSlot;
pub use node::{Placement, Policy};
pub use paging::Paging;
pub use peer::Peer;
pub use pool::{FRAME_PORT_INPUT, FramePool, PoolGauges, PoolSpec, Prefetcher, SlotLabel, TaggedFrame};
pub use pool_memory::PoolMemory;
pub(crate) use prefault::prefault_thread;
pub use prefault::{THREAD_HEAP_BYTES, prefault_allocations, prefault_code};
pub(crate) use prefetch::prefetch_lines;
pub use prefetch::{CACHE_LINE_BYTES, prefetch};
pub use region::{Backing, Region, are_huge_pages_forbidden};
pub use slab::{Slab, sparse_atomics};
pub use slot::{OpenSlot, Slot};
