//! Tests for `process.user`, which makes an engine started as root switch to another user.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;

use super::threads::threads;
use super::{NOBODY, as_root, publish};

const RUN_AS_NOBODY: &str = "process: {user: nobody}\n";

/// Shell command that makes `nobody` the owner of the directory with the configuration, the control socket and the
/// report.
const CHOWN_DIRECTORY: &str = "chown -R nobody \"$dir\"; exec";

#[test]
fn root_starts_an_engine_that_runs_as_another_user() {
    const TEST: &str = "root_starts_an_engine_that_runs_as_another_user";
    let Some(start) = as_root(TEST, CHOWN_DIRECTORY) else { return };
    let dir = DataDir::new();
    fs::create_dir(dir.path()).unwrap();
    chown(dir.path(), Some(NOBODY), None).unwrap();
    let config = dir.storage("") + RUN_AS_NOBODY;
    let engine = Setup::default().config(&config).wrapped_by(&start).start();
    let found = threads(&engine);
    assert!(found.values().all(|thread| thread.uid == NOBODY), "{found:#x?}");
    publish(&engine, 1, 1);
    engine.rewrite_config(&(config + "topics: [{name: a, class: batch}]\n"));
    assert!(engine.ask(&["reload"]).contains("reloaded"));
    // The engine can still remove its socket and write its report.
    let socket = engine.socket();
    engine.drain().assert_balanced();
    assert!(!socket.exists());
    let lock = fs::metadata(dir.path().join("lock")).unwrap();
    assert_eq!(lock.uid(), NOBODY);
}

#[test]
fn a_user_that_cannot_use_the_files_is_refused_at_the_start() {
    const TEST: &str = "a_user_that_cannot_use_the_files_is_refused_at_the_start";
    let Some(start) = as_root(TEST, CHOWN_DIRECTORY) else { return };
    let dir = DataDir::new();
    fs::create_dir(dir.path()).unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let refused = |config: &str| Setup::default().config(config).wrapped_by(&start).launch().refused();
    let (status, reported) = refused(&(dir.storage("") + RUN_AS_NOBODY));
    let expected = format!("process.user: the user `nobody` cannot write {} (storage.directory)", dir.path().display());
    assert!(status.code() == Some(2) && reported.contains(&expected), "{reported}");
    let (status, reported) = refused("process: {user: not-a-user}\n");
    assert!(status.code() == Some(2) && reported.contains("this host has no user `not-a-user`"), "{reported}");
}

#[test]
fn only_root_changes_the_user() {
    const TEST: &str = "only_root_changes_the_user";
    let Some(start) = as_root(TEST, "chown -R daemon \"$dir\"; exec setpriv --reuid daemon --clear-groups") else {
        return;
    };
    let (status, reported) = Setup::default().config(RUN_AS_NOBODY).wrapped_by(&start).launch().refused();
    assert!(status.code() == Some(2) && reported.contains("cannot switch to the user `nobody`"), "{reported}");
    // Naming the current user needs no privileges.
    let config = "process: {user: daemon}\n";
    Setup::default().config(config).wrapped_by(&start).start().drain().assert_balanced();
}
