//! Frame memory: regions cut into slots, the ownership of a slot, and the events that point into it.
//!
//! A slot's life:
//!
//! ```text
//!   FramePool (owner) ──acquire──► Slot ──to the kernel──► address in fill/rx ring ──back──► Slot
//!        ▲                          │ seal(n) / open                                          │
//!        │ reclaim                  ▼                                                         ▼
//!   return stack ◄── last of n ── Event × n, moved through the queues, released by the agent that ends them
//! ```
//!
//! Everything is a move-only value: a slot cannot be handed out twice, an event cannot be used after its release, and code outside this
//! folder needs no `unsafe` to read a frame. The types cannot prevent an event from being dropped without a release; debug builds
//! detect that.

mod allocations;
mod crc;
mod event;
#[cfg_attr(not(debug_assertions), path = "leak_checker/off.rs")]
mod leak_checker;
#[cfg(all(test, loom_model))]
mod models;
mod node;
mod peer;
mod pool;
mod pool_memory;
mod prefetch;
mod region;
mod slab;
mod slot;

pub use allocations::{data_path_allocations, off_data_path, on_data_path};
pub use crc::crc32c_append;
pub use event::SlotCounter;
pub use event::{ArrivalBatch, BYTES_BEFORE_COPY, Event, EventMaker, EventSlot, Frames, Releaser, Route};
pub use leak_checker::LostSlot;
pub use node::{Placement, Policy, on_node};
pub use peer::Peer;
pub use pool::{FramePool, PoolGauges, PoolSpec};
pub use pool_memory::PoolMemory;
pub use prefetch::{CACHE_LINE_BYTES, prefetch};
pub use region::{Backing, Region, are_huge_pages_forbidden};
pub use slab::{HUGE_PAGE_BYTES, Slab};
pub use slot::{OpenSlot, Slot};

#[deprecated(note = "use `ArrivalBatch`")]
pub type Run = ArrivalBatch;
