//! Conditions of the disk, and of the event log's progress, compression and integrity.

use super::{Alert, Condition, Evidence, Findings, PROBLEM, WARNING};

/// Number of segments waiting for compression above which a backlog is reported.
const BACKLOG_SEGMENTS_MAX: u64 = 8;

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "disk_full",
        unready_reason: Some("disk_full"),
        title: "The disk is full",
        remedy: "Free up space on the disk that contains storage.directory. Publishers that wait for the log are \
                 blocked until the engine resumes automatically.",
        alert: Alert::Rules(&["DiskFails"]),
        detect: |all, out| write_errors(all, out, true),
        ..PROBLEM
    },
    Condition {
        name: "disk_fails",
        unready_reason: Some("disk_fails"),
        title: "The disk is failing",
        remedy: "Check the disk that contains storage.directory. Publishers that wait for the log are blocked until \
                 the engine resumes automatically.",
        alert: Alert::Rules(&["DiskFails"]),
        detect: |all, out| write_errors(all, out, false),
        ..PROBLEM
    },
    Condition {
        name: "log_stalled",
        unready_reason: Some("log_stalled"),
        title: "The event log is stalled",
        remedy: "Check the disk that contains storage.directory. The engine resumes automatically.",
        recovery: Some("the event log is making progress again"),
        alert: Alert::Rules(&["LogStalled"]),
        detect: |all, out| {
            let detail = "Workers are waiting for the disk. TCP publishers are blocked, and UDP events may be lost.";
            out.add_some(all.report.is_log_stalled.then_some(detail));
        },
        ..PROBLEM
    },
    Condition {
        name: "log_corrupt",
        title: "The event log is corrupt",
        remedy: "`eventstream log verify` lists the losses. Restore them, or run `eventstream log accept-loss`.",
        alert: Alert::Rules(&["LogCorrupt"]),
        detect: |all, out| {
            let Some(storage) = &all.report.storage else { return };
            let count = storage.corrupt_segments;
            let describe = |first| format!("Corrupt or missing files: {count}. The first fault is in {first}.");
            out.add_some(storage.corruption.first().map(describe));
        },
        ..PROBLEM
    },
    Condition {
        name: "retention_blocked",
        title: "Retention is blocked",
        remedy: "Fix the cause before the disk fills up. Retention resumes automatically.",
        alert: Alert::Rules(&["RetentionBlocked"]),
        detect: |all, out| {
            let blocked = all.report.storage.as_ref().filter(|storage| !storage.retention_problems.is_empty());
            out.add_some(blocked.map(|storage| format!("Cause: {}.", storage.retention_problems.join(". Also, "))));
        },
        ..WARNING
    },
    Condition {
        name: "compression_failing",
        title: "Compression is failing",
        remedy: "Free up space on the disk that contains storage.directory, or check the disk. The engine retries.",
        alert: Alert::Rules(&["CompressionFails"]),
        detect: |all, out| {
            let error = all.report.storage.as_ref().and_then(|storage| storage.compression_error.as_ref());
            out.add_some(error.map(|error| format!("{error}. New segments stay uncompressed.")));
        },
        ..WARNING
    },
    Condition {
        name: "compression_behind",
        title: "Compression is behind",
        remedy: "Compression uses only spare CPU time. If the backlog keeps growing, add a CPU that has no data \
                 thread.",
        alert: Alert::Rules(&["CompressionBehind"]),
        detect: |all, out| {
            let Some(storage) = &all.report.storage else { return };
            if storage.compression_error.is_none() && storage.compression_backlog_segments > BACKLOG_SEGMENTS_MAX {
                let megabytes = storage.compression_backlog_bytes / 1_000_000;
                out.add("", format!("{megabytes} MB are waiting, and count in full toward retention."));
            }
        },
        ..WARNING
    },
];

fn write_errors(all: &Evidence<'_>, out: &mut Findings, is_full: bool) {
    for fault in all.report.disk_troubles.iter().filter(|fault| fault.disk_full == is_full) {
        out.add(&fault.what, format!("{}: {}", fault.what, fault.error));
    }
}
