//! A buddy allocator for the blocks of a region. It only tracks which blocks are free, and never touches the memory. It
//! hands out extents of 2^order adjacent blocks, each aligned to its length.
//!
//! - **Thread**: its owner's. It does not allocate after [`Buddy::new`].
//! - **Overload**: returns `None` if no extent of the requested length is free. [`Buddy::has`] checks this in constant
//!   time.
//! - **Invariant**: each tree node holds the length of the longest free extent below it. Two free halves merge into one
//!   extent.
//!
//! Extents are allocated from the fullest subtree that fits, so that small extents stay together and large ones are not
//! fragmented.

/// A range of adjacent blocks. The type is move-only, because it owns the blocks.
#[must_use = "dropping an extent leaks its blocks"]
#[derive(Debug)]
pub(super) struct Extent {
    first: u32,
    order: u8,
}

impl Extent {
    /// Returns the index of the first block.
    pub(super) fn first(&self) -> usize {
        self.first as usize
    }

    /// Returns the number of blocks.
    pub(super) fn blocks(&self) -> usize {
        1 << self.order
    }
}

/// Returns the order of the smallest extent that has at least `blocks` blocks.
pub(super) fn order_of(blocks: usize) -> u8 {
    blocks.max(1).next_power_of_two().trailing_zeros() as u8
}

#[derive(Debug)]
pub(super) struct Buddy {
    /// A binary tree with its root at index 1 and one leaf per block. Each node stores `order + 1` for the longest free
    /// extent in its subtree, or zero if there is none. Nodes below an allocated extent are not updated.
    longest: Box<[u8]>,
    /// The order of the root. The tree has 2^order leaves.
    order: u8,
}

impl Buddy {
    /// Creates an allocator with `blocks` free blocks.
    pub(super) fn new(blocks: usize) -> Self {
        let order = order_of(blocks);
        let leaves = 1 << order;
        let mut longest = vec![0; 2 * leaves].into_boxed_slice();
        longest[leaves..leaves + blocks].fill(1);
        let mut tree = Self { longest, order };
        for node in (1..leaves).rev() {
            tree.longest[node] = tree.join(node, order - node.ilog2() as u8);
        }
        tree
    }

    /// Computes the value of a node of the given order from its two children.
    fn join(&self, node: usize, order: u8) -> u8 {
        let (left, right) = (self.longest[2 * node], self.longest[2 * node + 1]);
        if left == order && right == order { order + 1 } else { left.max(right) }
    }

    /// Returns whether an extent of 2^order blocks is free.
    pub(super) fn has(&self, order: u8) -> bool {
        self.longest[1] > order
    }

    pub(super) fn take(&mut self, order: u8) -> Option<Extent> {
        if !self.has(order) {
            return None;
        }
        let mut node = 1;
        for _ in order..self.order {
            let (left, right) = (self.longest[2 * node], self.longest[2 * node + 1]);
            let is_left = left > order && (right <= order || left <= right);
            node = 2 * node + usize::from(!is_left);
        }
        self.longest[node] = 0;
        self.update_ancestors(node, order);
        let first = (node << order) - (1 << self.order);
        Some(Extent { first: first as u32, order })
    }

    pub(super) fn give_back(&mut self, extent: Extent) {
        let Extent { first, order } = extent;
        let node = ((1 << self.order) + first as usize) >> order;
        self.longest[node] = order + 1;
        self.update_ancestors(node, order);
    }

    /// Updates the ancestors of a node that has changed.
    fn update_ancestors(&mut self, mut node: usize, mut order: u8) {
        while node > 1 {
            (node, order) = (node / 2, order + 1);
            let joined = self.join(node, order);
            if std::mem::replace(&mut self.longest[node], joined) == joined {
                return;
            }
        }
    }

    /// Counts the free blocks by walking the tree.
    #[cfg(test)]
    pub(super) fn free(&self) -> usize {
        fn beneath(tree: &Buddy, node: usize, order: u8) -> usize {
            match tree.longest[node] {
                0 => 0,
                longest if longest == order + 1 => 1 << order,
                _ => beneath(tree, 2 * node, order - 1) + beneath(tree, 2 * node + 1, order - 1),
            }
        }
        beneath(self, 1, self.order)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_never_overlap_and_are_all_reclaimed() {
        let mut random = fastrand::Rng::with_seed(1);
        for blocks in [0, 1, 2, 3, 23, 64, 100, 257] {
            let mut buddy = Buddy::new(blocks);
            let mut used = vec![false; blocks];
            let mut extents: Vec<Extent> = Vec::new();
            for _ in 0..5000 {
                if extents.is_empty() || random.usize(..5) < 3 {
                    let order = random.u8(..7);
                    let (has, taken) = (buddy.has(order), buddy.take(order));
                    assert_eq!(has, taken.is_some());
                    // An allocation must succeed whenever an aligned range of that size is unused.
                    let stretch = |used: &[bool]| used.len() == 1 << order && !used.contains(&true);
                    assert_eq!(has, used.chunks(1 << order).any(stretch), "{blocks} blocks, order {order}");
                    let Some(extent) = taken else { continue };
                    let range = extent.first()..extent.first() + extent.blocks();
                    assert!(extent.first() % extent.blocks() == 0 && !used[range.clone()].contains(&true));
                    used[range].fill(true);
                    extents.push(extent);
                } else {
                    let extent = extents.swap_remove(random.usize(..extents.len()));
                    used[extent.first()..extent.first() + extent.blocks()].fill(false);
                    buddy.give_back(extent);
                }
                assert_eq!(buddy.free(), used.iter().filter(|used| !**used).count());
            }
            extents.into_iter().for_each(|extent| buddy.give_back(extent));
            assert_eq!(buddy.longest, Buddy::new(blocks).longest);
        }
    }

    #[test]
    fn small_extents_do_not_fragment_large_ones() {
        let mut buddy = Buddy::new(64);
        let small: Vec<Extent> = (0..16).map(|_| buddy.take(0).unwrap()).collect();
        assert!(buddy.has(5), "the sixteen blocks are packed into one quarter");
        let mut kept = Vec::new();
        for (number, extent) in small.into_iter().enumerate() {
            if number % 4 == 0 { kept.push(extent) } else { buddy.give_back(extent) }
        }
        kept.extend((0..12).map(|_| buddy.take(0).unwrap()));
        assert!(buddy.has(5), "the gaps were filled first");
        assert_eq!(buddy.free(), 48);
    }
}
