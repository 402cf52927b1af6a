//! A node's side of the lease for one cursor in a replicated stream.
//!
//! The node delivers from its own copy of the stream, and reports the changes of its position with each renewal.
//!
//! - **Invariant**: a node stops delivering before its lease can pass to another, and as soon as a report fails. The
//!   successor repeats only the records whose acks had not been reported.

use eventstream_core::runtime::clock::Nanos;

use crate::calls::{
    Answer, Call, Claim, Claims, MESSAGE_RECORDS_MAX, Purpose, Renewal, Revision, Stamp, Verdict, Wish,
};
use crate::pending::PendingDeliveries;
use crate::{Changes, Definition, Line, NameKind, SavedPosition};

/// Time after its last renewal at which another node can get a lease.
pub(crate) const LEASE_NS: Nanos = 3_000_000_000;
/// Time within which every node repeats its claims.
pub(crate) const CLAIM_NS: Nanos = 1_000_000_000;
/// Time after a successful claim for which a node delivers. No claim is worth waiting for longer.
pub const VALID_NS: Nanos = LEASE_NS - CLAIM_NS;
/// Intervals between claims: with something to report, while waiting for the lease, while holding it, and otherwise.
pub const REPORT_NS: Nanos = 100_000_000;
const WAIT_NS: Nanos = 300_000_000;
const RENEW_NS: Nanos = 400_000_000;
const WATCH_NS: Nanos = 10_000_000_000;
/// The share of a message that a claim takes besides its records, and that one changed run takes, in records.
const CLAIM_RECORDS: usize = 100;
const RENEWAL_RECORDS: usize = 20;
const RUN_RECORDS: usize = 5;

/// A cursor, as its node sees it now.
pub struct Subject<'a> {
    pub kind: NameKind,
    pub name: &'a str,
    pub stream: &'a str,
    pub definition: &'a Definition,
    pub owner: Option<&'a str>,
    /// The user whose position it must be, if that matters.
    pub required_owner: Option<&'a str>,
    pub created_ns: u64,
    /// Whether only the leader's node delivers the cursor.
    pub is_exclusive: bool,
    pub is_wanted: bool,
    /// Whether the node must register the cursor, and learn of its deletion, even without members.
    pub is_watched: bool,
    /// Whether all members have timed out.
    pub is_stalled: bool,
    /// Whether the position is worth saving again.
    pub has_changed: bool,
    /// The end of this node's copy of the stream.
    pub end_offset: u64,
}

struct Hold {
    valid_until: Nanos,
    revision: Option<Revision>,
    /// The position that the leader has, if the last report has arrived.
    reported: SavedPosition,
    /// Whether that position lacks records, because they did not fit in the message.
    is_shortened: bool,
    /// The numbers of the replays that were applied since the last answer.
    replayed: Vec<u64>,
}

/// The result of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The leader has the cursor. `is_new` is set if this claim has registered it.
    Known {
        is_new: bool,
    },
    Differs,
    Absent,
    Deleted,
    Full,
    /// No leader has answered.
    Failed,
}

/// The change that an answer has made to a cursor's position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    None,
    /// The members hold no records, and reading continues at another offset.
    Restarted,
    /// The same, because an operator has moved the cursor.
    Moved,
}

#[derive(Default)]
pub struct Lease {
    /// The stamp under which the leader has the cursor, once it is registered.
    pub stamp: Option<Stamp>,
    /// The first unacknowledged offset of the position that a majority has.
    pub saved_offset: u64,
    /// The outcome of the last claim, or `None` while a claim is [requested](Self::ask).
    outcome: Option<Outcome>,
    purpose: Purpose,
    takes_over: bool,
    /// Whether the last claim has requested the lease.
    was_wanted: bool,
    hold: Option<Hold>,
    ticket: Option<u64>,
    /// The time of the last claim, or `None` if the next one is due at once.
    claimed_at: Option<Nanos>,
    failing_since: Option<Nanos>,
}

impl Lease {
    pub fn new(stamp: Option<Stamp>) -> Self {
        Self { stamp, outcome: Some(Outcome::Failed), ..Self::default() }
    }

    /// Makes the next claim a whole one, which is due at once.
    pub fn ask(&mut self, purpose: Purpose, takes_over: bool) {
        self.purpose = purpose;
        self.takes_over = takes_over;
        self.outcome = None;
        self.ticket = None;
        self.claimed_at = None;
    }

    pub fn outcome(&self) -> Option<Outcome> {
        self.outcome
    }

