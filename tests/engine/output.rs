//! The engine keeps running and shuts down gracefully when its stdout or stderr is a full disk, a closed pipe, or a
//! pipe that is not being read.

use std::sync::atomic::AtomicBool;

use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::publisher::Publisher;

/// Shell snippets that each open a broken output as descriptor 9.
const FULL: &str = "exec 9>/dev/full";
const GONE: &str = "f=$(mktemp -u); mkfifo $f; (exec 8<$f) & exec 9>$f; wait; rm $f";
const UNREAD: &str = "f=$(mktemp -u); mkfifo $f; exec 9<>$f; rm $f; head -c 65536 /dev/zero >&9";

/// Returns a setup that redirects the descriptor `stream` to the output opened by the shell snippet `place`.
fn with(stream: &str, place: &str) -> Setup {
    let script = format!("{place}; exec \"$@\" {stream}>&9 9>&-");
    Setup::default().wrapped_by(&["sh", "-c", &script, "sh"])
}

#[test]
fn without_standard_output_there_is_no_status_line_and_nothing_else_is_missing() {
    for (place, why) in [(FULL, "No space left"), (GONE, "Broken pipe"), (UNREAD, "is not being read")] {
        let engine = with("1", place).with_status_line().launch();
        assert!(engine.wait_for_log("continuing without it", WAIT_TIMEOUT).is_some(), "{place}: {:?}", engine.log());
        assert!(engine.log().iter().any(|line| line.contains(why)), "{place}: {:?}", engine.log());
        engine.set_state("paused");
        engine.set_state("running");
        engine.drain().assert_balanced();
    }
}

/// The log writer, the control thread and the main thread each try to log a message in this test.
#[test]
fn without_standard_error_log_lines_are_lost_and_nothing_else() {
    for place in [FULL, UNREAD] {
        let mut dir = DataDir::new();
        let engine = with("2", place)
            .config(&dir.storage("fsync: always"))
            .environment("EVENTSTREAM_DISK_FAULT", &dir.next_run())
            .start();
        let mut publisher = Publisher::new(1, 0, &["log/a"]).limited(2_000);
        let port = engine.tcp_port();
        // Move the engine into the scope, so that a failed assertion kills it and unblocks the publisher.
        let engine = std::thread::scope(|scope| {
            dir.fault("write=EIO");
            let publishing = scope.spawn(|| publisher.publish(port, &AtomicBool::new(false)));
            engine.wait_until("a failure", |report| report["counters"]["log_failures"].as_u64() > Some(0));
            engine.set_state("dropping");
            engine.ask(&["reload"]);
            engine.set_state("running");
            dir.fault("");
            assert!(publishing.join().unwrap(), "{place}: the event log did not resume");
            engine
        });
        let ended = engine.drain();
        ended.assert_balanced();
        assert_eq!(ended.log, [""; 0], "{place}");
        assert_eq!(dir.read().0.len(), 2_000);
    }
}
