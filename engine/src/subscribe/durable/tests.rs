mod riding;

use tempfile::TempDir;

use super::super::client::Client;
use super::super::link::ConnectionKey;
use super::super::request::{Request, SUBSCRIBE, read};
use super::super::write_lock::WriteLock;
use super::*;
use crate::frame::{Class, FrameHeader, Priority, encode};
use crate::metrics::Counters;
use crate::storage::disk::{Disk, FaultyDisk, RealDisk};
use crate::storage::format::Record;
use crate::storage::log::{EventLog, LogOptions};

/// Test fixture: a temporary directory with an event log and its durable consumers.
struct World {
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
    folder: TempDir,
}

const CLASSES: [bool; 3] = [false, true, true];

fn saved(next: u64, undone: Vec<(u64, u8)>, epoch: u32) -> Saved {
    let (kind, by_topic, classes) = (NameKind::Durable, false, CLASSES);
    Saved {
        kind,
        name: "d".into(),
        filter: "a".into(),
        classes,
        stream: "default".into(),
        by_topic,
        epoch,
        next,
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

impl World {
    fn new(records: u64, kept: Vec<Saved>) -> Self {
        let folder = TempDir::new().unwrap();
        let (mut log, _) =
            EventLog::open(Arc::new(RealDisk), &folder.path().join("log"), LogOptions::new("default")).unwrap();
        append(&mut log, "a", records);
        let disk = Arc::new(FaultyDisk::new(&folder.path().join("journal")).unwrap());
        let streams = Streams::new([log.view()]);
        let (store, _) = Store::open(disk.clone() as Arc<dyn Disk>, &folder.path().join("names"), None).unwrap();
        let spec = DurableSpec { store: Some(store), saved: kept, letters: None, names_max: 8, cluster: None };
        let names = DurableConsumers::new(spec, &streams, 0);
        let (counters, clients, peers) = (Counters::default(), HashMap::new(), Vec::new());
        Self { folder, disk, log, streams, names, counters, clients, peers, now: 0 }
    }

    fn join(&mut self, connection: ConnectionKey, asked: &str) -> Result<(), &'static str> {
        let asked = read(SUBSCRIBE, asked.as_bytes()).unwrap().unwrap();
        let Request::Subscribe(asked) = asked else { panic!("{asked:?}") };
        let kept = asked.kept.clone().unwrap();
        let joining = Joining { asked: &asked, options: &kept, classes: CLASSES, streams: &self.streams, user: None };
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
            clients: &mut self.clients,
            counters: &mut self.counters,
            room: 1 << 20,
            now: self.now,
            touched: &mut Vec::new(),
        };
        let (count, failed) = self.names.step(&self.streams, &mut context);
        assert!(failed.is_none(), "{failed:?}");
        self.names.save_if_due(self.now);
        count
    }

    fn on_disk(&self) -> Vec<Saved> {
        Store::open(Arc::new(RealDisk), &self.folder.path().join("names"), None).unwrap().1
    }

    fn offset(&self) -> u64 {
        self.names.list(&self.streams)[0].position.offset
    }
}

const DURABLE: &str = r#"{"sub":1,"filter":"a","durable":"d","start":"earliest","max_in_flight":2}"#;

#[test]
fn nothing_is_read_beyond_what_may_be_in_flight_and_a_change_is_soon_on_disk() {
    let mut world = World::new(5, Vec::new());
    world.join(1, DURABLE).unwrap();
    assert_eq!((world.on_disk()[0].next, world.step(), world.step()), (0, 2, 0));
    assert!(world.names.done((1, 1), &[1], world.now) && !world.names.done((1, 2), &[0], world.now));
    assert_eq!((world.step(), world.offset()), (1, 0));
    assert!(world.names.done((1, 1), &[0], world.now));
    assert_eq!((world.step(), world.offset()), (1, 2));
    assert_eq!(world.on_disk()[0].next, 0, "the save was not due yet");
    world.now = world.names.due().unwrap();
    assert!(world.now <= 1_000_000_000);
    world.step();
    assert_eq!(world.on_disk(), [saved(4, vec![(2, 1), (3, 1)], world.log.epoch())]);
    assert_eq!(world.names.due(), None);
}

#[test]
fn a_position_that_was_cut_goes_on_where_the_log_does() {
    let mut world = World::new(3, vec![saved(50, vec![(1, 1), (40, 1)], 900)]);
    world.join(1, DURABLE).unwrap();
    // The member gets a gap notice, and then the unacknowledged record from before the truncation.
    assert_eq!((world.step(), world.offset()), (0, 1));
    let client = world.clients.get_mut(&1).unwrap();
    assert!(client.waiting_bytes() > 0, "expected a buffered gap notice");
    client.flush();
    assert_eq!(world.step(), 1);
    assert!(world.names.done((1, 1), &[1], world.now));
    world.now = world.names.due().unwrap();
    world.step();
    assert_eq!(world.on_disk(), [saved(3, Vec::new(), world.log.epoch())]);
}

