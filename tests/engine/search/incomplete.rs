//! A result that may lack events never looks complete.

use std::fs;
use std::os::unix::fs::FileExt as _;

use eventstream_client::Endpoint;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;

use super::{Printed, address, publish, search};

#[track_caller]
fn assert_incomplete(printed: &Printed, cause: &str) {
    let is_reported = printed.stderr.contains("the result is incomplete") && printed.stderr.contains(cause);
    assert!(printed.code == Some(1) && is_reported, "{:?}: {}", printed.code, printed.stderr);
}

#[test]
fn limits_and_unstored_topics_make_a_result_incomplete() {
    let dir = DataDir::new();
    let config = dir.storage("") + "search: {max_results: 15000, memory_bytes: 1MiB}\n";
    let engine = Setup::default().config(&config).start();
    let address = address(&engine);
    publish(&Endpoint::new(&address), "a", (0..20_000).map(|number| format!(r#"{{"n":{number}}}"#)));
    let run = |options: &[&str]| search(&[&["#", "--address", &address], options].concat());
    assert_eq!(run(&["--where", "n < 3", "--limit", "3"]).code, Some(0));
    for (options, cause, line_count) in [
        (&["--limit", "3"][..], "the limit of 3", 3..=3),
        (&[], "search.max_results", 15_000..=15_000),
        (&["--last", "14000"], "search.memory_bytes", 1000..=13_999),
    ] {
        let printed = run(options);
        assert_incomplete(&printed, cause);
        assert!(line_count.contains(&printed.stdout.lines().count()), "{options:?}");
    }
    let groups = run(&["--by", "n", "--top", "1", "--csv"]);
    assert_eq!(groups.code, Some(0));
    assert_incomplete(&run(&["--by", "n"]), "search.memory_bytes");
    assert!(groups.stdout.ends_with(",1,\n,19999,true\n"), "the total is exact: {}", groups.stdout);
    // More keys than one table holds, but few enough for the memory.
    let groups = run(&["--by", "n", "--where", "n < 2000", "--json"]);
    assert_eq!((groups.code, groups.stdout.lines().count()), (Some(0), 2000));
    publish(&Endpoint::new(&address), "long", [format!(r#"{{"n":"{}"}}"#, "x".repeat(256))]);
    assert!(search(&["long", "--by", "n", "--address", &address]).stderr.contains("longer than 255 bytes were cut"));

    engine.rewrite_config(&(config + "topics: [{name: ticks, class: realtime}]\n"));
    engine.ask(&["reload"]);
    assert_incomplete(&run(&["--count"]), "`ticks` are not stored");
    assert_eq!(search(&["a", "--count", "--address", &address]).code, Some(0));
    engine.drain().assert_balanced();

    let engine = Setup::default().start();
    let refused = search(&["#", "--address", &super::address(&engine)]);
    assert!(refused.code == Some(2) && refused.stderr.contains("no event log"), "{refused:?}");
    engine.drain().assert_balanced();
}

#[test]
fn retention_and_corruption_make_a_result_incomplete() {
    let dir = DataDir::new();
    let storage = dir.storage("segment_bytes: 2MiB, retention_bytes: 6MiB");
    let engine = Setup::default().config(&storage).start();
    let (address, directory) = (address(&engine), dir.path());
    let incompressible = || std::iter::repeat_with(|| fastrand::u8(..)).take(10_000).collect::<Vec<_>>();
    publish(&Endpoint::new(&address), "a", std::iter::repeat_with(incompressible).take(1200));
    let run = |options: &[&str]| search(&[&["a", "--address", &address], options].concat());
    engine.wait_until("retention", |_| run(&["--count", "--since", "1h"]).code == Some(1));
    assert_incomplete(&run(&["--count", "--since", "1h"]), "retention has deleted");
    // Neither of these requests the deleted events.
    engine.wait_until("retention to finish", |_| run(&["--count"]).code == Some(0));
    assert_eq!(run(&["--last", "2", "--since", "1h"]).code, Some(0));
    engine.drain().assert_balanced();

    let files = fs::read_dir(directory.join("log/default")).unwrap().map(|entry| entry.unwrap().path());
    // The oldest file may have expired without being deleted yet.
    for segment in files.filter(|path| fs::metadata(path).unwrap().len() > 1 << 20) {
        fs::File::options().write(true).open(segment).unwrap().write_all_at(b"corrupt", 500_000).unwrap();
    }
    assert_incomplete(&search(&["a", "--count", "--directory", directory.to_str().unwrap()]), "corrupt or missing");
}

#[test]
fn retention_on_a_quiet_stream_affects_only_the_times_of_the_deleted_events() {
    let dir = DataDir::new();
    let engine =
        Setup::default().config(&(dir.storage("retention_age_ms: 1000") + "dedup: {window_ms: 1000}\n")).start();
    let address = address(&engine);
    publish(&Endpoint::new(&address), "a", ["1"]);
    let afterwards = format!("@{}", eventstream_core::runtime::clock::unix_now() + 1);
    let run = |since: &str| search(&["a", "--since", since, "--address", &address]);
    engine.wait_until("retention", |_| run("1h").stdout.is_empty());
    assert_incomplete(&run("1h"), "retention has deleted");
    assert_eq!(run(&afterwards).code, Some(0));
    engine.drain().assert_balanced();
    let directory = dir.path();
    let run = |range: &[&str]| search(&[&["a", "--directory", directory.to_str().unwrap()], range].concat());
    assert_incomplete(&run(&["--since", "1h"]), "retention has deleted");
    assert_incomplete(&run(&["--until", &afterwards]), "retention has deleted");
    assert_eq!([run(&[]).code, run(&["--since", &afterwards]).code], [Some(0); 2]);
}

#[test]
fn retention_in_the_old_stream_of_a_moved_topic_makes_a_result_incomplete() {
    let dir = DataDir::new();
    let start = |storage: &str| Setup::default().config(&(dir.storage(storage) + "dedup: {window_ms: 1000}\n")).start();
    let run = |address: &str| search(&["a", "--since", "1h", "--address", address]);
    let engine = start("retention_age_ms: 1000");
    let old_address = address(&engine);
    publish(&Endpoint::new(&old_address), "a", ["1"]);
    engine.wait_until("retention", |_| run(&old_address).code == Some(1));
    engine.drain().assert_balanced();

    let engine = start("streams: [{name: moved, topics: [a]}]");
    assert_incomplete(&run(&address(&engine)), "deleted events of stream default");
    engine.drain().assert_balanced();
}

#[test]
fn corruption_at_the_end_of_a_stream_makes_a_result_incomplete() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("")).start();
    publish(&Endpoint::new(address(&engine)), "a", ["first", "the last event"]);
    engine.drain().assert_balanced();
    let directory = dir.path();
    for path in fs::read_dir(directory.join("log/default")).unwrap().map(|entry| entry.unwrap().path()) {
        if path.extension().is_some_and(|extension| extension == "segment") {
            let mut bytes = fs::read(&path).unwrap();
            let Some(last) = bytes.windows(8).position(|text| text == b"the last") else { continue };
            bytes[20] ^= 1;
            bytes[last] ^= 1;
            fs::write(&path, bytes).unwrap();
        }
    }
    let printed = search(&["a", "-p", "--directory", directory.to_str().unwrap()]);
    assert_incomplete(&printed, "corrupt or missing");
    assert_eq!(printed.stdout, "first\n");
}
