//! Changing permissions while clients are connected.

use eventstream_client::{Delivery, Error, Subscriber, Subscription};
use eventstream_support::process::capture;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::users::Users;

use super::{code, endpoint, is_allowed, publish, publisher, subscriber, topic_of_next};

/// Waits until the subscription fails, and returns the error.
fn end_of(subscriber: &mut Subscriber) -> Error {
    loop {
        match subscriber.next_within(WAIT_TIMEOUT) {
            Err(error) => return error,
            Ok(Some(Delivery::Event(_) | Delivery::Reconnected { .. })) => {}
            Ok(other) => panic!("{other:?}"),
        }
    }
}

/// Changes the only user's permissions without changing the token.
fn replace(users: &Users, old: &str, new: &str) {
    let text = std::fs::read_to_string(users.file()).unwrap();
    assert!(text.contains(old), "{text}");
    std::fs::write(users.file(), text.replace(old, new)).unwrap();
}

#[test]
fn a_reload_applies_to_open_connections() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "old", "--subscribe", "old", "--subscribe", "both"]);
    let engine = Setup::default().config(&users.section("")).start();
    let address = endpoint(&engine, &token);
    let connected = publisher(&address);
    let mut loses = subscriber(&address, Subscription::new("old")).unwrap();
    let mut keeps = subscriber(&address, Subscription::new("both")).unwrap();
    assert!(is_allowed(&connected, "old") && !is_allowed(&connected, "both"));
    assert_eq!(topic_of_next(&mut loses), "old");

    replace(&users, "\"old\"", "\"new\"");
    replace(&users, "publish: [\"new\"]", "publish: [\"new\", \"both\"]");
    engine.ask(&["reload"]);
    assert!(!is_allowed(&connected, "old") && is_allowed(&connected, "new") && is_allowed(&connected, "both"));
    assert_eq!(topic_of_next(&mut keeps), "both");
    let refused = end_of(&mut loses);
    assert_eq!(code::<()>(Err(refused)), "not_allowed");
    assert!(subscriber(&address, Subscription::new("new")).is_ok());

    users.run(&["remove", "press"]);
    engine.rewrite_config(&(users.section("") + "misspelled: 1\n"));
    let reported = capture(&mut engine.command(&["reload"])).unwrap_err().to_string();
    assert!(reported.contains("misspelled") && reported.contains("only the users file was applied"), "{reported}");
    assert_eq!(code::<()>(Err(end_of(&mut keeps))), "auth_failed");
    assert_eq!(code(publish(&connected, "new")), "auth_failed");
    engine.drain().assert_balanced();
}

#[test]
fn an_invalid_users_file_is_rejected_with_its_line_number() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "a"]);
    let engine = Setup::default().config(&users.section("")).start();
    let connected = publisher(&endpoint(&engine, &token));
    assert!(is_allowed(&connected, "a"));
    replace(&users, "publish: [\"a\"]", "publish: [\"a#\"]");
    let reported = capture(&mut engine.command(&["reload"])).unwrap_err().to_string();
    let place = format!("{}:4:", users.file().display());
    assert!(reported.contains(&place) && reported.contains("`#` must be an entire level"), "{reported}");
    assert!(is_allowed(&connected, "a"));
    std::fs::remove_file(users.file()).unwrap();
    let reported = capture(&mut engine.command(&["reload"])).unwrap_err().to_string();
    assert!(reported.contains("access.users_file") && reported.contains("cannot be read"), "{reported}");
    assert!(is_allowed(&connected, "a"));

    // Removing the setting must not turn authentication off.
    engine.rewrite_config("");
    let reloaded = engine.command(&["reload", "--strict"]).output().unwrap();
    assert_eq!(reloaded.status.code(), Some(1));
    let reported = String::from_utf8(reloaded.stdout).unwrap();
    assert!(reported.contains("need a restart: access.users_file"), "{reported}");
    assert!(!is_allowed(&connected, "b"));
    drop(connected);
    engine.drain().assert_balanced();
}
