//! Derives an exporter's losses from its sequence numbers.
//!
//! Each source port has its own position. Some devices spread one sequence over several ports, so a message may also
//! continue the position of another port. That is a [`Claim`], and it is undone if that port continues by itself.
//!
//! - **Threads**: a message that follows its port's last one takes one atomic operation. Others lock their exporter.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::time::SECOND_NS;
use serde::{Deserialize, Serialize};

use super::FlowFormat;
use super::session::{Clock, EARLY_NUMBER_MAX, Session};

/// A larger step forward is a restart, not a loss, unless the exporter was silent for long enough to send that much.
const GAP_MAX: i64 = 1 << 24;
pub(super) const NUMBERS_PER_MS_MAX: i64 = 200;
/// A larger step back is a restart, not reordering.
const REORDER_MAX: u32 = 1 << 16;
/// The silence after which a new port may continue a sequence despite a gap, and the inverse of that gap's largest
/// share of the sequence. Another exporter is unlikely to be that close.
const OUTAGE_MIN_NS: i64 = 10 * SECOND_NS;
const OUTAGE_SHARE: u32 = 32;
/// The most records that a datagram usually has.
const MESSAGE_RECORDS_MAX: u32 = 64;
/// Number of gaps that late messages can still fill.
const GAPS_MAX: usize = 256;
/// Number of observations after which a way of numbering is certain.
const VOTES_MAX: i8 = 4;

// The flags of a packed position.
const KNOWN: u64 = 1 << 63;
/// The next message must take the lock.
const DISPUTED: u64 = 1 << 62;
const EXCLUSIVE: u64 = 1 << 61;
const INCLUSIVE: u64 = 1 << 60;
const UNCOUNTED: u64 = 1 << 59;
const OMITS_OPTIONS: u64 = 1 << 58;

/// A message's sequence number, and the numbers that it uses up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Message {
    pub(super) number: u32,
    /// `None` if a set could not be read.
    pub(super) count: Option<u16>,
    /// The options records among `count`.
    pub(super) option_count: u16,
}

impl Message {
    #[inline(always)]
    fn pack(self) -> u64 {
        let count = self.count.map_or(UNCOUNTED, |count| u64::from(count) << 32);
        KNOWN | u64::from(self.option_count.min(0x3ff)) << 48 | count | u64::from(self.number)
    }

    fn unpack(word: u64) -> Option<Self> {
        let count = (word & UNCOUNTED == 0).then_some((word >> 32) as u16);
        (word & KNOWN != 0).then_some(Self { number: word as u32, count, option_count: (word >> 48) as u16 & 0x3ff })
    }

    /// Advances the port's position if this message follows it beyond doubt.
    #[inline(always)]
    pub(super) fn advance(self, session: &Session) -> bool {
        let last = session.position.load(Relaxed);
        let (numbering, step) = (last & (EXCLUSIVE | INCLUSIVE), self.number.wrapping_sub(last as u32));
        let next = self.pack() | numbering | last & OMITS_OPTIONS;
        last & (KNOWN | DISPUTED | UNCOUNTED) == KNOWN
            && (last & OMITS_OPTIONS == 0 || (last | next) >> 48 & 0x3ff == 0)
            && (numbering == INCLUSIVE || step == u32::from((last >> 32) as u16))
            && (numbering == EXCLUSIVE || Some(step) == self.count.map(u32::from))
            && session.position.compare_exchange(last, next, Relaxed, Relaxed).is_ok()
    }
}

impl Session {
    /// Returns whether the port's position is the message `previous`, and `number` differs from it and continues it.
    #[cold]
    pub(super) fn is_next(&self, previous: u32, number: u32) -> bool {
        let position = self.position.load(Relaxed);
        let Some(last) = Message::unpack(position).filter(|last| last.number == previous) else { return false };
        let step = number.wrapping_sub(previous);
        if position & INCLUSIVE != 0 {
            // The step is the size of a message that has not been read yet.
            return (1..=MESSAGE_RECORDS_MAX).contains(&step);
        }
        let fits = |count: u16| [count, count.saturating_sub(last.option_count)].map(u32::from).contains(&step);
        step > 0 && last.count.is_some_and(fits)
    }
}

/// The ways in which an exporter deviates from RFC 7011, section 3.1.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Numbering {
    /// The evidence that a number includes the message's own records, or if negative, that it does not.
    votes: i8,
    /// The evidence that options records are not numbered.
    option_votes: i8,
}

