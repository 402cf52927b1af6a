//! Fuzzes the server with mutated streams, split into chunks of random size.

use eventstream_core::frame::StreamStep;
use eventstream_support::fuzz;

use super::gate::directory;
use super::*;
use crate::access::Token;

fn samples() -> Vec<Vec<u8>> {
    let ask = |topic: &str, payload: &str| frame(topic, payload.as_bytes());
    let hello = ask("$esc/hello", r#"{"version":1,"client":"c","features":["taken_over"]}"#);
    let auth = ask("$esc/auth", r#"{"token":"esc_0123456789abcdef"}"#);
    let subscribe =
        ask("$esc/subscribe", r##"{"sub":1,"filter":"a/#","start":"earliest","group":"g","max_in_flight":9}"##);
    let done = frame("$esc/done", &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 9]);
    let events = [frame("a", b"1"), acks::with_flag(frame("a/b", b"2")), frame("large", &[7; 9_000])];
    let mut samples = vec![hello, auth, subscribe, done, ask("$esc/reject", r#"{"sub":1,"offset":2,"reason":"r"}"#)];
    samples.push(samples.concat());
    samples.extend(events);
    samples.push(samples.concat());
    samples
}

/// Feeds `count` fuzzed streams to the server, and checks that its responses are valid control frames.
fn read_all(bench: &mut Bench, count: u64) {
    let parser = Parser::new(Limits { frame_bytes: 1 << 16, topic_bytes: 255 }, Transport::Tcp, Priority::Critical, 7);
    fuzz::inputs(count, &samples(), |stream, random| {
        let closed = bench.count(Counter::TCP_CONNECTIONS_CLOSED);
        let mut client = bench.connect();
        for piece in stream.chunks(1 + random.usize(..=stream.len())) {
            // This fails once the engine has closed the connection.
            let _ = client.write_all(piece);
            bench.step();
        }
        let _ = client.shutdown(std::net::Shutdown::Write);
        bench.until_closed(closed + 1);
        let mut answers = Vec::new();
        let _ = client.read_to_end(&mut answers);
        let mut rest = &answers[..];
        while !rest.is_empty() {
            match parser.stream(rest) {
                Ok(StreamStep::Control(frame)) => rest = &rest[4 + frame.length as usize..],
                // A reset can truncate the last response.
                Ok(StreamStep::Incomplete(_)) => break,
                other => panic!("{other:?} in the responses {answers:?}"),
            }
        }
    });
    bench.taken.iter().for_each(|taken| assert!(taken.payload.len() <= MAX_FRAME as usize));
}

#[test]
fn fuzzed_streams_keep_the_ledger_balanced() {
    let mut bench = Setup::default().start();
    read_all(&mut bench, 1_000);
    bench.check();
}

#[test]
fn fuzzed_unauthenticated_streams_publish_no_events() {
    let access = Arc::new(AccessControl::new(directory(&Token::random().unwrap(), "publish: ['#']")).unwrap());
    let mut bench = Setup { access: Some(access), ..Setup::default() }.start();
    read_all(&mut bench, 1_000);
    assert!(bench.taken.is_empty());
    bench.check();
}
