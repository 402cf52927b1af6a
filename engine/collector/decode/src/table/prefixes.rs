//! Finds the longest prefix that contains an address.
//!
//! Nested prefixes are flattened into sorted, disjoint ranges. A radix index then narrows a search to a few neighboring
//! ranges. Each of its nodes covers only the addresses that are in use, with about one slot per range, so dense and
//! sparse tables alike take little memory, and a search misses the cache two or three times.

use std::ops::Range;

use eventstream_record::value::Address;

/// The row of addresses that no prefix contains.
const NO_ROW: u32 = u32::MAX;
/// Marks a slot that holds the index of a node, not of a range.
const IS_NODE: u32 = 1 << 31;
/// Maximum number of ranges that are scanned. For IPv4, they fill one cache line.
const SCAN_MAX: usize = 8;

/// The addresses of one family.
trait Bits: Copy + Default + Ord + Into<u128> + TryFrom<u128> {}
impl Bits for u32 {}
impl Bits for u128 {}

#[derive(Clone, Copy)]
struct Prefix<A> {
    first: A,
    host_bits: u8,
    row: u32,
    line: u32,
}

/// The start of a range. Packing saves 12 of 32 bytes for IPv6.
#[derive(Clone, Copy)]
#[repr(C, packed(4))]
struct Start<A> {
    address: A,
    row: u32,
}

struct Node {
    base: u128,
    shift: u32,
    first_slot: u32,
    last_bucket: u32,
}

struct Ranges<A> {
    /// The first one starts at address 0.
    starts: Vec<Start<A>>,
    nodes: Vec<Node>,
    /// A node, or the last range that starts before the slot's addresses.
    slots: Vec<u32>,
    root: u32,
}

impl<A: Bits> Ranges<A> {
    /// Fails with the lines of two equal prefixes that have different rows.
    fn new(mut prefixes: Vec<Prefix<A>>) -> Result<Self, (u32, u32)> {
        prefixes.sort_unstable_by_key(|prefix| (prefix.first, std::cmp::Reverse(prefix.host_bits), prefix.line));
        let is_conflict = |[a, b]: &&[Prefix<A>; 2]| (a.first, a.host_bits) == (b.first, b.host_bits) && a.row != b.row;
        if let Some([a, b]) = prefixes.array_windows().find(is_conflict) {
            return Err((a.line, b.line));
        }
        let starts = vec![Start { address: A::default(), row: NO_ROW }];
        let mut ranges = Self { starts, nodes: Vec::new(), slots: Vec::new(), root: 0 };
        // The last address and the row of each prefix that contains the current address.
        let mut open: Vec<(u128, u32)> = Vec::new();
        for prefix in prefixes.into_iter().map(Some).chain([None]) {
            while let Some((last, _)) = open.pop_if(|(last, _)| prefix.is_none_or(|next| *last < next.first.into())) {
                if let Some(after) = last.checked_add(1).and_then(|after| A::try_from(after).ok()) {
                    ranges.start(after, open.last().map_or(NO_ROW, |outer| outer.1));
                }
            }
            if let Some(Prefix { first, host_bits, row, .. }) = prefix {
                ranges.start(first, row);
                open.push((first.into() | !u128::MAX.unbounded_shl(host_bits.into()), row));
            }
        }
        ranges.starts.shrink_to_fit();
        ranges.root = ranges.index(1..ranges.starts.len());
        Ok(ranges)
    }

    fn start(&mut self, address: A, row: u32) {
        self.starts.pop_if(|last| { last.address } == address);
        if self.starts.last().is_none_or(|last| last.row != row) {
            self.starts.push(Start { address, row });
        }
    }

