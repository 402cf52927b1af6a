//! Host-level access control: default bind addresses, and permissions of the control socket and data files.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

use eventstream_client::Endpoint;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::veth::Veth;
use eventstream_tests::{ports, skipped};

use super::{is_allowed, publisher};

#[test]
fn another_host_reaches_only_ports_that_were_opened_to_it() {
    let Some(link) = Veth::create("another_host_reaches_only_ports_that_were_opened_to_it") else { return };
    let [local, open] = [ports::reserved(), ports::reserved()];
    let to = link.engine_ip;
    let inputs = format!(
        "inputs: [{{tcp_port: {local}, format: lines, topic: a}}, {{tcp_port: {open}, address: {to}, format: lines, topic: b}}]\n"
    );
    let engine = Setup::default().config(&inputs).with_http().start();
    let ports = [engine.tcp_port(), engine.http_port(), local, open];
    let reached = |to: Ipv4Addr| ports.map(|port| TcpStream::connect((to, port)).is_ok());
    assert_eq!(reached(Ipv4Addr::LOCALHOST), [true, true, true, false]);
    let beyond = link.in_namespace(|| {
        let reached = reached(to);
        TcpStream::connect((to, open)).unwrap().write_all(b"a line\n").unwrap();
        reached
    });
    assert_eq!(beyond.unwrap(), [false, false, false, true]);
    engine.wait_until("the line", |status| count(status, "/events/accepted") == 1);
    engine.drain().assert_balanced();
}

/// Runs a command as the user `nobody`. Reports a skip and returns `None` if that is not possible.
fn as_nobody(test: &str, command: &Command) -> Option<Output> {
    if !rustix::process::geteuid().is_root() {
        skipped(test, "only root can run a command as another user");
        return None;
    }
    let mut other = Command::new("setpriv");
    other.args(["--reuid", "nobody", "--regid", "nogroup", "--clear-groups"]);
    Some(other.arg(command.get_program()).args(command.get_args()).output().unwrap())
}

#[test]
fn the_control_socket_is_for_the_engines_own_user_and_root() {
    const TEST: &str = "the_control_socket_is_for_the_engines_own_user_and_root";
    let engine = Setup::default().start();
    assert_eq!(engine.ask(&["state", "get"]).trim(), "running");
    let Some(refused) = as_nobody(TEST, &engine.command(&["state", "get"])) else { return };
    let reported = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && reported.contains("Permission denied"), "{reported}");
    engine.drain().assert_balanced();

    let script = "chown -R nobody \"${4%/*}\"; exec setpriv --reuid nobody --regid nogroup --clear-groups \"$@\"";
    let engine = Setup::default().wrapped_by(&["sh", "-c", script, "start"]).start();
    assert_eq!(engine.ask(&["state", "get"]).trim(), "running", "root");
    let own = as_nobody(TEST, &engine.command(&["state", "get"])).unwrap();
    assert_eq!(String::from_utf8_lossy(&own.stdout).trim(), "running");
    engine.drain().assert_balanced();
}

#[test]
fn only_the_owner_and_group_read_the_event_log_in_an_open_directory() {
    const TEST: &str = "only_the_owner_and_group_read_the_event_log_in_an_open_directory";
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("")).start();
    assert!(is_allowed(&publisher(&Endpoint::new(format!("127.0.0.1:{}", engine.tcp_port()))), "a"));
    let mut export = Command::new(engine.command(&[]).get_program());
    export.args(["log", "export", "--directory"]).arg(dir.path());
    engine.drain().assert_balanced();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let Some(other) = as_nobody(TEST, &export) else { return };
    assert!(!other.status.success() && other.stdout.is_empty(), "{other:?}");
    assert!(export.output().unwrap().status.success(), "the owner");
    assert!(Command::new("chgrp").args(["-R", "nogroup"]).arg(dir.path()).status().unwrap().success());
    let member = as_nobody(TEST, &export).unwrap();
    assert!(String::from_utf8_lossy(&member.stdout).contains("\"a\""), "{member:?}");
}
