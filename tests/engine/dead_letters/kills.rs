//! Repeatedly kills an engine during a replay, while a sender resends some of the dead-lettered events.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Lines};
use std::net::TcpStream;
use std::process::{ChildStdout, Command};
use std::time::Duration;

use eventstream_support::process::Process;
use eventstream_tests::acks::{Ack, Responses};
use eventstream_tests::child;
use eventstream_tests::publisher::{DUPLICATE, DURABLE};

use super::*;

const KILLS: u64 = 5;

/// Ack status and reason codes from the wire protocol.
const REJECTED: (u8, u8) = (4, 1);
const FIRST_DEAD_LETTERED: (u8, u8) = (DUPLICATE | 4, 0);
const FIRST_DURABLE: (u8, u8) = (DUPLICATE | DURABLE, 0);
const PROCESSED_AS_NEW: (u8, u8) = (DURABLE, 0);

/// Returns whether the event is shed rather than rejected. Shed events never claim their IDs.
pub(super) const fn is_shed(number: u64) -> bool {
    number % 7 == 2 && number % 200 != 13
}

/// Returns whether the event fails again on replay. This applies to 1% of the events, half of which are also resent.
const fn fails_again(number: u64) -> bool {
    matches!(number % 200, 13 | 107)
}

/// Returns whether the event is resent before the first replay. This applies to 5% of the events.
const fn is_resent_before(number: u64) -> bool {
    number % 20 == 3
}

/// Returns whether the event is resent during replay number `run`. Across all runs, this applies to 5% of the events.
const fn is_resent_during(number: u64, run: u64) -> bool {
    number % 20 == 13 && number / 20 % (KILLS + 1) == run
}

pub(super) fn topic(number: u64) -> String {
    format!("t/{}", number % 3)
}

/// A client that requests acks and counts the events that it sends.
struct Sender {
    stream: TcpStream,
    reader: Reader,
    sent: u64,
}

impl Sender {
    fn connect(port: u16) -> Self {
        let stream = connect(port);
        Self { reader: Reader::new(&stream), stream, sent: 0 }
    }

    fn send(&mut self, numbers: impl IntoIterator<Item = u64>) {
        let mut bytes = Vec::new();
        for number in numbers {
            bytes.extend(frame_with_ack(Priority::Medium, Some(number), &topic(number), &number.to_be_bytes()));
            self.sent += 1;
        }
        self.stream.write_all(&bytes).unwrap();
    }

    /// Sends events in chunks, and waits for the acks of each chunk.
    fn send_and_wait(&mut self, numbers: impl IntoIterator<Item = u64>) -> Vec<Ack> {
        let (numbers, mut acks) = (numbers.into_iter().collect::<Vec<_>>(), Vec::new());
        for part in numbers.chunks(256) {
            self.send(part.iter().copied());
            acks.extend(self.reader.read(part.len()).acks);
        }
        acks
    }

    /// Returns the acks that arrived before the engine was killed.
    fn acks_until_killed(mut self) -> Vec<Ack> {
        let mut acked = Responses::default();
        while matches!(self.reader.try_next(&mut acked), Ok(true)) {}
        acked.acks
    }

    fn end(mut self) -> u64 {
        self.stream.shutdown(Shutdown::Write).unwrap();
        assert!(self.reader.read_to_end().acks.is_empty());
        self.sent
    }
}

fn number_of(ack: &Ack) -> u64 {
    number(Some(ack.id))
}

/// Sends datagrams that the engine sheds, in chunks that fit the socket buffer.
pub(super) fn shed(engine: &Engine, numbers: &[u64]) {
    let control = engine.control();
    control.set_state(State::Dropping).unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut sent = 0;
    for part in numbers.chunks(100) {
        for datagram in part.chunks(20) {
            let mut bytes = Vec::new();
            for number in datagram {
                let header =
                    FrameHeader { id: Some(u128::from(*number).to_be_bytes()), ..FrameHeader::new(Priority::Low) };
                encode(&mut bytes, &header, topic(*number).as_bytes(), &number.to_be_bytes());
            }
            socket.send_to(&bytes, ("127.0.0.1", control.ports().udp)).unwrap();
        }
        sent += part.len() as u64;
        wait_for(&control, "the shed events", |control| control.ledger().dlq.received == sent);
    }
    control.set_state(State::Running).unwrap();
}

