use std::fs;
use std::io::Read as _;
use std::os::unix::fs::symlink;

use rustix::fs::{CWD, Mode, OFlags};
use tempfile::TempDir;

use super::*;
use crate::config::Config;
use crate::item::tests::item_with;
use crate::item::{Draft, GroupState, READ_AHEAD_SUB};

struct Fixture(TempDir);

impl Fixture {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Opens the target as a gateway does when it starts.
    fn start(&self, options: &str) -> Files {
        let root = self.0.path().display();
        let bridge =
            format!("name: '{root}', group: g, filter: a, target: {{file: {{path: '{root}/{{a}}', {options}}}}}");
        let config = Config::parse(&format!("engine: {{address: 'a:1'}}\nbridges: [{{{bridge}}}]")).unwrap();
        let config::Target::File(file) = &config.bridges[0].target else { panic!("{config:?}") };
        Files::new(file, &config.bridges[0]).unwrap()
    }

    /// Writes lines as a gateway does that is killed before their sync.
    fn write_unsynced(&self, options: &str, items: &[Item<'_>]) {
        let mut files = self.start(options);
        let mut writer = lock(&files.writer);
        writer.wanted_count = 1;
        writer.batch_wait = Duration::from_secs(3600);
        writer.synced_at = Some(Instant::now());
        drop(writer);
        assert_eq!(files.send(items), Response::Stored);
    }

    /// Builds an event whose line is its offset.
    fn delivery(&self, offset: u64, moved_ns: u64, saved_offset: u64) -> Item<'static> {
        item_with(offset, "a", format!("{offset}\n").as_bytes(), |it| {
            it.origin.group =
                GroupState { moved_ns, saved_offsets: Some(vec![saved_offset]), ..Default::default() }.into();
            self.route(&mut it.draft, "f");
        })
    }

    /// Removes the file `f` as a rotation with compression does, and returns its text.
    fn rotate_away(&self) -> String {
        let text = fs::read_to_string(self.path("f")).unwrap_or_default();
        let _ = fs::remove_file(self.path("f"));
        text
    }

    fn route(&self, draft: &mut Draft, name: &str) {
        draft.set_route(self.path(name).to_str().unwrap());
    }

    /// Builds events from their offsets, files and lines.
    fn items(&self, lines: &[(u64, &str, &str)]) -> Vec<Item<'static>> {
        let build = |&(offset, name, line): &(u64, &str, &str)| {
            item_with(offset, "a", format!("{line}\n").as_bytes(), |it| self.route(&mut it.draft, name))
        };
        lines.iter().map(build).collect()
    }
}

#[test]
fn a_restart_completes_a_write_that_was_cut_off_at_any_byte() {
    const WHOLE: &str = "a,b\nsame\nsame\nlast\n";
    for length in 0..=WHOLE.len() as u64 {
        let (fixture, options) = (Fixture::new(), "format: csv, columns: [a, b]");
        let items = fixture.items(&[(0, "f", "same"), (1, "f", "same"), (2, "f", "last")]);
        fixture.write_unsynced(options, &items);
        File::options().write(true).open(fixture.path("f")).unwrap().set_len(length).unwrap();
        drop(fixture.start(options));
        assert!(fixture.read("f").split_inclusive('\n').all(|line| line.ends_with('\n')), "{length}");
        for _ in 0..2 {
            assert_eq!(fixture.start(options).send(&items), Response::Stored);
            assert_eq!(fixture.read("f"), WHOLE, "{length}");
        }
    }
}

