//! Replies on the control socket have codes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;

use eventstream_tests::engine_process::{Engine, Setup};
use serde_json::{Value, json};

/// Sends a request, checks the code of the reply, and returns the reply.
pub(crate) fn assert_code(engine: &Engine, request: &Value, code: &str) -> String {
    let stream = UnixStream::connect(engine.socket()).unwrap();
    writeln!(&stream, "{request}").unwrap();
    let line = BufReader::new(stream).lines().map(Result::unwrap).find(|line| line != "{}").unwrap();
    assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["code"], code, "{request}: {line}");
    line
}

#[test]
fn each_reply_has_its_code() {
    let engine = Setup::default().start();
    let check = |request: Value, code: &str| assert_code(&engine, &request, code);
    for unknown in [json!({"command": "future", "x": 1}), json!({"command": "cluster", "ask": "future"})] {
        check(unknown, "unknown_command");
    }
    check(json!(7), "bad_request");
    check(json!({"command": "set_state"}), "bad_request");
    check(json!({"command": "subscription_delete", "name": "a", "kind": "future"}), "bad_request");
    check(json!({"command": "dlq_list", "which": {"queue": "other"}}), "bad_request");
    check(json!({"command": "dlq_list"}), "disabled");
    check(json!({"command": "cluster", "ask": "probe"}), "disabled");
    check(json!({"command": "reload"}), "ok");
    engine.rewrite_config("dedup: {capacity: 65536}\n");
    check(json!({"command": "reload"}), "needs_restart");
    engine.drain().assert_balanced();
}
