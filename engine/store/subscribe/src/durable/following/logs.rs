//! Creates a consumer for all streams that its request covers.
//!
//! A bridge in the engine's file gets one for each log: the node's own streams, and the replicated one. Every node can
//! then run the same bridge. Topics that move between the logs need no handoff, because the gateway always requests
//! both consumers.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: such a bridge's local consumer delivers no replicated record.

use std::sync::Arc;

use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_metrics::Counters;
use eventstream_storage::TopicFilter;
use eventstream_storage::log::View;

use super::super::consumer::{Consumer, made, restored, saved, start};
use super::super::owners::KINDS;
use super::super::{Destination, DurableConsumers, Joining};
use super::Follower;
use crate::frames::Refusal;
use crate::request::{StartFrom, Subscribe};

/// The error code for a bridge whose replicated events the leader's gateway delivers.
pub(crate) const STANDBY: &str = "standby";
/// The error code for a bridge that has nothing to read in the requested log.
pub(crate) const NO_TOPICS: &str = "no_topics";

fn no_topics() -> Refusal {
    Refusal::new(NO_TOPICS, "this log has none of the bridge's topics")
}

impl DurableConsumers {
    /// Adapts a bridge's consumer to the request. If that is for a whole log, also creates the consumer.
    pub(in super::super) fn prepare_bridge(
        &mut self,
        joining: &Joining<'_>,
        now: Nanos,
        counters: &mut Counters,
    ) -> Result<(), Refusal> {
        let Some(claim) = &joining.options.bridge else { return Ok(()) };
        if (claim.holder.is_some() || claim.replicated.is_some())
            && joining.wants_replicated() == Some(true)
            && !self.is_leader()
        {
            return Err(Refusal::new(STANDBY, "the gateway of the cluster's leader reads the replicated stream"));
        }
        self.apply_edits(joining, claim, now)?;
        let Some(is_replicated) = claim.replicated else { return Ok(()) };
        let id = match self.known(joining, joining.kind()) {
            Some(id) => id,
            None => {
                let id = self.create_for_streams(joining, now, counters)?;
                self.apply_periods(id, joining).map(|()| id)?
            }
        };
        if !is_replicated && joining.check(&self.consumers[&id], true).is_ok() {
            self.confine_to_node(id, joining);
            if self.is_handed_off(id, joining.streams) {
                return Err(no_topics());
            }
        }
        Ok(())
    }

    /// Stops a local consumer from following its topics to the replicated stream.
    fn confine_to_node(&mut self, id: u32, joining: &Joining<'_>) {
        let Joining { asked, streams, .. } = joining;
        let Some(replicated) = streams.replicated_name() else { return };
        let selection = streams.routing().selection(&self.consumers[&id].stream, &asked.filter);
        let selection = selection.filter(|_| joining.wanted_streams().len() > 1).unwrap_or_default();
        self.make_follower(id, Follower { selection, selects_from: u64::MAX, ..Follower::default() });
        let leader_part = self.part_in(id, replicated);
        if let Some(follower) = self.following.followers.get_mut(&id).filter(|follower| !follower.is_per_log) {
            (follower.is_per_log, follower.leader_part) = (true, leader_part);
            self.save_moves_soon();
        }
    }

