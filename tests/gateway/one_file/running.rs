//! The gateway as the engine's child: its state, reloads, kills and takeovers.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use eventstream::storage::log::Trust;
use eventstream_support::process::capture;
use eventstream_tests::bridge::{Gateway, WAIT_TIMEOUT, child_of, publish, wait_until};
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::flag::SetWhenDropped;
use eventstream_tests::{binaries, chosen, ports};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

fn setup(config: &str) -> Setup {
    binaries::gateway();
    Setup::default().config(config)
}

/// Returns a bridge that writes to the file `name`, beside the data directory.
fn file_bridge(dir: &DataDir, name: &str, keys: &str) -> String {
    let [path, state] = [name, "state"].map(|name| dir.path().with_file_name(name));
    let target = json!({"file": {"path": path, "line": "{payload}", "state_directory": state}});
    format!("- {{name: {name}, filter: 'orders/#', batch: {{wait_ms: 5}}, target: {target}, {keys}}}\n")
}

fn text(dir: &DataDir, name: &str) -> String {
    fs::read_to_string(dir.path().with_file_name(name)).unwrap_or_default()
}

fn proc_file(pid: Pid, name: &str) -> String {
    fs::read_to_string(format!("/proc/{}/{name}", pid.as_raw_nonzero())).unwrap_or_default()
}

/// An orphan can stay a zombie, which has no command line.
fn has_exited(pid: Pid) -> bool {
    proc_file(pid, "cmdline").is_empty()
}

#[test]
fn kills_reloads_and_takeovers_keep_each_stored_line_once() {
    let (dir, [port], is_done) = (DataDir::new(), ports::free_ports(), AtomicBool::new(false));
    let input = format!("inputs: [{{udp_port: {port}, format: datagram, topic: orders/udp}}]\n");
    let config = dir.storage("") + &input + "bridges:\n" + &file_bridge(&dir, "first", "");
    let setup = setup(&config).same_tcp_port().taking_over(&dir.path().with_file_name("control.sock"));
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
            std::mem::replace(&mut engine, setup.start()).exited().assert_balanced();
            gateway = successor(&engine, gateway);
            engine.rewrite_config(&(config.clone() + &file_bridge(&dir, "second", "")));
            engine.ask(&["reload", "--strict"]);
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
    let (engine, stored) = (setup.config(&file_bridge(&dir, "second", "")).start(), lines.concat());
    wait_until("the last line", || {
        ["first", "second"].iter().all(|it| text(&dir, it).ends_with(lines.last().unwrap()))
    });
    engine.drain().assert_balanced();
    for written in ["first", "second"].map(|name| text(&dir, name)) {
        assert!(written == stored, "{} lines for {} events", written.lines().count(), lines.len());
    }
}

#[test]
fn a_reload_adds_changes_and_removes_bridges_or_changes_nothing() {
    let dir = DataDir::new();
    let engine = setup(&dir.storage("")).start();
    let reload = |bridges: &str| {
        engine.rewrite_config(&format!("{}bridges:\n{bridges}", dir.storage("")));
        capture(&mut engine.command(&["reload", "--strict"])).map_err(|error| error.to_string())
    };
    publish(&engine, ["<11>a", "<14>b"].map(String::from).into_iter());
    let target = format!("{{syslog: {{address: '127.0.0.1:{}', transport: tcp}}}}", ports::reserved());
    reload(&format!("- {{name: out, filter: 'orders/#', target: {target}}}")).unwrap();
    let status = engine.wait_until("a failure", |status| status["bridges"][0]["state"] == "failing");
    assert!(status["bridges"][0]["last_error"].as_str().unwrap().contains("refused"), "{}", status["bridges"]);
    assert!(engine.wait_for_log("no input feeds `orders/#`", WAIT_TIMEOUT).is_some());

    let (gateway, bridge) = (child_of(&engine), file_bridge(&dir, "out", "where: syslog.severity == err"));
    for (right, wrong, message) in [("where", "were", "unknown key"), ("orders/#", "other", "a new `group`")] {
        let error = reload(&bridge.replace(right, wrong)).unwrap_err();
        assert!(error.contains(message) && child_of(&engine) == gateway, "{error}");
    }
    assert!(reload(&bridge).unwrap().contains("warning: "));
    let secret = "- {name: a, filter: a, target: {http: {url: 'http://127.0.0.1:1', token_file: /absent}}}";
    assert!(reload(&(bridge.clone() + secret)).unwrap_err().contains("/absent"));
    assert!(reload(&bridge.replace("name: out", "name: new")).unwrap_err().contains("`group: out`"));
    wait_until("the line", || text(&dir, "out") == "<11>a\n");
    reload("  []").unwrap();
    wait_until("the gateway's exit", || child_of(&engine).is_none());
    engine.drain().assert_balanced();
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
