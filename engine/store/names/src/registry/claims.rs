//! Answers the nodes' claims: registers their cursors, takes the holders' reports, and grants leases.

use eventstream_core::runtime::clock::Nanos;

use super::holder::{Decision, Holder};
use super::{CursorKey, Record, Registry, ReplicatedStreams, Terms};
use crate::calls::{Answer, Claim, Claims, Destination, MESSAGE_RECORDS_MAX, Purpose, Reply, Stamp, Verdict, Wish};
use crate::{Changes, Line, SavedPosition};

/// A holder's position.
enum Report {
    Whole(SavedPosition),
    Changes { changes: Changes, has_changed: bool },
}

/// The state of the reply to one node's claims.
struct Answering<'a> {
    node: u64,
    /// Whether the node runs 0.6.0, and so knows only four verdicts.
    is_previous_release: bool,
    streams: &'a dyn ReplicatedStreams,
    now: Nanos,
    /// Number of unacknowledged records that the reply can still have.
    room: usize,
    /// The batch that the reply must wait for.
    batch: u64,
}

impl<Caller> Registry<Caller> {
    /// Returns the reply, after the number of the batch that it must wait for.
    pub(super) fn answer_claims(
        &mut self,
        request: Claims,
        streams: &dyn ReplicatedStreams,
        now: Nanos,
    ) -> Result<(u64, Reply), String> {
        let Claims { node, claims, sequence, exclusive, renewals, must_save } = request;
        let is_previous_release = sequence == 0;
        let last = self.sequences.entry(node).or_default();
        if !is_previous_release && sequence <= *last {
            return Err("a later request has overtaken this one".to_owned());
        }
        *last = sequence;
        let mut answering = Answering { node, is_previous_release, streams, now, room: MESSAGE_RECORDS_MAX, batch: 0 };
        let must_save = must_save || (is_previous_release && claims.iter().any(|claim| !claim.wish.is_wanted));
        let mut answers = Vec::new();
        for (list, is_exclusive) in [(claims, false), (exclusive, true)] {
            answers.extend(list.into_iter().map(|claim| self.answer_claim(claim, is_exclusive, &mut answering)));
        }
        for renewal in renewals {
            let report = Report::Changes { changes: renewal.changes, has_changed: renewal.has_changed };
            let key = self.tickets.get(&renewal.ticket).cloned();
            answers
                .push(key.map(|key| self.answer_wish(&key, &renewal.wish, report, &mut answering)).unwrap_or_default());
        }
        if must_save {
            // The next leader may run 0.6.0, which reads only whole positions.
            let unlinked = self.records.iter_mut().filter_map(|(key, it)| it.written.unlink().then(|| key.clone()));
            self.dirty.extend(unlinked);
            answering.batch = self.hurry();
        }
        let verdict = |answer: Answer| if answer.verdict == Verdict::Full { Verdict::Differs } else { answer.verdict };
        let reply = match is_previous_release {
            true => Reply::Verdicts(answers.into_iter().map(verdict).collect()),
            false => Reply::Answers(answers),
        };
        Ok((answering.batch, reply))
    }

    fn answer_claim(&mut self, claim: Claim, is_exclusive: bool, answering: &mut Answering<'_>) -> Answer {
        let Line { kind, name, stream, .. } = &*claim.position;
        let definition = claim.position.definition(claim.payload_filter.clone());
        let [own_key, other_key] =
            kind.then_other().map(|kind| CursorKey { name: name.clone(), kind, stream: stream.clone() });
        let has_stamp = |key| claim.stamp.is_some_and(|stamp| !self.is_deleted(stamp, self.records.get(key)));
        let is_converted = !self.records.contains_key(&own_key) && self.records.contains_key(&other_key);
        let mut key = if is_converted && has_stamp(&other_key) { other_key } else { own_key };
        if claim.stamp.is_some_and(|stamp| self.is_deleted(stamp, self.records.get(&key))) {
            answering.batch = answering.batch.max(self.deletion_batch);
            return Verdict::Deleted.into();
        }
        let is_new = !self.records.contains_key(&key);
        if is_new && let Err(verdict) = self.register(&key, &claim, is_exclusive, answering) {
            return verdict.into();
        }
        let record = &self.records[&key];
        if record.owner.as_ref().zip(claim.required_owner.as_ref()).is_some_and(|(owner, user)| owner != user) {
            return Verdict::Differs.into();
        }
        // A bridge can be edited while its last report is on the way.
        let is_release = claim.wish.was_held && !claim.wish.is_wanted;
        if claim.purpose == Purpose::Edit && !record.is_held_elsewhere(answering.node, answering.now) {
            key = self.redefine(&key, *kind, &definition);
        } else if !is_release && (key.kind != *kind || record.definition != definition) {
            return Verdict::Differs.into();
        }
        let position = claim.position.position();
        let is_unregistered = claim.stamp.is_none() && !answering.is_previous_release;
        // A member that has reached the leader first has created the cursor at its `start`, which may skip records.
        if is_unregistered && claim.purpose == Purpose::Follow && self.records[&key].started_at > Some(position.next) {
            self.reposition(&key, position.clone());
            answering.batch = self.hurry();
        }
        let Some(record) = self.records.get_mut(&key) else { return Answer::default() };
        let gets_owner = record.owner.is_none() && claim.owner.is_some();
        record.owner = record.owner.take().or(claim.owner);
        let is_relevant = claim.wish.is_wanted || (is_unregistered && claim.purpose == Purpose::Follow);
        let changes_form = is_relevant && std::mem::replace(&mut record.is_exclusive, is_exclusive) != is_exclusive;
        if gets_owner || changes_form {
            self.touch(&key, 0);
        }
        Answer { is_new, ..self.answer_wish(&key, &claim.wish, Report::Whole(position), answering) }
    }

