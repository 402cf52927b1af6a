mod shared_reader;

use std::collections::HashMap;
use std::sync::Mutex;

use eventstream_core::frame::{Class, FrameHeader, Priority, encode};
use eventstream_core::log_options::LogOptions;
use eventstream_metrics::Counters;
use eventstream_names::registry::Entries;
use eventstream_names::{Definition, NameKind, Run, SAVE_AFTER_NS, SavedPosition};
use eventstream_storage::TopicFilter;
use eventstream_storage::disk::{Disk, FaultyDisk, RealDisk};
use eventstream_storage::format::Record;
use eventstream_storage::log::EventLog;
use tempfile::TempDir;

use super::super::client::Client;
use super::super::client_request::Response;
use super::super::link::{ConnectionKey, NameCommand};
use super::super::write_lock::WriteLock;
use super::cursor::SavedCursor;
use super::name::SavedName;
use super::store::Batch;
use super::*;

/// Test fixture: a temporary directory with an event log and its names.
struct Fixture {
    disk: Arc<FaultyDisk>,
    log: EventLog,
    streams: Streams,
    names: Names,
    counters: Counters,
    clients: HashMap<ConnectionKey, Client>,
    /// The peer ends of the clients' sockets, which are never read.
    peers: Vec<std::os::unix::net::UnixStream>,
    now: Nanos,
    /// Declared last, so that it outlives the log and the store.
    directory: TempDir,
}

const CLASSES: [bool; 3] = [false, true, true];

/// Returns a position whose open records have these offsets and attempts.
pub(super) fn position(epoch: u32, next: u64, open: &[(u64, u8)]) -> SavedPosition {
    let open = open.iter().map(|(offset, attempt)| (*offset, Run::single(*attempt))).collect();
    SavedPosition { open, ..SavedPosition::at(epoch, next) }
}

pub(super) fn saved(name: &str, position: SavedPosition) -> SavedName {
    let filter = TopicFilter::parse("a").unwrap();
    let definition = Definition { filter, payload_filter: None, classes: CLASSES, by_topic: false };
    let cursors = vec![SavedCursor { stream: "default".into(), position, ..SavedCursor::default() }];
    SavedName { record: name::Record::new(NameKind::Durable, name.into(), None, definition), cursors }
}

fn append(log: &mut EventLog, topic: &str, records: u64) {
    for number in 0..records {
        let mut frame = Vec::new();
        encode(&mut frame, &FrameHeader::new(Priority::Medium), topic.as_bytes(), &number.to_be_bytes());
        log.append(&Record::event(number, Class::Transactional, &frame)).unwrap();
    }
    log.write(0).unwrap();
    log.sync(0).unwrap();
}

impl Fixture {
    fn new(records: u64, kept: Vec<SavedName>) -> Self {
        Self::with(records, kept, None)
    }

    /// With a `cluster`, the log is its replicated stream.
    fn with(records: u64, kept: Vec<SavedName>, cluster: Option<Box<dyn ClusterLink>>) -> Self {
        let directory = TempDir::new().unwrap();
        let (mut log, _) =
            EventLog::open(Arc::new(RealDisk), &directory.path().join("log"), LogOptions::new("default")).unwrap();
        append(&mut log, "a", records);
        let disk = Arc::new(FaultyDisk::new(&directory.path().join("journal")).unwrap());
        let streams = match cluster {
            Some(_) => Streams::default().with_replicated(vec![(log.view(), Some(Vec::new()))]),
            None => Streams::new([log.view()]),
        };
        let mut store = Store::open(disk.clone() as Arc<dyn Disk>, &directory.path().join("names"), None).unwrap();
        store.save(Batch { names: kept, ..Batch::default() }).unwrap();
        let waker = Waker::new().unwrap();
        let spec = DurableSpec {
            store: Some(store),
            letters: None,
            names_max: 8,
            cluster,
            waker,
            is_confirmed: Box::new(|| true),
        };
        let names = Names::new(spec, &streams);
        let counters = Counters::default();
        Self { directory, disk, log, streams, names, counters, clients: HashMap::new(), peers: Vec::new(), now: 0 }
    }