    pub(in super::super) fn create_for_streams(
        &mut self,
        joining: &Joining<'_>,
        now: Nanos,
        counters: &mut Counters,
    ) -> Result<u32, Refusal> {
        let Joining { asked, streams, .. } = joining;
        if let Some(consumer) = self.followed_replica(joining) {
            self.check_namesakes(joining, &KINDS)?;
            let id = self.create(consumer, now)?;
            return joining.options.bridge.iter().try_for_each(|it| self.apply_edits(joining, it, now)).map(|()| id);
        }
        let current = joining.first_streams();
        let leased_stream = streams.replicated_name().filter(|name| current.len() > 1 && current.contains(name));
        // A name has one start, whichever node its members connect to.
        let start_ns = leased_stream.map_or(Ok(None), |stream| self.start_on_other_nodes(joining, stream))?;
        let from = start_ns.map_or_else(|| asked.from.clone(), StartFrom::Time);
        let asked = &Subscribe { from, ..(*asked).clone() };
        let joining = &Joining { asked, ..*joining };
        let destination = match asked.from {
            StartFrom::Earliest => Destination::Earliest,
            StartFrom::Time(time_ns) => Destination::TimeNs(time_ns),
            _ => Destination::End,
        };
        let earlier = streams.of_filter(&asked.filter).into_iter().flat_map(|name| self.earlier(asked, name, streams));
        let earlier = earlier.map(|(view, _)| (view.stream.clone(), view.end_offset()));
        let follower = Follower {
            left_at: earlier.filter(|(name, _)| joining.reads(name) && !current.contains(&&**name)).collect(),
            barriers: self.barriers(&asked.filter, streams),
            required_owner: joining.required_owner().map(str::to_owned),
            start_ns: destination.time_ns(unix_now()),
            ..Follower::default()
        };
        // Reversed, so that the default stream is the first part, as it is for other consumers.
        let names = current.iter().rev().copied().chain(follower.left_at.keys().map(String::as_str));
        let starts =
            names.filter_map(|name| streams.named(name)).map(|view| Ok((view, self.first_offset(joining, view)?)));
        let starts = starts.collect::<Result<Vec<_>, Refusal>>()?;
        let ((view, next), others) = starts.split_first().ok_or_else(no_topics)?;
        self.check_creation(joining, counters)?;
        let id = self.insert(made(joining.kind(), joining, view, *next), now);
        if !self.consumers[&id].is_shared && (current.is_empty() || !others.is_empty()) {
            self.make_follower(id, follower);
            for (view, next) in others {
                self.start_part(id, &view.stream, *next, streams);
            }
        }
        if let Some(stream) = leased_stream {
            self.lease_part(id, stream, now).inspect_err(|_| {
                self.remove(id);
                self.remove_follower(id);
            })?;
        }
        self.save_new(id)
    }

    /// Returns the offset at which a new consumer starts in a stream.
    pub(in super::super) fn first_offset(&self, joining: &Joining<'_>, view: &Arc<View>) -> Result<u64, Refusal> {
        let Joining { asked, options, classes, streams, .. } = joining;
        let Some(claim) = &options.bridge else { return start(asked, *classes, view) };
        let former = claim.former_filter.as_ref().and_then(|former| TopicFilter::parse(former).ok());
        let is_this_log = |name: &&str| streams.is_replicated(name) == streams.is_replicated(&view.stream);
        // Such a bridge is not new, but its position is in the other log.
        let has_moved = former.is_some_and(|former| !streams.of_filter(&former).iter().any(is_this_log));
        if !has_moved && asked.from != StartFrom::Latest {
            return start(asked, *classes, view);
        }
        let added = claim.holder.and(self.periods(&options.name).first()).filter(|_| !has_moved);
        let boundary = added.and_then(|period| period.from.get(&view.stream));
        let since = Subscribe { from: claim.since_ns.map_or(StartFrom::Live, StartFrom::Time), ..(*asked).clone() };
        boundary.copied().map_or_else(|| start(&since, *classes, view), Ok)
    }

    /// Returns a replicated consumer at the position to which the local one has followed that stream, if it has.
    fn followed_replica(&self, Joining { options, streams, .. }: &Joining<'_>) -> Option<Consumer> {
        options.bridge.as_ref()?.replicated.filter(|is_replicated| *is_replicated)?;
        let id = self.local_id(&options.name)?;
        let mut part = saved(&self.consumers[&self.part_in(id, streams.replicated_name()?)?]);
        part.epoch = streams.named(&part.stream)?.last_epoch();
        let is_new = self.id_of(part.kind, true, &options.name).is_none();
        let owner = self.consumers[&id].owner.clone();
        Some(Consumer { is_shared: true, owner, ..restored(part, streams).ok().filter(|_| is_new)? })
    }
}

impl Joining<'_> {
    /// Returns whether the request covers a stream.
    pub(in super::super) fn reads(&self, stream: &str) -> bool {
        self.asked.stream.as_ref().is_none_or(|only| only == stream)
            && self.wants_replicated().is_none_or(|wanted| wanted == self.streams.is_replicated(stream))
    }

    /// Returns the streams that a new consumer starts with. A separate gateway's keys for replicated events would differ
    /// between the nodes, so it reads that stream only by itself.
    pub(in super::super) fn first_streams(&self) -> Vec<&str> {
        let mut streams = self.wanted_streams();
        if self.options.wants_runs && streams.len() > 1 {
            streams.retain(|stream| self.streams.replicated_name() != Some(stream));
        }
        streams
    }

    /// Returns those of the requested streams that store matching topics now.
    pub(super) fn wanted_streams(&self) -> Vec<&str> {
        self.streams.of_filter(&self.asked.filter).into_iter().filter(|stream| self.reads(stream)).collect()
    }
}
