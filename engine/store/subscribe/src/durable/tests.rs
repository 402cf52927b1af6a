mod shared_reader;

use eventstream_core::frame::{Class, FrameHeader, Priority, encode};
use eventstream_core::log_options::LogOptions;
use eventstream_metrics::Counters;
use eventstream_storage::disk::{Disk, FaultyDisk, RealDisk};
use eventstream_storage::format::Record;
use eventstream_storage::log::EventLog;
use tempfile::TempDir;

use super::super::client::Client;
use super::super::client_request::Response;
use super::super::link::ConnectionKey;
use super::super::write_lock::WriteLock;
use super::*;

/// Test fixture: a temporary directory with an event log and its durable consumers.
struct Fixture {
    disk: Arc<FaultyDisk>,
    log: EventLog,
    streams: Streams,
    names: DurableConsumers,
    counters: Counters,
    clients: HashMap<ConnectionKey, Client>,
    /// The peer ends of the clients' sockets, which are never read.
    peers: Vec<std::os::unix::net::UnixStream>,
    now: Nanos,
    /// Declared last, so that it outlives the log and the store.
    directory: TempDir,
}

const CLASSES: [bool; 3] = [false, true, true];

pub(super) fn saved(next: u64, undone: Vec<(u64, u8)>, epoch: u32) -> Saved {
    let (kind, by_topic, classes) = (NameKind::Durable, false, CLASSES);
    Saved {
        kind,
        name: "d".into(),
        filter: "a".into(),
        payload_filter: None,
        classes,
        stream: "default".into(),
        by_topic,
        epoch,
        next,
        moved_ns: 0,
        suspects: Vec::new(),
        delayed: Vec::new(),
        undone,
    }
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
    fn new(records: u64, kept: Vec<Saved>) -> Self {
        let directory = TempDir::new().unwrap();
        let (mut log, _) =
            EventLog::open(Arc::new(RealDisk), &directory.path().join("log"), LogOptions::new("default")).unwrap();
        append(&mut log, "a", records);
        let disk = Arc::new(FaultyDisk::new(&directory.path().join("journal")).unwrap());
        let streams = Streams::new([log.view()]);
        let (store, _) = Store::open(disk.clone() as Arc<dyn Disk>, &directory.path().join("names"), None).unwrap();
        let spec = DurableSpec { store: Some(store), saved: kept, letters: None, names_max: 8, cluster: None };
        let names = DurableConsumers::new(spec, &streams, 0);
        let (counters, clients, peers) = (Counters::default(), HashMap::new(), Vec::new());
        Self { directory, disk, log, streams, names, counters, clients, peers, now: 0 }
    }

    fn join(&mut self, connection: ConnectionKey, asked: &str) -> Result<(), &'static str> {
        let asked = crate::request::subscribe(asked.as_bytes()).unwrap();
        let kept = asked.kept.clone().unwrap();
        let joining = Joining {
            asked: &asked,
            filter: None,
            options: &kept,
            classes: CLASSES,
            streams: &self.streams,
            user: None,
        };
        let joined = self.names.join((connection, asked.sub), &joining, self.now, &mut self.counters);
        joined.map_err(|refusal| refusal.code)?;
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
        self.names.save_if_due(self.now);
        count
    }

    fn on_disk(&self) -> Vec<Saved> {
        Store::open(Arc::new(RealDisk), &self.directory.path().join("names"), None).unwrap().1
    }

    fn offset(&self) -> u64 {
        self.names.list(&self.streams)[0].position.offset
    }
}

const DURABLE: &str = r#"{"sub":1,"filter":"a","durable":"d","start":"earliest","max_in_flight":2}"#;