#[test]
fn a_restart_finds_unsynced_lines_in_a_renamed_or_copied_file() {
    let cases = [("a\nb\n", "a\nb\n", "c\n"), ("a\nb", "a\n", "b\nc\n"), ("x", "x", "a\nb\nc\n")];
    for ((rest, repaired, expected), is_copied) in cases.into_iter().flat_map(|case| [(case, false), (case, true)]) {
        let fixture = Fixture::new();
        let items = fixture.items(&[(0, "f", "a"), (1, "f", "b"), (2, "f", "c")]);
        fixture.write_unsynced("", &items[..2]);
        if is_copied { fs::write(fixture.path("f"), "") } else { fs::rename(fixture.path("f"), fixture.path("f.1")) }
            .unwrap();
        fs::write(fixture.path("f.1"), rest).unwrap();
        drop(fixture.start(""));
        assert_eq!(fixture.read("f.1"), repaired, "{rest:?}, copied: {is_copied}");
        // A second restart no longer needs the file.
        fs::remove_file(fixture.path("f.1")).unwrap();
        assert_eq!(fixture.start("").send(&items), Response::Stored);
        assert_eq!(fixture.read("f"), expected, "{rest:?}, copied: {is_copied}");
    }
}

#[test]
fn an_earlier_rotation_or_another_file_of_the_bridge_is_not_mistaken_for_a_copy() {
    let fixture = Fixture::new();
    fs::write(fixture.path("f.1"), "same\n").unwrap();
    File::open(fixture.path("f.1")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let items = fixture.items(&[(0, "f", "same"), (1, "f2", "same")]);
    fixture.write_unsynced("", &items);
    fs::write(fixture.path("f"), "").unwrap();
    fixture.start("").send(&items);
    assert_eq!([fixture.read("f"), fixture.read("f2")], ["same\n"; 2]);
}

#[test]
fn a_kill_in_the_first_write_of_a_replay_doubles_nothing() {
    let fixture = Fixture::new();
    fixture.start("").send(&[fixture.delivery(0, 5, 0)]);
    fixture.write_unsynced("", &[fixture.delivery(0, 7, 0)]);
    fixture.start("").send(&[fixture.delivery(0, 7, 0)]);
    assert_eq!(fixture.read("f"), "0\n0\n");
}

#[test]
fn with_an_engine_that_reports_no_new_group_only_a_redelivery_is_skipped() {
    let fixture = Fixture::new();
    for (delivery_count, expected) in [(1, "a\n"), (2, ""), (1, "a\n")] {
        fixture.start("").send(&[item_with(0, "a", b"a\n", |it| {
            it.event.delivery_count = delivery_count;
            it.origin.group = Arc::default();
            fixture.route(&mut it.draft, "f");
        })]);
        assert_eq!(fixture.rotate_away(), expected);
    }
}

#[test]
fn an_equal_line_of_another_event_is_not_mistaken_for_a_lost_one() {
    let fixture = Fixture::new();
    let items = fixture.items(&[(0, "f", "same"), (1, "f", "same")]);
    fixture.write_unsynced("", &items[..1]);
    fs::write(fixture.path("f"), "").unwrap();
    fixture.write_unsynced("", &items[1..]);
    fixture.start("").send(&items);
    assert_eq!(fixture.read("f"), "same\nsame\n");
}

#[test]
fn an_unsynced_event_with_another_path_or_line_is_written() {
    let fixture = Fixture::new();
    fixture.write_unsynced("", &fixture.items(&[(0, "f", "a"), (1, "f", "b")]));
    fixture.start("").send(&fixture.items(&[(0, "g", "a"), (1, "f", "c")]));
    assert_eq!([fixture.read("f"), fixture.read("g")], ["a\nb\nc\n", "a\n"]);
}

#[test]
fn unsynced_lines_that_were_rotated_away_are_written_again_and_counted() {
    let fixture = Fixture::new();
    let items = fixture.items(&[(0, "f", "a"), (1, "g", "b"), (2, "f", "c")]);
    fixture.write_unsynced("", &items[..2]);
    fixture.rotate_away();
    let mut files = fixture.start("");
    fs::write(fixture.path("f"), "no line break").unwrap();
    assert_eq!((files.send(&items), files.take_counts().resent), (Response::Stored, 1));
    assert_eq!([fixture.read("f"), fixture.read("g")], ["no line break\na\nc\n", "b\n"]);
}

#[test]
fn synced_lines_are_written_again_only_for_a_moved_or_new_group() {
    let fixture = Fixture::new();
    for (case, moved_ns, expected) in [
        ("a new group", 5, "0\n"),
        ("a restart of the gateway", 5, ""),
        ("a group whose time of creation is unknown", 0, "0\n"),
        ("a move", 7, "0\n"),
        ("a restart after it", 7, ""),
    ] {
        assert_eq!(fixture.start("").send(&[fixture.delivery(0, moved_ns, 0)]), Response::Stored);
        assert_eq!(fixture.rotate_away(), expected, "{case}");
    }
}

#[test]
fn a_new_event_at_a_known_position_is_written() {
    let fixture = Fixture::new();
    let event = |offset, time_ns| {
        item_with(offset, "a", format!("{offset} at {time_ns}\n").as_bytes(), |it| {
            it.event.received_time_ns = time_ns;
            fixture.route(&mut it.draft, "f");
        })
    };
    for batch in [&[event(1, 10), event(2, 10)][..], &[event(1, 20)], &[event(2, 20)]] {
        fixture.start("").send(batch);
    }
    assert_eq!(fixture.read("f"), "1 at 10\n2 at 10\n1 at 20\n2 at 20\n");
}

#[test]
fn the_journal_reaches_back_to_the_saved_position_and_no_further() {
    const FAR: u64 = 100_000_000;
    let fixture = Fixture::new();
    let send = |offsets: &[u64], saved_offset| {
        let mut files = fixture.start("");
        offsets.iter().for_each(|offset| _ = files.send(&[fixture.delivery(*offset, 0, saved_offset)]));
        fixture.rotate_away()
    };
    send(&[0, FAR, 2 * FAR, 3 * FAR], 0);
    assert_eq!(send(&[0, FAR, 2 * FAR, 3 * FAR], 0), "");
    assert_eq!(send(&[0, FAR, 2 * FAR, 3 * FAR], FAR), "0\n");
    assert_eq!(send(&[3 * FAR], 4 * FAR), "", "a restored backup repeats the latest events");
}

#[test]
fn the_journal_of_an_earlier_release_opens_whole() {
    assert_eq!(lines_after_upgrade(0), "0\n1\n2\n");
}

#[test]
fn a_move_right_after_an_upgrade_writes_all_lines_again() {
    assert_eq!(lines_after_upgrade(9), "0\n1\n0\n1\n2\n3\n");
}

/// The files are those that release 0.5.0 leaves after the events 0 to 3: the first is in the journal's previous part,
/// the second in the current one, the third was never written, and the last was read ahead.
fn lines_after_upgrade(moved_ns: u64) -> String {
    use xxhash_rust::xxh3::xxh3_64;
    let fixture = Fixture::new();
    let text = |text: &str| [&(text.len() as u32).to_le_bytes(), text.as_bytes()].concat();
    let entry = |body: Vec<u8>| [&(body.len() as u32).to_le_bytes()[..], &xxh3_64(&body).to_le_bytes(), &body].concat();
    let write = |offset: u64| {
        let hash = xxh3_64(format!("{offset}\n").as_bytes()) as u32;
        let line = [&3u32.to_le_bytes()[..], &offset.to_le_bytes(), &2u32.to_le_bytes(), &hash.to_le_bytes()].concat();
        let path = text(fixture.path("f").to_str().unwrap());
        entry([&text("0123")[..], &path, &(2 * offset).to_le_bytes(), &line].concat())
    };
    let unacked = br#"[{"stream":["default",0],"logs":{"0123":{"whole":[[3,0,8]],"by_rule":{}}},"newest":[3,3],"delivered":[3,2]}]"#;
    fs::create_dir(fixture.path(".eventstream")).unwrap();
    for (name, bytes) in [
        ("f", b"0\n1\n".to_vec()),
        (".eventstream/g.journal.old", write(0)),
        (".eventstream/g.journal", [write(1), entry(vec![0; 24]), write(2)].concat()),
        (".eventstream/g.unacked", [&xxh3_64(unacked).to_le_bytes()[..], unacked].concat()),
    ] {
        fs::write(fixture.path(name), bytes).unwrap();
    }
    drop(fixture.start(""));
    assert_eq!(fs::read_dir(fixture.path(".eventstream")).unwrap().count(), 2, "the lock and the converted journal");
    fixture.start("").send(&[0, 1, 2, 3].map(|offset| fixture.delivery(offset, moved_ns, 0)));
    fixture.read("f")
}

#[test]
fn a_line_that_another_program_has_left_open_is_closed() {
    let fixture = Fixture::new();
    let (mut files, items) = (fixture.start(""), fixture.items(&[(0, "f", "a"), (1, "f", "b"), (2, "f", "c")]));
    files.send(&items[..1]);
    files.send(&items[1..2]);
    File::options().append(true).open(fixture.path("f")).unwrap().write_all(b"open").unwrap();
    files.send(&items[2..]);
    assert_eq!(fixture.read("f"), "a\nb\nopen\nc\n");
}

#[test]
fn a_file_with_two_paths_gets_one_header_and_each_line_once() {
    let fixture = Fixture::new();
    fs::write(fixture.path("f"), "").and_then(|()| fs::hard_link(fixture.path("f"), fixture.path("g"))).unwrap();
    for _ in 0..2 {
        fixture.start("format: csv, columns: [h]").send(&fixture.items(&[(0, "f", "a"), (1, "g", "b")]));
        assert_eq!(fixture.read("f"), "h\na\nb\n");
    }
}

#[test]
fn links_and_other_obstacles_fail_only_their_own_file() {
    let (fixture, outside) = (Fixture::new(), TempDir::new().unwrap());
    symlink(outside.path(), fixture.path("directory-link")).unwrap();
    symlink(outside.path().join("f"), fixture.path("file-link")).unwrap();
    fs::create_dir(fixture.path("directory")).unwrap();
    let names = ["directory-link/f", "file-link", "directory", "new/f"];
    let mut files = fixture.start("mode: 0666, directory_mode: 0777");
    let Response::Each(results) = files.send(&fixture.items(&names.map(|name| (0, name, "a")))) else { panic!() };
    let faults: Vec<_> = results.into_iter().map(|result| result.err().map(|failure| failure.fault)).collect();
    assert_eq!(faults, [Some(Fault::Destination), Some(Fault::Destination), Some(Fault::Destination), None]);
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    assert_eq!(["new", "new/f"].map(|name| fixture.path(name).metadata().unwrap().mode() & 0o7777), [0o777, 0o666]);
}

#[test]
fn a_busy_file_stays_open_until_it_is_rotated_or_idle() {
    let fixture = Fixture::new();
    let is_open = |name| {
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        descriptors
            .flat_map(|it| fs::read_link(it.path()))
            .any(|path| path == fixture.path(name).canonicalize().unwrap())
    };
    let mut files = fixture.start("");
    lock(&files.writer).batch_wait = Duration::from_secs(3600);
    let next_batch_at = Instant::now() + Duration::from_secs(3600);
    for offset in 0..4 {
        if offset == 3 {
            fs::rename(fixture.path("f"), fixture.path("f.1")).unwrap();
            fs::copy(fixture.path("f.1"), fixture.path("f")).unwrap();
        }
        assert_eq!(files.send(&fixture.items(&[(offset, "f", "a")])), Response::Stored);
        assert_eq!(files.flush().unwrap().unwrap().positions.first(), Some((3, offset)));
        assert!(is_open("f") && files.flush_at() > Some(next_batch_at));
    }
    assert_eq!(["f.1", "f"].map(|name| fixture.read(name).lines().count()), [3, 4]);
    assert!(!is_open("f.1") && files.flush().is_ok() && !is_open("f"));
}

#[test]
fn an_event_with_two_files_is_retried_only_for_the_one_that_failed() {
    let fixture = Fixture::new();
    let start = || fixture.start(&format!("rules: [{{path: {:?}, continue: true}}]", fixture.path("f")));
    let event = |offset, delivery_count| {
        item_with(offset, "a", format!("f{offset}\ng{offset}\n").as_bytes(), |it| {
            it.event.delivery_count = delivery_count;
            fixture.route(&mut it.draft, "f");
            it.draft.start_line(1, 3);
            fixture.route(&mut it.draft, "g");
        })
    };
    fs::create_dir(fixture.path("g")).unwrap();
    let mut files = start();
    assert_ne!(files.send(&[event(0, 1)]), Response::Stored);
    fs::remove_dir(fixture.path("g")).unwrap();
    assert_ne!(files.send(&[event(1, 1)]), Response::Stored, "it must not overtake the first line");
    drop(files);
    fs::rename(fixture.path("f"), fixture.path("f.1")).unwrap();
    assert_eq!(start().send(&[event(0, 2), event(1, 2), event(2, 1)]), Response::Stored);
    assert_eq!(["f.1", "f", "g"].map(|name| fixture.read(name)), ["f0\nf1\n", "f2\n", "g0\ng1\ng2\n"]);
}

#[test]
fn lines_that_were_read_ahead_are_not_written_again_after_a_rotation_but_in_a_replay() {
    for (case, moved_ns, expected) in [("a restart", 0, "3\n"), ("a replay", 1, "1\n2\n3\n")] {
        let fixture = Fixture::new();
        let event = |offset, name, sub, moved_ns| {
            item_with(offset, "a", format!("{offset}\n").as_bytes(), |it| {
                it.event.sub = sub;
                it.origin.group =
                    GroupState { moved_ns, saved_offsets: Some(Vec::new()), ..GroupState::default() }.into();
                fixture.route(&mut it.draft, name);
            })
        };
        fs::create_dir(fixture.path("g")).unwrap();
        let ahead = [1, 2].map(|offset| event(offset, "f", READ_AHEAD_SUB, 0));
        fixture.start("").send(&[event(0, "g", 1, 0), ahead[0], ahead[1]]);
        fs::rename(fixture.path("f"), fixture.path("f.1")).unwrap();
        fs::remove_dir(fixture.path("g")).unwrap();
        let mut files = fixture.start("");
        assert_eq!(files.send(&[event(0, "g", 1, moved_ns)]), Response::Stored);
        (1..4).for_each(|offset| assert_eq!(files.send(&[event(offset, "f", 1, moved_ns)]), Response::Stored));
        assert_eq!(["f.1", "f", "g"].map(|name| fixture.read(name)), ["1\n2\n", expected, "0\n"], "{case}");
    }
}

#[test]
fn a_pipe_gets_each_byte_once_although_its_reader_is_late_and_stalls() {
    let (fixture, long) = (Fixture::new(), "x".repeat(100_000)); // more than a pipe holds
    let path = fixture.path("pipe");
    rustix::fs::mkfifoat(CWD, &path, Mode::RWXU).unwrap();
    let mut files = fixture.start(&format!("rules: [{{where: a, path: {path:?}}}]"));
    let mut items = fixture.items(&[(0, "f", "a"), (1, "pipe", "b"), (2, "pipe", &long), (3, "pipe", "c")]);
    items[0] = item_with(0, "a", b"a\n", |it| {
        it.draft.start_line(1, 0);
        fixture.route(&mut it.draft, "f");
    });
    let mut stored_count = |items: &[Item<'_>]| match files.send(items) {
        Response::Each(results) => results.iter().flatten().count(),
        response => usize::from(response == Response::Stored) * items.len(),
    };
    assert_eq!((stored_count(&items), &*fixture.read("f")), (1, "a\n"), "without a reader");
    let (mut reader, mut text) =
        (File::from(rustix::fs::open(&path, OFlags::NONBLOCK, Mode::empty()).unwrap()), vec![]);
    for (first, count) in [(1, 1), (2, 2)] {
        assert_eq!(stored_count(&items[first..]), count);
        assert_eq!(reader.read_to_end(&mut text).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
    assert!(text == format!("b\n{long}\nc\n").as_bytes());
}
