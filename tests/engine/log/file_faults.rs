//! Deletes, empties, truncates and corrupts each kind of file that an engine or a backup creates.

use std::collections::BTreeMap;
use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_tests::acks::frame_with_ack;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::ports::free_ports;
use eventstream_tests::publisher::DURABLE;
use eventstream_tests::users::Users;
use tempfile::TempDir;

use super::backups::run;
use super::compression::stored;
use super::files::files_below;
use super::restart::statuses;

/// The contents of the files below a directory, by their relative paths.
type Tree = BTreeMap<String, Vec<u8>>;
/// Returns a file's new contents, or `None` to delete it.
type Fault = fn(&[u8]) -> Option<Vec<u8>>;

const FAULTS: [(&str, Fault); 4] = [
    ("deleted", |_| None),
    ("emptied", |_| Some(Vec::new())),
    ("truncated", |bytes| Some(bytes[..bytes.len() / 2].to_vec())),
    ("corrupted", |bytes| {
        Some((0..).zip(bytes).map(|(at, byte)| if at == bytes.len() * 2 / 3 { byte ^ 0x90 } else { *byte }).collect())
    }),
];

/// Parts of the names of the files that hold no data. The engine must rebuild these, and report a fault in any other.
const REBUILT: [&str; 6] = ["inventory/", ".index", ".summary", ".start", "/reserve", "retention"];
/// The files that describe a process or a copy, and so differ each time that they are written.
const VOLATILE: [&str; 8] = ["ids", "lock", "run", "backup", "identity", "senders", "sources", "flow-totals"];

const IPFIX_TEMPLATE: &[u8] = &[0, 10, 0, 28, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 12, 1, 0, 0, 1, 0, 8, 0, 4];

fn read_tree(root: &Path) -> Tree {
    let read = |path: PathBuf| Some((path.strip_prefix(root).ok()?.display().to_string(), fs::read(&path).ok()?));
    files_below(root).into_iter().filter_map(read).collect()
}

fn write_tree(root: &Path, tree: &Tree) {
    let _ = fs::remove_dir_all(root);
    for (path, bytes) in tree.iter().map(|(name, bytes)| (root.join(name), bytes)) {
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(&path, bytes)).unwrap();
    }
}

fn has_data(name: &str) -> bool {
    !VOLATILE.contains(&name) && !REBUILT.iter().any(|part| name.contains(part))
}

#[track_caller]
fn assert_keeps_data(root: &Path, good: &Tree, case: &str) {
    let found = read_tree(root);
    // Recovery moves the consumer to a new epoch, which precedes its offset in the file.
    let data = |bytes: &Vec<u8>| bytes[bytes.windows(7).position(|key| key == b"\"next\":").unwrap_or(0)..].to_vec();
    // Each start adds to an intact list of runs.
    for (name, bytes) in good.iter().filter(|(name, _)| has_data(name) && (*name != "runs" || case.starts_with("runs")))
    {
        assert!(found.get(name).map(data) == Some(data(bytes)), "{case}: {name} has changed in {}", root.display());
    }
}

fn setup(data: &Path, compression: &str, more: &str) -> Setup {
    Setup::default().config(&format!(
        "storage: {{directory: {}, segment_bytes: 1MiB, compression: {compression}}}\n\
         limits: {{frame_bytes: 66048}}\ndlq: {{failed_disk_bytes: 2MiB, shed_disk_bytes: 2MiB}}\n{more}",
        data.display()
    ))
}

fn shed_one_event(engine: &Engine) {
    let held = count(&engine.status(), "/dlq/held");
    engine.set_state("dropping");
    send(engine.udp_port(), &frame_with_ack(Priority::Low, None, "shed", &[7; 400]));
    engine.wait_until("a dead letter", |status| count(status, "/dlq/held") > held);
    engine.set_state("running");
}

fn send(port: u16, datagram: &[u8]) {
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(datagram, ("127.0.0.1", port)).unwrap();
}

