//! Tests both readers against a model of the writer, and with files that no engine has written.

mod readers;

use std::fs;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use eventstream_broadcast::writer::{Lock, NewFile, RING_BYTES_MIN, Record, Writer};
use fastrand::Rng;
use readers::{AnyReader, Seen, digest};
use tempfile::TempDir;

const RING_BYTES: usize = RING_BYTES_MIN as usize;

/// Returns both readers. If this test runs under AddressSanitizer, so does the C reader.
fn readers(more_flags: &[&str]) -> [AnyReader; 2] {
    let is_sanitized = std::env::var("RUSTFLAGS").is_ok_and(|flags| flags.contains("sanitizer=address"));
    let flags: &[&str] =
        if is_sanitized { &["-fsanitize=address,undefined", "-fno-sanitize-recover=all"] } else { &[] };
    AnyReader::both(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &[flags, more_flags].concat())
}

fn scratch() -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = directory.path().join("b.broadcast");
    (directory, path)
}

fn now_ns() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64
}

fn start(path: &Path, ring_count: usize) -> Vec<Writer> {
    let mut lock = Lock::take(path, "").unwrap().unwrap();
    NewFile::allocate(path, ring_count, RING_BYTES_MIN).unwrap().publish(&mut lock, now_ns()).unwrap()
}

/// Writes a random event with `number` as its time. Returns its digest, and whether it is too large.
fn write(writer: &mut Writer, number: usize, random: &mut Rng) -> (u64, bool) {
    let topic_bytes = random.usize(1..20);
    let id = random.bool().then(|| random.u128(..).to_le_bytes());
    let fitting_bytes = RING_BYTES / 4 - if id.is_some() { 40 } else { 24 } - topic_bytes;
    let payload_bytes = match random.u8(..40) {
        0 => fitting_bytes + random.usize(..2),
        1..5 => random.usize(..5000),
        _ => random.usize(..40),
    };
    let mut body = vec![0; topic_bytes + payload_bytes];
    random.fill(&mut body);
    let record = Record { body: &body, topic_bytes: topic_bytes as u16, id: id.as_ref(), arrival_ns: number as u64 };
    let is_too_large = payload_bytes > fitting_bytes;
    let is_pushed = random.bool() && writer.write_batch(|batch| _ = batch.push(record)) == 1;
    assert_eq!(!is_pushed && writer.write(record), is_too_large);
    let (topic, payload) = body.split_at(topic_bytes);
    (digest(topic, if is_too_large { &[] } else { payload }, id), is_too_large)
}

#[test]
fn received_plus_missed_is_the_number_written_across_overruns_and_restarts() {
    let mut readers = readers(&[]);
    let mut missed_total = 0;
    for seed in 0..10 {
        let (_directory, path) = scratch();
        let random = &mut Rng::with_seed(seed);
        let mut writers = start(&path, 2);
        (0..random.usize(..200)).for_each(|_| _ = write(&mut writers[0], 0, random));
        readers.iter_mut().for_each(|reader| assert_eq!(reader.open(&path), []));
        for _ in 0..20 {
            let mut written = Vec::new();
            // Each restart can change the number of rings. After two, the readers skip a whole file.
            for run in 0..random.usize(1..4) {
                if run > 0 {
                    writers.clear();
                    writers = start(&path, random.usize(1..5));
                }
                let count_max = random.choice([2, 10, 600]).unwrap();
                for _ in 0..random.usize(..count_max) {
                    let ring = random.usize(..writers.len());
                    written.push(Some((ring, write(&mut writers[ring], written.len(), random))));
                }
            }
            let seen = drain_both(&mut readers);
            assert!(arrivals(&seen).is_sorted(), "seed {seed}: the oldest event comes first");
            let mut missed = 0;
            for seen in seen {
                match seen {
                    Seen::Event { ring, digest, is_too_large, arrival_ns, .. } => {
                        assert_eq!(written[arrival_ns as usize].take(), Some((ring, (digest, is_too_large))));
                    }
                    Seen::Missed(count) => missed += count,
                    other => panic!("seed {seed}: {other:?}"),
                }
            }
            assert_eq!(missed, written.iter().flatten().count() as u64, "seed {seed}");
            missed_total += missed;
        }
    }
    assert!(missed_total > 0);
}

