//! Allocates memory on a NUMA node, and reports where the pages were placed.
//!
//! - **Thread**: the thread that builds the engine, at startup.
//! - **Invariant**: the thread's original memory policy is restored after each mapping.
//!
//! A page's node is chosen on first touch, and these mappings pre-fault all pages (MADV_POPULATE_WRITE, or MAP_POPULATE
//! for a UMEM). The thread's memory policy is therefore set for the duration of the mapping. Pages registered with the
//! kernel, such as a UMEM's, cannot be migrated later. A demand-paged mapping gets a policy of its own instead.
//!
//! With MPOL_BIND, the kernel reclaims the node's page cache and then kills the process if that is not enough. It is
//! only used if the node has enough free memory. Otherwise, the policy is MPOL_PREFERRED.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;

use super::paging::{Paging, RESERVED_PAGE_BYTES};
use crate::lock::lock;

/// Extra free memory required on a node, because other processes may allocate between the check and the mapping.
const MARGIN_BYTES: u64 = 64 << 20;
/// Size of a node mask, in bits. This is the maximum number of NUMA nodes that Linux supports.
const NODE_BITS: usize = 1024;
/// Number of pages queried per `move_pages` call.
const PAGES_PER_CALL: usize = 512;

/// For each node, the size of the demand-paged mappings that have been bound to it. The node still counts them as free.
static PROMISED_BYTES: Mutex<BTreeMap<u32, u64>> = Mutex::new(BTreeMap::new());

/// The NUMA policy used for an allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Policy {
    /// The memory must be on the requested node.
    Bound,
    /// The memory is on the requested node if that node has enough free memory.
    Preferred,
    /// The kernel chose the node. Contains the reason why the policy could not be set, or is empty if no node was
    /// requested.
    Anywhere(String),
}

/// The requested and actual NUMA placement of an allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub node: Option<u32>,
    pub policy: Policy,
    /// Number of pages on each node. Empty if no pages are resident yet, or if the kernel does not report their
    /// placement.
    pub pages: BTreeMap<u32, u64>,
}

impl Placement {
    /// Returns `true` unless some pages are known to be on a node other than the requested one.
    pub fn is_as_wanted(&self) -> bool {
        self.node.is_none_or(|wanted| self.pages.keys().all(|node| *node == wanted))
    }
}

impl std::fmt::Display for Placement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let pages: Vec<String> =
            self.pages.iter().map(|(node, pages)| format!("{pages} pages on node {node}")).collect();
        let pages = if pages.is_empty() { "placement unknown".to_owned() } else { pages.join(", ") };
        match (&self.policy, self.node) {
            (Policy::Bound, Some(node)) => write!(f, "{pages}, bound to node {node}"),
            (Policy::Preferred, Some(node)) => {
                write!(f, "{pages}, node {node} preferred but not bound: not enough free memory")
            }
            (Policy::Anywhere(reason), Some(node)) => {
                write!(f, "{pages}; not bound to the requested NUMA node {node}: {reason}")
            }
            (_, None) => f.write_str(&pages),
        }
    }
}

/// Maps `bytes` bytes on a NUMA node. `map` takes a flag that selects huge pages, and returns the mapping and its
/// address.
pub(crate) fn on_node<T, E>(
    node: Option<u32>,
    bytes: usize,
    map: impl FnOnce(bool) -> Result<(T, usize), E>,
) -> Result<(T, Placement), E> {
    let Some(wanted) = node else {
        let (mapped, address) = map(true)?;
        let policy = Policy::Anywhere(String::new());
        return Ok((mapped, Placement { node, policy, pages: pages_by_node(address, bytes) }));
    };
    let available = NodeMemory::of(wanted);
    let has_enough = available.as_ref().is_some_and(|available| {
        let mut promised = lock(&PROMISED_BYTES);
        available.admits(bytes as u64, Paging::current(), promised.entry(wanted).or_default())
    });
    let mode = if has_enough { libc::MPOL_BIND } else { libc::MPOL_PREFERRED };
    let (policy, before) = match ThreadPolicy::set(mode, wanted) {
        Ok(before) => (if has_enough { Policy::Bound } else { Policy::Preferred }, Some(before)),
        Err(error) => (Policy::Anywhere(format!("cannot set the memory policy: {error}")), None),
    };
    // Prefer local regular pages to remote huge pages.
    let may_be_huge = before.is_none() || available.is_some_and(|available| available.huge_bytes >= bytes as u64);
    let (mapped, address) = map(may_be_huge)?;
    if before.is_some() && Paging::current() == Paging::OnDemand {
        // If this fails, pages go to the node of the thread that first writes them, which is the pool's pinned owner.
        let _ = ThreadPolicy::copy_to(address, bytes);
    }
    drop(before);
    Ok((mapped, Placement { node, policy, pages: pages_by_node(address, bytes) }))
}

