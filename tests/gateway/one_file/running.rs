//! The gateway as the engine's child: its state, reloads, kills and rivals.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use eventstream_storage::log::Trust;
use eventstream_support::process::capture;
use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{Gateway, WAIT_TIMEOUT, child_of, publish, publish_to, wait_until};
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup, finding};
use eventstream_tests::flag::SetWhenDropped;
use eventstream_tests::users::Users;
use eventstream_tests::{binaries, chosen, ports};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

pub fn setup(config: &str) -> Setup {
    binaries::gateway();
    Setup::default().config(config)
}

/// Returns a bridge that writes to the file `name`, beside the data directory.
pub fn file_bridge(dir: &DataDir, name: &str, keys: &str) -> String {
    let [path, state] = [name, "state"].map(|name| dir.path().with_file_name(name));
    let target = json!({"file": {"path": path, "line": "{payload}", "state_directory": state}});
    format!("- {{name: {name}, filter: 'orders/#', batch: {{wait_ms: 5}}, target: {target}, {keys}}}\n")
}

pub fn text(dir: &DataDir, name: &str) -> String {
    fs::read_to_string(dir.path().with_file_name(name)).unwrap_or_default()
}

/// Returns the section `bridges`, with one that writes to the file `out`.
fn only_bridge(dir: &DataDir, filter: &str) -> String {
    "bridges:\n".to_owned() + &file_bridge(dir, "out", "").replace("orders/#", filter)
}

pub fn reload(engine: &Engine, config: &str) -> Result<String, String> {
    engine.rewrite_config(config);
    capture(&mut engine.command(&["reload", "--strict"])).map_err(|error| error.to_string())
}

/// Returns the section `cluster` for the node with index `at`.
fn cluster(ports: [u16; 3], at: usize, topics: &str) -> String {
    let members = json!([0, 1, 2].map(|at| json!({"id": at + 1, "address": format!("127.0.0.1:{}", ports[at])})));
    format!("cluster: {{topics: ['{topics}'], node: {}, nodes: {members}}}\n", at + 1)
}

fn proc_file(pid: Pid, name: &str) -> String {
    fs::read_to_string(format!("/proc/{}/{name}", pid.as_raw_nonzero())).unwrap_or_default()
}

/// An orphan can stay a zombie, which has no command line.
fn has_exited(pid: Pid) -> bool {
    proc_file(pid, "cmdline").is_empty()
}

#[test]
fn kills_keep_each_stored_line_once() {
    let (dir, [port], is_done) = (DataDir::new(), ports::free_ports(), AtomicBool::new(false));
    let input = format!("inputs: [{{udp_port: {port}, format: datagram, topic: orders/udp}}]\n");
    let config = dir.storage("") + &input + "bridges:\n" + &file_bridge(&dir, "first", "");
    let setup = setup(&config).same_tcp_port();
    // Returns the gateway that replaces `old`, once it has written something.
    let successor = |engine: &Engine, old: Option<Pid>| {
        wait_until("the old gateway's exit", || old.is_none_or(has_exited));
        let size = text(&dir, "first").len();
        wait_until("more lines", || {
            text(&dir, "first").len() > size && child_of(engine).is_some_and(|it| Some(it) != old)
        });
        child_of(engine)
    };
    let (engine, gateway) = thread::scope(|scope| {
        let _stop = SetWhenDropped(&is_done);
        scope.spawn(|| {
            let (socket, burst) = (UdpSocket::bind("127.0.0.1:0").unwrap(), chosen("BRIDGE_BURST", 2));
            for number in (0..).take_while(|_| !is_done.load(Ordering::Acquire)) {
                socket.send_to(format!("{number}").as_bytes(), ("127.0.0.1", port)).unwrap();
                if number % burst == 0 {
                    thread::sleep(Duration::from_millis(1));
                }
            }
        });
        let mut engine = setup.start();
        let mut gateway = successor(&engine, None);
        for _ in 0..chosen("BRIDGE_KILLS", 1) {
            kill_process(gateway.unwrap(), Signal::KILL).unwrap();
            gateway = successor(&engine, gateway);
            engine.kill();
            engine = setup.start();
            gateway = successor(&engine, gateway);
        }
        (engine, gateway.unwrap())
    });
    assert!(proc_file(gateway, "status").contains("CapPrm:\t0000000000000000"));
    engine.drain().assert_balanced();
    assert!(has_exited(gateway));
    let line = |payload: &[u8]| String::from_utf8_lossy(payload).into_owned() + "\n";
    let (lines, _) = map_records(&dir.path().join("log/default"), Trust::Nothing, |it| line(it.event().payload()));
    // Another run delivers the events that were stored after the gateway had stopped.
    let (engine, stored) = (setup.start(), lines.concat());
    wait_until("the last line", || text(&dir, "first").ends_with(lines.last().unwrap()));
    engine.drain().assert_balanced();
    assert!(text(&dir, "first") == stored, "{} lines for {} events", text(&dir, "first").lines().count(), lines.len());
}

