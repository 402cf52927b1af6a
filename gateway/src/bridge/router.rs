//! Turns events into items, and distributes them to the lanes.
//!
//! - **Thread**: the reader thread.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_client::{Event, LogIds};
use foldhash::quality::FixedState;

use crate::config;
use crate::item::{Item, Shaped, UniqueTimes};
use crate::shape::Shaper;
use crate::status::Status;

pub struct Router<'a> {
    status: &'a Status,
    hasher: FixedState,
    /// If the target needs no order, the number of consecutive offsets that go to one lane, whatever their topics.
    run_length: Option<u64>,
    pub shaper: Option<Shaper>,
    shaped: Vec<Shaped>,
    by_lane: Vec<(Vec<Event>, UniqueTimes)>,
    items: Vec<Arc<Item>>,
}

impl<'a> Router<'a> {
    pub fn new(config: &config::Bridge, status: &'a Status) -> Self {
        let by_lane = status.lanes.iter().map(|_| Default::default()).collect();
        let run_length = config.target.is_unordered().then(|| config.batch().events as u64);
        let (shaper, shaped) = (Shaper::new(config), Vec::new());
        Self { status, hasher: FixedState::default(), run_length, shaper, shaped, by_lane, items: Vec::new() }
    }

    pub fn add(&mut self, event: Event) {
        if let [(events, _)] = &mut self.by_lane[..] {
            return events.push(event);
        }
        let run = self.run_length.zip(event.offset).map(|(length, offset)| offset / length);
        let lane = run.unwrap_or_else(|| self.hasher.hash_one(&event.topic)) as usize % self.by_lane.len();
        self.by_lane[lane].0.push(event);
    }

    /// Pushes the added events to their lanes.
    pub fn push(&mut self, ids: &LogIds, stream: &str) -> Result<(), String> {
        let Self { status, shaper, shaped, by_lane, items, .. } = self;
        let id_of = |event: &Event| ids.at(event.offset.unwrap_or_default());
        for (lane, (events, times)) in status.lanes.iter().zip(by_lane) {
            while let Some(log) = events.first().map(id_of) {
                let count =
                    events.iter().take_while(|event| id_of(event).map(Arc::as_ptr) == log.map(Arc::as_ptr)).count();
                let log = log.ok_or("the engine does not report the identity of its event log: upgrade the engine")?;
                // Copy the strings, so that the writer threads do not contend on one reference count.
                let (log, stream) = (Arc::<str>::from(&**log), Arc::<str>::from(stream));
                if let Some(shaper) = shaper {
                    shaper.apply(&mut events[..count], shaped);
                    status.dns_failures.fetch_add(shaper.take_dns_failure_count(), Ordering::Relaxed);
                }
                let mut shaped = shaped.drain(..);
                items.extend(events.drain(..count).map(|event| {
                    Arc::new(Item::new(event, shaped.next().unwrap_or_default(), log.clone(), stream.clone(), times))
                }));
                lane.remove_known(items);
                let other_count = items.iter().filter(|item| item.shaped.is_over_value_limit).count();
                status.over_value_limit.fetch_add(other_count as u64, Ordering::Relaxed);
                let discarded_count = items.iter().filter(|item| item.shaped.is_discarded).count();
                status.discarded.fetch_add(discarded_count as u64, Ordering::Relaxed);
                status.read.fetch_add(items.len() as u64, Ordering::Relaxed);
                status.held_bytes.fetch_add(payload_bytes(items), Ordering::Relaxed);
                lane.push(items.drain(..));
            }
        }
        Ok(())
    }
}

pub fn payload_bytes(items: &[Arc<Item>]) -> u64 {
    items.iter().map(|item| item.event.payload.len() as u64).sum()
}