/// Dead-letters `count` events by shedding some and rejecting the rest, then checks the acks.
pub(super) fn fill_both(dir: &Path, count: u64) {
    let engine = start(dir, all);
    let (to_shed, to_fail): (Vec<u64>, Vec<u64>) = (0..count).partition(|number| is_shed(*number));
    shed(&engine, &to_shed);
    let mut sender = Sender::connect(engine.control().ports().tcp.unwrap());
    let acks = sender.send_and_wait(to_fail.iter().copied());
    assert!(acks.iter().all(|ack| (ack.status, ack.reason) == REJECTED), "{:?}", acks.first());
    sender.end();
    let report = end(engine);
    assert_eq!((report.ledger.dlq.received, report.ledger.dlq.held), (count, count));
    let reasons = ["rejected", "shed_dropping"].map(|reason| report.ledger.events.dead_lettered[reason]);
    assert_eq!(reasons, [to_fail.len() as u64, to_shed.len() as u64]);
}

/// Resends events before the replay starts. A resent event that originally failed is a duplicate. A resent event that
/// was originally shed is processed as new, so its dead letter becomes a duplicate.
fn resend_before(dir: &Path, count: u64) {
    let engine = start(dir, fails_again);
    let resent: Vec<u64> = (0..count).filter(|number| is_resent_before(*number)).collect();
    let mut sender = Sender::connect(engine.control().ports().tcp.unwrap());
    for ack in sender.send_and_wait(resent.iter().copied()) {
        let expected = if is_shed(number_of(&ack)) { PROCESSED_AS_NEW } else { FIRST_DEAD_LETTERED };
        assert_eq!((ack.status, ack.reason), expected, "{}", number_of(&ack));
    }
    let (sent, report) = (sender.end(), end(engine));
    let events = &report.ledger.events;
    let new_count = resent.iter().filter(|number| is_shed(**number)).count() as u64;
    assert_eq!(
        (events.accepted, events.processed.transactional, events.duplicate),
        (sent, new_count, sent - new_count)
    );
    assert_eq!((report.ledger.dlq.received, report.ledger.dlq.held), (0, count));
}

/// Checks the acks of events that were resent during a replay. Each resent event is either processed or acked with the
/// original event's outcome.
fn check_during(acks: &[Ack], before: &OnDisk, after: &OnDisk) {
    for ack in acks {
        let (number, acked) = (number_of(ack), (ack.status, ack.reason));
        let allowed: &[(u8, u8)] = match number {
            _ if before.is_logged(number) => &[FIRST_DURABLE],
            _ if fails_again(number) => &[FIRST_DEAD_LETTERED],
            _ if is_shed(number) => &[PROCESSED_AS_NEW, FIRST_DURABLE],
            _ => &[FIRST_DEAD_LETTERED, FIRST_DURABLE],
        };
        assert!(allowed.contains(&acked), "{number} was acked with {acked:?}");
        assert!(
            acked == FIRST_DEAD_LETTERED || after.is_logged(number),
            "{number} was acked with {acked:?}, but is not in the log"
        );
    }
}

/// Checks that each event is stored exactly once, in either the log or the dead letter queue. The exception is a shed
/// event that was resent, which is in both until its dead letter is replayed.
fn check_places(on_disk: &OnDisk, count: u64) {
    assert_eq!(on_disk.found.len() as u64, count);
    for (number, places) in &on_disk.found {
        let copied = is_shed(*number) && number % 10 == 3 && *places == (1, 1);
        assert!(copied || places.0 + places.1 == 1, "{number} {places:?}");
        assert!(!fails_again(*number) || *places == (0, 1), "{number} {places:?}");
    }
}

/// Environment variable that passes the data directory to the test's child process.
pub(super) const DIRECTORY: &str = "DEAD_LETTERS_OF";

/// Replays dead letters and prints the progress, until the process is killed.
fn replay_until_killed(dir: &Path) {
    let engine = start(dir, fails_again);
    let control = engine.control();
    let dead_letters = control.dead_letters().unwrap();
    let held = control.ledger().dlq.held;
    println!("port {}\nheld {held}", control.ports().tcp.unwrap());
    // Make the replay take at least half a second, so that every kill interrupts it.
    let per_s = Some(2 * letters(DEAD_LETTER_COUNT));
    dead_letters.replay(ReplayOrder { per_s, ..order(LetterFilter::default()) }).unwrap();
    loop {
        let status = dead_letters.replay_status().unwrap();
        println!("ended {}", status.processed + status.duplicate + status.dead_lettered);
        std::thread::sleep(Duration::from_micros(500));
    }
}

const DEAD_LETTER_COUNT: u64 = 800;

/// A handle to the test's child process.
pub(super) struct ChildEngine {
    process: Process,
    lines: Lines<BufReader<ChildStdout>>,
}