/// Runs an engine that uses every feature which stores something.
fn populate(data: &Path) {
    let ([port], users) = (free_ports(), Users::new());
    let token = users.add("reader", &["--subscribe", "#"]);
    let inputs =
        format!("inputs: [{{udp_port: {port}, decode: flow, topic: flows, summaries: [{{topic: s, every: 1h}}]}}]\n");
    users.add("anonymous", &["--no-token", "--publish", "#", "--subscribe", "#"]);
    let setup = setup(data, "zstd", &(inputs + &users.section("")));
    let engine = setup.start();
    assert_eq!(statuses(&engine, Priority::Medium, "a", 0..10), [DURABLE]);
    shed_one_event(&engine);
    send(port, IPFIX_TEMPLATE);
    engine.wait_until("the templates", |_| data.join("templates").exists());
    engine.drain().assert_balanced();
    // A long stop leaves a gap in the summary.
    fs::File::open(data.join("run")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let engine = setup.start();
    assert!(data.join("summary-gaps").exists());
    assert_eq!(statuses(&engine, Priority::Medium, "a", 10..20), [DURABLE]);
    engine.wait_until("compression", |status| stored(status, "compression_backlog_segments") == 0);
    let mut tail = Command::new(eventstream_tests::binaries::engine());
    tail.args([
        "tail",
        "a",
        "--durable",
        "d",
        "--start",
        "earliest",
        "--where",
        "not n == 1",
        "-n",
        "1",
        "--timeout",
        "1",
    ]);
    let output =
        tail.arg(format!("--address=127.0.0.1:{}", engine.tcp_port())).env("EVENTSTREAM_TOKEN", token).output();
    engine.drain().assert_balanced();
    assert!(fs::read_to_string(data.join("subscriptions/positions")).unwrap().contains("owner"), "{output:?}");
}

/// A data directory and its backup, in memory, where syncs take no time.
struct Copies {
    data: PathBuf,
    backup: PathBuf,
    _scratch: TempDir,
}

impl Copies {
    fn new() -> Self {
        let scratch = TempDir::new_in("/dev/shm").unwrap();
        Self { data: scratch.path().join("data"), backup: scratch.path().join("backup"), _scratch: scratch }
    }

    fn back_up(&self) -> (i32, String) {
        run(&["backup", self.backup.to_str().unwrap()], &self.data)
    }

    /// Calls `check` for each file of `root` that the fault changes, with fresh copies of both directories.
    fn for_each_file(&self, good: &[Tree; 2], root: &Path, fault: Fault, check: impl Fn(&str, Option<Vec<u8>>)) {
        for (name, bytes) in &good[usize::from(root == self.backup)] {
            let (path, faulty) = (root.join(name), fault(bytes));
            // Both dead letter queues have the same kinds of files.
            if faulty.as_ref() != Some(bytes) && !name.contains("failed") {
                write_tree(&self.data, &good[0]);
                write_tree(&self.backup, &good[1]);
                faulty.as_ref().map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
                check(name, faulty);
            }
        }
    }
}

fn verify(root: &Path) -> i32 {
    run(&["log", "verify"], root).0
}

fn check_fault(good: &[Tree; 2], (what, fault): (&str, Fault)) {
    let copies = Copies::new();
    let Copies { data, backup, .. } = &copies;
    copies.for_each_file(good, data, fault, |name, faulty| {
        let case = format!("{name} {what} in the data directory");
        assert!(!has_data(name) || verify(data) == 1, "{case}");
        // Compression would change the segments.
        let engine = setup(data, "none", "").start();
        engine.wait_until(&case, |status| (stored(status, "corrupt_segments") > 0) == has_data(name));
        engine.drain().assert_balanced();
        let (code, text) = copies.back_up();
        assert_keeps_data(backup, &good[1], &case);
        if has_data(name) {
            assert_eq!([verify(data), run(&["log", "accept-loss"], data).0, verify(data)], [1, 0, 0], "{case}");
        } else if name == "identity" {
            assert_eq!(verify(data), i32::from(faulty.is_some()), "{case}");
            assert!(code == 2 && text.contains("identity"), "{case}: {text}");
        } else if name == "sources" && faulty.is_none() {
            // Only an engine with flows or summaries creates the file.
            assert!(code == 1 && text.contains("sources"), "{case}: {text}");
        } else {
            assert_eq!(code, 0, "{case}: {text}");
            // Only the length of the reserve matters.
            let is_harmless = name.ends_with("reserve") && what == "corrupted";
            // This engine has no inputs.
            let is_harmless = is_harmless || ["inventory/input-state", "senders"].contains(&name);
            assert!(fs::read(data.join(name)).ok() != faulty || is_harmless, "{case}: it was not rebuilt");
        }
    });
    copies.for_each_file(good, backup, fault, |name, faulty| {
        let case = format!("{name} {what} in the backup");
        assert!(!has_data(name) || verify(backup) == 1, "{case}");
        let has_lost_events = name.starts_with("log/") && name.ends_with(".segment") && faulty.is_none();
        assert!(!has_lost_events || run(&["search", "a"], backup).0 == 1, "{case}");
        assert_eq!([copies.back_up().0, verify(backup)], [0, 0], "{case}");
        assert!(fs::read(backup.join(name)).ok() != faulty, "{case}: it was not repaired");
        assert_keeps_data(backup, &good[1], &case);
        assert!(read_tree(data) == good[0], "{case}");
    });
}

#[test]
fn a_fault_in_any_file_is_repaired_or_reported_and_does_not_spread() {
    let copies = Copies::new();
    populate(&copies.data);
    assert_eq!(copies.back_up().0, 0);
    let good = &[read_tree(&copies.data), read_tree(&copies.backup)];
    std::thread::scope(|scope| {
        FAULTS.into_iter().for_each(|fault| drop(scope.spawn(move || check_fault(good, fault))))
    });
}

#[test]
fn a_running_engine_reports_deleted_directories_and_continues() {
    let dir = DataDir::new();
    let (data, engine) = (dir.path(), setup(&dir.path(), "zstd", "").start());
    assert_eq!(statuses(&engine, Priority::Medium, "a", 0..10), [DURABLE]);
    shed_one_event(&engine);
    engine.wait_until("a durable dead letter", |_| engine.ask(&["dlq", "list", "--json"]).contains("\"shed\""));
    for name in ["log", "dlq"] {
        fs::rename(data.join(name), data.with_file_name(name)).unwrap();
    }
    assert_eq!(statuses(&engine, Priority::Medium, "a", 10..20), [DURABLE]);
    let counts = |status: &serde_json::Value| [stored(status, "corrupt_segments"), count(status, "/dlq/held")];
    engine.wait_until("both reports", |status| counts(status) == [2, 0]);
    shed_one_event(&engine);
    let codes = || [verify(&data), run(&["search", "a"], &data).0, run(&["search", "a", "--since", "1h"], &data).0];
    assert_eq!((codes(), run(&["log", "export"], &data).0), ([1, 1, 1], 1));
    assert_eq!((run(&["log", "accept-loss"], &data).0, codes()), (0, [0, 0, 1]));
    engine.wait_until("the reports to clear", |status| counts(status) == [0, 1]);
    engine.drain().assert_balanced();
    assert!(dir.read().0.iter().map(|record| (record.offset, record.id)).eq((10..20).zip(10..20)));
    assert_eq!(run(&["dlq", "list", "--json"], &data).1.matches("\"payload\"").count(), 1);
}