impl Numbering {
    pub(super) fn new(is_inclusive: bool) -> Self {
        Self { votes: if is_inclusive { VOTES_MAX } else { 0 }, option_votes: 0 }
    }

    pub(super) fn is_inclusive(self) -> bool {
        self.votes >= 2
    }

    fn size(self, message: Message) -> Option<u32> {
        Some(message.count?.saturating_sub(if self.option_votes > 0 { message.option_count } else { 0 }).into())
    }

    fn start(self, message: Message) -> u32 {
        message.number.wrapping_sub(self.size(message).filter(|_| self.is_inclusive()).unwrap_or(0))
    }

    pub(super) fn end(self, message: Message) -> Option<u32> {
        Some(self.start(message).wrapping_add(self.size(message)?))
    }

    /// Returns the numbers that are missing between two messages, or `None` if `next` is not after `last`.
    fn gap(self, last: Message, next: Message) -> Option<u32> {
        let step = Some(next.number.wrapping_sub(last.number)).filter(|step| *step < 1 << 31)?;
        let size = self.size(if self.is_inclusive() { next } else { last }).unwrap_or(step);
        (step > 0 || size == 0).then(|| step.saturating_sub(size))
    }
}

/// Another port's continuation of a position.
#[derive(Clone, Copy, Debug)]
struct Claim {
    port: u16,
    /// The end of the gap that was counted.
    end: u32,
    /// The gap in the claimant's own sequence. `None` if this was its first message.
    own_gap: Option<u32>,
}

#[derive(Debug, Default)]
pub(super) struct Port {
    pub(super) session: Arc<Session>,
    pub(super) numbering: Numbering,
    /// Whether the position is from the previous run.
    pub(super) is_restored: bool,
    pub(super) before_reboot: Option<Clock>,
    claim: Option<Claim>,
    /// The end of the gap before the port's first message. It only counts for devices that keep changing ports.
    first_gap: Option<u32>,
    /// The loss that is none if numbers turn out to be inclusive.
    doubtful: u64,
    /// The last message that was behind. If its successor arrives next, the sequence has restarted.
    behind: Option<Message>,
    /// The position before the last restart. If its successor arrives, the restart was a run of duplicates.
    abandoned: Option<Message>,
}

impl Port {
    pub(super) fn new(port: u16) -> Self {
        Self { session: Arc::new(Session::new(port)), ..Self::default() }
    }

    pub(super) fn position(&self) -> Option<Message> {
        Message::unpack(self.session.position.load(Relaxed))
    }

    pub(super) fn set_position(&self, message: Message) {
        let flags = match self.numbering.votes {
            _ if self.first_gap.is_some() || self.is_restored => DISPUTED,
            VOTES_MAX => INCLUSIVE,
            votes if votes == -VOTES_MAX => EXCLUSIVE,
            _ => 0,
        };
        let options = if self.numbering.option_votes > 0 { OMITS_OPTIONS } else { 0 };
        self.session.position.store(message.pack() | flags | options, Relaxed);
    }

    /// Returns whether another port has continued this one's sequence.
    pub(super) fn is_superseded(&self) -> bool {
        self.claim.is_some()
    }

    /// Returns whether a new port that starts with `first` seems to belong to the same process.
    pub(super) fn leads_to(&self, first: Clock, format: FlowFormat) -> bool {
        let (number, own) = (first.number, self.session.clock());
        let follows_outage = first.arrival_ns - own.arrival_ns >= OUTAGE_MIN_NS && !first.is_irregular(own, format);
        self.position().filter(|_| number > 0).is_some_and(|last| {
            let limit = if self.is_restored { REORDER_MAX } else { 4 * u32::from(last.count.unwrap_or(0)) };
            let missed = if follows_outage { (last.number / OUTAGE_SHARE).min(REORDER_MAX) } else { 0 };
            (u32::from(last.count != Some(0))..=limit.max(missed)).contains(&number.wrapping_sub(last.number))
        })
    }

