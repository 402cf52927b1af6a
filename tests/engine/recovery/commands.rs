//! `eventstream log` on intact, corrupt and locked data directories.

use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;

use eventstream_support::process::Process;
use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use tempfile::TempDir;

use super::{feed, file, frame, line, run};

fn lines(count: u64) -> String {
    (0..count).map(|number| line(number, &format!("a/{}", number % 3)) + "\n").collect()
}

fn stream(directory: &Path) -> std::path::PathBuf {
    directory.join("log/default")
}

#[test]
fn an_export_has_all_streams_unless_one_is_named() {
    let scratch = TempDir::new().unwrap();
    let [first, second, third, merged] = ["1", "2", "3", "4"].map(|name| scratch.path().join(name));
    assert_eq!(feed("log import", &first, lines(3).as_bytes()).code, 0);
    assert_eq!(feed("log import --stream orders", &first, lines(2).as_bytes()).code, 0);
    assert_eq!(run("log export", &first).out, run("log export --all-streams", &first).out);
    assert!(run("log export --from 1", &first).err.contains("--from needs --stream with one of: default, orders"));
    assert_eq!(run("log export --stream default", &first).err, "");
    assert_eq!(run("log export --all-streams --limit 4", &first).out.lines().count(), 4);
    assert!(run("log export --stream orders --topic a/*", &first).err.contains("not a wildcard"));
    for (form, copy) in [("", &second), ("--text", &third)] {
        let all = run(&format!("log export --all-streams {form}"), &first);
        assert_eq!((all.code, all.out.lines().count(), all.err.as_str()), (0, 5, ""));
        // An import that fails after both streams have records stores none of them twice when it is repeated.
        assert_eq!(feed(&format!("log import {form}"), copy, format!("{}?", all.out).as_bytes()).code, 2);
        assert_eq!(feed(&format!("log import {form}"), copy, all.out.as_bytes()).code, 0);
        assert_eq!(run(&format!("log export --all-streams {form}"), copy).out, all.out);
        assert_eq!(run("log export --stream orders", copy).out.lines().count(), 2);
    }
    let all = run("log export --all-streams", &first).out;
    assert!(feed("log import --stream one", &merged, all.as_bytes()).out.starts_with("5 records imported,"));
    let outside = feed("log import", &merged, all.replace("orders", "../x").as_bytes());
    assert!(outside.err.contains("line 4: `../x` is not a stream name"), "{}", outside.err);
}

#[test]
fn a_failed_import_is_continued_only_by_its_file_or_a_copy() {
    let scratch = TempDir::new().unwrap();
    let directory = scratch.path().join("data");
    // Each case has the file, the numbers of its records, whether a bad line follows, and the number of new records.
    let mut total = 0;
    for (case, name, numbers, is_broken, new) in [
        ("a failure", "a", &[0, 1][..], true, 2),
        ("another file with an equal line", "b", &[10, 1], false, 2),
        ("a later file that even starts alike", "c", &[0, 1], false, 2),
        ("the corrected file", "a", &[0, 1, 2], false, 1),
        ("the finished file", "a", &[0, 1, 2], false, 3),
        ("another failure", "d", &[20], true, 1),
        ("its corrected copy", "e", &[20, 21], false, 1),
        ("a new file with the name of the one that the copy completed", "d", &[20], false, 1),
    ] {
        let lines = String::from_iter(numbers.iter().map(|&number| line(number, "t") + "\n"));
        let path = scratch.path().join(name);
        std::fs::write(&path, if is_broken { lines + "?" } else { lines }).unwrap();
        let imported = run(&format!("log import {}", path.display()), &directory);
        total += new;
        assert_eq!(imported.code, if is_broken { 2 } else { 0 }, "{case}: {}", imported.err);
        assert_eq!(run("log export", &directory).out.lines().count(), total, "{case}");
    }
}

#[test]
fn an_import_stores_the_records_of_an_idle_pipe() {
    for (words, input) in
        [("log import", lines(3).into_bytes()), ("log import --format frames", frame("a", b"1").repeat(3))]
    {
        let scratch = TempDir::new().unwrap();
        let mut import = super::command(words, scratch.path());
        let mut import = Process::spawn(import.stdin(Stdio::piped()).stdout(Stdio::piped())).unwrap();
        let mut pipe = import.take_stdin();
        pipe.write_all(&input).unwrap();
        let is_stored = || run("log export", scratch.path()).out.lines().count() == 3;
        assert!(wait::until(WAIT_TIMEOUT, 50, is_stored), "{words}");
        drop(pipe);
        assert!(import.wait().success(), "{words}");
    }
}

#[test]
fn an_import_without_a_reader_stores_everything_or_fails() {
    for (words, code, count) in [("log import", 0, 3), ("log import --sync-each", 2, 1)] {
        let scratch = TempDir::new().unwrap();
        let (input, directory) = (scratch.path().join("lines"), scratch.path().join("data"));
        std::fs::write(&input, lines(3)).unwrap();
        let full = std::fs::File::create("/dev/full").unwrap();
        let output = super::command(words, &directory).arg(input).stdout(full).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(run("log export", &directory).out.lines().count(), count, "{words}");
    }
}

