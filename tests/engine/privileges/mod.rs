//! Process privileges: running without any, dropping them after startup, and switching users.

mod interface;
pub mod threads;
mod user;

use eventstream_client::{Message, Publisher};
use eventstream_tests::blast::Blast;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::skipped;
use eventstream_tests::veth::Veth;

const NOBODY: u32 = 65534;

/// Returns a wrapper command that prefixes the engine's command line with the shell code in `words`. That code can use
/// `$dir` for the configuration directory. If not running as root, reports the test as skipped and returns `None`.
fn as_root(test: &str, words: &str) -> Option<[String; 4]> {
    if !rustix::process::geteuid().is_root() || eventstream_support::process::find_program("setpriv").is_none() {
        skipped(test, "it takes root and setpriv");
        return None;
    }
    // The script's arguments are the engine binary, `run`, `--config` and the file.
    let script = format!("dir=${{4%/*}}; {words} \"$@\"");
    Some(["sh".to_owned(), "-c".to_owned(), script, "start".to_owned()])
}

/// Publishes `events` events of `bytes` bytes each, and waits until the engine has received them.
fn publish(engine: &Engine, events: usize, bytes: usize) {
    let publisher = Publisher::new(&format!("127.0.0.1:{}", engine.tcp_port())).unwrap();
    let payload = vec![7; bytes];
    let receipts: Vec<_> = (0..events).map(|_| publisher.publish(Message::new("a", &payload)).unwrap()).collect();
    for receipt in receipts {
        receipt.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").unwrap();
    }
}

#[test]
fn without_capabilities_the_interface_is_served_by_the_socket() {
    const TEST: &str = "without_capabilities_the_interface_is_served_by_the_socket";
    let Some(link) = Veth::create(TEST) else { return };
    let stripped = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"];
    if eventstream_support::process::find_program(stripped[0]).is_none() {
        return skipped(TEST, "there is no setpriv here");
    }
    let engine = Setup::default().interface(&link.iface).wrapped_by(&stripped).start();
    let status = engine.status();
    let queues = status["queues"].as_array().unwrap();
    assert_eq!(queues.len(), 2, "{queues:?}");
    for queue in queues {
        assert_eq!((&queue["iface"], &queue["mode"]), (&link.iface.as_str().into(), &"socket".into()));
        assert!(queue["reason"].as_str().unwrap().contains("EPERM"), "{queue}");
    }
    // Use a low rate, because an unprivileged socket gets only the system's standard buffer size.
    let sent = Blast::datagrams(&link, engine.udp_port(), "--rate 50k --seconds 1").finish();
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.report["queues"], status["queues"]);
    let datagrams = ended.count("/datagrams/socket_received") + ended.count("/datagrams/socket_dropped");
    assert_eq!(sent.datagrams, datagrams + sent.link_dropped);
    assert_eq!(ended.count("/datagrams/program_runs"), 0);
    assert_eq!((ended.count("/events/accepted"), ended.processed()), (sent.events, sent.events));
}