    /// Learns the numbering from two messages in a row. Returns the earlier loss that has turned out to be none.
    fn learn(&mut self, last: Message, next: Message) -> u64 {
        let Some((last_count, count)) = last.count.zip(next.count) else { return 0 };
        let (step, numbering) = (next.number.wrapping_sub(last.number), &mut self.numbering);
        let fits = |one, omits_options: bool| {
            Numbering { option_votes: i8::from(omits_options), votes: 0 }.size(one) == Some(step)
        };
        let sized = if numbering.is_inclusive() { next } else { last };
        if fits(sized, true) != fits(sized, false) && last != next {
            numbering.option_votes =
                (numbering.option_votes + if fits(sized, true) { 1 } else { -1 }).clamp(0, VOTES_MAX);
        }
        match [last, next].map(|one| fits(one, false) || fits(one, true)) {
            [true, false] => (numbering.votes, self.doubtful) = ((numbering.votes - 1).max(-VOTES_MAX), 0),
            [false, true] if step > 0 => {
                // A loss can explain a step that is too large, but not one that is too small.
                numbering.votes = (numbering.votes + if count < last_count { 2 } else { 1 }).min(VOTES_MAX);
                if numbering.is_inclusive() {
                    return std::mem::take(&mut self.doubtful);
                }
                self.doubtful += u64::from(numbering.gap(last, next).unwrap_or(0));
            }
            _ => {}
        }
        0
    }
}

#[derive(Clone, Copy, Debug)]
struct Gap {
    port: u16,
    end: u32,
    length: u32,
}

/// The sequences of one exporter.
#[derive(Debug, Default)]
pub(super) struct Sequences {
    pub(super) ports: Vec<Port>,
    gaps: VecDeque<Gap>,
    pub(super) lost: u64,
    pub(super) restarts: u64,
}

impl Sequences {
    pub(super) fn index(&self, port: u16) -> Option<usize> {
        self.ports.iter().position(|known| known.session.port == port)
    }

    /// Returns the loss without the part that depends on a port's numbering, while that is unknown.
    pub(super) fn certain_loss(&self, port: u16) -> u64 {
        let undecided = self.index(port).map(|index| &self.ports[index]).filter(|port| port.numbering.votes >= 0);
        self.lost.saturating_sub(undecided.map_or(0, |port| port.doubtful))
    }

    /// Starts a port's sequence again with the next message.
    pub(super) fn restart(&mut self, index: usize) {
        let port = &mut self.ports[index];
        port.session.position.store(Message::default().pack(), Relaxed);
        (port.claim, port.first_gap, port.behind, port.abandoned) = (None, None, None, None);
        self.gaps.retain(|gap| gap.port != port.session.port);
        self.restarts += 1;
    }

    /// Undoes a port's [`restart`](Self::restart), with the loss since then.
    pub(super) fn resume(&mut self, index: usize, position: Message) {
        let port = self.ports[index].session.port;
        while let Some(gap) = self.take_gap(|gap| gap.port == port) {
            self.lost = self.lost.saturating_sub(gap.length.into());
        }
        let own = &mut self.ports[index];
        (own.before_reboot, own.behind, own.abandoned) = (None, None, None);
        own.set_position(position);
        self.restarts = self.restarts.saturating_sub(1);
    }

    /// Records a message that was exported `pause_ms` after the port's previous one. Returns whether two ports have
    /// turned out to be different processes.
    pub(super) fn observe(&mut self, port: u16, message: Message, pause_ms: i64) -> bool {
        let Some(index) = self.index(port) else { return false };
        let own = &mut self.ports[index];
        let (last, claim) = (own.position(), own.claim);
        self.lost = self.lost.saturating_sub(last.map_or(0, |last| own.learn(last, message)));
        let is_reset = message.number <= EARLY_NUMBER_MAX;
        let limit = if is_reset { REORDER_MAX.into() } else { GAP_MAX.max(pause_ms * NUMBERS_PER_MS_MAX) };
        let follows = |last: Option<Message>| own.numbering.gap(last?, message).filter(|gap| i64::from(*gap) < limit);
        let (mut own_gap, is_second_behind) = (follows(last), follows(own.behind) == Some(0));
        if own_gap != Some(0)
            && own.abandoned.and_then(|old| own.numbering.end(old)) == Some(own.numbering.start(message))
        {
            (own_gap, own.abandoned, self.restarts) = (Some(0), None, self.restarts - 1);
        }
        let is_shared = last.is_none() || claim.is_some();
        let may_be_late = own_gap.is_none() || claim.is_some_and(|claim| claim.own_gap.is_some() || own_gap != Some(0));
        if may_be_late && pause_ms < 2000 && self.fill(index, message, is_shared) {
            return false;
        }
        let other = self.nearest(index, message, is_shared).filter(|&(gap, _)| match own_gap {
            Some(own_gap) => gap < own_gap && (is_shared || gap == 0),
            None => is_shared,
        });
        let (first_gap, mut is_split) = (self.ports[index].first_gap.take(), false);
        if let Some((gap, other)) = other {
            if last.is_none() {
                self.ports[index].numbering = self.ports[other].numbering;
            }
            let end = self.open_gap(index, message, gap);
            self.ports[index].first_gap = (last.is_none() && !self.ports[other].is_restored).then_some(end);
            self.ports[other].claim = Some(Claim { port, end, own_gap });
            self.ports[other].session.position.fetch_or(DISPUTED, Relaxed);
        } else if let Some(gap) = own_gap {
            first_gap.into_iter().for_each(|end| self.cancel_gap(port, end));
            is_split = claim.is_some_and(|claim| self.refute(claim));
            self.open_gap(index, message, gap);
        } else if let Some(last) = last {
            let is_recent = last.number.wrapping_sub(message.number) < REORDER_MAX && message.number > 1;
            if last.number == message.number || is_recent && pause_ms < 2000 && !is_second_behind {
                self.ports[index].behind = Some(message);
                return false;
            }
            self.restart(index);
            self.ports[index].abandoned = Some(last);
        }
        let own = &mut self.ports[index];
        (own.claim, own.behind, own.is_restored) = (None, None, false);
        own.set_position(message);
        is_split
    }

