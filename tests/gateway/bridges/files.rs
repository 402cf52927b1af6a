//! The file target with kills, rotation, a full or failing disk, and an unwritable path.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;

use eventstream_support::process::{capture, child_command};
use eventstream_tests::bridge::files::read_tree;
use eventstream_tests::bridge::{Gateway, engine, group, publish, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Engine;
use eventstream_tests::mounted::Mounted;
use eventstream_tests::{chosen, skipped};
use tempfile::TempDir;

/// Returns a target that writes each event's number to the file `logs/FILE/log`.
fn target(root: &Path) -> String {
    format!("file: {{path: '{0}/logs/{{file}}/log', line: '{{n}}', state_directory: '{0}/state'}}", root.display())
}

fn payloads(numbers: Range<u64>, file_count: u64) -> impl Iterator<Item = String> {
    numbers.map(move |number| format!(r#"{{"file":{},"n":{number}}}"#, number % file_count))
}

#[track_caller]
fn assert_files(root: &Path, numbers: Range<u64>, file_count: u64) {
    let mut expected = BTreeMap::<_, String>::new();
    numbers.for_each(|number| {
        *expected.entry(format!("{}/log", number % file_count)).or_default() += &format!("{number}\n")
    });
    let found = read_tree(&root.join("logs"));
    assert_eq!(found.len(), expected.len());
    expected.iter().for_each(|(path, text)| assert!(found[path] == *text, "{path}: {:?}", found[path]));
}

/// Renames each file as logrotate does.
fn rotate(root: &Path, file_count: u64, number: u64) {
    for path in (0..file_count).map(|file| root.join(format!("logs/{file}/log"))).filter(|path| path.exists()) {
        fs::rename(&path, path.with_extension(number.to_string())).unwrap();
    }
}

/// Each round leaves a backlog, and kills the gateway or both processes while it is written. Files are rotated before or
/// after the kill. `BRIDGE_SEED` repeats a run, and `BRIDGE_FILES`, `BRIDGE_EVENTS` and `BRIDGE_KILLS` set its size.
#[test]
fn kills_rotations_and_catch_ups_keep_each_line_once() {
    let seed = chosen("BRIDGE_SEED", fastrand::u64(..));
    println!("BRIDGE_SEED={seed}");
    let random = &mut fastrand::Rng::with_seed(seed);
    let file_count = chosen("BRIDGE_FILES", 201);
    let kills = chosen("BRIDGE_KILLS", 4);
    let backlog = (chosen("BRIDGE_EVENTS", 12_000) / kills).max(2 * file_count);
    let dir = DataDir::new();
    let root = TempDir::new_in("/dev/shm").unwrap();
    let start = |engine: &Engine| Gateway::start(engine, "batch: {events: 1000, wait_ms: 20}", &target(root.path()));
    let size = || fs::metadata(root.path().join("logs/0/log")).map_or(0, |file| file.len());
    let mut engine = self::engine(&dir);
    let first_engine_kill = random.u64(..2);
    for round in 0..kills {
        publish(&engine, payloads(round * backlog..(round + 1) * backlog, file_count));
        let before = size();
        let gateway = start(&engine);
        let is_done = || gateway.metric("held_events") == 0 && group(&engine)["lag"] == 0;
        // This file is the first in each batch, so the kill is likely to interrupt one.
        wait_until("a write", || (0..5000).any(|_| size() > before) || is_done());
        if random.bool() {
            rotate(root.path(), file_count, 2 * round);
        }
        if random.bool() {
            wait_until("an ack", || gateway.metric("events_delivered_total") > 0 || is_done());
        }
        if round % 2 == first_engine_kill {
            engine.kill();
            gateway.kill();
            engine = self::engine(&dir);
        } else {
            gateway.kill();
            wait_until("an empty group", || group(&engine)["members"] == 0);
        }
        if random.bool() {
            rotate(root.path(), file_count, 2 * round + 1);
        }
    }
    let gateway = start(&engine);
    wait_until("the last ack", || group(&engine)["lag"] == 0);
    assert!(gateway.stop().status.success());
    engine.drain().assert_balanced();
    rotate(root.path(), file_count, 2 * kills);
    let found = read_tree(&root.path().join("logs"));
    for file in 0..file_count {
        let parts = (0..=2 * kills).filter_map(|number| found.get(&format!("{file}/log.{number}")));
        // A restart removes a partial line only from a file that still has its name.
        let lines = parts.flat_map(|text| text.split_inclusive('\n')).filter_map(|line| line.strip_suffix('\n'));
        let numbers = Vec::from_iter(lines.map(|line| line.parse::<u64>().unwrap()));
        assert!(
            numbers.iter().copied().eq((file..kills * backlog).step_by(file_count as usize)),
            "{file}: {numbers:?}"
        );
    }
}

/// The engine cannot save its position, so it repeats all events after its kill.
#[test]
fn lines_since_the_saved_position_are_skipped_until_the_group_is_deleted() {
    let dir = DataDir::new();
    let root = TempDir::new_in("/dev/shm").unwrap();
    let run = |engine: &Engine| {
        let gateway = Gateway::start(engine, "batch: {wait_ms: 1}", &target(root.path()));
        wait_until("the lines", || gateway.metric("events_delivered_total") == 100 && group(engine)["lag"] == 0);
        assert!(gateway.stop().status.success());
        let files = read_tree(&root.path().join("logs"));
        let _ = fs::remove_dir_all(root.path().join("logs"));
        files.values().flat_map(|text| text.lines()).count()
    };
    let engine = self::engine(&dir);
    publish(&engine, payloads(0..100, 1));
    assert_eq!(run(&engine), 100);
    engine.kill();
    // Only the first save survives, which has created the group.
    let positions = dir.path().join("subscriptions/positions");
    let text = fs::read_to_string(&positions).unwrap();
    fs::write(positions, String::from_iter(text.split_inclusive('\n').filter(|line| !line.contains("[{\"cursor\""))))
        .unwrap();
    let engine = self::engine(&dir);
    assert_eq!(run(&engine), 0);
    wait_until("an empty group", || group(&engine)["members"] == 0);
    engine.ask(&["subscriptions", "delete", "archive"]);
    assert_eq!(run(&engine), 100);
    engine.drain().assert_balanced();
}

#[test]
fn a_running_bridge_follows_a_move_of_its_group() {
    let (dir, root) = (DataDir::new(), TempDir::new().unwrap());
    let engine = engine(&dir);
    publish(&engine, payloads(0..100, 1));
    let gateway = Gateway::start(&engine, "batch: {wait_ms: 1}", &target(root.path()));
    wait_until("the lines", || gateway.metric("events_delivered_total") == 100 && group(&engine)["lag"] == 0);
    fs::remove_file(root.path().join("logs/0/log")).unwrap();
    engine.ask(&["subscriptions", "move", group(&engine)["name"].as_str().unwrap(), "--to", "earliest"]);
    wait_until("the lines again", || gateway.metric("events_delivered_total") == 200 && group(&engine)["lag"] == 0);
    assert!(gateway.stop().status.success());
    assert_files(root.path(), 0..100, 1);
    engine.drain().assert_balanced();
}

#[test]
fn files_can_be_renamed_truncated_and_deleted() {
    let (dir, root) = (DataDir::new(), TempDir::new().unwrap());
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "batch: {wait_ms: 1}", &target(root.path()));
    let file = root.path().join("logs/0/log");
    let rename = || fs::rename(&file, root.path().join("rotated")).unwrap();
    let changes: [&dyn Fn(); 5] = [
        &|| {},
        &rename,
        &|| {
            rename();
            fs::write(&file, "").unwrap();
            gateway.hang_up();
        },
        &|| fs::write(&file, "").unwrap(),
        &|| ["logs", "state"].iter().for_each(|name| fs::remove_dir_all(root.path().join(name)).unwrap()),
    ];
    for (number, change) in (0..).zip(changes) {
        change();
        publish(&engine, payloads(number..number + 1, 1));
        wait_until("the line", || gateway.metric("events_delivered_total") == number + 1);
        assert_files(root.path(), number..number + 1, 1);
    }
    assert!(gateway.stop().status.success());
    engine.drain().assert_balanced();
}

#[test]
fn an_unwritable_path_holds_only_its_own_lines() {
    let (dir, root) = (DataDir::new(), TempDir::new_in("/dev/shm").unwrap());
    let (engine, obstacle) = (engine(&dir), root.path().join("logs/1/log"));
    fs::create_dir_all(&obstacle).unwrap();
    publish(&engine, payloads(0..900, 3));
    let gateway = Gateway::start(&engine, "max_in_flight: 50", &target(root.path()));
    wait_until("the other files", || gateway.metric("events_delivered_total") == 600);
    wait_until("a readiness error", || gateway.readiness().contains(obstacle.to_str().unwrap()));
    fs::remove_dir(&obstacle).unwrap();
    wait_until("the held lines", || gateway.metric("events_delivered_total") == 900);
    assert!(gateway.stop().status.success());
    assert_files(root.path(), 0..900, 3);
    engine.drain().assert_balanced();
}

#[test]
fn a_full_disk_holds_the_lines_until_there_is_space() {
    let (dir, root) = (DataDir::new(), TempDir::new().unwrap());
    let disk = match Mounted::at(root.path().join("logs"), 1 << 20) {
        Ok(disk) => disk,
        Err(reason) => return skipped("a_full_disk_holds_the_lines_until_there_is_space", &reason),
    };
    let engine = engine(&dir);
    disk.fill(4096);
    publish(&engine, payloads(0..3000, 1));
    let gateway = Gateway::start(&engine, "batch: {wait_ms: 20}", &target(root.path()));
    wait_until("a readiness error", || gateway.readiness().contains("No space left"));
    disk.free();
    wait_until("the held lines", || gateway.metric("events_delivered_total") == 3000);
    assert_eq!(gateway.metric("possible_duplicates_total"), 0);
    assert!(gateway.stop().status.success());
    assert_files(root.path(), 0..3000, 1);
    engine.drain().assert_balanced();
}

#[test]
fn lines_whose_sync_fails_are_removed_and_written_again() {
    // Enough for a write before the batch is full. Four of these exceed a batch, which forces a sync.
    const STEP: u64 = 9000;
    let (dir, root) = (DataDir::new(), TempDir::new_in("/dev/shm").unwrap());
    let scratch = TempDir::new().unwrap();
    let [library, switch] = ["failing_sync.so", "fail"].map(|name| scratch.path().join(name));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/gateway/bridges/failing_sync.c");
    capture(child_command("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library)).unwrap();
    let engine = engine(&dir);
    let bridge = "name: archive, filter: 'orders/#', ack_wait_ms: 600000, batch: {wait_ms: 60000}";
    let config = format!(
        "{{engine: {{address: '127.0.0.1:{}'}}, status: {{address: '127.0.0.1:0'}}, bridges: [{{{bridge}, target: {{{}}}}}]}}",
        engine.tcp_port(),
        target(root.path())
    );
    let gateway = Gateway::with_environment(&config, &[("LD_PRELOAD", &library), ("FAILING_SYNC", &switch)]);
    let [current, rotated] = ["logs/0/log", "logs/0/log.1"].map(|name| root.path().join(name));
    let text = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let line_count = |path: &Path| text(path).lines().count() as u64;
    publish(&engine, payloads(0..STEP, 1));
    wait_until("the first sync", || gateway.metric("events_delivered_total") > 0);
    let synced_count = gateway.metric("events_delivered_total");
    publish(&engine, payloads(STEP..2 * STEP, 1));
    wait_until("a write", || line_count(&current) > synced_count);
    assert_eq!(gateway.metric("events_delivered_total"), synced_count, "these lines are not synced");

    fs::rename(&current, &rotated).unwrap();
    fs::write(&switch, "").unwrap();
    publish(&engine, payloads(2 * STEP..6 * STEP, 1));
    wait_until("the error of a retry", || gateway.readiness().contains("logs/0/log: Input/output error"));
    wait_until("the truncation", || line_count(&rotated) == synced_count);
    fs::remove_file(&switch).unwrap();
    wait_until("the recovery", || {
        let group = group(&engine);
        gateway.readiness() == "ready\n"
            && group["in_flight"] == group["lag"]
            && group["lag"] == gateway.metric("held_events")
    });
    assert_eq!(gateway.metric("possible_duplicates_total"), 0);
    assert!(gateway.stop().status.success());
    assert!((text(&rotated) + &text(&current)).lines().eq((0..6 * STEP).map(|number| number.to_string())));
    assert_eq!(group(&engine)["lag"], 0);
    engine.drain().assert_balanced();
}