#[test]
fn reads_stop_at_max_in_flight_and_changes_are_saved() {
    let mut fixture = Fixture::new(5, Vec::new());
    fixture.join(1, DURABLE).unwrap();
    assert_eq!((fixture.on_disk()[0].next, fixture.step(), fixture.step()), (0, 2, 0));
    assert!(
        fixture.names.respond((1, 1), Response::Done(vec![1]), fixture.now)
            && !fixture.names.respond((1, 2), Response::Done(vec![0]), fixture.now)
    );
    assert_eq!((fixture.step(), fixture.offset()), (1, 0));
    assert!(fixture.names.respond((1, 1), Response::Done(vec![0]), fixture.now));
    assert_eq!((fixture.step(), fixture.offset()), (1, 2));
    assert_eq!(fixture.on_disk()[0].next, 0, "the save was not due yet");
    fixture.now = fixture.names.due().unwrap();
    assert!(fixture.now <= 1_000_000_000);
    fixture.step();
    assert_eq!(fixture.on_disk(), [saved(4, vec![(2, 1), (3, 1)], fixture.log.epoch())]);
    assert_eq!(fixture.names.due(), None);
}

#[test]
fn a_truncated_position_resumes_at_the_first_valid_offset() {
    let mut fixture = Fixture::new(3, vec![saved(50, vec![(1, 1), (40, 1)], 900)]);
    fixture.join(1, DURABLE).unwrap();
    // The member gets a gap notice, and then the unacknowledged record from before the truncation.
    assert_eq!((fixture.step(), fixture.offset()), (0, 1));
    let client = fixture.clients.get_mut(&1).unwrap();
    assert!(client.waiting_bytes() > 0, "expected a buffered gap notice");
    client.flush();
    assert_eq!(fixture.step(), 1);
    assert!(fixture.names.respond((1, 1), Response::Done(vec![1]), fixture.now));
    fixture.now = fixture.names.due().unwrap();
    fixture.step();
    assert_eq!(fixture.on_disk(), [saved(3, Vec::new(), fixture.log.epoch())]);
}

#[test]
fn a_consumer_is_not_created_if_it_cannot_be_saved() {
    let mut fixture = Fixture::new(2, Vec::new());
    fixture.disk.faults().fail_syncs(1);
    assert_eq!(fixture.join(1, DURABLE), Err("not_kept"));
    assert_eq!((fixture.names.list(&fixture.streams), fixture.on_disk()), (Vec::new(), Vec::new()));
    fixture.join(1, DURABLE).unwrap();
    fixture.step();
    assert!(fixture.names.respond((1, 1), Response::Done(vec![0]), fixture.now));
    // Likewise, a consumer stays if its deletion cannot be saved.
    fixture.names.leave((1, 1), fixture.now);
    fixture.disk.faults().fail_syncs(1);
    assert!(fixture.names.delete(None, "d", 0).is_err());
    assert_eq!((fixture.on_disk().len(), fixture.offset()), (1, 1));
    // Changes made during a disk failure are saved once the disk recovers.
    fixture.now = fixture.names.due().unwrap();
    fixture.disk.faults().fail_syncs(1);
    fixture.step();
    assert_eq!(fixture.on_disk()[0].undone, []);
    fixture.now = fixture.names.due().unwrap();
    fixture.step();
    assert_eq!(fixture.on_disk()[0].undone, [(1, 2)]);
    assert_eq!(fixture.names.delete(None, "d", 0), Ok(NameKind::Durable));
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
    assert!(fixture.names.delete(None, "d", 0).unwrap_err().contains("--kind"));
    assert!(fixture.names.delete(Some(NameKind::Group), "d", 0).unwrap_err().contains("in use"));
}

/// An in-memory stand-in for the cluster's position store.
#[derive(Clone, Default)]
struct Kept(Arc<std::sync::Mutex<Log>>);

#[derive(Default)]
struct Log {
    /// The current term, if this node is the leader.
    term: Option<u64>,
    positions: std::collections::BTreeMap<String, Vec<u8>>,
}

impl SharedPositions for Kept {
    fn identity(&self) -> Option<String> {
        Some("c1".to_owned())
    }

    fn term(&self) -> Option<u64> {
        self.0.lock().unwrap().term
    }

    fn load(&self) -> Option<(u64, Positions)> {
        let kept = self.0.lock().unwrap();
        Some((kept.term?, kept.positions.clone().into_iter().collect()))
    }

