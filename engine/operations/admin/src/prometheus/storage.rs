//! The metrics of the event log's size, compression, scrub and retention.

use super::table::{Metric, counter, gauge};

pub(super) const METRICS: &[Metric] = &[
    gauge("log_size_bytes", "Size of the event log, without the replicated stream.")
        .optional(|report| Some(report.storage.as_ref()?.log_bytes)),
    gauge("log_compression_backlog_bytes", "Size of the closed segments that are waiting for compression.")
        .optional(|report| Some(report.storage.as_ref()?.compression_backlog_bytes)),
    gauge("log_compression_backlog_segments", "Number of closed segments that are waiting for compression.")
        .optional(|report| Some(report.storage.as_ref()?.compression_backlog_segments)),
    counter("log_compression_saved_bytes", "Disk space freed by compressing segments.")
        .optional(|report| Some(report.storage.as_ref()?.compression_saved_bytes)),
    gauge("log_compression_failing", "1 if the last attempt to compress a segment failed, otherwise 0.")
        .optional(|report| Some(u64::from(report.storage.as_ref()?.compression_error.is_some()))),
    counter("log_scrubbed_bytes", "Bytes of closed segments read in the background to detect corruption.")
        .optional(|report| Some(report.storage.as_ref()?.scrubbed_bytes)),
    gauge(
        "log_corrupt_segments",
        "Number of retained segments and state files that are known to be corrupt, unreadable or missing.",
    )
    .optional(|report| Some(report.storage.as_ref()?.corrupt_segments)),
    gauge("log_retention_problems", "Number of problems that keep retention from working as configured.")
        .optional(|report| Some(report.storage.as_ref()?.retention_problems.len() as u64)),
];