/// The memory available on a NUMA node.
struct NodeMemory {
    /// Free memory plus inactive page cache, in bytes.
    bytes: u64,
    huge_bytes: u64,
}

impl NodeMemory {
    fn of(node: u32) -> Option<Self> {
        Self::read(&std::fs::read_to_string(format!("/sys/devices/system/node/node{node}/meminfo")).ok()?)
    }

    /// Returns whether `bytes` fit besides the promised ones, and adds them to those if they are not allocated at once.
    fn admits(&self, bytes: u64, paging: Paging, promised_bytes: &mut u64) -> bool {
        let fits = self.bytes >= *promised_bytes + bytes + MARGIN_BYTES;
        if fits && paging == Paging::OnDemand {
            *promised_bytes += bytes;
        }
        fits
    }

    /// Parses lines such as `Node 0 MemFree:  123 kB`. Huge pages are reported as a count rather than a size.
    fn read(text: &str) -> Option<Self> {
        let number = |key: &str| -> Option<u64> {
            let line = text.lines().find(|line| line.split_whitespace().nth(2) == Some(key))?;
            line.split_whitespace().nth(3)?.parse().ok()
        };
        let bytes = (number("MemFree:")? + number("Inactive(file):").unwrap_or(0)) * 1024;
        Some(Self { bytes, huge_bytes: number("HugePages_Free:").unwrap_or(0) * *RESERVED_PAGE_BYTES as u64 })
    }
}

/// Returns the number of a mapping's pages on each node, or an empty map if the kernel does not report it.
fn pages_by_node(address: usize, bytes: usize) -> BTreeMap<u32, u64> {
    let page_bytes = rustix::param::page_size();
    let mut nodes = BTreeMap::new();
    let mut addresses = (address..address + bytes).step_by(page_bytes).peekable();
    while addresses.peek().is_some() {
        let pages: Vec<usize> = addresses.by_ref().take(PAGES_PER_CALL).collect();
        let mut status = [0 as libc::c_int; PAGES_PER_CALL];
        let (this_process, count, no_targets, flags) = (0, pages.len(), std::ptr::null::<libc::c_int>(), 0);
        // SAFETY: the kernel reads `pages.len()` addresses without dereferencing them, and writes that many integers to
        // `status`, which is large enough. No pages are moved, because the target node list is null.
        let result = unsafe {
            libc::syscall(
                libc::SYS_move_pages,
                this_process,
                count,
                pages.as_ptr(),
                no_targets,
                status.as_mut_ptr(),
                flags,
            )
        };
        if result != 0 {
            return BTreeMap::new();
        }
        // The status is negative for a page that is not present.
        for node in status[..pages.len()].iter().filter_map(|status| u32::try_from(*status).ok()) {
            *nodes.entry(node).or_insert(0) += 1;
        }
    }
    nodes
}

/// A saved thread memory policy, which is restored on drop.
struct ThreadPolicy {
    mode: libc::c_int,
    nodes: [u64; NODE_BITS / 64],
}

impl ThreadPolicy {
    /// Sets this thread's policy and returns a guard that restores the previous one. May fail in a container that
    /// blocks the system call.
    fn set(mode: libc::c_int, node: u32) -> io::Result<Self> {
        let before = Self::current()?;
        let mut nodes = [0; NODE_BITS / 64];
        *nodes.get_mut(node as usize / 64).ok_or(io::ErrorKind::InvalidInput)? |= 1 << (node % 64);
        Self::apply(mode, &nodes)?;
        Ok(before)
    }