    fn save(&self, term: u64, changed: Positions) -> std::io::Result<()> {
        let mut kept = self.0.lock().unwrap();
        if kept.term != Some(term) {
            return Err(std::io::Error::other("this node is no longer the leader"));
        }
        changed.into_iter().for_each(|(name, position)| _ = kept.positions.insert(name, position));
        kept.positions.retain(|_, position| !position.is_empty());
        Ok(())
    }
}

#[test]
fn only_the_leader_serves_names_of_the_replicated_stream() {
    let mut fixture = Fixture::new(3, Vec::new());
    let kept = Kept::default();
    fixture.streams = Streams::default().with_replicated(Some((fixture.log.view(), Vec::new())));
    fixture.names.cluster = Some(Cluster::new(Box::new(kept.clone())));
    assert_eq!(fixture.join(1, DURABLE), Err(NOT_LEADER));

    kept.0.lock().unwrap().term = Some(7);
    fixture.names.follow_cluster(&fixture.streams, fixture.now);
    fixture.join(1, DURABLE).unwrap();
    assert_eq!(
        (kept.0.lock().unwrap().positions.len(), fixture.on_disk().len()),
        (1, 0),
        "the consumer is saved before the join returns"
    );
    fixture.step();
    fixture.names.respond((1, 1), Response::Done(vec![0]), fixture.now);
    fixture.now += SAVE_AFTER_NS;
    fixture.step();

    // Another node becomes the leader for a while.
    kept.0.lock().unwrap().term = None;
    fixture.now += SAVE_AFTER_NS;
    assert_eq!(
        fixture.names.follow_cluster(&fixture.streams, fixture.now),
        [(1, 1)],
        "the member must be disconnected"
    );
    assert_eq!(fixture.join(1, DURABLE), Err(NOT_LEADER));
    kept.0.lock().unwrap().term = Some(9);
    fixture.now += SAVE_AFTER_NS;
    fixture.names.follow_cluster(&fixture.streams, fixture.now);
    assert_eq!(fixture.offset(), 1);
    fixture.names.delete(None, "d", 0).unwrap();
    assert!(kept.0.lock().unwrap().positions.is_empty());
}

/// A leader whose first periodic save does not reach a majority.
struct CutOffOnce(Kept, std::cell::Cell<bool>);

impl SharedPositions for CutOffOnce {
    fn identity(&self) -> Option<String> {
        self.0.identity()
    }

    fn term(&self) -> Option<u64> {
        self.0.term()
    }

    fn load(&self) -> Option<(u64, Positions)> {
        self.0.load()
    }

    fn save(&self, term: u64, changed: Positions) -> std::io::Result<()> {
        self.0.save(term, changed)
    }

    fn begin_save(&self, term: u64, changed: Positions) -> std::io::Result<Saving> {
        if self.1.replace(true) {
            return self.0.begin_save(term, changed);
        }
        Ok(Box::new(|timeout| {
            assert!(timeout.is_zero(), "the delivery thread must not block on the cluster");
            Err(std::io::Error::other("timed out waiting for a majority of the nodes"))
        }))
    }
}

#[test]
fn an_unconfirmed_save_does_not_block_and_is_retried() {
    let mut fixture = Fixture::new(3, Vec::new());
    let kept = Kept::default();
    kept.0.lock().unwrap().term = Some(7);
    fixture.streams = Streams::default().with_replicated(Some((fixture.log.view(), Vec::new())));
    fixture.names.cluster = Some(Cluster::new(Box::new(CutOffOnce(kept.clone(), false.into()))));
    fixture.names.follow_cluster(&fixture.streams, fixture.now);
    fixture.join(1, DURABLE).unwrap();
    fixture.step();
    fixture.names.respond((1, 1), Response::Done(vec![0]), fixture.now);
    let first = kept.load();
    let seen = [SAVE_AFTER_NS, SAVE_AFTER_NS, SAVE_RETRY_NS, SAVE_AFTER_NS].map(|pause| {
        fixture.now += pause;
        fixture.step();
        (kept.load() != first, fixture.names.is_failing)
    });
    assert_eq!(seen, [(false, false), (false, true), (true, true), (true, false)]);
}
