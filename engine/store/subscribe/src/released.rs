//! Deprecated aliases for names from earlier releases.
#![allow(deprecated)]

use std::sync::Arc;

use eventstream_core::frame::Class;
use eventstream_core::runtime::waker::Waker;

use super::{Interest, LiveConsumer, LiveProducer, durable};

#[deprecated(note = "use `DeliveryAgent`")]
pub type Sender = super::DeliveryAgent;
#[deprecated(note = "use `DeliveryLimits`")]
pub type SenderLimits = super::DeliveryLimits;
#[deprecated(note = "use `DeliverySpec`")]
pub type SenderSpec = super::DeliverySpec;
#[deprecated(note = "use `LiveProducer`")]
pub type Outlet = LiveProducer;
#[deprecated(note = "use `LiveConsumer`")]
pub type OutletEnd = LiveConsumer;
#[deprecated(note = "use `DurableSpec`")]
pub type KeptSpec = durable::DurableSpec;
#[deprecated(note = "use `WriteLock`")]
pub type Turn = super::WriteLock;

#[deprecated(note = "use `live_link`")]
pub fn outlet(
    class: Class,
    interest: Arc<Interest>,
    frame_bytes_max: usize,
    waker: Option<Waker>,
    worker: Option<Waker>,
) -> (LiveProducer, LiveConsumer) {
    super::live_link(class, interest, frame_bytes_max, waker, worker)
}

#[deprecated(note = "use `live_link_bytes`")]
pub const fn outlet_bytes(frame_bytes_max: usize) -> usize {
    super::live_link_bytes(frame_bytes_max)
}

#[deprecated(note = "use `subscribe::durable`")]
pub mod kept {
    pub use super::durable::{Key, Listed, NameKind, Saved, Store};

    pub type KeptNames = super::durable::DurableConsumers;
    pub type KeptSpec = super::durable::DurableSpec;
}