fn arrivals(seen: &[Seen]) -> Vec<u64> {
    seen.iter()
        .filter_map(|seen| if let Seen::Event { arrival_ns, .. } = seen { Some(*arrival_ns) } else { None })
        .collect()
}

/// Returns what both readers have seen, which must be the same.
fn drain_both(readers: &mut [AnyReader; 2]) -> Vec<Seen> {
    // A reader looks for a new file only once per millisecond.
    std::thread::sleep(Duration::from_micros(1100));
    let [rust, c] = readers.each_mut().map(AnyReader::drain);
    assert_eq!(rust, c);
    rust
}

#[test]
fn a_crash_or_a_deleted_file_is_a_gap_between_the_two_files() {
    let (_directory, path) = scratch();
    let random = &mut Rng::with_seed(1);
    let mut readers = readers(&[]);
    let mut writers = start(&path, 1);
    readers.iter_mut().for_each(|reader| assert_eq!(reader.open(&path), []));
    for is_crash in [true, false] {
        write(&mut writers[0], 1, random);
        if is_crash {
            std::mem::forget(writers);
        } else {
            fs::remove_file(&path).unwrap();
            drop(writers);
        }
        writers = start(&path, 1);
        write(&mut writers[0], 2, random);
        let seen = drain_both(&mut readers);
        assert!(matches!(seen[..], [Seen::Event { arrival_ns: 1, .. }, Seen::Gap, Seen::Event { arrival_ns: 2, .. }]));
    }
}

#[test]
fn a_reader_that_starts_before_the_engine_gets_the_first_event() {
    let (directory, _) = scratch();
    let path = directory.path().join("later/b.broadcast");
    let mut readers = readers(&[]);
    readers.iter_mut().for_each(|reader| assert_eq!(reader.start(&path, true), []));
    assert_eq!(drain_both(&mut readers), []);
    fs::create_dir(path.parent().unwrap()).unwrap();
    let mut writers = start(&path, 2);
    write(&mut writers[1], 7, &mut Rng::with_seed(1));
    assert!(matches!(drain_both(&mut readers)[..], [Seen::Event { arrival_ns: 7, .. }]));
}

/// A descriptor's path in /proc keeps leading to a deleted file or directory, as a bind mount does.
#[test]
fn a_path_that_can_never_have_the_next_file_is_an_error() {
    let mut readers = readers(&[]);
    for is_directory in [false, true] {
        let (directory, path) = scratch();
        drop(start(&path, 1));
        let held = fs::File::open(if is_directory { directory.path() } else { &path }).unwrap();
        let name = if is_directory { "/b.broadcast" } else { "" };
        let mounted = PathBuf::from(format!("/proc/{}/fd/{}{name}", std::process::id(), held.as_raw_fd()));
        readers.iter_mut().for_each(|reader| assert_eq!(reader.open(&mounted), []));
        assert_eq!([(); 2].map(|()| drain_both(&mut readers)), [[], []], "the engine is only stopped");
        if is_directory {
            drop(directory)
        } else {
            drop(start(&path, 1))
        }
        let seen = [(); 2].map(|()| drain_both(&mut readers)).concat();
        assert!(matches!(&seen[..], [Seen::Error(error)] if error.contains("still mounted")), "{seen:?}");
    }
}

