//! `eventstream dlq` against a running engine and against an offline data directory.

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::net::UnixStream;
use std::process::Command;

use eventstream_tests::binaries;
use eventstream_tests::engine_process::Engine as Process;

use super::*;

fn engine_of(dir: &TempDir) -> Process {
    Setup::default().config(&format!("storage: {{directory: {}}}\n", dir.path().display())).start()
}

fn output(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    let reported = if output.status.success() { output.stdout } else { output.stderr };
    (output.status.success(), String::from_utf8(reported).unwrap())
}

#[test]
fn a_running_engine_lists_and_shows_the_same_as_its_files() {
    let dir = TempDir::new().unwrap();
    kills::fill_both(dir.path(), 5000);
    let engine = engine_of(&dir);
    let questions: [&[&str]; 9] = [
        &["list"],
        &["list", "--json"],
        &["list", "--queue", "shed"],
        &["list", "--reason", "rejected", "--topic", "t/1", "--json"],
        &["list", "--topic", "x/#"],
        &["list", "--until", "2000-01-01T00:00:00Z"],
        &["list", "--limit", "7"],
        &["show", "failed", "4000"],
        &["show", "shed", "17"],
    ];
    let asked = questions.map(|question| engine.ask(&[&["dlq"], question].concat()));
    let lines = asked.each_ref().map(|answer| answer.lines().count());
    let shed = (0..5000).filter(|number| kills::is_shed(*number)).count();
    let of_topic = (0..5000).filter(|number| !kills::is_shed(*number) && number % 3 == 1).count();
    assert_eq!(lines, [5000, 5000, shed, of_topic, 0, 0, 7, 1, 1]);
    let (known, reported) = output(&mut engine.command(&["dlq", "show", "failed", "99999999"]));
    assert!(!known && reported.contains("no dead letter with offset 99999999"), "{reported}");
    engine.drain().assert_balanced();
    for (question, asked) in questions.iter().zip(&asked) {
        let mut command = Command::new(binaries::engine());
        command.arg("dlq").args(*question).arg("--directory").arg(dir.path());
        assert_eq!(output(&mut command), (true, asked.clone()), "{question:?}");
    }
}

#[test]
fn an_unread_list_delays_nothing_else() {
    let dir = TempDir::new().unwrap();
    kills::fill_both(dir.path(), 20_000);
    let engine = engine_of(&dir);
    let asker = || {
        let mut stream = UnixStream::connect(engine.socket()).unwrap();
        // List one queue, because the replay may delete the other's files before the listing has opened them.
        let request = r#"{"command": "dlq_list", "which": {"queue": "failed"}, "whole": true}"#;
        stream.write_all(format!("{request}\n").as_bytes()).unwrap();
        stream
    };
    let idle: Vec<UnixStream> = (0..4).map(|_| asker()).collect();
    // Wait for each response to start, which fixes the set of dead letters that it lists.
    idle.iter().for_each(|mut stream| stream.read_exact(&mut [0]).unwrap());
    // A client that disconnects after one line must not delay the drain either.
    let mut line = String::new();
    assert!(BufReader::new(asker()).read_line(&mut line).unwrap() > 0 && line.contains("letter"));
    let replayed = engine.ask(&["dlq", "replay"]);
    assert!(replayed.starts_with("20000 letters replayed: 20000 processed"), "{replayed}");
    assert_eq!(engine.ask(&["dlq", "list"]), "");
    // The listing still contains the dead letters that existed at the time of the request.
    let failed = (0..20_000).filter(|number| !kills::is_shed(*number)).count();
    let mut first = BufReader::new(&idle[0]).lines().map_while(Result::ok);
    assert_eq!(first.by_ref().filter(|line| line.contains("\"letter\"")).count(), failed);
    engine.drain().assert_balanced();
    let mut rest = Vec::new();
    (&idle[1]).read_to_end(&mut rest).unwrap();
    assert!(rest.len() < 1 << 20, "{} bytes were buffered for an idle reader", rest.len());
}

#[test]
fn commands_go_to_the_running_engine() {
    let dir = TempDir::new().unwrap();
    let engine = engine_of(&dir);
    engine.set_state("dropping");
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for number in 0..50_u64 {
        let mut datagram = Vec::new();
        encode(&mut datagram, &FrameHeader::new(Priority::Low), format!("t/{}", number % 2).as_bytes(), b"payload");
        socket.send_to(&datagram, ("127.0.0.1", engine.udp_port())).unwrap();
    }
    engine.wait_until("dead letters", |status| count(status, "/dlq/held") == 50);
    engine.set_state("running");
    let stats = engine.ask(&["dlq", "stats"]);
    let words: Vec<&str> = stats.split_whitespace().take(4).collect();
    assert_eq!(words, ["shed", "shed_dropping", "50", "350"], "{stats}");
    assert_eq!(engine.ask(&["dlq", "purge", "--topic", "t/0"]).trim(), "25 letters purged");
    let replayed = engine.ask(&["dlq", "replay", "--reason", "shed_dropping", "--rate", "1000"]);
    assert_eq!(replayed.trim(), "25 letters replayed: 25 processed, 0 duplicates, 0 failed again; 0 kept");
    assert_eq!(engine.ask(&["dlq", "stats", "--queue", "shed"]), "");
    let ended = engine.drain();
    ended.assert_balanced();
    let counts = ["/dlq/purged", "/dlq/replayed", "/events/replayed", "/events/processed/transactional"];
    assert_eq!(counts.map(|path| ended.count(path)), [25; 4]);
}

#[test]
fn a_replay_that_a_restart_interrupts_is_an_error() {
    let dir = TempDir::new().unwrap();
    kills::fill_both(dir.path(), 1000);
    let setup = Setup::default().config(&format!("storage: {{directory: {}}}\n", dir.path().display()));
    let setup = setup.taking_over(&dir.path().join("control"));
    let engine = setup.start();
    let mut command = engine.command(&["dlq", "replay", "--rate", "10"]);
    let replay = std::thread::spawn(move || output(&mut command));
    engine.wait_until("the replay", |status| count(status, "/events/replayed") > 1);
    let _successor = setup.start();
    engine.exited().assert_balanced();
    let (has_succeeded, reported) = replay.join().unwrap();
    assert!(!has_succeeded && reported.contains("interrupted"), "{reported}");
}
