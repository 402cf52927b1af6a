//! Tests that records reported as durable survive a power failure.

use super::super::super::disk::power_cut;
use super::*;

/// Writes bursts with injected faults, simulates a power failure and reopens the log. Returns the durable offset before
/// the failure, the next offset after recovery, and any durable offsets that are missing.
fn after_cut(seed: u64, fsync: Fsync) -> (u64, u64, Vec<u64>) {
    let fixture = Fixture::new();
    let (mut log, _) = fixture.open(&LogOptions { prewrites: seed.is_multiple_of(2), ..options(fsync) });
    let mut number = 0u64;
    for burst in 0..12u64 {
        for _ in 0..(seed * 7 + burst * 5) % 9 + 1 {
            append(&mut log, number, "t", &number.to_be_bytes()).unwrap();
            number += 1;
        }
        if burst % 5 == seed % 5 {
            fixture.disk.faults().fail_syncs(1);
        }
        let _ = log.write(burst * 1_000_000_000);
        // In some runs, the power fails before the last burst is synced.
        if burst < 11 || !seed.is_multiple_of(3) {
            let _ = log.sync(burst * 1_000_000_000);
        }
    }
    let durable = log.durable_offset();
    drop(log);
    power_cut(&fixture.scratch.path().join("journal"), &fixture.directory(), seed).unwrap();
    let disk = Arc::new(super::super::super::disk::RealDisk);
    let (log, recovery) = EventLog::open(disk, &fixture.directory(), options(fsync)).unwrap();
    // If the power failed between two segments, nothing can have been lost and the epoch is unchanged.
    assert_eq!(log.epoch(), 1 + u32::from(!recovery.clean));
    let mut found = Vec::new();
    for seen in all(&log.view()) {
        if let Seen::Record(offset, payload) = seen {
            assert_eq!(payload, offset.to_be_bytes());
            found.push(offset);
        }
    }
    let missing = (0..durable).filter(|offset| !found.contains(offset)).collect();
    (durable, log.next_offset(), missing)
}

#[test]
fn synced_records_survive_power_failures() {
    for fsync in [Fsync::Always, Fsync::Every(1)] {
        for seed in 0..150 {
            let (durable, next, missing) = after_cut(seed, fsync);
            assert!(missing.is_empty() && next >= durable && durable > 0, "seed {seed}: {missing:?} of {durable}");
        }
    }
}

/// With `never`, the same power failures lose records, which proves that the previous test can fail.
#[test]
fn fsync_never_loses_records_in_power_failures() {
    let lossy = (0..60).filter(|seed| !after_cut(*seed, Fsync::Never).2.is_empty()).count();
    assert!(lossy > 5, "{lossy}");
}

#[test]
fn a_power_failure_at_any_step_of_compression_leaves_one_complete_copy() {
    for (steps, seed) in (0..).flat_map(|steps| (0..3).map(move |seed| (steps, steps * 3 + seed))) {
        let fixture = Fixture::new();
        let (mut log, _) = fixture.open(&LogOptions { buffer_bytes: 1 << 20, ..options(Fsync::Always) });
        for number in 0..100u64 {
            append(&mut log, number, "t", &number.to_be_bytes()).unwrap();
        }
        log.close(0).unwrap();
        fixture.disk.faults().halt_after(steps);
        let is_complete = log.view().compress_closed().is_ok() && fixture.files(".index").is_empty();
        drop(log);
        power_cut(&fixture.scratch.path().join("journal"), &fixture.directory(), seed).unwrap();
        let disk = Arc::new(super::super::super::disk::RealDisk);
        let (log, recovery) = EventLog::open(disk, &fixture.directory(), options(Fsync::Always)).unwrap();
        assert_eq!((all(&log.view()), recovery.findings), (numbered(0..100), Findings::default()), "step {steps}");
        log.view().compress_closed().unwrap();
        assert_eq!(
            (all(&log.view()), fixture.files("").len() - fixture.files(".start").len()),
            (numbered(0..100), 2),
            "step {steps}"
        );
        if is_complete {
            return assert!(steps > 6, "{steps}");
        }
    }
}
