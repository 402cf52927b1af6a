//! Deletes the oldest segments on one file system to keep `min_free_bytes` free, for as long as that helps.
//!
//! A deleted file's space can return late (btrfs and ZFS release it with their next transaction) or never (a snapshot
//! or an open descriptor holds it). Until it returns, it counts as free, so that one shortfall is not paid for twice.
//! Its return shows as a rise of the *capacity*: the free space plus the log's size, which the log's own writes and
//! compression do not change.
//!
//! If all old segments together are smaller than the shortfall, only enough space to continue logging is kept free.
//! Segments with other hard links are not deleted. If space does not return, deletion stops after the missing amount or
//! an eighth of the log, whichever is less, and one more segment is tried after 1, 4, 16 minutes, and so on.

use eventstream_core::clock::Nanos;

use super::super::error::StorageError;
use super::super::log::{EventLog, Limit, OldestSegment};
use super::super::retention_file::Unreleased;
use super::Deleted;

/// Deleting stops once this fraction of the log is unreleased.
const UNRELEASED_DIVISOR: u64 = 8;
/// Number of segments that may always be unreleased, so that a running backup does not stop retention in a short log.
const UNRELEASED_SEGMENTS: u64 = 2;
/// Changes of the capacity below this size may come from index files and other small files.
const NOISE_BYTES: u64 = 256 << 10;
/// Time after which unreleased space is reported.
const REPORT_AFTER_NS: Nanos = 5_000_000_000;
/// Time after which one more segment is deleted, because another process's writes can hide a release. It is twice the
/// commit interval of btrfs.
const PROBE_AFTER_NS: Nanos = 60_000_000_000;
/// Growth of that time with each probe. A lasting snapshot costs six segments on the first day, and one more that week.
const PROBE_BACKOFF: u64 = 4;

/// The streams on one file system.
pub(super) type Members<'m> = Vec<(&'m mut EventLog, &'m mut Deleted)>;

#[derive(Default)]
pub(super) struct FreeSpaceRule {
    pub unreleased: Unreleased,
    /// The time at which the rule began to wait for unreleased space.
    waiting_since: Option<Nanos>,
    probe_count: u32,
    /// Whether space has returned late before, so that a short wait is not worth reporting.
    releases_late: bool,
}

impl FreeSpaceRule {
    pub fn resume(unreleased: Unreleased) -> Self {
        Self { unreleased, ..Self::default() }
    }

