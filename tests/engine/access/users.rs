//! Tests for `eventstream user` and the users file that it edits.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::process::{Command, Stdio};

use eventstream_tests::binaries;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::{forms, users::Users};

use super::{endpoint, is_allowed, publisher};

/// Runs the command and returns its exit code, stdout and stderr.
fn outcome(mut command: Command) -> (Option<i32>, String, String) {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn the_file_keeps_its_owner_and_mode_and_never_has_a_token() {
    let users = Users::new();
    fs::remove_file(users.file()).unwrap();
    let token = users.add("a", &[]);
    let mode = || fs::metadata(users.file()).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(), 0o600);
    assert!(token.starts_with("esc_") && token.len() == 68, "{token}");
    fs::set_permissions(users.file(), fs::Permissions::from_mode(0o640)).unwrap();
    let is_root = rustix::process::geteuid().is_root();
    if is_root {
        std::os::unix::fs::chown(users.file(), Some(12), Some(34)).unwrap();
    }
    // The command must edit the symlink's target, not replace the symlink.
    let link = users.file().with_file_name("link.yaml");
    symlink(users.file(), &link).unwrap();
    let mut command = Command::new(binaries::engine());
    command.args(["user", "add", "b", "--file"]).arg(&link);
    let (code, other, reported) = outcome(command);
    assert_eq!((code, mode()), (Some(0), 0o640), "{reported}");
    let metadata = fs::metadata(users.file()).unwrap();
    assert!(!is_root || (metadata.uid(), metadata.gid()) == (12, 34));
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    let text = fs::read_to_string(users.file()).unwrap();
    assert!(!text.contains(&token[4..]) && !text.contains(&other[4..68]) && !reported.contains(&other[4..68]));
    assert_eq!(fs::read_dir(users.file().parent().unwrap()).unwrap().count(), 2, "no temporary file remains");
}

#[test]
fn a_user_is_listed_checked_and_removed() {
    let users = Users::new();
    users.add("press", &["--publish", "press/#", "--events-per-s", "5", "--max-priority", "low", "--admin", "health"]);
    assert_eq!(users.run(&["add", "scraper", "--certificate", "scraper.example", "--admin", "metrics"]), "");
    let listed = users.run(&["list"]);
    for part in
        ["press (by a token)", "priority up to low; up to 5 events per second", "(by certificate scraper.example)"]
    {
        assert!(listed.contains(part), "{part}: {listed}");
    }
    let run = |arguments: &[&str]| outcome(users.command(arguments));
    assert_eq!(run(&["check"]).0, Some(0));
    let (code, reported, _) = run(&["check", "press", "--publish", "press/7"]);
    assert_eq!((code, &*reported), (Some(0), "may     publish to press/7\n"));
    let (code, reported, _) = run(&["check", "press", "--publish", "press/7", "--subscribe", "press/7"]);
    assert_eq!((code, &*reported), (Some(1), "may     publish to press/7\nmay not subscribe to press/7\n"));
    for (wrong, why) in [
        (&["check", "nobody"][..], "there is no user `nobody`"),
        (&["remove", "nobody"], "there is no user `nobody`"),
        (&["add", "press"], "user `press` already exists"),
        (&["add", "a b"], "`a b` is not a valid name"),
        (&["add", "c", "--publish", "a#"], "`#` must be an entire level"),
    ] {
        let (code, _, reported) = run(wrong);
        assert!(code == Some(2) && reported.contains(why), "{wrong:?}: {code:?} {reported}");
    }
    users.run(&["remove", "press"]);
    assert!(!users.run(&["list"]).contains("press (") && users.run(&["list"]).contains("scraper"));
}

#[test]
fn a_file_reads_the_same_however_it_was_saved() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "press/#"]);
    users.add("archive", &["--subscribe", "#"]);
    let text = fs::read_to_string(users.file()).unwrap();
    let wanted = users.run(&["list", "--json"]);
    for form in forms::same(&text) {
        fs::write(users.file(), &form.bytes).unwrap();
        assert_eq!(users.run(&["list", "--json"]), wanted, "{}", form.name);
        let more = users.add("more", &["--publish", "more"]);
        let engine = Setup::default().config(&users.section("")).start();
        for (token, own, other) in [(&token, "press/7", "more"), (&more, "more", "press/7")] {
            let publisher = publisher(&endpoint(&engine, token));
            assert!(is_allowed(&publisher, own) && !is_allowed(&publisher, other), "{}", form.name);
        }
        engine.drain().assert_balanced();
        users.run(&["remove", "more"]);
        assert_eq!(users.run(&["list", "--json"]), wanted, "{}", form.name);
    }
}

#[test]
fn errors_name_the_file_line_and_rule() {
    let users = Users::new();
    for (text, why) in [
        ("users:\r\n- name: a\r\n", ":2:3: users[0].token_sha256: is missing"),
        ("users:\n- {name: a, certificate: a, grants: all}\n", ":2:29: users[0].grants: unknown key"),
        ("", ":1:1: users: is missing"),
    ] {
        fs::write(users.file(), text).unwrap();
        let place = users.file().display().to_string() + why;
        let (code, _, reported) = outcome(users.command(&["check"]));
        assert!(code == Some(2) && reported.contains(&place), "{text:?}: {reported}");
        let (status, reported) = Setup::default().config(&users.section("")).launch().refused();
        assert!(
            !status.success() && reported.contains(&place) && reported.contains("access.users_file"),
            "{text:?}: {reported}"
        );
        assert_eq!(fs::read_to_string(users.file()).unwrap(), text);
    }
}

#[test]
fn commands_read_the_token_from_a_file_or_the_environment() {
    let users = Users::new();
    let token = users.add("press", &["--publish", "press", "--subscribe", "press"]);
    let file = users.file().with_file_name("token");
    fs::write(&file, format!("\u{feff}{token}\r\n")).unwrap();
    let engine = Setup::default().config(&users.section("")).start();
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    let run = |arguments: &[&str], environment: Option<&str>| {
        let mut command = Command::new(binaries::engine());
        command.args(arguments).args(["--address", &address, "--timeout", "30"]);
        command.envs(environment.map(|token| ("EVENTSTREAM_TOKEN", token)));
        outcome(command)
    };
    let file = file.display().to_string();
    for (options, environment) in
        [(&["--token-file", &file][..], None), (&["--token", &token], Some("esc_0")), (&[], Some(&*token))]
    {
        let (code, _, reported) = run(&[&["send", "press", "1"], options].concat(), environment);
        assert_eq!((code, &*reported), (Some(0), ""), "{options:?}");
    }
    let (code, _, reported) = run(&["send", "other", "1"], Some(&token));
    assert!(code == Some(1) && reported.contains("not_allowed"), "{code:?} {reported}");
    for (command, environment, why) in [
        (&["send", "press", "1"][..], None, "auth_required"),
        (&["tail", "press"], None, "auth_required"),
        (&["tail", "press"], Some("esc_0"), "auth_failed"),
        (&["tail", "#"], Some(&*token), "not_allowed"),
        (&["tail", "press", "--token-file", "/no/such/file"], None, "/no/such/file"),
    ] {
        let (code, _, reported) = run(command, environment);
        assert!(code == Some(2) && reported.contains(why), "{command:?}: {code:?} {reported}");
    }
    engine.drain().assert_balanced();
}