    /// Returns the smallest gap between another port and `message`, with that port's index.
    fn nearest(&self, index: usize, message: Message, is_shared: bool) -> Option<(u32, usize)> {
        let others = self.ports.iter().enumerate().filter(|(at, port)| *at != index && port.claim.is_none());
        let gaps = others.filter_map(|(at, port)| {
            let last = port.position().filter(|last| last.count.is_some() || is_shared)?;
            let step = message.number.wrapping_sub(last.number);
            let limit = if port.is_restored { GAP_MAX as u32 } else { REORDER_MAX };
            let fits = port.numbering.is_inclusive() || port.numbering.size(last).is_none_or(|size| size <= step);
            Some((port.numbering.gap(last, message).filter(|_| fits && step < limit)?, step, at))
        });
        gaps.min_by_key(|&(gap, step, _)| (step, gap)).map(|(gap, _, at)| (gap, at))
    }

    /// Undoes a claim. Returns whether its port was taken for the same process until now.
    fn refute(&mut self, claim: Claim) -> bool {
        self.cancel_gap(claim.port, claim.end);
        self.lost += u64::from(claim.own_gap.unwrap_or(0));
        let claimant = self.index(claim.port).map(|index| &self.ports[index].session);
        claimant.is_some_and(|session| session.first_port.swap(claim.port, Relaxed) != claim.port)
    }

    /// Counts the numbers before `message` as lost, and returns their end.
    fn open_gap(&mut self, index: usize, message: Message, length: u32) -> u32 {
        let (port, end) = (self.ports[index].session.port, self.ports[index].numbering.start(message));
        self.lost += u64::from(length);
        self.remember(Gap { port, end, length });
        end
    }

    fn remember(&mut self, gap: Gap) {
        if gap.length > 0 {
            self.gaps.truncate(GAPS_MAX - 1);
            self.gaps.push_front(gap);
        }
    }

    fn take_gap(&mut self, is_wanted: impl Fn(&Gap) -> bool) -> Option<Gap> {
        self.gaps.remove(self.gaps.iter().position(is_wanted)?)
    }

    fn cancel_gap(&mut self, port: u16, end: u32) {
        let gap = self.take_gap(|gap| (gap.port, gap.end) == (port, end));
        self.lost = self.lost.saturating_sub(gap.map_or(0, |gap| gap.length.into()));
    }

    /// Subtracts a late message from the loss. Returns `false` if it is in no gap.
    fn fill(&mut self, index: usize, message: Message, is_shared: bool) -> bool {
        let Port { session, numbering, .. } = &self.ports[index];
        let (port, start, size) = (session.port, numbering.start(message), numbering.size(message).unwrap_or(0));
        let contains = |gap: &Gap| (size.max(1)..=gap.length).contains(&gap.end.wrapping_sub(start));
        // A gap between two ports may still be cancelled, and so it must stay whole.
        let is_certain = |gap: &Gap| {
            self.index(gap.port).is_none_or(|at| self.ports[at].first_gap != Some(gap.end) || gap.length <= 4 * size)
        };
        let found =
            self.gaps.iter().position(|gap| contains(gap) && (gap.port == port || is_shared && is_certain(gap)));
        let Some(gap) = found.and_then(|at| self.gaps.remove(at)) else { return false };
        let rest = gap.end.wrapping_sub(start);
        self.remember(Gap { end: start, length: gap.length - rest, ..gap });
        self.remember(Gap { length: rest - size, ..gap });
        self.lost = self.lost.saturating_sub(size.into());
        true
    }
}
