//! Fault injection for tests that check that the ledger detects miscounting. Compiled out of normal builds.
//!
//! `EVENTSTREAM_FAULT=drop:dispatcher` makes the dispatcher silently drop one event, and `double:realtime` makes the
//! realtime worker count one event twice. The fault is injected once per process. `EVENTSTREAM_CLOCK_FAULT=FILE`
//! offsets the wall clock by the number of seconds in that file, which is reread on every clock read.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::frame::Class;

const IS_ENABLED: bool = cfg!(feature = "fault-injection");

/// The fault in `EVENTSTREAM_FAULT`.
static FAULT: LazyLock<Option<(Fault, Stage)>> = LazyLock::new(|| {
    let text = std::env::var("EVENTSTREAM_FAULT").ok()?;
    let (fault, stage) = text.split_once(':')?;
    Some((fault.parse().ok()?, stage.parse().ok()?))
});
static IS_INJECTED: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
enum Fault {
    Drop,
    Double,
}

/// A pipeline stage where a fault can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case", const_into_str)]
pub enum Stage {
    Ingest,
    Dispatcher,
    Realtime,
    Transactional,
    Batch,
    DeadLetter,
}

impl Stage {
    pub const ALL: [Self; 6] =
        [Self::Ingest, Self::Dispatcher, Self::Realtime, Self::Transactional, Self::Batch, Self::DeadLetter];

    pub const fn name(self) -> &'static str {
        self.into_str()
    }

    pub const fn of(class: Class) -> Self {
        match class {
            Class::Realtime => Self::Realtime,
            Class::Transactional => Self::Transactional,
            Class::Batch => Self::Batch,
        }
    }
}

/// Returns whether a fault is armed for `stage`.
#[inline(always)]
pub fn is_armed(stage: Stage) -> bool {
    IS_ENABLED && FAULT.is_some_and(|(_, at)| at == stage) && !IS_INJECTED.load(Ordering::Relaxed)
}

/// Returns whether `stage` should silently drop the current event.
#[inline(always)]
pub fn drops(stage: Stage) -> bool {
    IS_ENABLED && inject(Fault::Drop, stage)
}

/// Returns whether `stage` should count the current event twice.
#[inline(always)]
pub fn doubles(stage: Stage) -> bool {
    IS_ENABLED && inject(Fault::Double, stage)
}

fn inject(fault: Fault, stage: Stage) -> bool {
    *FAULT == Some((fault, stage)) && !IS_INJECTED.swap(true, Ordering::Relaxed)
}

/// Applies the injected wall clock offset to `time_ns`.
#[cfg(feature = "fault-injection")]
pub fn set_wrong(time_ns: u64) -> u64 {
    static PATH: LazyLock<Option<std::ffi::OsString>> = LazyLock::new(|| std::env::var_os("EVENTSTREAM_CLOCK_FAULT"));
    let Some(path) = &*PATH else { return time_ns };
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let seconds = text.trim().parse::<i64>().unwrap_or_default();
    time_ns.saturating_add_signed(seconds.saturating_mul(1_000_000_000))
}