impl ChildEngine {
    /// Reruns the calling test in a child process. `disk` configures the child's disk fault injection.
    pub(super) fn start(dir: &Path, disk: Option<&str>) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(child::this_test()).env(DIRECTORY, dir).envs(disk.map(|spec| ("EVENTSTREAM_DISK_FAULT", spec)));
        let (process, output) = Process::spawn_piped(&mut command).unwrap();
        Self { process, lines: output.lines() }
    }

    /// Reads the child's output until `word` is followed by a number of at least `at_least`, and returns that number.
    pub(super) fn receive(&mut self, word: &str, at_least: u64) -> u64 {
        let lines = self.lines.by_ref().map_while(Result::ok);
        let mut numbers = lines.filter_map(|line| line.split_once(word)?.1.trim().parse::<u64>().ok());
        numbers.find(|number| *number >= at_least).expect("the child exited unexpectedly")
    }

    pub(super) fn kill(&mut self) {
        self.process.kill();
    }
}

/// Starts a replay in a child process and kills the process. During the replay, resends the events in `waiting` and
/// removes the acked ones from it.
fn one_killed(dir: &Path, count: u64, before: &OnDisk, waiting: &mut BTreeSet<u64>) -> OnDisk {
    let mut replaying = ChildEngine::start(dir, None);
    let port = replaying.receive("port ", 1) as u16;
    assert_eq!(replaying.receive("held ", 0), before.held(), "dead letters in the queue after recovery");
    replaying.receive("ended ", count / 32);
    let mut sender = Sender::connect(port);
    sender.send(waiting.iter().copied());
    let telling = std::thread::spawn(move || sender.acks_until_killed());
    replaying.receive("ended ", count / 8);
    replaying.kill();
    let (acks, after) = (telling.join().unwrap(), OnDisk::of(dir));
    check_during(&acks, before, &after);
    check_places(&after, count);
    for ack in &acks {
        assert!(waiting.remove(&number_of(ack)), "{} was acked twice", number_of(ack));
    }
    after
}

/// Runs the final replay to completion.
fn last_run(dir: &Path, count: u64, before: &OnDisk, waiting: &BTreeSet<u64>) {
    let engine = start(dir, fails_again);
    let control = engine.control();
    assert_eq!(control.ledger().dlq.held, before.held());
    let mut sender = Sender::connect(control.ports().tcp.unwrap());
    let acks = std::thread::scope(|scope| {
        let resending = scope.spawn(|| sender.send_and_wait(waiting.iter().copied()));
        let status = replay(&control, LetterFilter::default());
        let failing = (0..count).filter(|number| fails_again(*number)).count() as u64;
        assert_eq!((status.replayed, status.dead_lettered, status.kept), (before.held(), failing, 0));
        assert_eq!(status.processed + status.duplicate, status.replayed - failing, "{status:?}");
        resending.join().unwrap()
    });
    let resent = (0..count).filter(|number| number % 10 == 3);
    for ack in sender.send_and_wait(resent) {
        let expected = if fails_again(number_of(&ack)) { FIRST_DEAD_LETTERED } else { FIRST_DURABLE };
        assert_eq!((ack.status, ack.reason), expected, "{}", number_of(&ack));
    }
    let (sent, report) = (sender.end(), end(engine));
    let after = OnDisk::of(dir);
    check_during(&acks, before, &after);
    let (events, dlq) = (&report.ledger.events, &report.ledger.dlq);
    assert_eq!((events.accepted, events.replayed), (sent, before.held()));
    assert_eq!(events.processed.transactional, after.logged() - before.logged());
    assert_eq!((dlq.held_at_start, dlq.replayed), (before.held() + before.ended, before.held() + before.ended));
    assert_eq!((dlq.purged, dlq.evicted, dlq.held), (0, 0, after.held()));
    assert_each_once(dir, count, fails_again);
}

#[test]
fn killed_replays_neither_lose_nor_duplicate_dead_letters() {
    if let Some(dir) = std::env::var_os(DIRECTORY) {
        return replay_until_killed(Path::new(&dir));
    }
    let (dir, count) = (TempDir::new().unwrap(), letters(DEAD_LETTER_COUNT));
    fill_both(dir.path(), count);
    resend_before(dir.path(), count);
    let mut on_disk = OnDisk::of(dir.path());
    let (mut waiting, mut ended) = (BTreeSet::new(), 0);
    for run in 0..KILLS {
        waiting.extend((0..count).filter(|number| is_resent_during(*number, run)));
        on_disk = one_killed(dir.path(), count, &on_disk, &mut waiting);
        ended += on_disk.ended;
    }
    assert!(ended > 0, "no kill came between the log's record of an event and the removal of its dead letter");
    waiting.extend((0..count).filter(|number| is_resent_during(*number, KILLS)));
    last_run(dir.path(), count, &on_disk, &waiting);
}
