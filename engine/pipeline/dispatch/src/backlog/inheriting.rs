//! Puts the events that the previous run left [unhandled](crate::unhandled) in the backlog.
//!
//! - **Invariant**: they precede this run's events. TCP events bypass the backlog, so their senders wait meanwhile.

use std::sync::Arc;

use eventstream_core::frame::{Class, Parser};
use eventstream_core::memory::{BYTES_BEFORE_COPY, Route, off_data_path};
use eventstream_core::queue::{ClassSet, Lane};
use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_metrics::{Counter, LostReason};
use eventstream_storage::SpoolControl;

use super::queue::Target;
use super::{Backlog, LANES, order_key};
use crate::dispatcher::{Dispatcher, Router};
use crate::topic_table::TopicTable;
use crate::unhandled::{UnhandledEvent, UnhandledEvents};

const LOG_TARGET: &str = "eventstream::engine::handover";

/// The previous run's events, and the means to route them.
pub struct InheritedEvents {
    pub events: Arc<UnhandledEvents>,
    /// Until the run serves, a failed start must leave the events to the next attempt.
    pub control: Arc<SpoolControl>,
    pub parser: Parser,
}

impl Dispatcher {
    pub fn with_inherited(mut self, inherited: Option<InheritedEvents>) -> Self {
        self.router.inherited = inherited.filter(|inherited| !inherited.events.is_empty()).map(Box::new);
        if self.router.inherited.is_some() {
            self.router.held_lanes = ClassSet::ALL_LANES;
        }
        self
    }
}

impl Router {
    /// Takes the inherited events once the run serves, and lets each lane's TCP senders continue after its last one.
    #[cold]
    pub(crate) fn follow_inherited(&mut self, table: &TopicTable, now: Nanos) {
        if self.inherited.as_ref().is_some_and(|inherited| !inherited.control.is_serving()) {
            return;
        }
        let Some(mut backlog) = self.backlog.take() else { return };
        off_data_path(|| {
            let Some(inherited) = self.inherited.take() else { return };
            let unix_ns = unix_now();
            let taken = inherited.events.take(|event| {
                let arrival_ns = now.saturating_sub(unix_ns.saturating_sub(event.unix_ns));
                self.inherit(&mut backlog, table, &inherited.parser, &event, (arrival_ns, now));
            });
            if let Err(error) = taken {
                tracing::error!(target: LOG_TARGET, %error, "cannot read the previous run's backlog; its events are lost");
            }
            backlog.queues.iter_mut().for_each(|queue| queue.inherited = queue.len);
        });
        self.held_lanes = ClassSet::default();
        for (index, link) in self.links.iter().enumerate().filter(|(_, link)| !link.is_stalled()) {
            if backlog.queues[LANES * index..][..LANES].iter().any(|queue| queue.inherited > 0) {
                let is_local = backlog.links[index].is_local;
                self.held_lanes.insert_lane(if is_local { Lane::Class(link.class()) } else { Lane::Replicated });
            }
        }
        self.backlog = Some(backlog);
    }

    fn inherit(
        &mut self,
        backlog: &mut Backlog,
        table: &TopicTable,
        parser: &Parser,
        &UnhandledEvent { shape, prefix, frame, .. }: &UnhandledEvent<'_>,
        (arrival_ns, now): (Nanos, Nanos),
    ) {
        for counter in [Counter::EVENTS_INHERITED, Counter::DISPATCHER_INHERITED, Counter::DISPATCHER_TAKEN] {
            self.counters.add(counter, 1);
        }
        let topic = frame.get(shape.topic_start()..shape.payload_start());
        let event = topic.and_then(|topic| {
            let route = Route { shape, topic: parser.topic_hash(topic), ..Route::default() };
            let write = |target: &mut [u8]| {
                target[..BYTES_BEFORE_COPY].copy_from_slice(&prefix.to_bytes());
                target[BYTES_BEFORE_COPY..].copy_from_slice(frame);
            };
            self.spill[Class::Batch as usize].make(BYTES_BEFORE_COPY + frame.len(), arrival_ns, route, write)
        });
        let Some(event) = event else {
            self.counters.add(Counter::lost(LostReason::LogRefused), 1);
            return self.counters.add(Counter::DISPATCHER_LOST, 1);
        };
        let to = self.routes.of(table, &event);
        let key = order_key(&event, to, (self.frames.sender(&event), 0));
        let target = Target { to, previous_link: to.link, key };
        if backlog.push(backlog.queue_of(&event, target), &self.frames, &event, target, now) {
            self.releaser.release(event);
        } else {
            self.overflow(event, to.link, now);
        }
        // The spill pool needs its slot back.
        self.releaser.flush();
    }
}
