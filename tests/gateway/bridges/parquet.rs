//! The bridge to Parquet files in a directory. `tests/system` covers S3 and other readers.

use std::fs;
use std::path::PathBuf;

use eventstream_tests::bridge::conformance::{Condition, Connections, Target, record, run};
use eventstream_tests::bridge::parquet::{column, file_column, files};
use eventstream_tests::bridge::{Gateway, dead_letters, engine, group, publish, wait_until};
use eventstream_tests::data_directory::DataDir;

struct Directory(PathBuf);

impl Target for Directory {
    fn config(&self) -> String {
        format!("parquet: {{directory: {}, file_age_ms: 20, columns: {{text: text, n: uint8}}}}", self.0.display())
    }

    fn connections(&self) -> Connections {
        Connections::None
    }

    /// Puts a file in the directory's place, because permissions do not stop root.
    fn set(&mut self, condition: Condition, is_on: bool) {
        let aside = self.0.with_extension("aside");
        match (condition, is_on) {
            (Condition::SmallRequests, _) => Ok(()),
            (_, true) => fs::rename(&self.0, aside).and_then(|()| fs::write(&self.0, "")),
            (_, false) => {
                let flags = rustix::fs::RenameFlags::EXCHANGE;
                rustix::fs::renameat_with(rustix::fs::CWD, &aside, rustix::fs::CWD, &self.0, flags).unwrap();
                fs::remove_file(aside)
            }
        }
        .unwrap();
    }

    fn stored(&mut self) -> Vec<String> {
        column(&self.0, "text")
    }

    fn payload(&self, text: String) -> String {
        record(&text)
    }
}

#[test]
fn parquet_in_a_directory_conforms() {
    let files = tempfile::tempdir().unwrap();
    run(&mut Directory(files.path().join("archive")));
}

#[test]
fn a_file_outgrows_max_in_flight_and_is_acked_only_when_it_is_stored() {
    const EVENTS: u64 = 600;
    let (dir, archive) = (DataDir::new(), tempfile::tempdir().unwrap());
    let engine = engine(&dir);
    let start = |kind: &str, age: &str| {
        let target =
            format!("parquet: {{directory: {}, file_age_ms: {age}, columns: {{n: {kind}}}}}", archive.path().display());
        Gateway::start(&engine, "max_in_flight: 100\n  where: n >= 0", &target)
    };
    let payload = |number| format!(r#"{{"n":{}}}"#, if number == 400 { 70_000 } else { number });
    publish(&engine, (0..EVENTS).flat_map(|number| [r#"{"n":-1}"#.to_owned(), payload(number)]));
    let holds_all = |gateway: &Gateway| {
        gateway.metric("events_read_total") == EVENTS && gateway.metric("held_events") == EVENTS - 1
    };

    let first = start("uint16", "1h");
    wait_until("all events in memory", || holds_all(&first));
    let second = start("uint16", "1h");
    wait_until("a standby", || second.metric("standby") == 1 && second.readiness() == "ready\n");
    assert_eq!((files(archive.path()).len(), &group(&engine)["in_flight"]), (0, &100.into()));
    first.kill();
    wait_until("the takeover", || holds_all(&second));
    assert!(second.stop().status.success());
    // There is a second file if the test runs across the full hour.
    assert!(files(archive.path()).iter().any(|path| file_column(path, "n").len() as u64 >= EVENTS / 2 - 1));

    let gateway = start("uint16", "20");
    wait_until("all acks", || group(&engine)["lag"] == 0);
    assert!(dead_letters(&engine).contains("70000 does not fit column n"));
    assert!(gateway.stop().status.success());
    let gateway = start("uint32", "20");
    engine.ask(&["dlq", "replay"]);
    wait_until("the replayed event", || gateway.metric("events_delivered_total") == 1);
    assert!(gateway.stop().status.success());

    // Without a position, the engine delivers everything again.
    wait_until("the subscriber to leave", || group(&engine)["members"] == 0);
    engine.ask(&["subscriptions", "delete", "archive", "--kind", "durable"]);
    let gateway = start("uint32", "1h");
    wait_until("the repeated events", || {
        gateway.metric("events_delivered_total") == EVENTS && group(&engine)["lag"] == 0
    });
    let expected = (0..EVENTS).filter(|number| *number != 400).chain([70_000]).map(|number| number.to_string());
    assert_eq!(column(archive.path(), "n"), expected.collect::<Vec<_>>());
    engine.drain().assert_balanced();
}
