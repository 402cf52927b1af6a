//! Holds back the flows that name a sampler whose rate is unknown, if the input has no default rate.
//!
//! - **Overload**: if a flow cannot wait, or has waited for [`RATE_WAIT_NS`], all flows of its exporter stop waiting,
//!   because some exporters never send a rate.
//! - **Invariant**: such a flow is never dropped, and is either held or marked.

use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::time::SECOND_NS;

use super::Header;
use super::cache::{Cache, CachedExporter, CachedTemplate};
use super::held::{HeldSet, OVERDUE_NS};
use super::layout::{Layout, Slot, Spans, View};

/// The longest wait. It covers the ten minutes after which Cisco routers repeat their sampler table.
pub(super) const RATE_WAIT_NS: i64 = 15 * 60 * SECOND_NS;

impl Layout {
    #[inline(always)]
    pub(super) fn has_sampler(&self) -> bool {
        self.has(Slot::Sampler) || self.has(Slot::Selection)
    }
}

impl View<'_> {
    /// Returns whether the flow names a sampler. Flows that are not sampled have the id 0.
    #[inline(always)]
    pub(super) fn names_sampler(self) -> bool {
        self.number(Slot::Sampler) > Some(0) || self.spans.has(Slot::Selection)
    }
}

impl CachedTemplate {
    /// Returns whether the exporter has reported a flow's rate, in the record or in options.
    pub(super) fn has_rate_of(&self, view: View<'_>) -> bool {
        view.sampling_rate().known().or(self.rates.of(view).known()).is_some()
    }
}

impl CachedExporter {
    #[inline(always)]
    pub(super) fn waits_for_rates(&self) -> bool {
        self.default_rate.known().is_none() && !self.shared.has_stopped_waiting.load(Relaxed)
    }
}

impl Cache {
    /// Holds those of `records` that lack their sampler's rate, as one set. Returns `false` if they cannot wait.
    #[cold]
    pub(super) fn hold_unrated(
        &self,
        (exporter, template): (usize, usize),
        header: &Header,
        mut records: &[u8],
        now_ns: i64,
    ) -> bool {
        let exporter = &self.exporters[exporter];
        let template = &*exporter.templates[template].1;
        self.shared.cold(|| {
            let mut spans = Spans::EMPTY;
            let mut bytes = Vec::new();
            let mut rest = records;
            while let Ok(view) = template.layout.next(&mut rest, &mut spans) {
                if view.names_sampler() && !template.has_rate_of(view) {
                    bytes.extend_from_slice(&records[..records.len() - rest.len()]);
                }
                records = rest;
            }
            bytes.shrink_to_fit();
            let set = HeldSet {
                header: *header,
                template_id: template.shared.template.id,
                template: Some(template.shared.clone()),
                arrival_ns: header.arrival_ns,
                bytes,
            };
            let store = &mut *self.shared.lock();
            let deadline_ns = header.arrival_ns + RATE_WAIT_NS;
            // Another agent may have just received the rate, or ended the wait.
            let is_current = template.version == exporter.shared.version.load(Relaxed) && exporter.waits_for_rates();
            let due_ns = if is_current { deadline_ns } else { OVERDUE_NS };
            let is_held = now_ns < deadline_ns && store.held.delay(set, due_ns, store.limits.max_held_bytes);
            if !is_held {
                exporter.shared.has_stopped_waiting.store(true, Relaxed);
                store.held.end_wait(|key| *key == header.key);
                store.version += 1;
            }
            is_held
        })
    }
}
