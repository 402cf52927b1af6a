//! The leader's decision of which node holds a lease.

use eventstream_core::runtime::clock::Nanos;

use crate::calls::Wish;
use crate::lease::{CLAIM_NS, LEASE_NS};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The node holds the lease. It `is_behind` if its copy of the stream has stopped growing.
    Held {
        is_behind: bool,
    },
    Released,
    Withheld,
}

/// The node that has delivered last.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Last {
    /// It has had its lease from another leader.
    Unknown,
    None,
    Node(u64),
}

pub(super) struct Holder {
    last: Last,
    held_until: Nanos,
    /// Another node that wants the lease, and the time of its last claim.
    rival: Option<(u64, Nanos)>,
    /// The end of the holder's copy of the stream, and when that last grew or was complete.
    copy: (u64, Nanos),
    /// Whether the holder is known to apply replays. A node of 0.6.0 does not, and its reports would undo them.
    pub takes_replays: bool,
}

impl Holder {
    pub const fn free() -> Self {
        Self { last: Last::None, held_until: 0, rival: None, copy: (0, 0), takes_replays: false }
    }

    /// Returns the state under a new leader. A node that is delivering gets time to report that. None can be if the
    /// cursor `is_exclusive` to the leader's node.
    pub const fn inherited(is_exclusive: bool, now: Nanos) -> Self {
        Self {
            last: Last::Unknown,
            held_until: if is_exclusive { 0 } else { now + CLAIM_NS },
            rival: None,
            copy: (0, now),
            takes_replays: false,
        }
    }

    pub fn is_inherited(&self) -> bool {
        self.last == Last::Unknown
    }

    pub const fn is_held(&self, now: Nanos) -> bool {
        now < self.held_until
    }

    pub const fn node(&self, now: Nanos) -> Option<u64> {
        match self.last {
            Last::Node(node) if self.is_held(now) => Some(node),
            _ => None,
        }
    }

    /// Returns whether any node is known to have members.
    pub fn is_in_use(&self, now: Nanos) -> bool {
        self.node(now).is_some() || self.rival.is_some_and(|(_, at)| now < at + CLAIM_NS)
    }

    /// Extends the lease, unless it was released.
    pub fn extend(&mut self, until: Nanos) {
        if self.held_until > 0 {
            self.held_until = until;
        }
    }

    /// Applies a node's wish, given the end of the leader's stream. Also returns whether the node's position counts,
    /// which it can only if it `is_trusted`.
    pub fn decide(
        &mut self,
        node: u64,
        wish: &Wish,
        is_trusted: bool,
        end_offset: u64,
        now: Nanos,
    ) -> (bool, Decision) {
        let is_current = self.last == Last::Node(node) || (self.is_inherited() && is_trusted);
        if !is_current && !wish.is_wanted {
            self.rival.take_if(|(rival, _)| *rival == node);
            return (false, Decision::Released);
        }
        if !is_current && !wish.takes_over && (wish.was_held || self.is_held(now)) {
            self.rival = (!wish.is_stalled).then_some((node, now)).or(self.rival);
            return (false, Decision::Withheld);
        }
        if !is_current || !self.is_held(now) || wish.end_offset >= end_offset || wish.end_offset != self.copy.0 {
            self.copy = (wish.end_offset, now);
        }
        // The copy of a removed node, or of one with a failed disk, no longer grows.
        let is_behind = now > self.copy.1 + CLAIM_NS;
        let counts = is_current && is_trusted;
        self.rival.take_if(|(rival, at)| *rival == node || now >= *at + CLAIM_NS);
        if let Some((rival, _)) = self.rival.take_if(|_| wish.is_stalled || is_behind) {
            self.last = Last::Node(rival);
            self.held_until = now + CLAIM_NS;
            self.copy.1 = now;
            return (counts, Decision::Withheld);
        }
        self.last = Last::Node(node);
        self.held_until = if wish.is_wanted { now + LEASE_NS } else { 0 };
        (counts, if wish.is_wanted { Decision::Held { is_behind } } else { Decision::Released })
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Released, Withheld};
    use super::*;

    const HELD: Decision = Decision::Held { is_behind: false };

    #[test]
    fn a_lease_moves_only_from_a_node_that_is_gone_or_stalled() {
        let mut holder = Holder::inherited(false, 0);
        for (case, seconds, node, words, expected) in [
            ("a new leader waits for the holder", 0, 2, "wanted", (false, Withheld)),
            ("but not for one that has been succeeded", 0, 3, "held wanted old", (false, Withheld)),
            ("the holder continues", 0, 1, "held wanted", (true, HELD)),
            ("a stalled node is no rival", 2, 2, "wanted stalled", (false, Withheld)),
            ("so a stalled holder continues", 2, 1, "held wanted stalled", (true, HELD)),
            ("the other node waits", 2, 2, "wanted", (false, Withheld)),
            ("a stalled holder gives way", 2, 1, "held wanted stalled", (true, Withheld)),
            ("it cannot take the lease back", 2, 1, "wanted", (false, Withheld)),
            ("the other node takes over", 2, 2, "wanted", (false, HELD)),
            ("the lease expires", 6, 1, "wanted", (false, HELD)),
            ("and is released", 6, 1, "held", (true, Released)),
            ("the former holder's position is old", 9, 2, "held wanted", (false, Withheld)),
            ("a node whose copy is behind may start", 9, 2, "wanted behind", (false, HELD)),
            ("a rival appears", 11, 1, "wanted", (false, Withheld)),
            ("the copy has not grown", 11, 2, "held wanted behind", (true, Withheld)),
            ("the rival continues", 11, 1, "wanted", (false, HELD)),
            ("a client takes the name over", 11, 3, "wanted takeover", (false, HELD)),
            ("which ends the lease", 11, 1, "held wanted", (false, Withheld)),
        ] {
            let wish = Wish {
                was_held: words.contains("held"),
                is_wanted: words.contains("wanted"),
                is_stalled: words.contains("stalled"),
                takes_over: words.contains("takeover"),
                end_offset: if words.contains("behind") { 8 } else { 9 },
                revision: None,
                replayed: Vec::new(),
            };
            let is_trusted = wish.was_held && !words.contains("old");
            assert_eq!(holder.decide(node, &wish, is_trusted, 9, seconds * 1_000_000_000), expected, "{case}");
        }
    }
}