    pub fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// Returns whether the leader has nothing more to hear from this node, or cannot be told.
    pub fn is_settled(&self, now: Nanos) -> bool {
        !self.is_held() && !self.was_wanted || self.is_cut_off(now)
    }

    pub fn may_deliver(&self, now: Nanos) -> bool {
        self.hold.as_ref().is_some_and(|hold| now < hold.valid_until)
    }

    /// Returns whether this node has been unable to deliver for so long that another one would have got the lease.
    pub fn is_cut_off(&self, now: Nanos) -> bool {
        self.failing_since.is_some_and(|since| now >= since + LEASE_NS)
    }

    /// Gives up the lease without a report, because the leader has got another position.
    pub fn abandon(&mut self) {
        self.hold = None;
        self.claimed_at = None;
    }

    /// Returns whether the next claim should not wait for its interval.
    pub fn is_urgent(&self) -> bool {
        self.claimed_at.is_none()
    }

    /// Returns whether the node should send a claim.
    pub fn is_due(&self, subject: &Subject<'_>, now: Nanos) -> bool {
        let interval = match &self.hold {
            _ if self.was_wanted && !subject.is_wanted => return true,
            _ if !self.is_held() && !subject.is_wanted && !subject.is_watched && self.outcome.is_some() => {
                return false;
            }
            _ if self.failing_since.is_some() && (self.is_held() || subject.is_wanted) => REPORT_NS,
            Some(_) if !subject.is_wanted => 0,
            // A report compares all runs, so a cursor with many reports less often.
            Some(hold) if subject.has_changed => RENEW_NS.min(REPORT_NS * (1 + hold.reported.open.len() as u64 / 8192)),
            Some(_) => RENEW_NS,
            None if subject.is_wanted => WAIT_NS,
            None if self.outcome == Some(Outcome::Failed) => CLAIM_NS,
            None => WATCH_NS,
        };
        self.claimed_at.is_none_or(|at| now >= at + interval)
    }

    /// Applies the answer to the claim that was made at `asked_at`, or its absence.
    pub fn apply(
        &mut self,
        answer: Option<Answer>,
        pending: &mut PendingDeliveries,
        asked_at: Nanos,
        now: Nanos,
    ) -> Effect {
        // A member may have started to join since.
        let is_current = self.claimed_at == Some(asked_at);
        let Some(answer) = answer else {
            self.failing_since.get_or_insert(now);
            self.hold.iter_mut().for_each(|hold| hold.valid_until = 0);
            self.ticket = None;
            if is_current || self.outcome.is_some() {
                self.outcome = Some(Outcome::Failed);
            }
            return Effect::None;
        };
        self.failing_since = answer.is_behind.then(|| self.failing_since.unwrap_or(now));
        self.ticket = answer.ticket.filter(|_| is_current);
        self.stamp = answer.stamp.or(self.stamp);
        let outcome = match answer.verdict {
            Verdict::Repeat => {
                self.claimed_at = None;
                return Effect::None;
            }
            Verdict::Differs => Outcome::Differs,
            Verdict::Absent => Outcome::Absent,
            Verdict::Deleted => Outcome::Deleted,
            Verdict::Full => Outcome::Full,
            _ => Outcome::Known { is_new: answer.is_new },
        };
        if is_current {
            self.outcome = Some(outcome);
            self.purpose = Purpose::default();
            self.takes_over = false;
        }
        self.saved_offset = answer.saved_offset;
        self.apply_verdict(answer, pending, asked_at + VALID_NS)
    }

    fn apply_verdict(&mut self, answer: Answer, pending: &mut PendingDeliveries, valid_until: Nanos) -> Effect {
        let Answer { verdict, revision, replays, .. } = answer;
        let granted = match verdict {
            Verdict::Granted(line) => Some(line.position()),
            Verdict::Renewed => None,
            _ if self.hold.take().is_none() => return Effect::None,
            _ => {
                pending.restart(&pending.saved().outline());
                return Effect::Restarted;
            }
        };
        let is_moved = granted.as_ref().is_some_and(|position| position.moved_ns > pending.moved_ns);
        // A leader of 0.6.0 answers a renewal with a grant too, which has no revision.
        if let Some(reported) = granted.filter(|_| is_moved || revision.is_some() || !self.is_held()) {
            pending.restart(&reported);
            self.hold = Some(Hold { valid_until, revision, reported, is_shortened: false, replayed: Vec::new() });
            return if is_moved { Effect::Moved } else { Effect::Restarted };
        }
        if let Some(hold) = &mut self.hold {
            hold.valid_until = valid_until;
            hold.replayed = replays.iter().map(|(number, _)| *number).collect();
            replays.iter().for_each(|(_, offset)| pending.reopen(*offset));
            self.claimed_at.take_if(|_| !replays.is_empty());
        }
        Effect::None
    }
}

