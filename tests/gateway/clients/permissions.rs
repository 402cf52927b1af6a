//! Tests that each client has the permissions of its own token. The gateway itself has no permissions.

use std::process::Command;
use std::time::Duration;

use eventstream_support::wait;
use eventstream_tests::certificates::TestCa;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use eventstream_tests::skipped;
use eventstream_tests::users::Users;
use serde_json::json;

#[test]
fn callers_have_the_permissions_of_their_tokens() {
    let users = Users::new();
    let press = users.add("press-7", &["--publish", "press/7/#", "--subscribe", "orders/+"]);
    let shop = users.add("shop", &["--publish", "orders/#"]);
    let engine = Setup::default().config(&users.section("")).start();
    let gateway = Gateway::start(&engine, "");
    let publish = |topic: &str, token: &str| {
        let bearer = format!("Bearer {token}");
        let headers = [("authorization", &*bearer)];
        let answer =
            gateway.post_with(&format!("/v1/events?topic={topic}"), "x", if token.is_empty() { &[] } else { &headers });
        let json = answer.json();
        (answer.status, json["error"]["code"].as_str().or(json["status"].as_str()).unwrap_or_default().to_owned())
    };
    let answered = |status: u16, code: &str| (status, code.to_owned());
    assert_eq!(publish("press/7/temp", &press), answered(200, "processed"));
    assert_eq!(publish("press/8/temp", &press), answered(403, "not_allowed"));
    assert_eq!(publish("press/7/temp", ""), answered(401, "auth_required"));
    assert_eq!(publish("press/7/temp", "esc_wrong"), answered(401, "auth_failed"));

    let bearer = format!("Bearer {press}");
    let mut orders = gateway.subscribe("/v1/events?filter=orders/%2B", &[("authorization", &bearer)]);
    assert_eq!(publish("orders/new", &shop), answered(200, "processed"));
    assert_eq!(orders.next().unwrap().data["topic"], "orders/new");
    for (filter, token, status) in [("%23", &*bearer, " 403 "), ("orders/%2B", "Bearer esc_wrong", " 401 ")] {
        let (head, _) = gateway.get(&format!("/v1/events?filter={filter}"), &[("authorization", token)]);
        assert!(head.contains(status), "{filter} with {token}: {head}");
    }
    // A batch response reports permission errors per event.
    let body = "{\"topic\":\"press/7/a\",\"payload\":\"\"}\n{\"topic\":\"press/8/a\",\"payload\":\"\"}\n";
    let answer = gateway.post_with("/v1/events/lines", body, &[("authorization", &bearer)]);
    assert_eq!((answer.status, &answer.json()["ok"]), (207, &json!(1)), "{answer:?}");
    assert_eq!(answer.json()["events"][1]["reason"], "not_allowed");
    engine.drain().assert_balanced();
}

#[test]
fn one_callers_wrong_tokens_do_not_lock_out_others() {
    let users = Users::new();
    let press = users.add("press-7", &["--publish", "press/7/#"]);
    let engine = Setup::default().config(&users.section("max_auth_failures: 12")).start();
    let gateway = Gateway::start(&engine, "");
    let publish = |token: &str| {
        gateway.post_with("/v1/events?topic=press/7/a", "", &[("authorization", &format!("Bearer {token}"))]).status
    };
    assert_eq!(publish(&press), 200);
    let refused: Vec<u16> = (0..15).map(|number| publish(&format!("esc_{number}"))).collect();
    assert_eq!((&refused[..10], &refused[10..]), (&[401; 10][..], &[429; 5][..]));
    let (head, _) = gateway.get("/v1/events?filter=a", &[("authorization", "Bearer esc_new")]);
    assert!(head.contains(" 429 "), "the same cause has the same status on every route: {head}");
    assert_eq!(publish(&press), 200);
    let (head, _) = gateway.get("/v1/events?filter=a", &[("authorization", &format!("Bearer {press}"))]);
    assert!(head.contains(" 403 "), "the engine still accepts new connections: {head}");
}

#[test]
fn a_revoked_token_with_many_requests_does_not_lock_out_its_address() {
    let users = Users::new();
    let bearer = |name: &str| format!("Bearer {}", users.add(name, &["--publish", "a", "--subscribe", "a"]));
    let (revoked, other) = (bearer("revoked"), bearer("other"));
    let engine = Setup::default().config(&users.section("max_auth_failures: 20")).start();
    let gateway = Gateway::start(&engine, "");
    let publish = |token: &str| gateway.post_with("/v1/events?topic=a", "", &[("authorization", token)]).status;
    assert_eq!(publish(&revoked), 200);
    users.run(&["remove", "revoked"]);
    engine.ask(&["reload"]);
    std::thread::scope(|scope| {
        for number in 0..60 {
            let (gateway, revoked) = (&gateway, &revoked);
            scope.spawn(move || {
                let (head, _) = gateway.get(&format!("/v1/events?filter=a/{number}"), &[("authorization", revoked)]);
                assert!(head.contains(" 401 "), "{head}");
                assert_eq!(publish(revoked), 401);
            });
        }
    });
    assert_eq!(publish(&other), 200);
    engine.drain().assert_balanced();
}

#[test]
fn tokens_are_encrypted_on_both_sides() {
    if Command::new("curl").arg("--version").output().is_err() {
        return skipped("tokens_are_encrypted_on_both_sides", "there is no curl");
    }
    let authority = TestCa::new();
    let (signed, own) = (authority.sign("127.0.0.1"), authority.sign_until("127.0.0.1", 2998));
    let users = Users::new();
    let press = users.add("press-7", &["--publish", "press/7/#"]);
    let engine = Setup::default().config(&users.section("")).config(&signed.section("")).start();
    let trusted = format!(", tls: {{ca_file: {}}}", authority.file().display());
    let files = format!(", tls: {{cert_file: {}, key_file: {}}}", own.certificate.display(), own.key.display());
    let gateway = Gateway::start_with(&engine, &trusted, &files, "");
    let url = gateway.url("/v1/events?topic=press/7/temp").replace("http://", "https://");
    let publish = |version: &str, trusted: &TestCa| {
        let mut curl = Command::new("curl");
        curl.args([version, "--silent", "--show-error", "--noproxy", "*", "--data", "23.5"]);
        curl.args(["--oauth2-bearer", &press]).arg("--cacert").arg(trusted.file());
        let output = curl.arg(&url).output().unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    for version in ["--http1.1", "--http2"] {
        let reported = publish(version, &authority);
        assert!(reported.contains("\"status\":\"processed\""), "{version}: {reported}");
    }

    // A renewed certificate is used without a restart.
    let other = TestCa::new();
    let renewed = other.sign("127.0.0.1");
    std::fs::copy(renewed.certificate, own.certificate).unwrap();
    std::fs::copy(renewed.key, own.key).unwrap();
    let is_done = || publish("--http2", &other).contains("\"status\":\"processed\"");
    assert!(wait::until(Duration::from_secs(60), 200, is_done), "{}", publish("--http2", &other));
    assert_eq!(engine.drain().processed(), 3);
}