    fn register(
        &mut self,
        key: &CursorKey,
        claim: &Claim,
        is_exclusive: bool,
        answering: &Answering<'_>,
    ) -> Result<(), Verdict> {
        if claim.purpose == Purpose::Find {
            return Err(Verdict::Absent);
        }
        let is_unwritten =
            |key: &&CursorKey| self.records.get(key).is_some_and(|it| it.first_batch > self.committed_batches);
        if self.log.is_full(self.dirty.iter().filter(is_unwritten).count()) {
            return Err(Verdict::Full);
        }
        let position = match claim.stamp {
            // The position is from another cluster's log.
            Some(_) => answering.streams.position_at(&key.stream, Destination::Earliest).unwrap_or_default(),
            None => claim.position.position(),
        };
        let of_name = self.records.range(CursorKey { stream: String::new(), ..key.clone() }..);
        let of_name = of_name.take_while(|(other, _)| (&other.name, other.kind) == (&key.name, key.kind));
        let last_tag = of_name.map(|(_, record)| self.stamp(record).tag()).max();
        let tag = last_tag.map_or(Some(0), |tag| tag.checked_add(1)).ok_or(Verdict::Full)?;
        let number = self.next_number() << u8::BITS | u64::from(tag);
        let record = Record {
            definition: claim.position.definition(claim.payload_filter.clone()),
            owner: None,
            created_ns: claim.created_ns,
            is_exclusive,
            terms: Terms { number, revision: (self.tenure.term, 0), ..Terms::default() },
            holder: Holder::free(),
            ticket: 0,
            started_at: (claim.purpose == Purpose::Create).then_some(position.next),
            first_batch: self.hurry(),
            saved_offset: 0,
            position,
            written: Default::default(),
        };
        self.insert(key.clone(), record);
        self.touch(key, 0);
        Ok(())
    }

    fn answer_wish(&mut self, key: &CursorKey, wish: &Wish, report: Report, answering: &mut Answering<'_>) -> Answer {
        let Answering { node, is_previous_release, now, .. } = *answering;
        let Some(record) = self.records.get_mut(key) else { return Answer::default() };
        answering.batch = answering.batch.max(record.first_batch);
        let is_trusted = wish.was_held && record.trusts(wish, &report);
        let needs_position = wish.is_wanted && !is_trusted && answering.room < MESSAGE_RECORDS_MAX;
        if !is_previous_release && needs_position && record.position.open_count() > answering.room {
            return Verdict::Repeat.into();
        }
        let end_offset = answering.streams.end_offset(&key.stream);
        let (counts, decision) = record.holder.decide(node, wish, is_trusted, end_offset, now);
        let has_changed = counts && record.take_report(report, &wish.replayed);
        if matches!(decision, Decision::Held { .. }) {
            record.holder.takes_replays = !is_previous_release;
        }
        let mut answer = Answer::default();
        answer.verdict = match decision {
            Decision::Released => Verdict::Released,
            Decision::Withheld => Verdict::Withheld,
            Decision::Held { is_behind } if counts && !is_previous_release => {
                answer.is_behind = is_behind;
                answer.replays = record.terms.replays.iter().take(answering.room / 4).copied().collect();
                answering.room -= 4 * answer.replays.len();
                Verdict::Renewed
            }
            Decision::Held { .. } => {
                if !counts {
                    record.fence(self.tenure.term);
                    record.position.shorten(answering.room);
                }
                let mut position = record.position.clone();
                position.shorten(answering.room);
                answering.room -= position.open_count();
                answer.revision = Some(record.terms.revision);
                Verdict::Granted(Line::new(key.kind, &key.name, &key.stream, &record.definition, &position).into())
            }
        };
        answer.ticket = Some(record.ticket);
        answer.stamp = Some(Stamp { log: self.tenure.log, number: record.terms.number });
        answer.saved_offset = record.saved_offset;
        if has_changed && decision == Decision::Released {
            self.touch(key, 0);
        } else if has_changed {
            self.save_later(key, now);
        }
        answer
    }
}

impl Record {
    /// Returns whether a node that has held the lease has a position that builds on this one.
    fn trusts(&self, wish: &Wish, report: &Report) -> bool {
        let is_recent = wish.revision.is_none_or(|revision| revision >= self.terms.revision);
        match report {
            Report::Changes { .. } => is_recent,
            Report::Whole(position) => {
                // Nodes of 0.6.0 have no revisions.
                let may_be_succeeded = self.holder.is_inherited() && position.next < self.position.next;
                is_recent && !may_be_succeeded && position.moved_ns >= self.position.moved_ns
            }
        }
    }

    /// Adopts the holder's position. Returns whether that needs saving.
    fn take_report(&mut self, report: Report, replayed: &[u64]) -> bool {
        self.terms.replays.retain(|(number, _)| !replayed.contains(number));
        match report {
            Report::Whole(position) => {
                let old = std::mem::replace(&mut self.position, position);
                old != self.position || !replayed.is_empty() || self.written.is_behind(&old)
            }
            Report::Changes { changes, has_changed } => {
                self.position.apply(&changes);
                has_changed
            }
        }
    }
}
