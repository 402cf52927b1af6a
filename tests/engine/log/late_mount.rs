//! A data directory that is replaced under a running engine, and the segments of two logs in one directory.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_tests::binaries;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, finding};
use eventstream_tests::publisher::{DURABLE, payload_of};

use super::files::files_below;
use super::restart::statuses;

fn store(dir: &DataDir, ids: Range<u64>) -> Engine {
    let engine = Setup::default().config(&dir.storage("compression: none, segment_bytes: 4MiB")).start();
    assert_eq!(statuses(&engine, Priority::Medium, "a", ids), [DURABLE]);
    engine
}

fn ids(dir: &DataDir) -> Vec<u64> {
    let mut ids = Vec::from_iter(dir.read().0.iter().map(|record| record.id));
    ids.sort_unstable();
    ids
}

/// Returns the exit code, the standard output and the standard error of a command.
fn run(arguments: &[&str], directory: &Path) -> (i32, String, String) {
    let output = Command::new(binaries::engine()).args(arguments).arg("--directory").arg(directory).output().unwrap();
    let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    (output.status.code().unwrap(), out, error)
}

#[test]
fn a_run_completes_in_its_own_directory_and_exits_if_the_path_names_another() {
    let [dir, disk, hidden] = [(); 3].map(|()| DataDir::new());
    store(&disk, 0..50).drain().assert_balanced();
    let contents = |root: &Path| Vec::from_iter(files_below(root).iter().map(|file| fs::read(file).ok()));
    let before = contents(&disk.path());
    let engine = store(&dir, 50..60);
    let mut stream = eventstream_tests::client::connect(engine.tcp_port());
    // A path resolves after these renames as it does after a mount.
    fs::rename(dir.path(), hidden.path()).and_then(|()| fs::rename(disk.path(), dir.path())).unwrap();
    let frame = eventstream_tests::acks::frame_with_ack(Priority::Medium, Some(60), "a", &payload_of(60));
    let _ = std::io::Write::write_all(&mut stream, &frame);
    let exited = engine.exited();
    assert_eq!((exited.status.code(), &exited.report["ledger"]["balanced"]), (Some(75), &true.into()));
    assert!(exited.log.iter().any(|line| line.contains("a-disk-is-mounted-late")), "{:#?}", exited.log);
    assert_eq!(exited.report["storage"]["directory"], dir.path().to_str().unwrap());
    assert!(contents(&dir.path()) == before, "the other directory is unchanged");
    assert_eq!(ids(&hidden), Vec::from_iter(50..50 + exited.count("/events/accepted")));
    assert_eq!(run(&["log", "verify"], &hidden.path()).0, 0);
}

#[test]
fn overlapping_segments_are_reported_and_kept_and_both_parts_can_be_recovered() {
    // The other log's second segment starts within the old segment, or at its start.
    for (has_crashed, first_count) in [(false, 10), (true, 10), (false, 0)] {
        let [dir, other, part] = [(); 3].map(|()| DataDir::new());
        let engine = store(&dir, 0..50);
        if has_crashed {
            engine.kill()
        } else {
            engine.drain().assert_balanced()
        }
        let segments = |dir: &DataDir| {
            let mut files = files_below(&dir.path().join("log/default"));
            files.retain(|file| file.extension().is_some_and(|it| it == "segment"));
            files.sort();
            files
        };
        let old = segments(&dir).remove(0);
        match first_count {
            // A crash makes the next run start a new segment.
            0 => (0..2).for_each(|_| Setup::default().config(&other.storage("")).start().kill()),
            _ => store(&other, 100..100 + first_count).drain().assert_balanced(),
        }
        store(&other, 50..55).drain().assert_balanced();
        let new = segments(&other).pop().unwrap();
        for file in [new.with_extension("index"), new] {
            fs::copy(&file, old.with_file_name(file.file_name().unwrap())).unwrap();
        }
        // The late engine has also replaced these.
        fs::copy(other.path().join("run"), dir.path().join("run")).unwrap();
        fs::remove_dir_all(dir.path().join("inventory")).unwrap();

        let engine = store(&dir, 55..60);
        let report = engine.wait_until("the finding", |report| finding(report, "log_corrupt").is_some());
        assert!(finding(&report, "log_corrupt").unwrap().contains("overlap"), "{has_crashed} {first_count}");
        let address = format!("127.0.0.1:{}", engine.tcp_port());
        let search = Command::new(binaries::engine()).args(["search", "a", "--address", &address]).output().unwrap();
        assert!(search.status.code() == Some(1) && String::from_utf8_lossy(&search.stderr).contains("overlap"));
        engine.drain().assert_balanced();
        for command in [&["log", "verify"][..], &["log", "export"], &["search", "a"]] {
            let (code, out, error) = run(command, &dir.path());
            assert!(code == 1 && (out + &error).contains("a-disk-is-mounted-late"), "{command:?}: {error}");
        }

        // The steps in docs/durability.md.
        let aside = part.path().join("log/default");
        fs::create_dir_all(&aside).and_then(|()| fs::write(part.path().join("lock"), "")).unwrap();
        fs::rename(&old, aside.join(old.file_name().unwrap())).unwrap();
        let lines = part.path().join("lines");
        fs::write(&lines, run(&["log", "export", "--all-streams"], &part.path()).1).unwrap();
        assert_eq!(run(&["log", "import", lines.to_str().unwrap()], &dir.path()).0, 0);
        assert_eq!([run(&["log", "accept-loss"], &dir.path()).0, run(&["log", "verify"], &dir.path()).0], [0, 0]);
        assert_eq!(ids(&dir), Vec::from_iter(0..60), "{has_crashed} {first_count}");
    }
}
