//! The engine runs on, and ends in order, when what it prints or logs goes to a full disk, to a reader that has gone, or to one that
//! does not read.

use std::sync::atomic::AtomicBool;

use eventstream_tests::client::PATIENCE;
use eventstream_tests::data_folder::DataFolder;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::publisher::Publisher;

/// Each opens descriptor 9 in a shell.
const FULL: &str = "exec 9>/dev/full";
const GONE: &str = "f=$(mktemp -u); mkfifo $f; (exec 8<$f) & exec 9>$f; wait; rm $f";
const UNREAD: &str = "f=$(mktemp -u); mkfifo $f; exec 9<>$f; rm $f; head -c 65536 /dev/zero >&9";

/// The shell becomes the engine, with one of its streams there.
fn with(stream: &str, place: &str) -> Setup {
    let script = format!("{place}; exec \"$@\" {stream}>&9 9>&-");
    Setup::default().wrapped_by(&["sh", "-c", &script, "sh"])
}

#[test]
fn without_standard_output_there_is_no_status_line_and_nothing_else_is_missing() {
    for (place, why) in [(FULL, "No space left"), (GONE, "Broken pipe"), (UNREAD, "nobody reads it")] {
        let engine = with("1", place).with_status_line().launch();
        assert!(engine.heard("the engine runs on without it", PATIENCE).is_some(), "{place}: {:?}", engine.log());
        assert!(engine.log().iter().any(|line| line.contains(why)), "{place}: {:?}", engine.log());
        engine.set_state("paused");
        engine.set_state("running");
        engine.drain().assert_balanced();
    }
}

/// The event log's thread, the control thread and the main one all have something to say.
#[test]
fn without_standard_error_log_lines_are_lost_and_nothing_else() {
    for place in [FULL, UNREAD] {
        let mut folder = DataFolder::new();
        let engine = with("2", place)
            .config(&folder.storage("fsync: always"))
            .environment("EVENTSTREAM_DISK_FAULT", &folder.next_run())
            .start();
        let mut publisher = Publisher::new(1, 0, &["log/a"]).limited(2_000);
        let port = engine.tcp_port();
        // Killed if something fails in here: the publisher would go on for ever.
        let engine = std::thread::scope(|scope| {
            folder.fault("write=EIO");
            let publishing = scope.spawn(|| publisher.publish(port, &AtomicBool::new(false)));
            engine.wait_until("a failure", |report| report["counters"]["log_failures"].as_u64() > Some(0));
            engine.set_state("dropping");
            engine.ask(&["reload"]);
            engine.set_state("running");
            folder.fault("");
            assert!(publishing.join().unwrap(), "{place}: the event log does not go on");
            engine
        });
        let ended = engine.drain();
        ended.assert_balanced();
        assert_eq!(ended.log, [""; 0], "{place}");
        assert_eq!(folder.read().0.len(), 2_000);
    }
}
