//! The keys of events in copies of a data directory.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use eventstream_tests::bridge::parquet::column;
use eventstream_tests::bridge::{Gateway, group, publish, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};

fn setup(dir: &DataDir) -> Setup {
    Setup::default().same_tcp_port().config(&dir.storage("fsync: every"))
}

fn publish_numbers(engine: &Engine, numbers: Range<u32>) {
    publish(engine, numbers.map(|number| format!(r#"{{"n":{number}}}"#)));
}

fn stop(engine: Engine, published_count: u64) {
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), published_count);
}

/// Runs a bridge while the engine is set back to a copy that has 10 of its 30 events, and then receives 30 others.
fn restore_under_bridge(is_backup: bool, archive: &Path) {
    let target =
        |age| format!("parquet: {{directory: {}, file_age_ms: {age}, columns: {{n: uint32}}}}", archive.display());
    let (dir, copy) = (DataDir::new(), DataDir::new());
    let setup = setup(&dir);
    let mut engine = setup.start();
    publish_numbers(&engine, 0..10);
    if is_backup {
        engine.ask(&["backup", copy.path().to_str().unwrap()]);
    } else {
        stop(engine, 10);
        assert!(Command::new("cp").arg("-aT").args([dir.path(), copy.path()]).status().unwrap().success());
        engine = setup.start();
    }
    publish_numbers(&engine, 10..30);
    let gateway = Gateway::start(&engine, "max_in_flight: 20\n  batch: {events: 5}", &target("1h"));
    wait_until("the first events", || gateway.metric("events_read_total") == 30);
    engine.kill();
    fs::remove_dir_all(dir.path()).and_then(|()| fs::rename(copy.path(), dir.path())).unwrap();
    let engine = setup.start();
    publish_numbers(&engine, 30..60);
    wait_until("the new events", || gateway.metric("events_read_total") >= 60);
    assert!(gateway.stop().status.success());
    let gateway = Gateway::start(&engine, "", &target("20"));
    wait_until("all acks", || group(&engine)["lag"] == 0);
    assert!(gateway.stop().status.success());
    stop(engine, 30);
}

#[test]
fn a_restore_under_an_open_parquet_file_loses_and_doubles_nothing() {
    for is_backup in [false, true] {
        let archive = tempfile::tempdir().unwrap();
        restore_under_bridge(is_backup, archive.path());
        let numbers = column(archive.path(), "n");
        assert_eq!((numbers.len(), BTreeSet::from_iter(&numbers).len()), (60, 60));
    }
}