#[test]
fn a_shutdown_delivers_the_lines_that_await_their_sync() {
    let (dir, [port]) = (DataDir::new(), ports::free_ports());
    let input = format!("inputs: [{{udp_port: {port}, format: datagram, topic: orders/udp}}]\nbridges:\n");
    let engine = setup(&(dir.storage("fsync_every_ms: 400") + &input + &file_bridge(&dir, "out", ""))).start();
    engine.wait_until("the bridge", |status| status["bridges"][0]["state"] == "running");
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"last", ("127.0.0.1", port)).unwrap();
    engine.wait_until("the event", |status| status["ledger"]["events"]["accepted"] == 1);
    engine.drain().assert_balanced();
    assert_eq!(text(&dir, "out"), "last\n");
}

#[test]
fn a_shape_that_empties_an_event_is_a_finding() {
    let dir = DataDir::new();
    let bridge = file_bridge(&dir, "out", "shape: {keep: [a]}").replace(r#""line":"{payload}""#, r#""format":"json""#);
    let engine = setup(&(dir.storage("") + "bridges:\n" + &bridge)).start();
    publish_to(&engine, [r#"{"a":1}"#, r#"{"b":2}"#].map(|payload| ("orders/1".to_owned(), payload.into())));
    let report = engine.wait_until("the finding", |report| finding(report, "bridge_events_emptied").is_some());
    assert_eq!(report["bridges"][0]["emptied"], 1);
    engine.drain().assert_balanced();
    assert_eq!(text(&dir, "out"), "{\"a\":1}\n{}\n");
}

#[test]
fn a_reload_adds_changes_and_removes_bridges_or_changes_nothing() {
    let dir = DataDir::new();
    let engine = setup(&dir.storage("")).start();
    let reload = |bridges: &str| reload(&engine, &format!("{}bridges:\n{bridges}", dir.storage("")));
    let event = |(topic, line): (&str, &str)| (topic.to_owned(), line.into());
    publish_to(&engine, [("orders/1", "<11>a"), ("other", "<11>b"), ("orders/1", "<14>c")].map(event));
    let target = format!("{{syslog: {{address: '127.0.0.1:{}', transport: tcp}}}}", ports::reserved());
    let added = reload(&format!("- {{name: out, filter: 'orders/#', target: {target}}}")).unwrap();
    assert!(added.contains("will send the whole stored history"), "{added}");
    let status = engine.wait_until("a failure", |status| status["bridges"][0]["state"] == "failing");
    assert!(status["bridges"][0]["last_error"].as_str().unwrap().contains("refused"), "{}", status["bridges"]);
    assert!(engine.wait_for_log("no input feeds `orders/#`", WAIT_TIMEOUT).is_some());

    let (gateway, bridge) = (child_of(&engine), file_bridge(&dir, "out", "where: syslog.severity == err"));
    assert!(reload(&bridge.replace("where", "were")).unwrap_err().contains("unknown key"));
    assert!(engine.status()["findings"].to_string().contains("reload_failed"));
    // The backlog gets the new target, but neither the wider filter nor `where`.
    assert!(reload(&bridge.replace("orders/#", "#")).unwrap().contains("warning: "));
    assert!(!engine.status()["findings"].to_string().contains("reload_failed"));
    let secret = "- {name: a, filter: a, target: {http: {url: 'http://127.0.0.1:1', token_file: /absent}}}";
    assert!(reload(&(bridge.clone() + secret)).unwrap_err().contains("/absent"));
    let copy = file_bridge(&dir, "copy", "group: out").replace("orders/#", "other");
    assert!(reload(&(copy + &bridge)).unwrap_err().contains("the same group, but another filter"));
    wait_until("the lines", || text(&dir, "out") == "<11>a\n<14>c\n");

    let parquet = json!({"parquet": {"directory": dir.path().with_file_name("parquet")}});
    reload(&format!("- {{name: out, filter: 'orders/#', target: {parquet}}}")).unwrap();
    wait_until("a durable subscription", || engine.ask(&["subscriptions", "list", "--json"]).contains("durable"));
    reload(&file_bridge(&dir, "later", "group: out")).unwrap();
    publish_to(&engine, [event(("orders/1", "d"))]);
    wait_until("only the new line", || text(&dir, "later") == "d\n");
    reload("- {name: out, filter: 'orders/#', target: {file: {path: /dev/stdout, line: 'got {payload}'}}}").unwrap();
    publish_to(&engine, [event(("orders/1", "e"))]);
    wait_until("the line in the engine's output", || engine.printed().contains(&"got e".to_owned()));
    assert_eq!(child_of(&engine), gateway);
    reload("  []").unwrap();
    wait_until("the gateway's exit", || child_of(&engine).is_none());

    // The boundaries are deleted with the position, so the history gets a filter that it never had.
    wait_until("the deletion", || capture(&mut engine.command(&["subscriptions", "delete", "out"])).is_ok());
    reload(&file_bridge(&dir, "replay", "group: out").replace("orders/#", "other")).unwrap();
    wait_until("the history", || text(&dir, "replay") == "<11>b\n");
    engine.drain().assert_balanced();
}

#[test]
fn a_bad_bridge_stops_no_other_in_a_service_and_a_separate_gateway_is_displaced() {
    let (dir, is_done) = (DataDir::new(), AtomicBool::new(false));
    let bad = |name| format!("- {{name: {name}, filter: a, target: {{http: {{url: '${{NO_SUCH_URL}}'}}}}}}\n");
    let (config, notice) = (dir.storage("") + "bridges:\n" + &bad("old"), dir.path().with_file_name("notice.json"));
    let engine = setup(&config).environment("EVENTSTREAM_BRIDGES_NOTICE", notice.to_str().unwrap()).start();
    let _separate = Gateway::start(&engine, "", "http: {url: 'http://127.0.0.1:1'}");
    let (config, file) = (config + &file_bridge(&dir, "archive", ""), engine.config_file());
    engine.rewrite_config(&config);
    assert!(engine.ask(&["reload"]).contains("unchecked"));
    thread::scope(|scope| {
        let _stop = SetWhenDropped(&is_done);
        scope.spawn(|| super::edits::supervise(&file, &notice, &is_done));
        publish(&engine, ["a", "b"].map(String::from).into_iter());
        wait_until("the lines", || text(&dir, "archive") == "a\nb\n");
        for finding in ["NO_SUCH_URL", "gateway_displaced"] {
            engine.wait_until(finding, |status| status["findings"].to_string().contains(finding));
        }
        engine.rewrite_config(&(config + &bad("new")));
        assert!(capture(&mut engine.command(&["reload"])).unwrap_err().to_string().contains("refuses bridge new"));
        engine.drain().assert_balanced();
    });
}

#[test]
fn nodes_that_share_a_file_deliver_each_log_once() {
    let (dirs, ports) = ([(); 3].map(|()| DataDir::new()), ports::free_ports::<3>());
    let nodes = [0, 1, 2].map(|at| {
        setup(&(dirs[at].storage("") + &cluster(ports, at, "orders/all") + &only_bridge(&dirs[at], "orders/#")))
            .launch()
    });
    let mut nodes = nodes.map(Engine::ready);
    for (at, node) in nodes.iter().enumerate() {
        publish_to(node, ["all", "own"].map(|log| (format!("orders/{log}"), format!("{log}{at}").into_bytes())));
    }
    let written = || String::from_iter(dirs.iter().map(|dir| text(dir, "out")));
    wait_until("the lines", || written().lines().count() >= 6);
    nodes.iter().for_each(|node| _ = node.wait_until("its state", |status| status["bridges"][0]["state"] == "running"));
    // The next leader continues after an event that has only just been delivered.
    nodes.sort_by_cached_key(|node| node.status()["cluster"]["role"] != "leader");
    let [leader, second, third] = nodes;
    let deliver = |node: &Engine, line: &str| {
        publish_to(node, [("orders/all".to_owned(), line.into())]);
        wait_until(line, || written().contains(line));
    };
    deliver(&leader, "all3");
    leader.drain().assert_balanced();
    deliver(&second, "all4");
    let mut lines = Vec::from_iter(written().lines().map(str::to_owned));
    lines.sort();
    assert_eq!(lines, ["all0", "all1", "all2", "all3", "all4", "own0", "own1", "own2"]);
    [second, third].into_iter().for_each(|node| node.drain().assert_balanced());
}

#[test]
fn a_field_that_never_occurs_becomes_a_finding() {
    let dir = DataDir::new();
    let engine = setup(&(dir.storage("") + "bridges:\n" + &file_bridge(&dir, "own", "where: amont > 1"))).start();
    let _separate = Gateway::start(&engine, "where: ammount > 1", "http: {url: 'http://127.0.0.1:1'}");
    publish(&engine, [r#"{"amount": 2}"#.to_owned()].into_iter());
    for field in ["`amont`", "`ammount`"] {
        assert!(engine.wait_for_log(field, WAIT_TIMEOUT).is_some(), "{:#?}", engine.log());
        engine.wait_until(field, |status| status["findings"].to_string().contains(field));
    }
    engine.drain().assert_balanced();
}

/// The rows of a statsd input's open window are always in transit during a reload.
#[test]
fn a_merge_keeps_the_events_in_transit_of_a_renamed_topic() {
    let dir = DataDir::new();
    let [port] = ports::free_ports();
    let bridge = |name: &str, filter: &str, condition: &str| {
        let keys = format!("group: {name}, start: latest, where: '{condition}'");
        file_bridge(&dir, name, &keys).replace("orders/#", filter).replace("{payload}", "{name}")
    };
    let config = |topic: &str, bridges: &[&str]| {
        let input = format!("inputs: [{{udp_port: {port}, decode: statsd, flush: 1h, topic: {topic}}}]\nbridges:\n");
        dir.storage("streams: [{name: y, topics: [y]}]") + &input + &bridges.concat()
    };
    let unedited = bridge("c", "y", "value < 3");
    let halves = [bridge("a", "w", "value == 1"), bridge("b", "w", "value == 2")];
    let engine = setup(&config("w", &[&halves[0], &halves[1], &unedited])).start();
    engine.wait_until("the second half", |status| status["bridges"][1]["state"] == "running");
    let lines = || {
        let mut lines =
            Vec::from_iter(["a", "b", "c", "d"].map(|it| text(&dir, it)).concat().lines().map(String::from));
        lines.sort();
        lines
    };
    for (round, case, merged) in [
        (1, "into a wider condition", config("x", &[&bridge("a", "x", "value < 3"), &unedited])),
        (2, "into an unedited bridge of another stream", config("y", &[&unedited])),
        (3, "into a new bridge", config("z", &[&bridge("d", "z", "value < 3")])),
    ] {
        let metrics = format!("one{round}:1|c\ntwo{round}:2|c\nunwanted:3|c");
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(metrics.as_bytes(), ("127.0.0.1", port)).unwrap();
        engine.wait_until(case, |status| status["ledger"]["datagrams"]["parsed"] == round);
        let output = reload(&engine, &merged).unwrap();
        assert!(!output.contains("no longer gets"), "{case}: {output}");
        wait_until(case, || lines().len() >= 2 * round);
    }
    engine.drain().assert_balanced();
    assert_eq!(lines(), ["one1", "one2", "one3", "two1", "two2", "two3"]);
}

#[test]
fn an_edit_keeps_the_replicated_backlog_also_under_the_next_leader() {
    let dirs = [(); 3].map(|()| DataDir::new());
    let ports = ports::free_ports::<3>();
    let [port] = ports::free_ports();
    let config = |at: usize, filter: &str, condition: &str, port: u16| {
        let target = json!({"http": {"url": format!("http://127.0.0.1:{port}")}});
        let bridges = json!([{"name": "out", "filter": filter, "where": condition, "target": target}]);
        dirs[at].storage("") + &cluster(ports, at, "+/+") + &format!("bridges: {bridges}\n")
    };
    let mut nodes =
        Vec::from([0, 1, 2].map(|at| setup(&config(at, "old/+", "n < 2", port)).launch()).map(Engine::ready));
    let publish = |node: &Engine, round: &str| {
        let event = |(topic, n)| (format!("{topic}/{round}"), json!({"n": n}).to_string().into());
        publish_to(node, [("old", 1), ("old", 2), ("new", 1), ("new", 2)].map(event));
    };
    let failing = |nodes: &[Engine]| nodes.iter().position(|node| node.status()["bridges"][0]["state"] == "failing");
    publish(&nodes[0], "before");
    wait_until("a backlog", || failing(&nodes).is_some());
    (0..3).for_each(|at| {
        assert!(reload(&nodes[at], &config(at, "new/+", "n >= 2", port)).unwrap().contains("first widen"))
    });
    let has_edit = |node: &Engine| node.ask(&["subscriptions", "list", "--json"]).contains("new/+");
    wait_until("the edit", || nodes.iter().any(has_edit) && failing(&nodes).is_some());
    publish(&nodes[0], "after");

    let leader = nodes.iter().position(has_edit).unwrap();
    nodes.remove(leader).kill();
    let server = Server::new();
    for (node, at) in nodes.iter().zip((0..3).filter(|at| *at != leader)) {
        reload(node, &config(at, "new/+", "n >= 2", server.port())).unwrap();
    }
    let server = server.answer(|_| Reply { status: 200, body: String::new() });
    let delivered = || {
        let lines = Vec::from_iter(server.requests().iter().flat_map(|request| request.body.lines().map(String::from)));
        let event = |line: &String| serde_json::from_str::<serde_json::Value>(line).unwrap();
        Vec::from_iter(lines.iter().map(event).map(|it| json!([it["topic"], it["payload"].to_string().contains('1')])))
    };
    wait_until("the events", || delivered().len() >= 2);
    let mut delivered = delivered();
    delivered.sort_by_key(ToString::to_string);
    assert_eq!(delivered, [json!(["new/after", false]), json!(["old/before", true])]);
    nodes.into_iter().for_each(Engine::kill);
}

#[test]
fn an_edit_after_a_crash_does_not_widen_the_replicated_backlog() {
    let dirs = [(); 3].map(|()| DataDir::new());
    let ports = ports::free_ports::<3>();
    let start = |filter: &str, port: u16| {
        let bridges =
            json!([{"name": "out", "filter": filter, "target": {"http": {"url": format!("http://127.0.0.1:{port}")}}}]);
        let config = |at: usize| dirs[at].storage("") + &cluster(ports, at, "+/+") + &format!("bridges: {bridges}\n");
        [0, 1, 2].map(|at| setup(&config(at)).launch()).map(Engine::ready)
    };
    let publish = |node: &Engine, topics: [&str; 2]| publish_to(node, topics.map(|it| (it.to_owned(), "{}".into())));
    let nodes = start("old/+", ports::free_ports::<1>()[0]);
    publish(&nodes[0], ["new/before", "old/before"]);
    wait_until("equal logs", || nodes[0].command(&["cluster", "verify"]).output().unwrap().status.success());
    wait_until("a backlog", || nodes.iter().any(|node| node.status()["bridges"][0]["state"] == "failing"));
    nodes.into_iter().for_each(Engine::kill);

    let server = Server::new();
    let nodes = start("+/+", server.port());
    let server = server.answer(|_| Reply { status: 200, body: String::new() });
    publish(&nodes[0], ["new/after", "old/after"]);
    let has = |topic| server.requests().iter().any(|request| request.body.contains(topic));
    wait_until("the events", || ["old/before", "new/after", "old/after"].into_iter().all(has));
    assert!(!has("new/before"));
    nodes.into_iter().for_each(Engine::kill);
}

#[test]
fn renaming_a_topic_or_a_bridge_keeps_each_event() {
    let dir = DataDir::new();
    let [port] = ports::free_ports();
    let config = |topic: &str, name: &str| {
        let input = format!("inputs: [{{udp_port: {port}, format: datagram, topic: {topic}}}]\n");
        let bridge = only_bridge(&dir, topic).replace("name: out", &format!("name: {name}"));
        dir.storage("fsync_every_ms: 60000, streams: [{name: new, topics: ['new/+'], fsync_every_ms: 5}]")
            + &input
            + &bridge
    };
    let engine = setup(&config("orders", "out")).start();
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"unsynced", ("127.0.0.1", port)).unwrap();
    engine.wait_until("the event", |status| status["ledger"]["events"]["accepted"] == 1);
    reload(&engine, &config("new/1", "out")).unwrap();
    wait_until("the old topic", || text(&dir, "out") == "unsynced\n");

    // The engine refuses this file only after it has recorded the boundary.
    let moved = config("new/2", "out").replace("format:", "address: 127.0.0.2, format:");
    assert!(reload(&engine, &moved).unwrap_err().contains("cannot change the address"));
    publish_to(&engine, [("new/1".to_owned(), "refused".into())]);
    wait_until("the unchanged bridge", || text(&dir, "out").ends_with("refused\n"));

    reload(&engine, &config("new/2", "out, stream: mistyped")).unwrap();
    publish_to(&engine, [("new/2".to_owned(), "typo".into())]);
    reload(&engine, &config("new/2", "renamed")).unwrap();
    engine.wait_until("the advice", |status| status["findings"].to_string().contains("`group: out`"));
    publish_to(&engine, [("new/2".to_owned(), "waits".into())]);
    // A consumer's lag takes up to 2 s to reach the findings.
    assert!(engine.wait_for_log("consumer_absent", Duration::from_secs(3)).is_none(), "the position is needed");
    reload(&engine, &config("new/3", "renamed, group: out")).unwrap();
    wait_until("all lines", || text(&dir, "out") == "unsynced\nrefused\ntypo\nwaits\n");

    // A condition that comes with a new name applies while the bridge waits.
    reload(&engine, &config("new/3", "half, where: n == 2")).unwrap();
    publish_to(&engine, [1, 2].map(|n| ("new/3".to_owned(), json!({"n": n}).to_string().into())));
    reload(&engine, &config("new/3", "half, where: n == 2, group: out")).unwrap();
    wait_until("only its half", || text(&dir, "out").ends_with("waits\n{\"n\":2}\n"));
    engine.drain().assert_balanced();
}

#[test]
fn an_edit_of_a_separate_gateway_applies_from_its_resubscription() {
    let dir = DataDir::new();
    let engine = setup(&dir.storage("")).start();
    let start = |filter: &str, keys: &str| {
        let address = format!("engine: {{address: '127.0.0.1:{}'}}\n", engine.tcp_port());
        let bridge = file_bridge(&dir, "out", keys).replace("orders/#", filter);
        let gateway = Gateway::with_config(&(address + "status: {address: '127.0.0.1:0'}\nbridges:\n" + &bridge));
        wait_until("the subscription", || engine.ask(&["subscriptions", "list"]).contains(filter));
        gateway
    };
    let line = |topic: &str, n: u8, round: u8| json!({"topic": topic, "n": n, "round": round}).to_string();
    let send = |round| {
        let all = [("a/x", 1), ("a/x", 2), ("b/x", 1), ("b/x", 2)];
        publish_to(&engine, all.map(|(topic, n)| (topic.to_owned(), line(topic, n, round).into_bytes())));
    };
    send(0);
    start("a/#", "where: n == 1, start: latest").kill();
    wait_until("the disconnection", || engine.ask(&["subscriptions", "list", "--json"]).contains(r#""members": 0"#));
    send(1);
    let _gateway = start("b/#", "where: n == 2");
    send(2);
    wait_until("the last line", || text(&dir, "out").contains(&line("b/x", 2, 2)));
    assert_eq!(Vec::from_iter(text(&dir, "out").lines()), [line("a/x", 1, 1), line("b/x", 2, 2)]);
    engine.drain().assert_balanced();
}

#[test]
fn a_bridge_can_be_edited_after_its_first_stream_is_deleted() {
    let dir = DataDir::new();
    let deliver = |streams: &str, filter: &str, line: &str| {
        let engine = setup(&(dir.storage(streams) + &only_bridge(&dir, filter))).start();
        publish_to(&engine, [("orders/1".to_owned(), line.into())]);
        wait_until(line, || text(&dir, "out").contains(line));
        engine.drain().assert_balanced();
    };
    deliver("streams: [{name: old, topics: [orders/1]}]", "orders/1", "first");
    deliver("", "orders/1", "moved");
    fs::remove_dir_all(dir.path().join("log/old")).unwrap();
    deliver("", "orders/1", "deleted");
    deliver("", "orders/#", "edited");
    assert_eq!(text(&dir, "out"), "first\nmoved\ndeleted\nedited\n");
}

#[test]
fn a_bridge_can_narrow_its_filter_to_a_new_users_permission() {
    let (dir, users) = (DataDir::new(), Users::new());
    let engine = setup(&(dir.storage("") + &only_bridge(&dir, "#"))).start();
    publish_to(&engine, [("orders/1".to_owned(), "a".into())]);
    wait_until("the first line", || text(&dir, "out") == "a\n");
    reload(&engine, &(dir.storage("") + "bridges: []")).unwrap();
    wait_until("the gateway's exit", || child_of(&engine).is_none());
    publish_to(&engine, [("orders/1".to_owned(), "b".into())]);
    engine.drain().assert_balanced();

    let token = dir.path().with_file_name("token");
    fs::write(&token, users.add("gateway", &["--subscribe", "orders/#", "--durable-name", "out"])).unwrap();
    let gateway = json!({"engine": {"token_file": token}});
    let access = users.section("") + &format!("gateway: {gateway}\n");
    let engine = setup(&(dir.storage("") + &access + &only_bridge(&dir, "orders/#"))).start();
    wait_until("the second line", || text(&dir, "out") == "a\nb\n");
    engine.drain().assert_balanced();
}

#[test]
fn a_rolling_edit_waits_for_a_leader_that_has_it() {
    let (dirs, ports) = ([(); 3].map(|()| DataDir::new()), ports::free_ports::<3>());
    let base = |at: usize| dirs[at].storage("") + &cluster(ports, at, "orders/#");
    let config = |at: usize, filter: &str| base(at) + &only_bridge(&dirs[at], filter);
    let mut nodes = [0, 1, 2].map(|at| (at, setup(&config(at, "orders/a")).launch())).map(|(at, it)| (at, it.ready()));
    let send = |node: &Engine, topic: &str| publish_to(node, [(topic.to_owned(), topic.into())]);
    let expect = |line: &str| wait_until(line, || dirs.iter().any(|dir| text(dir, "out").contains(line)));
    send(&nodes[0].1, "orders/a");
    expect("orders/a");
    nodes.sort_by_cached_key(|(_, node)| node.status()["cluster"]["role"] != "leader");
    let [(at, leader), others @ ..] = nodes;
    reload(&leader, &config(at, "orders/#")).unwrap();
    send(&leader, "orders/b");
    expect("orders/b");
    leader.drain().assert_balanced();
    send(&others[0].1, "orders/c");
    wait_until("the refusal", || others.iter().any(|(_, it)| it.status()["bridges"].to_string().contains("mismatch")));
    others.iter().for_each(|(at, node)| _ = reload(node, &config(*at, "orders/#")).unwrap());
    expect("orders/c");
    // A bridge that returns with a narrower filter is not outdated.
    for (at, node) in &others {
        reload(node, &(base(*at) + "bridges: []")).unwrap();
        wait_until("the gateway's exit", || child_of(node).is_none());
        reload(node, &config(*at, "orders/d")).unwrap();
    }
    send(&others[0].1, "orders/d");
    expect("orders/d");
    others.into_iter().for_each(|(_, node)| node.drain().assert_balanced());
}
