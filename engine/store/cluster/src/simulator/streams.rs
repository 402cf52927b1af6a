//! Simulates a node's streams: the log writer, its syncs and failures, and the fetching from other nodes.
//!
//! - **Invariant**: a stream has the committed event at each offset, and gives up none. The streams have no retention.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use fastrand::Rng;

use super::records;
use super::truth::Violation;
use super::world::World;
use crate::format::{LAYOUT_KEY, MAIN_STREAM, Run};
use crate::{EventId, Excerpt, Step, StreamQueue};

/// Maximum number of events in one response.
const EXCERPT_EVENTS: usize = 40;

#[derive(Default)]
struct Stream {
    /// `None` stands for a corrupt event.
    events: Vec<Option<EventId>>,
    synced: usize,
}

#[derive(Default)]
pub struct Streams {
    pub queue: Arc<StreamQueue>,
    streams: BTreeMap<String, Stream>,
}

impl Streams {
    /// Opens the streams for a new process. A power failure may have lost any events that were not synced.
    pub fn open(&mut self, random: &mut Rng) -> Arc<StreamQueue> {
        self.queue = Arc::default();
        for (name, stream) in &mut self.streams {
            stream.synced =
                if random.bool() { stream.synced } else { random.usize(stream.synced..=stream.events.len()) };
            stream.events.truncate(stream.synced);
            self.queue.reset(name, 1, stream.synced as u64);
        }
        self.queue.clone()
    }

    /// Returns whether the streams have exactly these events.
    pub fn equal(&self, truth: &BTreeMap<String, Vec<EventId>>) -> bool {
        truth.iter().all(|(name, events)| {
            self.streams
                .get(name)
                .into_iter()
                .flat_map(|stream| &stream.events)
                .copied()
                .eq(events.iter().copied().map(Some))
        })
    }

    fn excerpt(&self, name: &str, from: u64) -> Result<Excerpt, String> {
        let events = self.streams.get(name).and_then(|stream| stream.events.get(from as usize..)).unwrap_or_default();
        let ids = Vec::from_iter(events.iter().take(EXCERPT_EVENTS).map_while(|id| *id));
        let (offsets, bytes) = (from..from + ids.len() as u64, records::encode(&ids, 0).into());
        match events.first() {
            Some(Some(_)) => Ok(Excerpt::Events(Run { epoch: 1, offsets, bytes, ..Run::default() })),
            Some(None) => Ok(Excerpt::Lost(from + 1)),
            None => self.queue.excerpt_after_end(name, from),
        }
    }
}

impl World<'_> {
    /// Runs one cycle of each thread that works on a node's streams.
    pub fn step_streams(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        let Some(node) = &mut machine.node else { return Ok(()) };
        if self.time >= self.upgrades_at && !node.state().is_upgraded() && self.random.u64(..20) == 0 {
            let _ = node.propose_position(node.term(), LAYOUT_KEY, b"layout");
        }
        let is_failing = machine.is_full_until > self.time || !self.is_healed && self.random.u64(..300) == 0;
        if machine.hangs_until <= self.time && (self.is_healed || self.random.u64(..4) == 0) {
            self.write_streams(at, is_failing)?;
        }
        let queue = self.machines[at].streams.queue.clone();
        if let Some((name, offsets)) = queue.missing()
            && let Ok(excerpt) = self.fetch(at, &name, offsets.clone())
        {
            self.summary.fetches += 1;
            queue.supply(&name, offsets.start, excerpt);
        }
        self.repair_streams(at)
    }

    fn write_streams(&mut self, at: usize, is_failing: bool) -> Result<(), Violation> {
        let Streams { queue, streams } = &mut self.machines[at].streams;
        let (steps, wants_sync) = queue.take();
        for step in &steps {
            let Step::Append(run) = step else { return Err(format!("node {} gives up events: {step:?}", at + 1)) };
            let events = &mut streams.entry(run.stream.clone()).or_default().events;
            for (offset, (.., id)) in run.offsets.clone().zip(records::decode(&run.bytes)) {
                let expected = self.truth.streams.get(&run.stream).and_then(|all| all.get(offset as usize));
                if offset > events.len() as u64 || expected != Some(&id) {
                    return Err(format!("node {} has a wrong event at offset {offset} of `{}`", at + 1, run.stream));
                }
                events.extend((offset == events.len() as u64).then_some(Some(id)));
            }
        }
        for (name, stream) in streams {
            if is_failing && !steps.is_empty() {
                stream.events.truncate(stream.synced);
                queue.reset(name, 1, stream.synced as u64);
            } else if wants_sync {
                stream.synced = stream.events.len();
            }
            queue.note_written(name, stream.events.len() as u64, stream.synced as u64);
        }
        Ok(())
    }

    fn fetch(&self, at: usize, name: &str, offsets: Range<u64>) -> Result<Excerpt, String> {
        let (own, members) =
            (at as u64 + 1, self.machines[at].node.iter().flat_map(|node| node.state().members.keys()));
        let is_cut = |from, to| self.cut.get(&(from, to)).is_some_and(|cut| cut.loses(self.time));
        let others = Vec::from_iter(members.filter(|id| **id != own));
        let responses = others.iter().map(|id| match &self.machines[**id as usize - 1] {
            machine if machine.node.is_none() || is_cut(own, **id) || is_cut(**id, own) => Err("down".to_owned()),
            machine => machine.streams.excerpt(name, offsets.start),
        });
        if others.is_empty() { Err("no members yet".to_owned()) } else { Excerpt::best(responses, offsets.end) }
    }

    /// Repairs one corrupt event.
    fn repair_streams(&mut self, at: usize) -> Result<(), Violation> {
        let Some(offset) = self.machines[at].corrupt_offset else { return Ok(()) };
        match self.fetch(at, MAIN_STREAM, offset..offset + 1) {
            Ok(Excerpt::Events(run)) => {
                let machine = &mut self.machines[at];
                let events = &mut machine.streams.streams.entry(MAIN_STREAM.into()).or_default().events;
                events[offset as usize] = Some(records::decode(&run.bytes)[0].2);
                (machine.corrupt_offset, self.summary.stream_repairs) = (None, self.summary.stream_repairs + 1);
                Ok(())
            }
            Ok(excerpt) => Err(format!("node {} gives up a corrupt event: {excerpt:?}", at + 1)),
            Err(_) => Ok(()),
        }
    }

    /// Corrupts an event that all of at least three members have synced, unless another one awaits its repair.
    pub fn corrupt_stream(&mut self, at: usize) {
        let synced =
            |id: &u64| self.machines[*id as usize - 1].streams.streams.get(MAIN_STREAM).map_or(0, |it| it.synced);
        let members = &self.truth.state.members;
        let count =
            members.keys().map(synced).min().filter(|_| members.len() >= 3 && members.contains_key(&(at as u64 + 1)));
        if let Some(count @ 1..) = count.filter(|_| self.machines.iter().all(|it| it.corrupt_offset.is_none())) {
            let (offset, machine) = (self.random.usize(..count), &mut self.machines[at]);
            machine.streams.streams.entry(MAIN_STREAM.into()).or_default().events[offset] = None;
            machine.corrupt_offset = Some(offset as u64);
        }
    }
}
