use std::fs;
use std::io::Read as _;
use std::os::unix::fs::symlink;

use rustix::fs::{CWD, Mode, OFlags};
use tempfile::TempDir;

use super::*;
use crate::config::Config;
use crate::item::tests::item_with;
use crate::item::{Draft, READ_AHEAD_SUB};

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
        assert_eq!(fixture.start(options).send(&items), Response::Stored);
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
fn a_restart_looks_in_renamed_files_only_for_unsynced_lines_and_never_changes_them() {
    for (case, is_synced, rest, expected) in [
        ("unsynced", false, "a\nb\n", "c\n"),
        ("cut", false, "a\nb", "b\nc\n"),
        ("synced", true, "a\nb\n", "a\nb\nc\n"),
    ] {
        let fixture = Fixture::new();
        let items = [(0, b"a\n"), (1, b"b\n"), (2, b"c\n")].map(|(offset, line)| {
            item_with(offset, "a", line, |it| {
                it.event.delivery_count = 2;
                fixture.route(&mut it.draft, "f");
            })
        });
        let mut files = fixture.start("");
        let mut writer = lock(&files.writer);
        (writer.wanted_count, writer.batch_wait) = (1, Duration::from_secs(3600));
        writer.synced_at = (!is_synced).then(Instant::now);
        drop(writer);
        files.send(&items[..2]);
        drop(files);
        fs::rename(fixture.path("f"), fixture.path("f.1")).unwrap();
        fs::write(fixture.path("f.1"), rest).unwrap();
        assert_eq!(fixture.start("").send(&items), Response::Stored);
        assert_eq!(["f.1", "f"].map(|name| fixture.read(name)), [rest, expected], "{case}");
    }
}

#[test]
fn an_equal_line_of_another_event_is_not_mistaken_for_a_lost_one() {
    let fixture = Fixture::new();
    let items = fixture.items(&[(0, "f", "same"), (1, "f", "same")]);
    fixture.start("").send(&items[..1]);
    fs::write(fixture.path("f"), "").unwrap();
    fixture.start("").send(&items[1..]);
    fixture.start("").send(&items);
    assert_eq!(fixture.read("f"), "same\nsame\n");
}

#[test]
fn a_replay_with_another_path_or_line_is_written() {
    let fixture = Fixture::new();
    fixture.start("").send(&fixture.items(&[(0, "f", "a"), (1, "f", "b")]));
    fixture.start("").send(&fixture.items(&[(0, "g", "a"), (1, "f", "c")]));
    assert_eq!([fixture.read("f"), fixture.read("g")], ["a\nb\nc\n", "a\n"]);
}

#[test]
fn lines_that_were_rotated_away_are_written_again_and_counted() {
    let fixture = Fixture::new();
    let items = fixture.items(&[(0, "f", "a"), (1, "g", "b"), (2, "f", "c")]);
    fixture.start("").send(&items[..2]);
    fs::rename(fixture.path("f"), fixture.path("f.1")).unwrap();
    let mut files = fixture.start("");
    fs::write(fixture.path("f"), "no line break").unwrap();
    assert_eq!((files.send(&items), files.take_counts().resent), (Response::Stored, 1));
    assert_eq!([fixture.read("f"), fixture.read("g")], ["no line break\na\nc\n", "b\n"]);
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
    for (case, delivery_count, expected) in [("a restart", 2, "3\n"), ("a replay", 1, "1\n2\n3\n")] {
        let fixture = Fixture::new();
        let event = |offset, name, sub, delivery_count| {
            item_with(offset, "a", format!("{offset}\n").as_bytes(), |it| {
                (it.event.sub, it.event.delivery_count) = (sub, delivery_count);
                fixture.route(&mut it.draft, name);
            })
        };
        fs::create_dir(fixture.path("g")).unwrap();
        let ahead = [1, 2].map(|offset| event(offset, "f", READ_AHEAD_SUB, 1));
        fixture.start("").send(&[event(0, "g", 1, 1), ahead[0], ahead[1]]);
        fs::rename(fixture.path("f"), fixture.path("f.1")).unwrap();
        fs::remove_dir(fixture.path("g")).unwrap();
        let mut files = fixture.start("");
        assert_eq!(files.send(&[event(0, "g", 1, delivery_count)]), Response::Stored);
        (1..4).for_each(|offset| assert_eq!(files.send(&[event(offset, "f", 1, 1)]), Response::Stored));
        assert_eq!(["f.1", "f", "g"].map(|name| fixture.read(name)), ["1\n2\n", expected, "0\n"], "{case}");
        drop(files);
        assert!(fs::read(fixture.path(".eventstream/g.unacked")).unwrap().ends_with(b"[]"), "{case}");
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
