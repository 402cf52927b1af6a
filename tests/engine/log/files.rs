//! Ownership, modes and backups of the files in a data directory.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_support::process::capture;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::publisher::DURABLE;
use eventstream_tests::skipped;

use super::config;
use super::restart::statuses;

const NOBODY: u32 = 65534;

pub(super) fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| if path.is_dir() { [files_below(&path), vec![path]].concat() } else { vec![path] })
        .collect()
}

/// The engine normally runs as the directory's owner, and could not open files that belong to root.
#[test]
fn files_created_by_root_belong_to_the_directory_owner() {
    let dir = DataDir::new();
    fs::create_dir(dir.path()).unwrap();
    if let Err(error) = chown(dir.path(), Some(NOBODY), Some(NOBODY)) {
        return skipped("files_created_by_root_belong_to_the_directory_owner", &error.to_string());
    }
    let engine = Setup::default().config(&config(&dir, "fsync: always")).start();
    assert_eq!(statuses(&engine, Priority::Medium, "log/transactional", 0..10), [DURABLE]);
    engine.drain().assert_balanced();
    let files = files_below(&dir.path());
    let of_others: Vec<_> = files.iter().filter(|path| fs::metadata(path).unwrap().uid() != NOBODY).collect();
    assert!(files.len() > 4 && of_others.is_empty(), "{of_others:#?} of {files:#?}");
}

#[test]
fn other_users_cannot_read_a_log_its_export_or_its_copies_whatever_the_umask() {
    const COPY: &str = r#"umask 0 && cd "$0" && mkdir copies copies/backup copies/imported &&
        "$1" log export --directory "$2" > copies/lines && "$1" log import --directory copies/imported < copies/lines &&
        "$1" backup --directory "$2" copies/backup && chmod o= copies/backup copies/imported"#;
    let dir = DataDir::new();
    let data = dir.path();
    fs::create_dir(&data).unwrap();
    let setup = Setup::default().config(&config(&dir, "fsync: always"));
    let engine = setup.start();
    assert_eq!(statuses(&engine, Priority::Medium, "log/transactional", 0..10), [DURABLE]);
    let program = engine.command(&[]).get_program().to_owned();
    engine.drain().assert_balanced();
    let parent = data.parent().unwrap();
    capture(Command::new("sh").args(["-c", COPY]).arg(parent).arg(program).arg(&data)).unwrap();
    for path in [files_below(&data), files_below(&parent.join("copies"))].concat() {
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o007, 0, "{path:?}");
    }

    capture(Command::new("chmod").args(["-R", "go+rX"]).arg(&data)).unwrap();
    setup.start().drain().assert_balanced();
    for path in files_below(&data) {
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o007, 0, "{path:?} of an open directory");
    }
}

#[test]
fn a_backup_that_is_mounted_read_only_can_be_read() {
    const MOUNTED: &str = r#"mount --bind "$0" "$0" && mount -o remount,bind,ro "$0""#;
    let dir = DataDir::new();
    let data = dir.path();
    let engine = Setup::default().config(&config(&dir, "fsync: always")).start();
    assert_eq!(statuses(&engine, Priority::Medium, "log/transactional", 0..10), [DURABLE]);
    let program = engine.command(&[]).get_program().to_owned();
    engine.drain().assert_balanced();
    // Use a private mount namespace, which disappears when the command exits.
    let mounted = |then: &str| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &format!("{MOUNTED} && {then}")]).arg(&data).arg(&program);
        capture(&mut command)
    };
    if let Err(error) = mounted("! touch \"$0/new\"") {
        return skipped("a_backup_that_is_mounted_read_only_can_be_read", &error.to_string());
    }
    let exported = mounted(r#""$1" log verify --directory "$0" >&2 && "$1" log export --directory "$0""#).unwrap();
    assert_eq!(exported.matches("log/transactional").count(), 10, "{exported}");
}
