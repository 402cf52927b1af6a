//! Remembers a feed's latest gaps, filled or not, so that a retransmission is never taken for a reset.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::position::Position;
use super::resets::LAG_MAX;

const HOLES_MAX: usize = 16_384;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Hole {
    pub stream: usize,
    pub span: Range<Position>,
    /// The last position of the message that revealed it.
    pub revealed_at: Position,
}

#[derive(Debug, Default)]
pub(super) struct Holes {
    by_end: BTreeMap<(usize, Position), Hole>,
    /// The keys, oldest first.
    order: VecDeque<(usize, Position)>,
}

impl Holes {
    pub fn add(&mut self, hole: Hole) {
        if self.order.len() == HOLES_MAX {
            self.order.pop_front().inspect(|oldest| _ = self.by_end.remove(oldest));
        }
        self.order.push_back((hole.stream, hole.span.end));
        self.by_end.insert((hole.stream, hole.span.end), hole);
    }

    /// Returns how many positions of `span` were skipped. A very long gap counts only if the stream has continued to a
    /// `highest` position after it, because a single stray number can cause one.
    pub fn overlap(&self, stream: usize, span: Range<Position>, highest: Position) -> u64 {
        let later = self.by_end.range((stream, span.start + 1)..(stream + 1, 0)).map(|(_, hole)| hole);
        let is_real = |hole: &&Hole| hole.revealed_at < highest || hole.span.end - hole.span.start <= LAG_MAX;
        let own = later.take_while(|hole| hole.span.start < span.end).filter(is_real);
        own.map(|hole| hole.span.end.min(span.end) - hole.span.start.max(span.start)).sum()
    }

    pub fn list(&self) -> Vec<Hole> {
        self.order.iter().filter_map(|key| self.by_end.get(key)).cloned().collect()
    }
}