    /// Runs the agent's maintenance, and waits for the disk.
    fn maintain(&mut self) {
        self.names.maintain(&self.streams, self.now);
        while self.names.saver.is_saving() {
            std::thread::yield_now();
            self.names.maintain(&self.streams, self.now);
        }
    }

    /// Returns `waiting` as the error if the join does not complete in a few cycles.
    fn join(&mut self, connection: ConnectionKey, asked: &str) -> Result<(), &'static str> {
        let asked = crate::request::subscribe(asked.as_bytes()).unwrap();
        let options = asked.kept.clone().unwrap();
        let key = (connection, asked.sub);
        let mut step = JoinStep::New;
        let attempt = |_| {
            let joining = Joining::new(&asked, &options, CLASSES, &self.streams);
            let joined = match self.names.join(key, joining, &mut step, self.now, &mut self.counters) {
                Ok(_) => Some(Ok(())),
                Err(Halt::Refused(refusal)) => Some(Err(refusal.code)),
                Err(Halt::Waiting) => None,
            };
            self.maintain();
            joined
        };
        let joined = (0..5).find_map(attempt).unwrap_or(Err("waiting"));
        joined.inspect_err(|_| self.names.cancel_join(key, &step))?;
        self.clients.entry(connection).or_insert_with(|| {
            let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
            self.peers.push(theirs);
            Client::new(ours.into(), WriteLock::default())
        });
        Ok(())
    }

    fn step(&mut self) -> usize {
        let mut context = DeliveryContext {
            streams: &self.streams,
            clients: &mut self.clients,
            counters: &mut self.counters,
            room: 1 << 20,
            readers: &mut Default::default(),
            now: self.now,
            touched: &mut Vec::new(),
        };
        let (count, failed) = self.names.step(&mut context);
        assert!(failed.is_none(), "{failed:?}");
        self.maintain();
        count
    }

    fn done(&mut self, key: Key, offsets: &[u64]) -> bool {
        self.names.table.respond(key, Response::Done(offsets.to_vec()), self.now)
    }

    fn delete(&mut self, kind: Option<NameKind>, name: &str) -> Result<NameKind, String> {
        let (answer, result) = std::sync::mpsc::channel();
        self.names.run(NameCommand::Delete { kind, name: name.into(), answer }, &self.streams, self.now);
        (0..5).for_each(|_| self.maintain());
        result.try_recv().unwrap()
    }

    fn wait_for_timer(&mut self) -> usize {
        self.now = self.names.due(self.now).unwrap();
        self.step()
    }

    fn on_disk(&self) -> Vec<SavedPosition> {
        let store = Store::open(Arc::new(RealDisk), &self.directory.path().join("names"), None).unwrap();
        store.contents().names.values().map(|saved| saved.cursors[0].position.clone()).collect()
    }

    fn offsets(&mut self) -> Vec<u64> {
        self.names.list(&self.streams, self.now).iter().map(|name| name.position.offset).collect()
    }

    fn offset(&mut self) -> u64 {
        self.offsets()[0]
    }
}

const DURABLE: &str = r#"{"sub":1,"filter":"a","durable":"d","max_in_flight":2}"#;

#[test]
fn reads_stop_at_max_in_flight_and_changes_are_saved() {
    let mut fixture = Fixture::new(5, Vec::new());
    fixture.join(1, DURABLE).unwrap();
    assert_eq!((fixture.on_disk()[0].next, fixture.step(), fixture.step()), (0, 2, 0));
    assert!(fixture.done((1, 1), &[1]) && !fixture.done((1, 2), &[0]));
    assert_eq!((fixture.step(), fixture.offset()), (1, 0));
    assert!(fixture.done((1, 1), &[0]));
    assert_eq!((fixture.step(), fixture.offset()), (1, 2));
    assert_eq!(fixture.on_disk()[0].next, 0, "the save was not due yet");
    fixture.wait_for_timer();
    assert!(fixture.now <= 1_000_000_000);
    assert_eq!(Vec::from_iter(fixture.on_disk()[0].records().map(|(offset, _)| offset)), [2, 3]);
    assert_eq!(fixture.names.due(fixture.now), None);
}