    /// Applies this thread's policy to a mapping, for pages that are faulted in later.
    fn copy_to(address: usize, bytes: usize) -> io::Result<()> {
        let policy = std::mem::ManuallyDrop::new(Self::current()?);
        let (nodes, flags) = (policy.nodes.as_ptr(), 0_usize);
        // SAFETY: the kernel reads `NODE_BITS` bits from `nodes`. A policy does not affect the contents of memory.
        let result = unsafe { libc::syscall(libc::SYS_mbind, address, bytes, policy.mode, nodes, NODE_BITS, flags) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    fn current() -> io::Result<Self> {
        let (mut mode, mut nodes) = (0, [0_u64; NODE_BITS / 64]);
        let (none, flags) = (0_usize, 0_usize);
        // SAFETY: the kernel writes one integer to `mode` and `NODE_BITS` bits to `nodes`.
        let result = unsafe {
            libc::syscall(libc::SYS_get_mempolicy, &raw mut mode, nodes.as_mut_ptr(), NODE_BITS, none, flags)
        };
        if result == 0 { Ok(Self { mode, nodes }) } else { Err(io::Error::last_os_error()) }
    }

    fn apply(mode: libc::c_int, nodes: &[u64; NODE_BITS / 64]) -> io::Result<()> {
        // SAFETY: the kernel reads `NODE_BITS` bits from `nodes`.
        let result = unsafe { libc::syscall(libc::SYS_set_mempolicy, mode, nodes.as_ptr(), NODE_BITS) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

impl Drop for ThreadPolicy {
    fn drop(&mut self) {
        let _ = Self::apply(self.mode, &self.nodes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Region;

    fn map(bytes: usize, may_be_huge: bool) -> io::Result<(Region, usize)> {
        let region = Region::map_with(bytes, may_be_huge)?;
        let address = region.address();
        Ok((region, address))
    }

    fn policy() -> Option<(libc::c_int, [u64; NODE_BITS / 64])> {
        let current = std::mem::ManuallyDrop::new(ThreadPolicy::current().ok()?);
        Some((current.mode, current.nodes))
    }

    #[test]
    fn memory_is_on_the_requested_node_and_the_policy_is_restored() {
        let Some(before) = policy() else { return };
        let mut during = None;
        let bytes = 3 << 20;
        let (region, placement) = on_node(Some(0), bytes, |huge| {
            during = policy();
            map(bytes, huge)
        })
        .unwrap();
        assert_eq!(policy(), Some(before), "the thread's original policy is restored");
        let (mode, nodes) = during.unwrap();
        let expected = if placement.policy == Policy::Bound { libc::MPOL_BIND } else { libc::MPOL_PREFERRED };
        assert_eq!((mode, nodes[0]), (expected, 1));
        let pages = (region.bytes() / rustix::param::page_size()) as u64;
        if !placement.pages.is_empty() {
            assert_eq!(placement.pages.values().sum::<u64>(), pages, "every page was touched");
            assert!(placement.is_as_wanted(), "{placement}");
        }
    }

    #[test]
    fn a_nonexistent_node_leaves_the_policy_unchanged() {
        let Some(before) = policy() else { return };
        for node in [1000, 100_000] {
            let (_, placement) = on_node(Some(node), 4096, |huge| map(4096, huge)).unwrap();
            assert!(matches!(placement.policy, Policy::Anywhere(_)), "{placement}");
            assert_eq!(policy(), Some(before));
        }
    }

    #[test]
    fn demand_paged_pools_are_bound_only_while_all_of_them_fit() {
        // A Raspberry Pi divides its memory into eight such nodes.
        let node = NodeMemory { bytes: 512 << 20, huge_bytes: 0 };
        let mut promised_bytes = 0;
        let admitted = [200, 200, 200, 8].map(|mib| node.admits(mib << 20, Paging::OnDemand, &mut promised_bytes));
        assert_eq!(admitted, [true, true, false, true]);
    }

    #[test]
    fn a_failed_mapping_leaves_the_policy_unchanged() {
        let before = policy();
        assert_eq!(on_node(Some(0), 4096, |_| Err::<((), usize), _>("no")), Err("no"));
        assert_eq!(policy(), before);
    }

    #[test]
    fn available_memory_includes_inactive_page_cache() {
        let text = "Node 3 MemTotal:  400 kB\nNode 3 MemFree:   100 kB\nNode 3 Inactive(file):  50 kB\n\
                    Node 3 HugePages_Total:     9\nNode 3 HugePages_Free:      4\n";
        let available = NodeMemory::read(text).unwrap();
        assert_eq!((available.bytes, available.huge_bytes), (150 * 1024, 4 * *RESERVED_PAGE_BYTES as u64));
        assert!(NodeMemory::read("").is_none());
    }

    #[test]
    fn pages_on_another_node_are_reported() {
        let placement = Placement { node: Some(1), policy: Policy::Preferred, pages: BTreeMap::from([(0, 3), (1, 5)]) };
        assert!(!placement.is_as_wanted());
        let expected = "3 pages on node 0, 5 pages on node 1, node 1 preferred but not bound: not enough free memory";
        assert_eq!(placement.to_string(), expected);
        let unknown = Placement { pages: BTreeMap::new(), ..placement };
        assert!(unknown.is_as_wanted());
    }
}
