//! Fan-outs, which group the subscriptions that receive identical bytes. A fan-out encodes each event once, regardless
//! of how many members it has.
//!
//! Its members have the same subscription number, filters and classes, as instances of the same client usually do.
//! Events are sent at the end of the cycle, so each member costs one system call per cycle instead of one per event.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_core::frame::Class;
use eventstream_storage::{TopicFilter, is_logged};

use super::filter::{MeteredFilter, Withheld};
use super::frames::{self, Made, Origin};
use super::link::ConnectionKey;
use super::matcher::{Matcher, Place};

/// Number of encoded bytes at which a fan-out is sent early, before the end of the cycle.
pub(crate) const RENDERED_MAX: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Kind {
    pub sub: u32,
    pub filter: TopicFilter,
    /// The text of the `where` filter.
    pub payload_filter: Option<Arc<str>>,
    pub classes: [bool; 3],
    /// Whether logged events carry the index of their stream.
    pub tags_streams: bool,
}

/// The frames encoded during one cycle.
#[derive(Debug, Default)]
pub struct Rendered {
    pub bytes: Vec<u8>,
    pub frames: u32,
}

impl Rendered {
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.frames = 0;
    }

    /// Like [`clear`](Self::clear), but frees a buffer that is larger than `bytes`.
    pub(crate) fn clear_keeping(&mut self, bytes: usize) {
        if self.bytes.capacity() > bytes { *self = Self::default() } else { self.clear() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    pub connection: ConnectionKey,
    /// Whether the member receives logged events from the shared tail reader.
    pub is_at_tail: bool,
}

#[derive(Debug)]
pub(crate) struct FanOut {
    pub kind: Kind,
    pub members: Vec<Member>,
    at_tail: usize,
    /// The encoded live events, which are not logged.
    pub live: Rendered,
    /// The encoded events that were read from the log.
    pub logged: Rendered,
    /// The `where` filter for live events. Members with a filter read logged events with their own cursors.
    pub filter: Option<MeteredFilter>,
}

impl FanOut {
    /// Returns whether there are no frames to send and no withheld events to count.
    fn is_idle(&self) -> bool {
        self.live.frames == 0
            && self.logged.frames == 0
            && self.filter.as_ref().is_none_or(|filter| filter.withheld == Withheld::default())
    }
}

#[derive(Default)]
pub(crate) struct FanOuts {
    places: HashMap<Kind, Place>,
    fan_outs: Vec<Option<FanOut>>,
    free: Vec<Place>,
    matcher: Matcher,
    /// The fan-outs that have encoded frames to send.
    touched: Vec<Place>,
    at_tail: usize,
    /// Size of the encoded frames, counted once for each member.
    pending_bytes: usize,
    /// The value of `pending_bytes` at which the frames are sent early.
    round_bytes: Option<usize>,
}

impl FanOuts {
    pub fn with_round_bytes(round_bytes: usize) -> Self {
        Self { round_bytes: Some(round_bytes), ..Self::default() }
    }

    /// Returns the size up to which a fan-out keeps a buffer for reuse.
    pub fn kept_bytes(&self) -> usize {
        self.round_bytes.unwrap_or(usize::MAX) / self.places.len().max(1)
    }

    pub fn get_mut(&mut self, place: Place) -> Option<&mut FanOut> {
        self.fan_outs.get_mut(place as usize)?.as_mut()
    }

    pub fn get(&self, place: Place) -> Option<&FanOut> {
        self.fan_outs.get(place as usize)?.as_ref()
    }

    /// Returns the number of members that follow the log's tail.
    pub fn at_tail(&self) -> usize {
        self.at_tail
    }

    pub fn add(&mut self, kind: Kind, filter: Option<&MeteredFilter>, connection: ConnectionKey) -> Place {
        let place = match self.places.get(&kind) {
            Some(place) => *place,
            None => {
                let place = self.free.pop().unwrap_or_else(|| {
                    self.fan_outs.push(None);
                    (self.fan_outs.len() - 1) as Place
                });
                self.matcher.add(&kind.filter, place);
                self.places.insert(kind.clone(), place);
                let (live, logged, filter) = (Rendered::default(), Rendered::default(), filter.cloned());
                self.fan_outs[place as usize] =
                    Some(FanOut { kind, members: Vec::new(), at_tail: 0, live, logged, filter });
                place
            }
        };
        if let Some(fan_out) = self.get_mut(place) {
            fan_out.members.push(Member { connection, is_at_tail: false });
        }
        place
    }

    pub fn remove(&mut self, place: Place, connection: ConnectionKey) {
        self.set_at_tail(place, connection, false);
        let Some(fan_out) = self.get_mut(place) else { return };
        fan_out.members.retain(|member| member.connection != connection);
        if fan_out.members.is_empty() {
            let kind = fan_out.kind.clone();
            self.matcher.remove(&kind.filter, place);
            self.places.remove(&kind);
            self.fan_outs[place as usize] = None;
            self.touched.retain(|other| *other != place);
            self.free.push(place);
        }
    }

    pub fn set_at_tail(&mut self, place: Place, connection: ConnectionKey, at_tail: bool) {
        let Some(fan_out) = self.fan_outs.get_mut(place as usize).and_then(Option::as_mut) else { return };
        for member in fan_out.members.iter_mut().filter(|member| member.connection == connection) {
            if member.is_at_tail != at_tail {
                member.is_at_tail = at_tail;
                let change = |count: usize| if at_tail { count + 1 } else { count - 1 };
                (fan_out.at_tail, self.at_tail) = (change(fan_out.at_tail), change(self.at_tail));
            }
        }
    }

    /// Encodes a live event for every matching fan-out. Returns whether the frames should be sent, because one
    /// fan-out has reached [`RENDERED_MAX`], or all of them together have reached their limit.
    #[inline]
    pub fn render_live(&mut self, class: Class, made: &Made<'_>) -> bool {
        self.render(made.topic(), class, Some(made), |kind, out| made.copy_for(kind.sub, out))
    }

    /// Like [`render_live`](Self::render_live), for a logged event. `body` is the frame without its length field.
    pub fn render_logged(&mut self, topic: &[u8], stream: u16, origin: &Origin, body: &[u8]) -> bool {
        self.render(topic, origin.class, None, |kind, out| {
            frames::tagged_event(out, kind.sub, kind.tags_streams.then_some(stream), origin, body)
        })
    }

    #[inline]
    fn render(
        &mut self,
        topic: &[u8],
        class: Class,
        live: Option<&Made<'_>>,
        mut render: impl FnMut(&Kind, &mut Vec<u8>),
    ) -> bool {
        let (mut should_send, in_log) = (false, live.is_none());
        for place in self.matcher.find(topic) {
            let Some(fan_out) = self.fan_outs.get_mut(*place as usize).and_then(Option::as_mut) else { continue };
            if !fan_out.kind.classes[class as usize] || (in_log && fan_out.at_tail == 0) {
                continue;
            }
            if fan_out.is_idle() {
                self.touched.push(*place);
            }
            if fan_out.filter.as_mut().zip(live).is_some_and(|(filter, made)| !filter.passes_live(made.payload())) {
                continue;
            }
            let rendered = if in_log { &mut fan_out.logged } else { &mut fan_out.live };
            let before = rendered.bytes.len();
            render(&fan_out.kind, &mut rendered.bytes);
            self.pending_bytes += (rendered.bytes.len() - before) * fan_out.members.len();
            rendered.frames += 1;
            should_send |= rendered.bytes.len() >= RENDERED_MAX;
        }
        should_send || self.round_bytes.is_some_and(|bytes| self.pending_bytes >= bytes)
    }

    /// Returns the subscriptions that receive live events of `class` on `topic`, or on any topic if it is `None`.
    pub fn subscribers(&mut self, topic: Option<&[u8]>, class: Class) -> Vec<(ConnectionKey, u32)> {
        let places = match topic {
            Some(topic) => self.matcher.find(topic).to_vec(),
            None => (0..self.fan_outs.len() as Place).collect(),
        };
        let fan_outs = places.iter().filter_map(|place| self.fan_outs.get(*place as usize)?.as_ref());
        let wants = fan_outs.filter(|fan_out| fan_out.kind.classes[class as usize]);
        wants.flat_map(|fan_out| fan_out.members.iter().map(|member| (member.connection, fan_out.kind.sub))).collect()
    }

    /// Takes the list of fan-outs that have frames to send. The caller must clear their buffers.
    pub fn take_touched(&mut self) -> Vec<Place> {
        self.pending_bytes = 0;
        std::mem::take(&mut self.touched)
    }

    /// Takes back the list that [`take_touched`](Self::take_touched) returned, so that its allocation can be reused.
    pub fn give_back(&mut self, mut touched: Vec<Place>) {
        touched.clear();
        if self.touched.is_empty() {
            self.touched = touched;
        }
    }
}

/// Returns whether `classes` includes a class that is written to the event log.
pub(crate) fn wants_logged(classes: [bool; 3]) -> bool {
    Class::ALL.iter().any(|class| is_logged(*class) && classes[*class as usize])
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::{FrameHeader, Priority, encode};

    use super::*;

    fn kind(sub: u32, filter: &str, classes: [bool; 3]) -> Kind {
        Kind { sub, filter: TopicFilter::parse(filter).unwrap(), payload_filter: None, classes, tags_streams: false }
    }

    #[test]
    fn an_event_is_rendered_once_for_each_kind_that_wants_it() {
        let mut fan_outs = FanOuts::default();
        let all = fan_outs.add(kind(1, "#", [true; 3]), None, 10);
        assert_eq!(fan_outs.add(kind(1, "#", [true; 3]), None, 11), all);
        let other = fan_outs.add(kind(2, "a", [true, false, false]), None, 10);
        let mut frame = Vec::new();
        encode(&mut frame, &FrameHeader::new(Priority::High), b"a", b"x");
        let origin = |class| Origin { class, epoch: 0, offset: 0, received_ns: 0 };
        let mut live = Vec::new();
        frames::event(&mut live, 0, 1, &origin(Class::Realtime), &frame[4..]);
        fan_outs.render_live(Class::Realtime, &Made::first(&live).unwrap());
        fan_outs.render_logged(b"a", 0, &origin(Class::Batch), &frame[4..]);
        fan_outs.set_at_tail(all, 11, true);
        fan_outs.render_logged(b"a", 0, &origin(Class::Batch), &frame[4..]);
        fan_outs.render_logged(b"b", 0, &origin(Class::Batch), &frame[4..]);
        let counts = |fan_out: &FanOut| (fan_out.live.frames, fan_out.logged.frames);
        assert_eq!(fan_outs.get_mut(all).map(|fan_out| counts(fan_out)), Some((1, 2)));
        assert_eq!(fan_outs.get_mut(other).map(|fan_out| counts(fan_out)), Some((1, 0)));
        let mut touched = fan_outs.take_touched();
        touched.sort_unstable();
        assert_eq!(touched, [all, other]);
        fan_outs.remove(other, 10);
        fan_outs.remove(all, 10);
        assert!(!fan_outs.places.is_empty() && fan_outs.at_tail() == 1);
        fan_outs.remove(all, 11);
        assert!(fan_outs.places.is_empty() && fan_outs.at_tail() == 0);
    }
}
