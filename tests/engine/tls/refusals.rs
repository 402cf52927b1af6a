//! Clients that omit TLS, use it on a plaintext port, or stall in the handshake.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use eventstream_client::{Error, Message, Publisher, Status};
use eventstream_support::process::Process;
use eventstream_tests::binaries;
use eventstream_tests::certificates::TestCa;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup};

use super::{address, publisher, statuses};

fn is_served(engine: &Engine, authority: &TestCa) {
    let publisher = publisher(engine, authority.trusted());
    assert_eq!(statuses(&[publisher.publish(Message::new("tls/one", "1")).unwrap()]), [Status::Processed]);
}

/// Waits until the engine closes the connection. Returns `false` if the read times out instead.
fn is_closed(client: &mut TcpStream) -> bool {
    client.read(&mut [0; 64]).map_or_else(|error| error.kind() == ErrorKind::ConnectionReset, |count| count == 0)
}

#[test]
fn a_client_without_tls_gets_an_error() {
    let authority = TestCa::new();
    let engine = Setup::default().config(&authority.sign("127.0.0.1").section("")).start();
    for _ in 0..3 {
        let plain = Publisher::new(&address(&engine)).unwrap();
        let refused = plain.publish(Message::new("tls/one", "1")).unwrap().wait_for(WAIT_TIMEOUT).expect("a response");
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("tls_required") && refused.contains("requires TLS"), "{refused}");
    }
    is_served(&engine, &authority);
    let ended = engine.drain();
    ended.assert_balanced();
    let logged = ended.log.iter().filter(|line| line.contains("refused a TCP client without TLS")).count();
    assert_eq!(logged, 1, "logged at most once a minute: {:#?}", ended.log);
    assert_eq!(ended.report["counters"]["tls_handshakes_failed"], 3);
}

#[test]
fn a_client_with_tls_learns_that_the_port_has_none() {
    let authority = TestCa::new();
    let engine = Setup::default().start();
    let publisher = publisher(&engine, authority.trusted());
    let refused = publisher.publish(Message::new("tls/one", "1")).unwrap().wait_for(WAIT_TIMEOUT).expect("a response");
    let Err(Error::Socket(why)) = refused else { panic!("{refused:?}") };
    assert!(why.contains("the server does not speak TLS"), "{why}");
    engine.drain().assert_balanced();
}

#[test]
fn stalled_handshakes_do_not_block_other_clients() {
    let authority = TestCa::new();
    let more = "max_handshakes: 4, handshake_timeout_ms: 600000";
    let engine = Setup::default().config(&authority.sign("127.0.0.1").section(more)).start();
    let stall = || {
        let mut client = TcpStream::connect(address(&engine)).unwrap();
        client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        // Send only the header of a TLS record.
        client.write_all(&[22, 3, 1, 2, 0]).unwrap();
        client
    };
    let mut stalled: Vec<TcpStream> = (0..20).map(|_| stall()).collect();
    is_served(&engine, &authority);
    for client in &mut stalled[..16] {
        assert!(is_closed(client), "the oldest connections are closed first");
    }
    drop(stalled);
    let reload = |keys| {
        engine.rewrite_config(&authority.sign("127.0.0.1").section(keys));
        engine.ask(&["reload"]);
    };
    reload("handshake_timeout_ms: 100");
    assert!(is_closed(&mut stall()), "the handshake times out");
    reload(more);
    is_served(&engine, &authority);
    engine.drain().assert_balanced();
}

#[test]
fn commands_accept_tls_options_and_report_tls_errors() {
    let authority = TestCa::new();
    let client = authority.sign("client");
    let more = format!("client_ca_file: {}", authority.file().display());
    let engine = Setup::default().config(&authority.sign("127.0.0.1").section(&more)).start();
    let run = |command: &str, arguments: &[&str]| {
        let (address, seconds) = (address(&engine), WAIT_TIMEOUT.as_secs().to_string());
        let mut command_line = Command::new(binaries::engine());
        command_line.args([command, "--address", &address, "--timeout", &seconds]).args(arguments);
        let output = command_line.output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (ca, certificate, key) = (
        authority.file().display().to_string(),
        client.certificate.display().to_string(),
        client.key.display().to_string(),
    );
    let known = ["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key];
    assert_eq!(run("send", &[&known[..], &["tls/command", "1"]].concat()), (Some(0), String::new()));
    for command in [&["send", "tls/command", "1"][..], &["tail", "tls/#"]] {
        for (options, why) in [
            (&[][..], "tls_required"),
            (&["--tls-ca", &ca][..], "a client certificate is required"),
            (&["--tls-ca", &certificate, "--tls-server-name", "x"][..], "the engine's certificate"),
        ] {
            let (code, reported) = run(command[0], &[options, &command[1..]].concat());
            assert!(code == Some(2) && reported.contains(why), "{command:?} {options:?}: {code:?} {reported}");
        }
    }
    let publisher = publisher(&engine, authority.trusted().client_certificate(&client.certificate, &client.key));
    let mut tail = Command::new(binaries::engine());
    tail.args(["tail", "tls/#", "-n", "1", "--address", &address(&engine)]).args(known);
    let tail = Process::spawn(tail.stdout(std::process::Stdio::piped())).unwrap();
    engine.wait_until("a subscription", |status| status["counters"]["subscriptions_opened"] == 1);
    assert_eq!(statuses(&[publisher.publish(Message::new("tls/seen", "42")).unwrap()]), [Status::Processed]);
    assert_eq!(tail.stdout.text(), "tls/seen 42\n");
    drop(publisher);
    engine.drain().assert_balanced();
}
