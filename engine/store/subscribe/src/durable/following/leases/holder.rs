//! The leader's decision of which node holds a lease. This module uses no clock or network.

use eventstream_core::runtime::clock::Nanos;

use super::{CLAIM_NS, Claim, LEASE_NS};

/// The leader's knowledge of one position.
pub(super) struct Lease {
    /// The node that has delivered last. `None` if that was under another leader.
    node: Option<u64>,
    held_until: Nanos,
    /// Another node that wants the lease, and when it last said so.
    rival: Option<(u64, Nanos)>,
    /// The end of the holder's copy of the stream, and when that last grew or was complete.
    copy: (u64, Nanos),
}

impl Lease {
    /// If the position `is_inherited` from another leader, the node that is delivering gets time to say so.
    pub fn new(is_inherited: bool, now: Nanos) -> Self {
        Self { node: None, held_until: if is_inherited { now + CLAIM_NS } else { 0 }, rival: None, copy: (0, now) }
    }

    pub fn is_held(&self, now: Nanos) -> bool {
        now < self.held_until
    }

    /// Extends the lease, unless it was released.
    pub fn extend(&mut self, until: Nanos) {
        if self.held_until > 0 {
            self.held_until = until;
        }
    }

    /// Applies a claim, given the stored position's next offset and the end of the leader's stream. Returns whether the
    /// claim's position counts, and whether the node now holds the lease, unless another does.
    pub fn decide(&mut self, node: u64, claim: &Claim, (next, end): (u64, u64), now: Nanos) -> (bool, Option<bool>) {
        // A node that has lost the lease must not move the position back.
        let is_current = self.node.map_or(claim.was_held && claim.position.next >= next, |last| last == node);
        if !is_current && !claim.takes_over && (claim.was_held || self.is_held(now)) {
            self.rival = (claim.is_wanted && !claim.is_stalled).then_some((node, now)).or(self.rival);
            return (false, None);
        }
        if !is_current || claim.end_offset >= end || claim.end_offset != self.copy.0 {
            self.copy = (claim.end_offset, now);
        }
        // The copy of a removed node, or of one with a failed disk, no longer grows.
        let is_stalled = claim.is_stalled || now > self.copy.1 + CLAIM_NS;
        let counts = is_current && claim.was_held;
        if let Some((rival, _)) = self.rival.take_if(|(rival, at)| is_stalled && *rival != node && now < *at + CLAIM_NS)
        {
            (self.node, self.held_until, self.copy.1) = (Some(rival), now + CLAIM_NS, now);
            return (counts, None);
        }
        self.node = Some(node);
        self.held_until = if claim.is_wanted { now + LEASE_NS } else { 0 };
        (counts, Some(claim.is_wanted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFUSED: (bool, Option<bool>) = (false, None);

    /// Returns a claim with the properties that `words` lists.
    fn claim(words: &str) -> Claim {
        let position = r#"{"kind": "group", "name": "g", "filter": "a", "classes": [false, true, true], "stream": "s",
            "by_topic": false, "epoch": 1, "next": 5, "undone": []}"#;
        let mut claim = Claim {
            position: serde_json::from_str(position).unwrap(),
            payload_filter: None,
            owner: None,
            required_owner: None,
            start_ns: 0,
            was_held: words.contains("held"),
            is_wanted: words.contains("wanted"),
            is_stalled: words.contains("stalled"),
            takes_over: words.contains("takeover"),
            end_offset: if words.contains("behind") { 8 } else { 9 },
        };
        claim.position.next -= u64::from(words.contains("old"));
        claim
    }

    #[test]
    fn a_lease_moves_only_from_a_node_that_is_gone_or_stalled_and_never_back_in_time() {
        let mut lease = Lease::new(true, 0);
        for (case, seconds, node, words, expected) in [
            ("a new leader waits for the holder", 0, 2, "wanted", REFUSED),
            ("but not for one that has been succeeded", 0, 3, "held wanted old", REFUSED),
            ("the holder continues", 0, 1, "held wanted", (true, Some(true))),
            ("a stalled node is no rival", 2, 2, "wanted stalled", REFUSED),
            ("so a stalled holder continues", 2, 1, "held wanted stalled", (true, Some(true))),
            ("the other node waits", 2, 2, "wanted", REFUSED),
            ("a stalled holder gives way", 2, 1, "held wanted stalled", (true, None)),
            ("it cannot take the lease back", 2, 1, "wanted", REFUSED),
            ("the other node takes over", 2, 2, "wanted", (false, Some(true))),
            ("the lease expires", 6, 1, "wanted", (false, Some(true))),
            ("and is released", 6, 1, "held", (true, Some(false))),
            ("the former holder's position is old", 9, 2, "held wanted", REFUSED),
            ("a node whose copy is behind may start", 9, 2, "wanted behind", (false, Some(true))),
            ("a rival appears", 11, 1, "wanted", REFUSED),
            ("the copy has not grown", 11, 2, "held wanted behind", (true, None)),
            ("the rival continues", 11, 1, "wanted", (false, Some(true))),
            ("a client takes the name over", 11, 3, "wanted takeover", (false, Some(true))),
            ("which ends the lease", 11, 1, "held wanted", REFUSED),
        ] {
            assert_eq!(lease.decide(node, &claim(words), (5, 9), seconds * 1_000_000_000), expected, "{case}");
        }
    }
}