/// Collects the claims of one request. `Id` identifies a cursor to the caller.
pub struct Request<Id> {
    claims: Claims,
    /// The cursors of the claims, the exclusive claims and the renewals.
    ids: [Vec<Id>; 3],
    room: usize,
    now: Nanos,
}

impl<Id> Request<Id> {
    /// `node` identifies this run, and `sequence` must grow with each request.
    pub fn new(node: u64, sequence: u64, now: Nanos) -> Self {
        let claims = Claims { node, sequence, ..Claims::default() };
        Self { claims, ids: Default::default(), room: MESSAGE_RECORDS_MAX, now }
    }

    pub fn is_empty(&self) -> bool {
        self.ids.iter().all(Vec::is_empty)
    }

    /// Reserves a share of the message. The first claim always gets it.
    fn reserve(&mut self, records: usize) -> bool {
        let fits = records <= self.room || self.is_empty();
        self.room = self.room.saturating_sub(if fits { records } else { 0 });
        fits
    }

    /// Adds a cursor's claim. Returns `false` if it must wait for the next request.
    pub fn add(&mut self, id: Id, lease: &mut Lease, subject: &Subject<'_>, pending: &PendingDeliveries) -> bool {
        let wish = Wish {
            was_held: lease.is_held(),
            is_wanted: subject.is_wanted,
            is_stalled: subject.is_stalled,
            takes_over: lease.takes_over,
            end_offset: subject.end_offset,
            revision: lease.hold.as_ref().and_then(|hold| hold.revision),
            replayed: lease.hold.as_ref().map(|hold| hold.replayed.clone()).unwrap_or_default(),
        };
        let is_shortened = lease.hold.as_ref().is_some_and(|hold| hold.is_shortened);
        let has_changed = subject.has_changed || is_shortened || !wish.replayed.is_empty() || !subject.is_wanted;
        let changes = lease.ticket.and_then(|_| match &lease.hold {
            Some(hold) if has_changed => pending.saved().changes_since(&hold.reported),
            _ => Some(Changes { next: pending.next(), ..Changes::default() }),
        });
        let size = |changes: &Changes| RENEWAL_RECORDS + RUN_RECORDS * changes.opened.len() + changes.closed.len();
        if let Some((ticket, changes)) = lease.ticket.zip(changes.filter(|it| size(it) <= MESSAGE_RECORDS_MAX)) {
            if !self.reserve(size(&changes)) {
                return false;
            }
            if let Some(hold) = &mut lease.hold {
                hold.reported.apply(&changes);
                hold.is_shortened = false;
            }
            self.claims.renewals.push(Renewal { ticket, wish, changes, has_changed });
            self.ids[2].push(id);
        } else {
            let mut position = pending.saved();
            position.shorten(MESSAGE_RECORDS_MAX);
            if !self.reserve(CLAIM_RECORDS + position.open_count()) {
                return false;
            }
            let list = if subject.is_exclusive { &mut self.claims.exclusive } else { &mut self.claims.claims };
            list.push(Claim {
                position: Line::new(subject.kind, subject.name, subject.stream, subject.definition, &position).into(),
                payload_filter: subject.definition.payload_filter.clone(),
                owner: subject.owner.map(str::to_owned),
                required_owner: subject.required_owner.map(str::to_owned),
                created_ns: subject.created_ns,
                wish,
                stamp: lease.stamp,
                purpose: lease.purpose,
            });
            self.ids[usize::from(subject.is_exclusive)].push(id);
            if let Some(hold) = &mut lease.hold {
                hold.is_shortened = position.next < pending.next();
                hold.reported = position;
            }
        }
        if let Some(hold) = lease.hold.as_mut().filter(|_| !subject.is_wanted) {
            hold.valid_until = 0;
        }
        lease.was_wanted = subject.is_wanted;
        lease.claimed_at = Some(self.now);
        true
    }

    /// Returns the call, and the cursors in the order of their answers. With `must_save`, the leader replies only once a
    /// majority has all positions.
    pub fn finish(self, must_save: bool) -> (Call, Vec<Id>) {
        (Call::Claims(Claims { must_save, ..self.claims }), self.ids.into_iter().flatten().collect())
    }
}