    /// Deletes what is necessary. Returns the reason if the minimum cannot be maintained.
    pub fn apply(
        &mut self,
        members: &mut Members<'_>,
        min_free_bytes: u64,
        now: Nanos,
    ) -> Result<Option<String>, StorageError> {
        let mut round_bytes = 0;
        // The free space does not yet include segments that are about to be deleted.
        while !members.iter().any(|(log, _)| log.has_pending_removals()) {
            // One reading serves the whole step, because XFS releases space a moment after the deletion.
            let Some(free) = free_bytes(members) else { break };
            if self.unreleased.segments > 0 && self.has_released(capacity_bytes(members, free)) {
                (*self, round_bytes) = (Self { releases_late: true, ..Self::default() }, 0);
            }
            if free >= min_free_bytes {
                break;
            }
            let (shortfall_bytes, candidates) = (min_free_bytes - free, candidates(members));
            let removable_bytes: u64 = candidates.iter().map(|(index, _)| members[*index].0.removable_bytes()).sum();
            let Unreleased { segments, bytes, .. } = self.unreleased;
            let is_reachable = removable_bytes + bytes >= shortfall_bytes;
            let missing_bytes = if is_reachable {
                shortfall_bytes
            } else {
                // The minimum is out of reach, but a full disk would stop the log.
                let working_bytes: u64 = members.iter().map(|(log, _)| log.working_bytes()).sum();
                working_bytes.min((free + removable_bytes + bytes) / 2).saturating_sub(free)
            };
            let oldest = candidates.into_iter().min_by_key(|(_, oldest)| oldest.last_time_ns);
            let Some((index, oldest)) = oldest.filter(|_| missing_bytes > 0) else {
                let is_linked = members.iter().filter_map(|(log, _)| log.oldest_segment()).any(|one| one.is_linked);
                let why = if is_linked { LINKED } else { UNREACHABLE };
                return Ok(Some(describe(members, shortfall_bytes, why)));
            };
            let is_at_limit = segments >= UNRELEASED_SEGMENTS && bytes >= removable_bytes / UNRELEASED_DIVISOR;
            if bytes >= missing_bytes || is_at_limit {
                let waited_ns = now.saturating_sub(*self.waiting_since.get_or_insert(now));
                if waited_ns < self.probe_after_ns() {
                    let is_overdue = waited_ns >= if self.releases_late { PROBE_AFTER_NS } else { REPORT_AFTER_NS };
                    return Ok((is_overdue || !is_reachable).then(|| describe(members, shortfall_bytes, UNRELEASED)));
                }
                while waited_ns >= self.probe_after_ns() {
                    self.probe_count += 1;
                }
            }
            let ((log, deleted), mut is_first) = (&mut members[index], true);
            log.remove_oldest(|_| std::mem::take(&mut is_first), |segment| deleted.add(segment, Limit::FreeSpace))?;
            // A stalled subscriber holds only this segment, so deleting the next one still helps.
            if oldest.has_readers {
                continue;
            }
            if free_bytes(members).is_none_or(|after| after < free + oldest.allocated_bytes / 2) {
                round_bytes += oldest.allocated_bytes;
                let bytes = bytes + oldest.allocated_bytes;
                self.unreleased = Unreleased {
                    segments: segments + 1,
                    bytes,
                    lowest_capacity_bytes: capacity_bytes(members, free),
                    expected_bytes: (round_bytes / 2).max(NOISE_BYTES.min(bytes / 2)),
                };
            } else if oldest.allocated_bytes > 0 {
                (*self, round_bytes) = (Self { releases_late: self.releases_late, ..Self::default() }, 0);
            }
        }
        Ok(None)
    }

    fn probe_after_ns(&self) -> Nanos {
        PROBE_AFTER_NS.saturating_mul(PROBE_BACKOFF.saturating_pow(self.probe_count))
    }

    /// Records the current capacity, and returns whether it shows that space has been released.
    fn has_released(&mut self, capacity_bytes: u64) -> bool {
        let Unreleased { lowest_capacity_bytes, expected_bytes, .. } = &mut self.unreleased;
        *lowest_capacity_bytes = capacity_bytes.min(*lowest_capacity_bytes);
        capacity_bytes - *lowest_capacity_bytes >= *expected_bytes
    }
}

const UNREACHABLE: &str = "deleting all old segments would not free that much, so they stay until the disk is almost \
                           full; lower the value, or delete other files";
const LINKED: &str = "deleting old segments would free nothing, because they have other hard links; delete those links";
const UNRELEASED: &str = "deleting old segments has freed nothing yet, so it is suspended; look for a snapshot or a \
                          process that holds the deleted files";

fn describe(members: &Members<'_>, missing_bytes: u64, why: &str) -> String {
    let directory = crate::pinned::shown(members[0].0.directory());
    let directory = directory.display();
    format!("the free space for {directory} is {missing_bytes} bytes below storage.min_free_bytes, but {why}")
}

/// Returns the index and the oldest segment of each stream in which deleting can free space.
fn candidates(members: &Members<'_>) -> Vec<(usize, OldestSegment)> {
    let streams = members.iter().enumerate().filter(|(_, (log, _))| log.view().segments().len() > 1);
    streams.filter_map(|(index, (log, _))| Some((index, log.oldest_segment().filter(|one| !one.is_linked)?))).collect()
}

fn free_bytes(members: &Members<'_>) -> Option<u64> {
    members.first()?.0.free_bytes()
}

fn capacity_bytes(members: &Members<'_>, free_bytes: u64) -> u64 {
    members.iter().map(|(log, _)| log.occupied_bytes()).fold(free_bytes, u64::saturating_add)
}
