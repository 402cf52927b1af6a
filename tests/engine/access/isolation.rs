//! Tests that users cannot suppress each other's events or take over each other's durable subscriptions.

use std::io::Write as _;
use std::net::UdpSocket;

use eventstream_client::{Endpoint, Message, Subscription};
use eventstream_tests::client::{WAIT_TIMEOUT, connect};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::users::Users;
use eventstream_tests::{http, ports};

use super::{code, endpoint, publisher, subscriber};

#[test]
fn by_default_an_id_counts_only_in_its_topic_also_after_a_restart() {
    let users = Users::new();
    let (shop, viewer) = (users.add("shop", &["--publish", "orders/#"]), users.add("viewer", &["--publish", "mine"]));
    let is_duplicate = |engine: &Engine, token: &str, topic: &str, id: u8| {
        let publisher = publisher(&endpoint(engine, token));
        let receipt = publisher.publish(Message::new(topic, "").id([id; 16])).unwrap();
        receipt.wait_for(WAIT_TIMEOUT).unwrap().unwrap().is_duplicate
    };
    for (scope, is_shared) in [("null", false), ("global", true)] {
        let dir = DataDir::new();
        let config = users.section("") + &dir.storage("") + &format!("dedup: {{scope: {scope}}}\n");
        let setup = Setup::default().config(&config);
        let engine = setup.start();
        assert!(!is_duplicate(&engine, &viewer, "mine", 1) && !is_duplicate(&engine, &viewer, "mine", 2));
        assert_eq!(is_duplicate(&engine, &shop, "orders/new", 1), is_shared, "{scope}");
        assert!(is_duplicate(&engine, &shop, "orders/new", 1), "{scope}");
        engine.drain().assert_balanced();
        if !is_shared {
            let engine = setup.start();
            assert!(is_duplicate(&engine, &shop, "orders/new", 1) && !is_duplicate(&engine, &shop, "orders/new", 2));
            engine.drain().assert_balanced();
        }
    }
}

#[test]
fn the_senders_of_an_input_still_share_its_ids() {
    let (dir, port) = (DataDir::new(), ports::reserved());
    let input = format!(
        "inputs: [{{udp_port: {port}, format: datagram, topic: 'feed/{{source}}', id: {{payload: true, scope: topic}}}}]\n"
    );
    let setup = Setup::default().config(&(dir.storage("") + &input));
    for sources in [&["127.0.0.1:0", "127.0.0.2:0"][..], &["127.0.0.3:0"]] {
        let engine = setup.start();
        for source in sources {
            UdpSocket::bind(source).unwrap().send_to(b"tick", ("127.0.0.1", port)).unwrap();
        }
        engine.wait_until("the duplicate", |status| count(status, "/events/duplicate") == 1);
        let ended = engine.drain();
        assert_eq!(ended.processed(), sources.len() as u64 - 1);
        ended.assert_balanced();
    }
}

#[test]
fn a_user_has_a_quota_of_durable_names_that_outlasts_a_restart() {
    let (users, dir) = (Users::new(), DataDir::new());
    let greedy = users.add("greedy", &["--subscribe", "a"]);
    let limited = users.add("limited", &["--subscribe", "a", "--max-durable-names", "1"]);
    let setup = Setup::default().config(&(users.section("") + &dir.storage("") + "subscriptions: {names: 6}\n"));
    let join = |engine: &Engine, token: &str, name: &str| {
        subscriber(&endpoint(engine, token), Subscription::new("a").group(name)).map(drop)
    };
    let engine = setup.start();
    ["g1", "g2", "g3"].iter().for_each(|name| join(&engine, &greedy, name).unwrap());
    assert_eq!(code(join(&engine, &greedy, "g4")), "too_many_names");
    join(&engine, &limited, "l1").unwrap();
    engine.drain().assert_balanced();

    let engine = setup.start();
    assert_eq!([&greedy, &limited].map(|token| code(join(&engine, token, "new"))), ["too_many_names"; 2]);
    engine.ask(&["subscriptions", "delete", "l1"]);
    join(&engine, &limited, "new").unwrap();
    join(&engine, &greedy, "g1").expect("joining creates no name");
    engine.drain().assert_balanced();
}

#[test]
fn a_name_belongs_to_its_first_user_until_it_is_given_to_another() {
    let (users, dir) = (Users::new(), DataDir::new());
    let billing = users.add("billing", &["--subscribe", "a"]);
    let analyst = users.add("analyst", &["--subscribe", "a"]);
    let subscribe = |engine: &Engine, token: &str, wanted| subscriber(&endpoint(engine, token), wanted);
    let group = |name: &str| Subscription::new("a").group(name);
    let durable = |name: &str| Subscription::new("a").durable(name).take_over();
    let engine = Setup::default().config(&dir.storage("")).start();
    subscriber(&Endpoint::new(format!("127.0.0.1:{}", engine.tcp_port())), group("old")).unwrap();
    engine.drain().assert_balanced();

    let setup = Setup::default().config(&(users.section("") + &dir.storage("")));
    let engine = setup.start();
    subscribe(&engine, &billing, group("old")).expect("a name from before the users has no owner");
    subscribe(&engine, &billing, durable("new")).unwrap();
    engine.kill();

    let engine = setup.start();
    let mut held = subscribe(&engine, &billing, durable("new")).unwrap();
    for (case, wanted) in [("old", group("old")), ("a takeover", durable("new")), ("the other kind", group("new"))] {
        assert_eq!(code(subscribe(&engine, &analyst, wanted)), "not_allowed", "{case}");
    }
    let auditor = users.add("auditor", &["--subscribe", "a", "--durable-name", "new"]);
    engine.ask(&["reload"]);
    assert_eq!(code(held.next_within(WAIT_TIMEOUT)), "not_allowed");
    subscribe(&engine, &auditor, durable("new")).unwrap();
    engine.drain().assert_balanced();
}

#[test]
fn a_listed_name_is_for_the_users_who_list_it() {
    let (users, dir) = (Users::new(), DataDir::new());
    let viewer = users.add("viewer", &["--subscribe", "a"]);
    let billing = users.add("billing", &["--subscribe", "a", "--durable-name", "billing-*"]);
    let engine = Setup::default().config(&(users.section("") + &dir.storage(""))).start();
    let subscribe = |token: &str, subscription| subscriber(&endpoint(&engine, token), subscription);
    let named = |name: &str| Subscription::new("a").durable(name);
    let _held = subscribe(&billing, named("billing-1")).unwrap();
    for wanted in [named("billing-1").take_over(), named("billing-2"), Subscription::new("a").group("billing-")] {
        assert_eq!(code(subscribe(&viewer, wanted)), "not_allowed");
    }
    engine.drain().assert_balanced();
}

#[test]
fn the_admin_port_without_users_answers_only_to_known_hosts() {
    let engine = Setup::default().admin("hosts: [engine.example]").with_http().start();
    for (host, status) in [("localhost:1", 200), ("[::1]", 200), ("Engine.example:443", 200), ("other.example", 403)] {
        let response = http::get_with(engine.http_port(), "/report", &[("host", host)]).unwrap();
        assert_eq!(response.status, status, "{host}: {response:?}");
    }
    // Simple probes omit the header, which the HTTP client cannot do.
    let mut probe = connect(engine.http_port());
    probe.write_all(b"GET /report HTTP/1.0\r\n\r\n").unwrap();
    assert!(std::io::read_to_string(probe).unwrap().starts_with("HTTP/1.0 200 "));
    engine.drain().assert_balanced();
}