#[test]
fn a_truncated_position_resumes_at_the_first_valid_offset() {
    let mut fixture = Fixture::new(3, vec![saved("d", position(900, 50, &[(1, 1), (40, 1)]))]);
    fixture.join(1, DURABLE).unwrap();
    // The member gets a gap notice, and then the unacknowledged record from before the truncation.
    assert_eq!((fixture.step(), fixture.offset()), (0, 1));
    let client = fixture.clients.get_mut(&1).unwrap();
    assert!(client.waiting_bytes() > 0, "expected a buffered gap notice");
    client.flush();
    assert_eq!(fixture.step(), 1);
    assert!(fixture.done((1, 1), &[1]));
    fixture.wait_for_timer();
    assert_eq!(fixture.on_disk(), [position(fixture.log.epoch(), 3, &[])]);
}

#[test]
fn a_name_is_not_created_or_deleted_if_that_cannot_be_saved() {
    let mut fixture = Fixture::new(2, Vec::new());
    fixture.disk.faults().fail_syncs(1);
    assert_eq!(fixture.join(1, DURABLE), Err("not_kept"));
    fixture.maintain();
    assert_eq!((fixture.offsets(), fixture.on_disk()), (Vec::new(), Vec::new()));
    fixture.join(1, DURABLE).unwrap();
    fixture.step();
    assert!(fixture.done((1, 1), &[0]));
    fixture.names.table.leave((1, 1), true);
    fixture.disk.faults().fail_syncs(1);
    assert!(fixture.delete(None, "d").is_err());
    assert_eq!((fixture.on_disk(), fixture.offset()), (vec![position(fixture.log.epoch(), 2, &[(1, 2)])], 1));
    assert_eq!(fixture.delete(None, "d"), Ok(NameKind::Durable));
    assert_eq!(fixture.on_disk(), []);
}

