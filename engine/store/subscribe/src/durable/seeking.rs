//! Moves a consumer to another position at an operator's request, while its members stay connected.
//!
//! - **Thread**: the delivery agent's runner. A node that is not the leader waits for the leader's response.
//! - **Invariant**: a member receives `$esc/moved` before any record from the new position, and holds no record then.
//!   Clients discard what they have received until that notice.

use eventstream_core::runtime::clock::{Nanos, unix_now};
use serde::{Deserialize, Serialize};

use super::consumer::{offset_at, saved};
use super::delivery::DeliveryContext;
use super::pending::PendingDeliveries;
use super::{DurableConsumers, NameKind, Saved};
use crate::frames;
use crate::reading::Streams;

const LOG_TARGET: &str = "eventstream::subscribe::durable::seeking";

/// A place in the log that is meaningful in every stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    Earliest,
    End,
    /// The first event that arrived at or after this UNIX time.
    TimeNs(u64),
}

impl Destination {
    /// Returns the place as a UNIX time. That is never 0, which stands for an unknown time.
    pub(super) fn time_ns(self, now_ns: u64) -> u64 {
        match self {
            Self::Earliest => 1,
            Self::End => now_ns,
            Self::TimeNs(time_ns) => time_ns.max(1),
        }
    }
}

/// A request for the leader to move a name's position in the replicated stream.
#[derive(Serialize, Deserialize)]
pub(super) struct Seek {
    kind: Option<NameKind>,
    name: String,
    to: Destination,
    moved_ns: u64,
}

impl DurableConsumers {
    /// Moves a consumer in all its streams, and saves it. `kind` is required if a durable subscription and a group have
    /// the same name.
    pub fn seek(
        &mut self,
        kind: Option<NameKind>,
        name: &str,
        to: Destination,
        streams: &Streams,
        now: Nanos,
    ) -> Result<NameKind, String> {
        let local = self.find(kind, name, &[false])?;
        let kind = local.map(|id| self.consumers[&id].kind).or(kind);
        let parts = local.map(|id| self.own_parts(id)).unwrap_or_default();
        let offsets = parts.iter().map(|part| self.offset_of(*part, to, streams)).collect::<Result<Vec<_>, _>>()?;
        let moved_ns = unix_now().max(local.map_or(0, |id| self.moved_ns(id) + 1));
        let request = Seek { kind, name: name.to_owned(), to, moved_ns };
        let replicated = match self.cluster.is_some() && local.is_none_or(|id| self.has_position_on_leader(id, streams))
        {
            true if self.is_leader() => self.seek_replicated(&request, streams, now)?,
            true => self
                .call_leader(&request)
                .map_err(|error| format!("moving {name} needs a cluster leader of version 0.6.0 or later: {error}"))?,
            false => None,
        };
        let Some(id) = local else { return replicated.map(|it| it.kind).ok_or_else(|| super::no_such_name(name)) };
        parts.into_iter().zip(offsets).for_each(|(part, next)| self.restart_part(part, next, moved_ns, streams));
        self.restart_follower(id, replicated, streams);
        self.return_to_backlog(id, streams, now);
        self.announce_move(id);
        self.save_due = Some(now);
        tracing::info!(target: LOG_TARGET, name, ?to, "an operator has moved a subscription");
        self.save_moves().and(self.save_own()).map_err(|error| unsaved(name, &error))?;
        Ok(self.consumers[&id].kind)
    }

    /// Returns the new position, or `None` if the leader has none with that name.
    pub(super) fn seek_replicated(
        &mut self,
        request: &Seek,
        streams: &Streams,
        now: Nanos,
    ) -> Result<Option<Saved>, String> {
        let Seek { kind, name, to, moved_ns } = request;
        let leased = streams.replicated_name().map(|stream| super::following::leased_name(name, stream));
        let found = self.find(*kind, name, &[true])?;
        let Some(id) = found.or(self.find(*kind, &leased.unwrap_or_default(), &[true])?) else { return Ok(None) };
        let next = self.offset_of(id, *to, streams)?;
        self.restart_part(id, next, (self.moved_ns(id) + 1).max(*moved_ns), streams);
        if let Some(leased) = self.consumers.get_mut(&id).filter(|_| found.is_none()) {
            leased.created_ns = to.time_ns(*moved_ns);
        }
        self.announce_move(id);
        self.save_due = Some(now);
        tracing::info!(target: LOG_TARGET, name, ?to, "an operator has moved a subscription in the replicated stream");
        self.save_shared().map_err(|error| unsaved(name, &error))?;
        Ok(Some(saved(&self.consumers[&id])))
    }

    fn offset_of(&self, id: u32, to: Destination, streams: &Streams) -> Result<u64, String> {
        let part = &self.consumers[&id];
        let Some(view) = streams.named(&part.stream) else { return Ok(part.pending.next()) };
        view.await_written();
        offset_at(view, to).map_err(|refusal| refusal.message)
    }

    /// Makes one part forget its unacknowledged records, and continue at `next`.
    fn restart_part(&mut self, id: u32, next: u64, moved_ns: u64, streams: &Streams) {
        let Some(part) = self.consumers.get_mut(&id) else { return };
        self.shared_readers.detach(id, part);
        let old = std::mem::replace(&mut part.pending, PendingDeliveries::new(part.by_topic, next, []));
        part.pending.adopt_members(old);
        part.rejections.clear();
        part.moved_ns = moved_ns;
        part.is_dirty = true;
        (part.again, part.cut, part.created_at, part.created_ns) = Default::default();
        if let Some(view) = streams.named(&part.stream) {
            part.epoch = view.last_epoch();
            part.reader = part.reader.take().and_then(|_| part.open_reader(view).ok());
        }
    }

    /// Returns the time of the last move of any of a consumer's parts, or 0.
    pub(super) fn moved_ns(&self, id: u32) -> u64 {
        self.parts(id).iter().map(|part| self.consumers[part].moved_ns).max().unwrap_or(0)
    }

    /// Queues the notice for a consumer's members, and takes back their records from the parts that have not moved.
    pub(super) fn announce_move(&mut self, id: u32) {
        for part_id in self.parts(id) {
            let Some(part) = self.consumers.get_mut(&part_id) else { continue };
            part.pending.recall();
            self.schedule.wake(part_id, part);
        }
        self.unannounced_moves.insert(id);
        self.has_more = true;
    }

    pub(super) fn send_move_notices(&mut self, context: &mut DeliveryContext<'_>) {
        for id in std::mem::take(&mut self.unannounced_moves) {
            for member in self.consumers.get(&id).into_iter().flat_map(|first| first.pending.members()) {
                let (connection, sub) = member.key;
                let Some(client) = context.clients.get_mut(&connection) else { continue };
                client.push_control(|out| frames::moved(out, sub, self.moved_ns(id)));
                context.touched.push(connection);
            }
        }
    }
}

fn unsaved(name: &str, error: &eventstream_storage::StorageError) -> String {
    format!("{name} was moved, but a crash would undo that, because its position is not saved yet: {error}")
}
