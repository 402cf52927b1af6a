//! A stream's list of segments, with totals that save periodic work and short searches from visiting all of them.

use std::sync::Arc;

use super::view::Segment;

pub(crate) struct Outline {
    /// Oldest first.
    pub segments: Arc<Vec<Arc<Segment>>>,
    /// The segments that may still grow or be compressed, and the last one.
    pub changing: Vec<Arc<Segment>>,
    /// The size of all others.
    fixed_bytes: u64,
    /// For each segment, a bound on all times up to it.
    latest_ns: Vec<u64>,
}

impl Outline {
    pub fn of(segments: Vec<Arc<Segment>>) -> Self {
        let (mut changing, mut fixed_bytes, mut latest_ns, mut bound_ns) =
            (Vec::new(), 0, Vec::with_capacity(segments.len()), 0);
        for segment in &segments {
            bound_ns =
                segment.index().map_or(u64::MAX, |index| index.last_time_ns.max(index.header.created_ns)).max(bound_ns);
            latest_ns.push(bound_ns);
            if segment.is_compressed() && latest_ns.len() < segments.len() {
                fixed_bytes += segment.end();
            } else {
                changing.push(segment.clone());
            }
        }
        Self { segments: Arc::new(segments), changing, fixed_bytes, latest_ns }
    }

    /// Returns the total size, given that of a segment that may have changed.
    pub fn bytes(&self, size: fn(&Segment) -> u64) -> u64 {
        self.fixed_bytes + self.changing.iter().map(|segment| size(segment)).sum::<u64>()
    }

    /// Returns a number of leading segments that have nothing from `time_ns` on, and have lost nothing from then either.
    pub fn count_before(&self, time_ns: u64) -> usize {
        self.latest_ns.partition_point(|latest_ns| *latest_ns < time_ns).saturating_sub(1)
    }
}