#[test]
fn a_name_can_be_joined_only_with_its_own_options() {
    let mut fixture = Fixture::new(1, Vec::new());
    fixture.join(1, DURABLE).unwrap();
    assert_eq!(fixture.join(2, DURABLE), Err("durable_in_use"));
    assert_eq!(fixture.join(2, r#"{"sub":1,"filter":"b","durable":"d"}"#), Err("durable_mismatch"));
    fixture.join(2, r#"{"sub":1,"filter":"a","group":"d"}"#).unwrap();
    fixture.join(3, r#"{"sub":1,"filter":"a","group":"d"}"#).unwrap();
    assert_eq!(fixture.join(3, r#"{"sub":2,"filter":"a","group":"d","key":"topic"}"#), Err("group_mismatch"));
    assert_eq!(fixture.join(4, r#"{"sub":1,"filter":"a","durable":"s","stream":"s"}"#), Err("no_such_stream"));
    assert!(fixture.delete(None, "d").unwrap_err().contains("--kind"));
    assert!(fixture.delete(Some(NameKind::Group), "d").unwrap_err().contains("in use"));
}

/// An in-memory stand-in for the cluster's log, as its leader or as a node that has no leader.
#[derive(Clone, Default)]
struct Link(Arc<Mutex<Log>>);

#[derive(Default)]
struct Log {
    /// The current term, if this node is the leader.
    term: Option<u64>,
    entries: BTreeMap<String, Vec<u8>>,
    /// Whether the other nodes do not respond, and the save that waits for them.
    lacks_quorum: bool,
    waiting: Option<Done<()>>,
}

impl ClusterLink for Link {
    fn log_id(&self) -> Option<u64> {
        Some(1)
    }

    fn end_at_startup(&self, _key: &str) -> u64 {
        0
    }

    fn is_moving_topics(&self) -> bool {
        false
    }

    fn term(&self) -> Option<u64> {
        self.0.lock().unwrap().term
    }

    fn load(&self, done: Done<(u64, Entries)>) {
        let log = self.0.lock().unwrap();
        done(Ok((log.term.unwrap(), log.entries.clone().into_iter().collect())));
    }

    fn save(&self, _: u64, entries: Entries, done: Done<()>) {
        let mut log = self.0.lock().unwrap();
        if log.lacks_quorum {
            log.waiting = Some(done);
        } else {
            log.entries.extend(entries);
            log.entries.retain(|_, value| !value.is_empty());
            done(Ok(()));
        }
    }

    fn call_leader(&self, _: Vec<u8>, done: Done<Vec<u8>>) {
        done(Err("there is no leader".into()));
    }

    fn take_call(&self) -> Option<(Vec<u8>, Done<Vec<u8>>)> {
        None
    }
}

#[test]
fn only_the_leader_serves_a_name_that_has_only_replicated_events() {
    let link = Link::default();
    let mut fixture = Fixture::with(3, Vec::new(), Some(Box::new(link.clone())));
    assert_eq!(fixture.join(1, DURABLE), Err(NOT_LEADER));

    link.0.lock().unwrap().term = Some(7);
    fixture.join(1, DURABLE).unwrap();
    assert!(link.0.lock().unwrap().entries.contains_key("durable d") && fixture.on_disk().is_empty());
    assert_eq!(fixture.step(), 2);
    fixture.done((1, 1), &[0]);
    while fixture.now < 2 * SAVE_AFTER_NS {
        fixture.wait_for_timer();
    }

    // Another node becomes the leader for a while.
    link.0.lock().unwrap().term = None;
    fixture.wait_for_timer();
    assert_eq!(
        Vec::from_iter(fixture.names.table.evicted.iter().map(|(key, why)| (*key, why.code))),
        [((1, 1), NOT_LEADER)]
    );
    assert_eq!((fixture.join(1, DURABLE), fixture.offsets()), (Err(NOT_LEADER), Vec::new()));
    link.0.lock().unwrap().term = Some(9);
    fixture.wait_for_timer();
    assert_eq!(fixture.offset(), 1);
    fixture.delete(None, "d").unwrap();
    assert!(link.0.lock().unwrap().entries.is_empty());
}

#[test]
fn a_dead_letter_that_cannot_be_stored_keeps_a_lease_only_briefly() {
    let link = Link::default();
    link.0.lock().unwrap().term = Some(7);
    let mut fixture = Fixture::with(3, Vec::new(), Some(Box::new(link)));
    let (letters, _stalled_writer) =
        eventstream_storage::consumer_letters(Waker::new().unwrap(), Waker::new().unwrap());
    fixture.names.replays.letters = Some(letters);
    fixture.join(1, DURABLE).unwrap();
    fixture.step();
    fixture.names.table.respond((1, 1), Response::Reject { offset: 0, reason: String::new() }, fixture.now);
    fixture.names.table.leave((1, 1), false);
    for (seconds, is_held) in [(1, true), (3, false)] {
        while fixture.now < seconds * 1_000_000_000 {
            fixture.wait_for_timer();
        }
        assert_eq!(fixture.names.table.names.values().any(|name| name.cursors[0].is_held()), is_held, "{seconds} s");
    }
    assert_eq!(fixture.offset(), 0);
}

#[test]
fn a_new_name_waits_for_a_majority_and_a_failed_save_is_repeated() {
    let link = Link::default();
    *link.0.lock().unwrap() = Log { term: Some(7), lacks_quorum: true, ..Log::default() };
    let mut fixture = Fixture::with(3, Vec::new(), Some(Box::new(link.clone())));
    assert_eq!(fixture.join(1, DURABLE), Err("waiting"));

    let done = link.0.lock().unwrap().waiting.take().unwrap();
    link.0.lock().unwrap().lacks_quorum = false;
    done(Err("the cluster's log is overloaded".into()));
    (0..3).for_each(|_| _ = fixture.wait_for_timer());
    assert!(link.0.lock().unwrap().entries.contains_key("durable d"));
    fixture.join(1, DURABLE).unwrap();
    assert_eq!(fixture.step(), 2);
}
