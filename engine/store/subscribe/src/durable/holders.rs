//! Gives each bridge in the engine's file one holder: the gateway that presents the number of this run.
//!
//! - **Invariant**: the holder joins only after the other gateways have left. They first get time to acknowledge their
//!   events, which would otherwise be written twice.

use std::collections::HashMap;

use eventstream_core::runtime::clock::Nanos;
use eventstream_names::NameKind;

use super::member::Scope;
use super::table::Table;
use super::{IN_USE, Joining, Key};
use crate::frames::Refusal;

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
    /// The displaced members, with the deadlines for their acks.
    draining: HashMap<Key, Nanos>,
}

impl Holders {
    pub fn is_reserved(&self, group: &str) -> bool {
        self.reserved.contains_key(group)
    }

    pub fn has_rival(&self, group: &str, now: Nanos) -> bool {
        self.reserved.get(group).copied().flatten().is_some_and(|rival_at| now <= rival_at + REPORT_NS)
    }

    /// Reserves `groups` for the gateway with the number `holder`. Other gateways get no more of their events.
    pub fn reserve(&mut self, groups: Vec<String>, holder: u64, table: &mut Table, now: Nanos) {
        self.own = holder;
        self.reserved =
            groups.into_iter().map(|group| (group.clone(), self.reserved.remove(&group).flatten())).collect();
        for name in table.names.values_mut() {
            let Some(rival_at) = self.reserved.get_mut(&name.record.name) else { continue };
            for member in &name.members {
                let Some(claim) = member.gateway_claim().filter(|claim| claim.holder != Some(holder)) else { continue };
                *rival_at = claim.holder.is_none().then_some(now).or(*rival_at);
                let seats = name.cursors.iter_mut().flat_map(|cursor| cursor.pending.members_mut());
                seats.filter(|seat| seat.key == member.key).for_each(|seat| seat.max_in_flight = 0);
                self.draining.entry(member.key).or_insert(now + DRAIN_NS);
            }
        }
    }

    /// Refuses a gateway while the group is reserved for another one, or held by it.
    pub fn check(&mut self, joining: &Joining<'_>, table: &Table, now: Nanos) -> Result<(), Refusal> {
        let group = &joining.options.name;
        let claim = joining.options.bridge.clone().unwrap_or_default();
        if !joining.options.wants_runs {
            return Ok(());
        }
        if let Some(rival_at) = self.reserved.get_mut(group).filter(|_| claim.holder != Some(self.own)) {
            // It is normal for the gateways of other nodes, or of the previous run, to try.
            *rival_at = claim.holder.is_none().then_some(now).or(*rival_at);
            return Err(Refusal::new(IN_USE, format!("the group `{group}` belongs to a bridge in the engine's file")));
        }
        for name in NameKind::ALL.into_iter().filter_map(|kind| table.get(kind, group)) {
            let in_log = name
                .members
                .iter()
                .filter(|it| joining.replicated.is_none_or(|wanted| wanted == (it.scope == Scope::Replicated)));
            // The position changes its kind only once the bridge's previous connection has closed.
            let changes_kind = claim.holder.is_some() && name.record.kind != joining.kind();
            let mut others = in_log.filter_map(|member| member.gateway_claim());
            if others.any(|other| other.holder != claim.holder || (changes_kind && other.name == claim.name)) {
                return Err(Refusal::new(IN_USE, format!("another gateway holds the group `{group}`")));
            }
        }
        Ok(())
    }

    /// Evicts the displaced members that have no records left, or no time.
    pub fn evict_drained(&mut self, table: &mut Table, now: Nanos) {
        self.draining.retain(|key, deadline| {
            let Some(name) = table.of_member(*key) else { return false };
            let is_drained =
                *deadline <= now || name.cursors.iter().all(|cursor| cursor.pending.members().in_flight() == 0);
            if is_drained {
                table.evict(*key, Refusal::new(IN_USE, "this group now belongs to a bridge in the engine's file"));
            }
            !is_drained
        });
    }
}
