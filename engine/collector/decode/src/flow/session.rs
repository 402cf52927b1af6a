//! The datagrams that an exporter sends from one source port, and the detection of reboots from their headers.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU16, AtomicU32, AtomicU64};

use serde::{Deserialize, Serialize};

use super::boot_time::BootEstimate;
use super::clock_offset::ClockOffset;
use super::sequence::NUMBERS_PER_MS_MAX;
use super::{FlowFormat, Header};

/// The largest error of a boot time that is calculated from a header, whose export time has only whole seconds.
pub(super) const BOOT_JITTER_MS: i64 = 3000;
/// The longest time that a datagram is assumed to be delayed.
pub(super) const DELAY_MAX_MS: i64 = 300_000;
/// The shortest pause in which an IPFIX exporter is assumed to reboot.
const REBOOT_MIN_MS: i64 = 10_000;
/// The shortest pause for a reboot whose first messages were missed, and the factor by which the sequence must fall. An
/// exporter that only numbers its options separately is too busy for such a pause if its numbers are that far apart.
const MISSED_REBOOT_MIN_MS: i64 = 30_000;
const MISSED_REBOOT_FACTOR: u32 = 256;
/// A larger step back in export time is a change of the exporter's clock, not a late message.
pub(super) const CLOCK_STEP_MS: i64 = 3_600_000;
/// The largest step with which a sequence continues after a supposed reboot.
const RESUME_STEP_MAX: u32 = 256;
/// The highest sequence number that counts as the beginning of a sequence.
pub(super) const EARLY_NUMBER_MAX: u32 = 100;

/// The times and the sequence number of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Clock {
    pub(super) arrival_ns: i64,
    pub(super) export_ms: i64,
    pub(super) uptime_ms: u32,
    pub(super) number: u32,
}

impl Clock {
    #[inline(always)]
    pub(super) fn new(header: &Header, arrival_ns: i64) -> Self {
        let uptime_ms = header.uptime_ms.unwrap_or(0);
        Self { arrival_ns, export_ms: header.export_ms, uptime_ms, number: header.sequence }
    }

    /// Returns whether two messages imply different boot times. Neither reordering nor a wrap of the uptime does.
    #[inline(always)]
    fn has_other_boot_time(self, other: Self) -> bool {
        let boot_ms = |clock: Self| (clock.export_ms as u32).wrapping_sub(clock.uptime_ms);
        i64::from(boot_ms(self).wrapping_sub(boot_ms(other)) as i32).abs() > BOOT_JITTER_MS
    }

    /// Returns whether this message needs a closer look, because it does not simply follow `last`.
    #[inline(always)]
    pub(super) fn is_irregular(self, last: Self, format: FlowFormat) -> bool {
        if format == FlowFormat::Ipfix {
            self.number < last.number || self.leaps_from(last)
        } else {
            self.has_other_boot_time(last)
        }
    }

    #[inline(always)]
    fn leaps_from(self, last: Self) -> bool {
        self.number / 2 > last.number.max(RESUME_STEP_MAX)
    }

    /// Returns whether this IPFIX message continues `old` instead of `new`, so that there was no reboot between them.
    pub(super) fn resumes(self, old: Self, new: Self) -> bool {
        self.leaps_from(new)
            && self.number.wrapping_sub(old.number) <= RESUME_STEP_MAX
            && self.export_ms >= new.export_ms.max(old.export_ms + REBOOT_MIN_MS)
    }

    /// Returns whether the exporter has rebooted since `last`. That takes two independent signs.
    pub(super) fn shows_reboot(self, last: Self, format: FlowFormat) -> bool {
        if last == Self::default() || !self.is_irregular(last, format) {
            return false;
        }
        let (step, pause_ms) = (self.number.wrapping_sub(last.number), self.export_ms - last.export_ms);
        let is_number_lower = self.number < last.number && step > 1 << 16;
        let (uptime_ms, silence_ms) = (i64::from(self.uptime_ms), (self.arrival_ns - last.arrival_ns) / 1_000_000);
        if format == FlowFormat::Ipfix {
            // A device without a battery boots with its clock in the past.
            let pause_ms = if pause_ms < -CLOCK_STEP_MS { silence_ms } else { pause_ms };
            let may_have_wrapped = i64::from(step) < (pause_ms * NUMBERS_PER_MS_MAX).min(1 << 31);
            let is_far_lower = self.number < last.number / MISSED_REBOOT_FACTOR && !may_have_wrapped;
            let is_reset = self.number <= EARLY_NUMBER_MAX && self.number < last.number / 2;
            return is_number_lower
                && (is_reset && pause_ms >= REBOOT_MIN_MS || is_far_lower && pause_ms >= MISSED_REBOOT_MIN_MS);
        }
        match (self.uptime_ms < last.uptime_ms, is_number_lower) {
            (true, true) => uptime_ms <= pause_ms.max(silence_ms) + DELAY_MAX_MS,
            _ if self.uptime_ms == last.uptime_ms => false,
            (true, false) | (false, true) => uptime_ms <= pause_ms.max(silence_ms),
            // The exporter's clock may have been set, so only our own counts.
            (false, false) => step > 1 && uptime_ms <= silence_ms,
        }
    }

    /// Returns whether this message was sent before the reboot between `old` and `new`.
    pub(super) fn precedes_reboot(self, old: Self, new: Self, format: FlowFormat) -> bool {
        let boot_ms = new.export_ms - i64::from(new.uptime_ms);
        format != FlowFormat::Ipfix
            && i64::from(self.uptime_ms.abs_diff(old.uptime_ms).max(new.uptime_ms)) < DELAY_MAX_MS
            && self.uptime_ms > new.uptime_ms
            && self.number.abs_diff(old.number) < self.number.abs_diff(new.number)
            && (format == FlowFormat::Sflow5 || !self.has_other_boot_time(old) && self.export_ms <= boot_ms)
    }
}

/// The state of a port that agents use without a lock.
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) port: u16,
    /// The first port of the sequence that this port continues. Ports with the same value are one process.
    pub(super) first_port: AtomicU16,
    /// The last arrival before the latest reboot. Templates and options from until then do not apply.
    pub(super) reboot_ns: AtomicI64,
    /// The last message in the sequence, as packed by the `sequence` module.
    pub(super) position: AtomicU64,
    /// Whether another port has taken this one's slot.
    pub(super) is_retired: AtomicBool,
    pub(super) arrival_ns: AtomicI64,
    pub(super) clock_offset: ClockOffset,
    pub(super) boot_estimate: BootEstimate,
    export_ms: AtomicI64,
    uptime_ms: AtomicU32,
    number: AtomicU32,
}

impl Session {
    pub(super) fn new(port: u16) -> Self {
        Self { port, first_port: port.into(), ..Self::default() }
    }

    #[inline(always)]
    pub(super) fn clock(&self) -> Clock {
        Clock {
            arrival_ns: self.arrival_ns.load(Relaxed),
            export_ms: self.export_ms.load(Relaxed),
            uptime_ms: self.uptime_ms.load(Relaxed),
            number: self.number.load(Relaxed),
        }
    }

    #[inline(always)]
    pub(super) fn set_clock(&self, clock: Clock) {
        self.arrival_ns.store(clock.arrival_ns, Relaxed);
        self.export_ms.store(clock.export_ms, Relaxed);
        self.uptime_ms.store(clock.uptime_ms, Relaxed);
        self.number.store(clock.number, Relaxed);
    }
}
