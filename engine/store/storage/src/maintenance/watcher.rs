//! Notices files that are deleted or truncated while the engine runs, a data directory that is replaced, and losses
//! that the operator accepts.
//!
//! The `compress` thread compares the length of each segment with the view. It surveys a stream only if that finds a
//! change. No other thread replaces a segment with a shorter file.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{LOG_TARGET, MaintenanceStatus, label};
use crate::inventory::{AcceptedOffsets, state_files};
use crate::log::{Findings, Survey, Trust, View};
use crate::pinned::{is_same_file, shown};

const INTERVAL: Duration = Duration::from_millis(900);
/// Added to the interval for each segment, so that the cost does not grow with the log.
const INTERVAL_PER_SEGMENT: Duration = Duration::from_millis(1);

pub(super) struct Watcher {
    /// In the order of [`MaintenanceStatus::all_views`].
    streams: Vec<WatchedStream>,
    due: Instant,
    /// The data directory at startup.
    directory: Option<Metadata>,
}

/// The state of a stream at its last survey.
struct WatchedStream {
    findings: Findings,
    /// The length of each file that may have lost records, by segment number. `None` if it is missing.
    suspects: BTreeMap<u64, Option<u64>>,
}

impl Watcher {
    /// Publishes the losses that were found at startup.
    pub fn new(status: &MaintenanceStatus) -> Self {
        let watch = |view: &View| WatchedStream { findings: view.initial_findings.clone(), suspects: BTreeMap::new() };
        let directory = status.spec.directory.metadata().ok();
        let this = Self { streams: status.all_views().map(watch).collect(), due: Instant::now(), directory };
        this.publish(status);
        this
    }

    pub fn check_if_due(&mut self, status: &MaintenanceStatus) {
        status.is_directory_replaced.store(self.is_directory_replaced(status), Ordering::Relaxed);
        if Instant::now() < self.due {
            return;
        }
        status.all_views().zip(&mut self.streams).for_each(|(view, stream)| stream.check(status, view));
        if !status.is_stopping() {
            self.publish(status);
        }
        let segment_count: usize = status.all_views().map(|view| view.segments().len()).sum();
        self.due = Instant::now() + INTERVAL + INTERVAL_PER_SEGMENT * segment_count as u32;
    }

    fn is_directory_replaced(&self, status: &MaintenanceStatus) -> bool {
        let in_use = &status.spec.directory;
        match shown(in_use).metadata() {
            Ok(named) => self.directory.as_ref().is_some_and(|own| !is_same_file(own, &named)),
            // The writers report a directory that has been deleted, and a disk that fails.
            Err(error) => error.kind() == ErrorKind::NotFound && in_use.metadata().is_ok_and(|own| own.nlink() > 0),
        }
    }

    fn publish(&self, status: &MaintenanceStatus) {
        let root = &status.spec.directory;
        let files = state_files::lost_files(root).into_iter();
        let mut losses: BTreeMap<_, _> =
            files.map(|(name, fault)| (root.join(&name), format!("the file {name}, which {fault}"))).collect();
        for (view, WatchedStream { findings, .. }) in status.all_views().zip(&self.streams) {
            // The cluster's status reports the faults that a repair leaves.
            if view.copy().is_some() || !findings.is_damage() && status.problems().corrupt.is_empty() {
                continue;
            }
            let accepted = AcceptedOffsets::of(&view.directory);
            let findings = accepted.filter(findings.clone());
            if findings.is_damage() {
                losses.insert(view.directory.clone(), format!("{}: {}", label(view), findings.describe_corruption()));
            }
            let mut problems = status.problems();
            let corrupt = problems.corrupt.iter_mut().filter(|((directory, _), _)| *directory == view.directory);
            corrupt.for_each(|(_, corruption)| corruption.apply(&accepted));
        }
        let before = std::mem::replace(&mut status.problems().losses, losses.clone());
        for (_, findings) in losses.iter().filter(|(path, loss)| before.get(*path) != Some(loss)) {
            tracing::error!(
                target: LOG_TARGET, %findings,
                "stored data is corrupt or missing; restore it from a backup, or run `eventstream log accept-loss`"
            );
        }
    }
}

impl WatchedStream {
    fn check(&mut self, status: &MaintenanceStatus, view: &View) {
        let mut suspects = BTreeMap::new();
        for segment in view.segments().iter() {
            let expected = segment.current_bytes();
            let length = view.directory.join(segment.file()).metadata().ok().map(|file| file.len());
            if let Some(copy) = view.copy() {
                if length < Some(expected) && view.has(segment) && !copy.has_fault_in(segment) {
                    copy.suspect(segment.base_offset());
                }
            } else if (length < Some(expected) || segment.is_abandoned()) && view.has(segment) {
                suspects.insert(segment.number(), length);
            }
        }
        let has_expired = self.findings.lost_offsets().iter().any(|lost| Some(lost.start) < view.start_offset());
        if suspects == self.suspects && !has_expired {
            return;
        }
        self.findings = match Survey::of_live(&*view.disk, &view.directory, &view.stream, Trust::Indexes) {
            Ok(survey) => survey.findings,
            // The next check retries. The writer reports a directory that stays unusable.
            Err(_) => return,
        };
        for restored in self.suspects.keys().filter(|number| !suspects.contains_key(number)) {
            status.problems().corrupt.remove(&(view.directory.clone(), *restored));
        }
        self.suspects = suspects;
        view.note_unreadable(self.findings.lost_offsets().into_iter());
    }
}
