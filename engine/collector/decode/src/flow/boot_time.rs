//! Estimates the boot time of an IPFIX exporter that sends uptimes without one.
//!
//! No flow ends after its export, and those that an active timeout cuts end just before it. The estimate is therefore the
//! latest boot time that the recent flows allow.
//!
//! - **Threads**: the datagrams of one source port reach one agent, so only that one writes.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU32};

use super::Header;
use super::layout::{Layout, Slot, Spans};

/// The greatest age of a set's newest flow that confirms the estimate. Headers have only whole seconds.
const CONFIRMING_AGE_MS: u32 = 2000;
/// A greater age can also be due to an unnoticed reboot, or to a clock that was set. Such a set ends at its export, and
/// leaves the estimate as it is.
const AGE_MAX_MS: u32 = 300_000;
/// Time after which an unconfirmed estimate is dropped. It exceeds the longest common active timeout.
const LIFETIME_MS: u64 = 35 * 60_000;

#[derive(Debug, Default)]
pub(super) struct BootEstimate {
    /// The lower half of the Unix time, which wraps as the uptime does.
    boot_ms: AtomicU32,
    /// The export time at which it was last confirmed, or 0.
    confirmed_ms: AtomicI64,
}

impl BootEstimate {
    /// Returns the uptime at the export of some records, unless they have no uptimes, or have their own boot time.
    #[inline(never)]
    pub(super) fn for_set(
        &self,
        header: &Header,
        layout: &Layout,
        mut records: &[u8],
        spans: &mut Spans,
    ) -> Option<u32> {
        let mut newest_ms = None;
        while let Ok(view) = layout.next(&mut records, spans) {
            if view.number(Slot::BootTime) > Some(0) {
                return None;
            }
            let end_ms = view.number(Slot::End).unwrap_or(0) as u32;
            if end_ms != 0 && newest_ms.is_none_or(|newest_ms| end_ms.wrapping_sub(newest_ms) as i32 > 0) {
                newest_ms = Some(end_ms);
            }
        }
        Some(self.uptime_ms(header.export_ms + header.shift_ns / 1_000_000, newest_ms?))
    }

    /// Returns the uptime at an export, whose newest flow ended at the uptime `end_ms`.
    fn uptime_ms(&self, export_ms: i64, end_ms: u32) -> u32 {
        let uptime_ms = (export_ms as u32).wrapping_sub(self.boot_ms.load(Relaxed));
        let age_ms = uptime_ms.wrapping_sub(end_ms);
        let is_current = export_ms.abs_diff(self.confirmed_ms.load(Relaxed)) <= LIFETIME_MS;
        let holds = is_current && age_ms as i32 >= 0;
        if !holds {
            self.boot_ms.store((export_ms as u32).wrapping_sub(end_ms), Relaxed);
        }
        if !holds || age_ms <= CONFIRMING_AGE_MS {
            self.confirmed_ms.store(export_ms, Relaxed);
        }
        if holds && age_ms <= AGE_MAX_MS { uptime_ms } else { end_ms }
    }

    /// Drops the estimate after a reboot.
    pub(super) fn reset(&self) {
        self.confirmed_ms.store(0, Relaxed);
    }
}
