//! The start and end of a flow, from the many units in which exporters send them, and from wrong clocks.

use eventstream_record::time::SECOND_NS;

use super::layout::Slot;
use super::{Flow, FlowFormat};

/// The furthest that a flow's uptime can be ahead of the header's. The rest of the counter's 49.7 days is the past.
const AHEAD_MAX_MS: u32 = 86_400_000;
/// Seconds from 1900, where NTP time starts, to the Unix epoch.
const NTP_EPOCH_SECONDS: u32 = 2_208_988_800;
/// The furthest that a corrected flow can end after its arrival.
const FUTURE_MAX_NS: i64 = 5 * SECOND_NS;

impl Flow<'_> {
    /// Corrects one of the flow's times for its exporter's clock. If the flow would then end in the future, its times
    /// are not from the header's clock, as in a replay, and stay as they are.
    #[cold]
    pub(super) fn shifted(&self, sent_ns: i64) -> i64 {
        let shift_ns = self.header.shift_ns;
        let end_ns = self.time_ns(Slot::End).unwrap_or(sent_ns).saturating_add(shift_ns);
        if end_ns.saturating_sub(self.header.arrival_ns) > FUTURE_MAX_NS {
            sent_ns
        } else {
            sent_ns.saturating_add(shift_ns)
        }
    }

    /// Returns a time on the exporter's own clock, which identifies the flow in later reports.
    #[inline(always)]
    pub(super) fn time_ns(&self, slot: Slot) -> Option<i64> {
        self.common_time_ns(slot).or_else(|| self.other_time_ns(slot))
    }

    /// Reads a time in seconds or milliseconds. sFlow samples have no time of their own.
    #[inline(always)]
    fn common_time_ns(&self, slot: Slot) -> Option<i64> {
        let (export_ms, element) = (self.header.export_ms, self.view.spans.time_element(slot));
        if let 21 | 22 = element {
            let since_boot = |boot_ms: u64| (export_ms as u64).wrapping_sub(boot_ms) as u32;
            let uptime_ms =
                self.view.number(Slot::BootTime).filter(|ms| *ms > 0).map(since_boot).or(self.header.uptime_ms)?;
            Some(time_of_uptime(export_ms, uptime_ms, self.view.number(slot)? as u32))
        } else if let 152 | 153 | 323 = element {
            scaled(self.view.number(slot).filter(|ms| *ms > 0)?, 1_000_000)
        } else if let 150 | 151 | 322 = element {
            scaled(self.view.number(slot).filter(|seconds| *seconds > 0)?, 1_000_000_000)
        } else {
            export_ms.checked_mul(1_000_000).filter(|_| self.header.key.format == FlowFormat::Sflow5)
        }
    }

    /// Reads a time in a rare unit, or else derives the start from the end, or the end from the start.
    #[inline(never)]
    fn other_time_ns(&self, slot: Slot) -> Option<i64> {
        self.rare_time_ns(slot).or_else(|| {
            let duration = |slot, unit_ns| scaled(self.view.number(slot)?, unit_ns);
            let duration_ns = duration(Slot::DurationUs, 1000).or_else(|| duration(Slot::DurationMs, 1_000_000))?;
            let (other, sign) = if slot == Slot::Start { (Slot::End, -1) } else { (Slot::Start, 1) };
            self.common_time_ns(other).or_else(|| self.rare_time_ns(other))?.checked_add(sign * duration_ns)
        })
    }

    fn rare_time_ns(&self, slot: Slot) -> Option<i64> {
        let number = self.view.number(slot)?;
        match self.view.spans.time_element(slot) {
            158 | 159 => self.header.export_ms.checked_mul(1_000_000)?.checked_sub(scaled(number, 1000)?),
            element @ (154..=157 | 324 | 325) if number > 0 => {
                let seconds = ((number >> 32) as u32).wrapping_sub(NTP_EPOCH_SECONDS);
                let fraction_ns = ((number & 0xffff_ffff) * 1_000_000_000 + (1 << 31)) >> 32;
                let is_micros = matches!(element, 154 | 155 | 324);
                let fraction_ns = if is_micros { (fraction_ns + 500) / 1000 * 1000 } else { fraction_ns };
                Some(i64::from(seconds) * 1_000_000_000 + fraction_ns as i64)
            }
            _ => None,
        }
    }
}

/// Converts the uptime `sent_ms` to a time. An export time has 32 bits of seconds, so the result cannot overflow.
#[inline(always)]
pub(super) fn time_of_uptime(export_ms: i64, uptime_ms: u32, sent_ms: u32) -> i64 {
    let age_ms = uptime_ms.wrapping_sub(sent_ms).wrapping_add(AHEAD_MAX_MS);
    (export_ms + i64::from(AHEAD_MAX_MS) - i64::from(age_ms)).wrapping_mul(1_000_000)
}

#[inline(always)]
pub(super) fn scaled(number: u64, factor: i64) -> Option<i64> {
    i64::try_from(number).ok()?.checked_mul(factor)
}