    /// Returns the slot for the addresses among which the ranges `within` start.
    fn index(&mut self, within: Range<usize>) -> u32 {
        if within.len() <= SCAN_MAX {
            return within.start as u32 - 1;
        }
        let address = |starts: &[Start<A>], index: usize| -> u128 { { starts[index].address }.into() };
        let base = address(&self.starts, within.start);
        let span = address(&self.starts, within.end - 1) - base;
        let shift = span.ilog2().saturating_sub(within.len().ilog2());
        let (node, first_slot, last_bucket) = (self.nodes.len(), self.slots.len(), (span >> shift) as usize);
        self.nodes.push(Node { base, shift, first_slot: first_slot as u32, last_bucket: last_bucket as u32 });
        self.slots.resize(first_slot + last_bucket + 1, 0);
        let mut next = within.start;
        for bucket in 0..=last_bucket {
            let first = next;
            while next < within.end && (address(&self.starts, next) - base) >> shift == bucket as u128 {
                next += 1;
            }
            self.slots[first_slot + bucket] = self.index(first..next);
        }
        node as u32 | IS_NODE
    }

    #[inline(always)]
    fn find(&self, address: A) -> Option<u32> {
        let mut slot = self.root;
        while slot & IS_NODE != 0 {
            let node = self.nodes.get((slot & !IS_NODE) as usize)?;
            let bucket = (address.into().saturating_sub(node.base) >> node.shift).min(node.last_bucket.into());
            slot = *self.slots.get(node.first_slot as usize + bucket as usize)?;
        }
        let later = self.starts.get(slot as usize..)?;
        let found = later.iter().take_while(|start| { start.address } <= address).last()?;
        Some(found.row).filter(|row| *row != NO_ROW)
    }
}

/// The prefixes of both address families, in any order.
#[derive(Default)]
pub(super) struct PrefixList {
    v4: Vec<Prefix<u32>>,
    v6: Vec<Prefix<u128>>,
}

impl PrefixList {
    /// Adds the network that starts at `first`. Its lowest `host_bits` bits must be zero.
    pub(super) fn push(&mut self, first: Address, host_bits: u8, row: u32, line: u32) {
        match first.v4() {
            Some(first) => self.v4.push(Prefix { first, host_bits, row, line }),
            None => self.v6.push(Prefix { first: first.0, host_bits, row, line }),
        }
    }

    /// Fails with the lines of two equal prefixes that have different rows.
    pub(super) fn finish(self) -> Result<Prefixes, (u32, u32)> {
        Ok(Prefixes { v4: Ranges::new(self.v4)?, v6: Ranges::new(self.v6)? })
    }
}

pub(super) struct Prefixes {
    v4: Ranges<u32>,
    v6: Ranges<u128>,
}

impl Prefixes {
    /// Returns the row of the longest prefix that contains `address`.
    #[inline(always)]
    pub(super) fn find(&self, address: Address) -> Option<u32> {
        match address.v4() {
            Some(v4) => self.v4.find(v4),
            None => self.v6.find(address.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_longest_prefix_is_the_one_that_a_linear_search_finds() {
        for seed in 0..40 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (bits, family) = if seed % 2 == 0 { (32, Address::of_v4(0).0) } else { (128, 0) };
            let all = u128::MAX >> (128 - bits);
            let centers = [0, all, random.u128(..=all), random.u128(..=all)];
            let mut networks = BTreeMap::new();
            for _ in 0..seed * 8 {
                let spread = random.u32(0..bits);
                let address = centers[random.usize(..4)] ^ random.u128(..=all >> spread);
                let host_bits = random.u32(0..=bits) >> random.u32(0..5);
                networks.insert((host_bits, address & u128::MAX.unbounded_shl(host_bits)), random.u32(..50));
            }
            let mut list = PrefixList::default();
            networks.iter().for_each(|(&(hosts, first), &row)| list.push(Address(family | first), hosts as u8, row, 0));
            let prefixes = list.finish().unwrap();
            let edges = networks.keys().flat_map(|&(hosts, first)| {
                let last = first | !u128::MAX.unbounded_shl(hosts);
                [first.wrapping_sub(1), first, last, last.wrapping_add(1)].map(|edge| edge & all)
            });
            // An IPv4-mapped address belongs to the other family.
            for address in edges.chain(centers).filter(|address| Address(*address).v4().is_none()) {
                let contains = |&(hosts, first): &(u32, u128)| address & u128::MAX.unbounded_shl(hosts) == first;
                let expected = networks.iter().find(|(network, _)| contains(network)).map(|(_, row)| *row);
                assert_eq!(prefixes.find(Address(family | address)), expected, "seed {seed}, address {address:x}");
            }
        }
    }
}