#[test]
fn a_name_that_cannot_be_written_is_none() {
    let mut world = World::new(2, Vec::new());
    world.disk.faults().fail_syncs(1);
    assert_eq!(world.join(1, DURABLE), Err("not_kept"));
    assert_eq!((world.names.list(&world.streams), world.on_disk()), (Vec::new(), Vec::new()));
    world.join(1, DURABLE).unwrap();
    world.step();
    assert!(world.names.done((1, 1), &[0], world.now));
    // Likewise, a consumer stays if its deletion cannot be saved.
    world.names.leave((1, 1), world.now);
    world.disk.faults().fail_syncs(1);
    assert!(world.names.delete(None, "d").is_err());
    assert_eq!((world.on_disk().len(), world.offset()), (1, 1));
    // Changes made during a disk failure are saved once the disk recovers.
    world.now = world.names.due().unwrap();
    world.disk.faults().fail_syncs(1);
    world.step();
    assert_eq!(world.on_disk()[0].undone, []);
    world.now = world.names.due().unwrap();
    world.step();
    assert_eq!(world.on_disk()[0].undone, [(1, 1)]);
    assert_eq!(world.names.delete(None, "d"), Ok(NameKind::Durable));
    assert_eq!(world.on_disk(), []);
}

#[test]
fn a_name_can_be_joined_only_with_its_own_options() {
    let mut world = World::new(1, Vec::new());
    world.join(1, DURABLE).unwrap();
    assert_eq!(world.join(2, DURABLE), Err("durable_in_use"));
    assert_eq!(world.join(2, r#"{"sub":1,"filter":"b","durable":"d"}"#), Err("durable_mismatch"));
    world.join(2, r#"{"sub":1,"filter":"a","group":"d"}"#).unwrap();
    world.join(3, r#"{"sub":1,"filter":"a","group":"d"}"#).unwrap();
    assert_eq!(world.join(3, r#"{"sub":2,"filter":"a","group":"d","key":"topic"}"#), Err("group_mismatch"));
    assert_eq!(world.join(4, r#"{"sub":1,"filter":"a","durable":"s","stream":"s"}"#), Err("no_such_stream"));
    assert!(world.names.delete(None, "d").unwrap_err().contains("--kind"));
    assert!(world.names.delete(Some(NameKind::Group), "d").unwrap_err().contains("in use"));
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
    let mut world = World::new(3, Vec::new());
    let kept = Kept::default();
    world.streams = Streams::default().with_replicated(Some((world.log.view(), Vec::new())));
    world.names.cluster = Some(Cluster::new(Box::new(kept.clone())));
    assert_eq!(world.join(1, DURABLE), Err(NOT_LEADER));

    kept.0.lock().unwrap().term = Some(7);
    world.names.follow_cluster(&world.streams, world.now);
    world.join(1, DURABLE).unwrap();
    assert_eq!(
        (kept.0.lock().unwrap().positions.len(), world.on_disk().len()),
        (1, 0),
        "the consumer is saved before the join returns"
    );
    world.step();
    world.names.done((1, 1), &[0], world.now);
    world.now += SAVE_AFTER_NS;
    world.step();

    // Another node becomes the leader for a while.
    kept.0.lock().unwrap().term = None;
    world.now += SAVE_AFTER_NS;
    assert_eq!(world.names.follow_cluster(&world.streams, world.now), [(1, 1)], "the member must be disconnected");
    assert_eq!(world.join(1, DURABLE), Err(NOT_LEADER));
    kept.0.lock().unwrap().term = Some(9);
    world.now += SAVE_AFTER_NS;
    world.names.follow_cluster(&world.streams, world.now);
    assert_eq!(world.offset(), 1);
    world.names.delete(None, "d").unwrap();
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
        Ok(Box::new(|patience| {
            assert!(patience.is_zero(), "the delivery thread must not block on the cluster");
            Err(std::io::Error::other("timed out waiting for a majority of the nodes"))
        }))
    }
}

#[test]
fn a_position_that_no_majority_confirms_is_not_waited_for_and_is_saved_again() {
    let mut world = World::new(3, Vec::new());
    let kept = Kept::default();
    kept.0.lock().unwrap().term = Some(7);
    world.streams = Streams::default().with_replicated(Some((world.log.view(), Vec::new())));
    world.names.cluster = Some(Cluster::new(Box::new(CutOffOnce(kept.clone(), false.into()))));
    world.names.follow_cluster(&world.streams, world.now);
    world.join(1, DURABLE).unwrap();
    world.step();
    world.names.done((1, 1), &[0], world.now);
    let first = kept.load();
    let seen = [SAVE_AFTER_NS, SAVE_AFTER_NS, SAVE_RETRY_NS, SAVE_AFTER_NS].map(|pause| {
        world.now += pause;
        world.step();
        (kept.load() != first, world.names.is_failing)
    });
    assert_eq!(seen, [(false, false), (false, true), (true, true), (true, false)]);
}
