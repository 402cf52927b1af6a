//! Gives each bridge in the engine's file one holder: the gateway that presents the number of this run.
//!
//! - **Thread**: the delivery agent's runner.
//! - **Invariant**: the holder joins only after the other gateways have left. They first get time to acknowledge their
//!   events, which would otherwise be written twice.

use std::collections::HashMap;

use eventstream_core::runtime::clock::Nanos;

use super::{DurableConsumers, IN_USE, Joining, Key};
use crate::frames::Refusal;
use crate::request::BridgeClaim;

/// Time for a displaced gateway's last acks. By default, a syslog target confirms a message after 5 s.
const DRAIN_NS: Nanos = 7_000_000_000;
/// Time for which a displaced gateway is reported after its last attempt to join.
const REPORT_NS: Nanos = 15_000_000_000;

#[derive(Default)]
pub(super) struct Holders {
    /// The number that the engine has given to its own gateway.
    own: u64,
    /// The groups in the engine's file, each with the time at which a separate gateway last wanted it.
    reserved: HashMap<String, Option<Nanos>>,
    /// The members that are gateways. Older ones send no claim, and get the default.
    claims: HashMap<Key, BridgeClaim>,
    /// The displaced members, with the deadlines for their acks.
    draining: HashMap<Key, Nanos>,
}

impl Holders {
    pub fn join(&mut self, key: Key, Joining { options, .. }: &Joining<'_>) {
        self.claims.extend(options.wants_runs.then(|| (key, options.bridge.clone().unwrap_or_default())));
    }

    pub fn leave(&mut self, key: Key) {
        self.claims.remove(&key);
        self.draining.remove(&key);
    }

    pub fn is_reserved(&self, group: &str) -> bool {
        self.reserved.contains_key(group)
    }

    pub fn has_rival(&self, group: &str) -> bool {
        self.reserved.get(group).is_some_and(Option::is_some)
    }
}

impl DurableConsumers {
    /// Reserves `groups` for the gateway with the number `holder`. Other gateways get no more of their events.
    pub(crate) fn reserve(&mut self, groups: Vec<String>, holder: u64, now: Nanos) {
        let Holders { own, reserved, claims, draining } = &mut self.holders;
        *own = holder;
        *reserved = groups.into_iter().map(|group| (group.clone(), reserved.remove(&group).flatten())).collect();
        for consumer in self.consumers.values_mut() {
            let Some(rival_at) = reserved.get_mut(&*consumer.name) else { continue };
            for member in consumer.pending.members_mut() {
                if let Some(claim) = claims.get(&member.key).filter(|claim| claim.holder != Some(holder)) {
                    *rival_at = claim.holder.is_none().then_some(now).or(*rival_at);
                    member.max_in_flight = 0;
                    draining.entry(member.key).or_insert(now + DRAIN_NS);
                }
            }
        }
    }

    /// Refuses a gateway while the group is reserved for another one, or held by it.
    pub(super) fn check_holder(&mut self, joining: &Joining<'_>, now: Nanos) -> Result<(), Refusal> {
        let (name, claim) = (&joining.options.name, joining.options.bridge.clone().unwrap_or_default());
        if !joining.options.wants_runs {
            return Ok(());
        }
        let own = Some(self.holders.own);
        if let Some(rival_at) = self.holders.reserved.get_mut(name).filter(|_| claim.holder != own) {
            // It is normal for the gateways of other nodes, or of the previous run, to try.
            *rival_at = claim.holder.is_none().then_some(now).or(*rival_at);
            return Err(Refusal::new(IN_USE, format!("the group `{name}` belongs to a bridge in the engine's file")));
        }
        let conflicts = |(key, other): (&Key, &BridgeClaim)| {
            let consumer = &self.consumers[&self.members[key]];
            // The position changes its kind only once the bridge's previous connection has closed.
            let is_previous = claim.holder.is_some() && other.name == claim.name && consumer.kind != joining.kind();
            *consumer.name == **name
                && joining.wants_replicated().is_none_or(|wanted| wanted == consumer.is_shared)
                && (other.holder != claim.holder || is_previous)
        };
        match self.holders.claims.iter().any(conflicts) {
            true => Err(Refusal::new(IN_USE, format!("another gateway holds the group `{name}`"))),
            false => Ok(()),
        }
    }

    /// Returns the displaced members that must now be disconnected.
    pub(crate) fn take_displaced(&mut self, now: Nanos) -> Vec<Key> {
        self.holders.reserved.values_mut().for_each(|rival_at| _ = rival_at.take_if(|at| *at + REPORT_NS < now));
        let is_idle = |key| self.parts(self.members[key]).iter().all(|id| self.consumers[id].pending.in_flight() == 0);
        let due = self.holders.draining.iter().filter(|(key, deadline)| **deadline <= now || is_idle(*key));
        due.map(|(key, _)| *key).collect()
    }
}