#[test]
fn a_delay_lasts_while_any_writer_reports_one_or_a_used_one_is_silent() {
    let (_directory, path) = scratch();
    let mut writers = start(&path, 3);
    write(&mut writers[1], 1, &mut Rng::with_seed(1));
    let mut readers = readers(&[]);
    readers.iter_mut().for_each(|reader| assert_eq!(reader.open(&path), []));
    let long_ago_ns = now_ns() - 3_000_000_000;
    for (case, ring, beat_ns, delayed_since_ns, is_delayed) in [
        ("a report", 2, None, Some(long_ago_ns), true),
        ("its end", 2, None, None, false),
        ("an unused writer is silent", 2, Some(long_ago_ns), None, false),
        ("a used writer is silent", 1, Some(long_ago_ns), None, true),
    ] {
        writers[ring].beat(beat_ns.unwrap_or_else(now_ns), delayed_since_ns);
        writers[0].beat(now_ns(), None);
        assert_eq!(drain_both(&mut readers) == [Seen::Delayed], is_delayed, "{case}");
    }
    drop(writers);
    assert_eq!(drain_both(&mut readers), [], "a stopped engine delays nothing");
}

#[test]
fn an_unusable_file_is_named_with_the_cause() {
    let (directory, path) = scratch();
    drop(start(&path, 1));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    let valid = fs::read(&path).unwrap();
    let changed = |at: usize, byte: u8| [&valid[..at], &[byte], &valid[at + 1..]].concat();
    let mut readers = readers(&[]);
    let mut check = |path: &Path, cause: &str| {
        for seen in readers.each_mut().map(|reader| reader.open(path)) {
            let [Seen::Error(error)] = &seen[..] else { panic!("{cause}: {seen:?}") };
            assert!(error.contains(path.to_str().unwrap()) && error.contains(cause), "{cause}: {error}");
        }
    };
    for (bytes, cause) in [
        (&[][..], "truncated"),
        (&valid[..20], "truncated"),
        (&valid[..valid.len() - 1], "truncated"),
        (b"a text", "not a broadcast buffer"),
        (&changed(8, 2), "newer format version"),
        (&changed(16, 1), "corrupt"),
    ] {
        fs::write(&path, bytes).unwrap();
        check(&path, cause);
    }
    check(directory.path(), "not a broadcast buffer");
    check(&directory.path().join("missing"), "start an engine");
}

#[test]
fn both_readers_survive_random_contents_and_agree() {
    let (_directory, path) = scratch();
    let random = &mut Rng::with_seed(2);
    let mut writers = start(&path, 1);
    (0..100).for_each(|number| _ = write(&mut writers[0], number, random));
    let mut valid = fs::read(&path).unwrap();
    drop(writers);
    // Without the ring's count and newest position, a joining reader starts at the first record.
    valid[256 + 17 * 8..][..16].fill(0);
    let mut readers = readers(&["-DCOPY_FILE"]);
    let mut corrupt_count = 0;
    for seed in 0..1000 {
        let random = &mut Rng::with_seed(seed);
        let mut bytes = valid.clone();
        if seed % 10 == 0 {
            random.fill(&mut bytes[512..]);
        }
        for _ in 0..random.usize(1..30) {
            // The header's sizes, the ring's positions, or the records.
            let at = match random.u8(..40) {
                0 => random.usize(1..5),
                1..5 => 32 + random.choice([0, 16, 17, 18]).unwrap(),
                _ => random.usize(64..3000),
            };
            let [any, near] = [random.u64(..), random.u64(..64)];
            let word = random.choice([any, any >> near, 1 << near, RING_BYTES_MIN - near, !near]).unwrap();
            bytes[8 * at..][..8].copy_from_slice(&word.to_le_bytes());
        }
        fs::write(&path, bytes).unwrap();
        let [rust, c] = readers.each_mut().map(|reader| reader.open(&path).len());
        assert_eq!(rust, c, "seed {seed}");
        if rust == 0 {
            let [rust, c] = readers.each_mut().map(AnyReader::drain);
            assert_eq!(rust, c, "seed {seed}");
            corrupt_count += usize::from(matches!(rust.last(), Some(Seen::Error(_))));
        }
    }
    assert!((100..900).contains(&corrupt_count), "{corrupt_count} files were corrupt");
}