#[test]
fn exported_records_import_unchanged() {
    let scratch = TempDir::new().unwrap();
    let (first, second) = (scratch.path().join("1"), scratch.path().join("2"));
    let imported = feed("log import", &first, lines(50).as_bytes());
    assert_eq!((imported.code, imported.err.lines().count()), (0, 1), "{}", imported.err);
    assert!(imported.err.contains("50 records are older than the default retention_age_ms"), "{}", imported.err);
    assert!(imported.out.contains("50 records imported, offsets 0 to 50 (exclusive)"), "{}", imported.out);
    let exported = run("log export", &first);
    assert_eq!((exported.code, exported.out.lines().count()), (0, 50));
    assert!(exported.out.lines().nth(7).unwrap().contains(r#""topic":"a/1""#), "{}", exported.out);
    assert_eq!(feed("log import", &second, exported.out.as_bytes()).code, 0);
    assert_eq!(run("log export", &second).out, exported.out);
    // Export a subset.
    let part = run("log export --from 40 --topic a/+ --limit 5", &first).out;
    assert_eq!(part, exported.out.lines().skip(40).take(5).map(|line| line.to_owned() + "\n").collect::<String>());
    assert_eq!(run("log export --topic a/2", &first).out.lines().count(), 16);
    let beyond = run("log export --from 51", &first);
    assert!(beyond.code == 2 && beyond.err.contains("nearest valid offset is 50"), "{}", beyond.err);
}

#[test]
fn frames_go_in_and_out_as_they_are() {
    let scratch = TempDir::new().unwrap();
    let frames: Vec<u8> = (0..1000u32).flat_map(|number| frame("t", &vec![number as u8; number as usize])).collect();
    assert_eq!(feed("log import --format frames --stream s", scratch.path(), &frames).code, 0);
    let exported = super::command("log export --format frames --stream s", scratch.path()).output().unwrap();
    assert!(exported.stdout == frames, "{} bytes of {}", exported.stdout.len(), frames.len());
    // An incomplete frame is reported, and the frames before it are kept.
    let torn = feed("log import --format frames --stream torn", scratch.path(), &frames[..frames.len() - 1]);
    assert!(torn.code == 2 && torn.err.contains("the last frame is incomplete"), "{}", torn.err);
    assert!(torn.out.contains("999 records imported"), "{}", torn.out);
    let wrong = feed("log import --stream s", scratch.path(), b"{\"class\": \"fast\"}\n");
    assert!(wrong.code == 2 && wrong.err.contains("line 1: missing field"), "{}", wrong.err);
}

#[test]
fn corruption_is_reported_and_sets_the_exit_code() {
    let scratch = TempDir::new().unwrap();
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, "storage: {compression: none}").unwrap();
    let import = format!("log import --config {}", config.path().display());
    assert_eq!(feed(&import, scratch.path(), lines(20).as_bytes()).code, 0);
    let verified = run("log verify", scratch.path());
    assert_eq!((verified.code, verified.err.as_str()), (0, ""), "{}", verified.out);
    assert!(verified.out.contains("20 records in 1 segments"), "{}", verified.out);
    let segment = file(&stream(scratch.path()), ".segment");
    let mut bytes = std::fs::read(&segment).unwrap();
    // Corrupt the twelfth record. Each has a 32-byte header, a 16-byte frame and no padding.
    bytes[128 + 11 * 48 + 40] ^= 0x20;
    std::fs::write(&segment, &bytes).unwrap();
    let verified = run("log verify", scratch.path());
    assert_eq!(verified.code, 1);
    assert!(verified.out.contains("DAMAGE: 48 bytes at 656") && verified.out.contains("offset 11"), "{}", verified.out);
    let json: serde_json::Value = serde_json::from_str(&run("log verify --json", scratch.path()).out).unwrap();
    assert_eq!((&json[0]["quarantined"][0]["from"], &json[0]["records"]), (&11.into(), &19.into()));
    let exported = run("log export", scratch.path());
    assert_eq!((exported.code, exported.out.lines().count()), (1, 20));
    assert_eq!(exported.out.lines().nth(11), Some(r#"{"gap":{"from":11,"until":12}}"#));
    assert!(exported.err.contains("offsets 11 to 12 (exclusive) cannot be read"), "{}", exported.err);
    // The read-only commands did not modify the segment.
    assert_eq!(std::fs::read(&segment).unwrap(), bytes);
    // Truncate the segment.
    std::fs::write(&segment, &bytes[..128 + 15 * 48]).unwrap();
    let verified = run("log verify", scratch.path());
    assert!(verified.code == 1, "{}", verified.out);
}

#[test]
fn a_locked_directory_can_only_be_read_and_a_missing_one_is_rejected() {
    let scratch = TempDir::new().unwrap();
    let nothing = run("log info", &scratch.path().join("nothing"));
    assert!(nothing.code == 2 && nothing.err.contains("not a data directory"), "{}", nothing.err);
    let mut holder = super::command("log import --sync-each", scratch.path());
    let mut holder = Process::spawn(holder.stdin(Stdio::piped()).stdout(Stdio::piped())).unwrap();
    holder.write(&(line(0, "t") + "\n")).unwrap();
    assert_eq!(holder.expect_line("", WAIT_TIMEOUT).unwrap(), "durable 0");
    for words in ["log info", "log verify", "log export"] {
        let read = run(words, scratch.path());
        assert!(read.code == 0 && !read.out.is_empty() && !read.out.contains("not closed"), "{words}: {}", read.err);
    }
    for words in ["log import", "dlq list", "dlq purge --all", "dlq stats"] {
        let refused = run(words, scratch.path());
        let expected = format!("in use by eventstream log import, pid {}", holder.id());
        assert!(refused.code == 2 && refused.err.contains(&expected), "{words}: {}", refused.err);
    }
    assert!(holder.wait().success());
    assert_eq!(run("log info", scratch.path()).code, 0);
    let unknown = run("log info --stream x", scratch.path());
    assert!(unknown.code == 2 && unknown.err.contains("no stream x; available streams: default"), "{}", unknown.err);
}
