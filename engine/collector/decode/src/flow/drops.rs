//! The running totals in which exporters report their own drops.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The name and the options element of each kind of drop (RFC 7011, sections 4.2 and 4.3). The first is sFlow's.
pub(super) const DROP_KINDS: [(&str, u16); 5] = [
    ("samples", 0),
    ("dropped_packets", 135),
    ("ignored_packets", 164),
    ("unsent_flows", 166),
    ("unsent_packets", 167),
];

/// A larger step back in the order of reports is a reset, not reordering.
const REORDER_MAX: u32 = 1000;

/// The first port of the reporting process, the index in [`DROP_KINDS`], and the data source or scope.
pub(super) type DropKey = (u16, usize, u64);

/// Stores the lower half of a `total` in `last`, and returns its increase. `order` grows from report to report.
pub(super) fn increase(last: &AtomicU64, order: u32, total: u64) -> u64 {
    let mut increase = 0;
    let updated = last.try_update(Relaxed, Relaxed, |last| {
        let growth = (total as u32).wrapping_sub(last as u32);
        let is_late = (1..REORDER_MAX).contains(&((last >> 32) as u32).wrapping_sub(order));
        let has_grown = total as u32 >= last as u32 || growth < 1 << 30;
        increase = if has_grown && last != 0 { growth.into() } else { total };
        (has_grown || !is_late).then_some(u64::from(order) << 32 | total & 0xffff_ffff)
    });
    updated.map_or(0, |_| increase)
}
