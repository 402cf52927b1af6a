//! Tests a single-node cluster on real files, through the public API.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use eventstream_cluster::Directory;
use eventstream_cluster::driver::{Driver, DriverOptions, Proposed, Request, StartError};
use eventstream_cluster::format::{IDENTITY_FILE, Identity, Member, State, Tip, epoch_of};
use eventstream_cluster::recovery::Survivor;
use eventstream_cluster::{Age, Claim, Events, Job, Node, Place, create, transport};
use eventstream_core::dedup::IdKey;
use tempfile::TempDir;

use crate::common::{Plain, follow, ids_for, no_streams, options, record};

const TICK_NS: u64 = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(60);

fn open(directory: &Path) -> Node<Plain> {
    let mut disk = Directory::new(directory).unwrap();
    Node::open(&mut disk, Plain, ids_for(&options(4096)), options(4096)).unwrap()
}

/// Runs disk jobs on a separate thread, as in production.
struct DiskThread {
    jobs: Sender<Job>,
    results: Receiver<(u64, std::io::Result<()>)>,
}

impl DiskThread {
    fn new(directory: &Path) -> Self {
        let mut disk = Directory::new(directory).unwrap();
        let ((jobs, to_do), (done, results)) = (channel::<Job>(), channel());
        std::thread::spawn(move || to_do.iter().try_for_each(|job| done.send((job.number, job.perform(&mut disk)))));
        Self { jobs, results }
    }

    /// Runs the node's jobs until none remain, and returns the entries that were committed.
    fn work(&self, node: &mut Node<Plain>) -> Vec<Place> {
        let mut settled = Vec::new();
        loop {
            let output = node.take_output();
            settled.extend(output.settled);
            let Some(job) = output.job else { return settled };
            self.jobs.send(job).unwrap();
            let (number, result) = self.results.recv().unwrap();
            node.job_done(number, result).unwrap();
        }
    }
}

fn lead(node: &mut Node<Plain>, disk: &DiskThread) -> u64 {
    for tick in 1..=100 {
        node.tick(tick * TICK_NS).unwrap();
        disk.work(node);
        if node.is_leader() {
            return node.term();
        }
    }
    panic!("a single node did not become the leader within two election timeouts");
}

fn make() -> TempDir {
    make_among(&[(9, true)], &[])
}

/// Creates the data directory for node 9. `members` lists each member's id and whether it is a voter.
fn make_among(members: &[(u64, bool)], removed: &[u64]) -> TempDir {
    let directory = TempDir::new().unwrap();
    let member = |&(node, votes)| (node, Member { votes, address: "127.0.0.1:7000".into(), directory: 5 });
    let (members, removed) = (members.iter().map(member).collect(), removed.iter().copied().collect());
    let first = State { tip: Tip { index: 1, term: 1, ..Tip::default() }, members, removed, ..State::default() };
    let identity = Identity { cluster: 1, node: 9, epoch: 1, directory: 5 };
    create(&mut Directory::new(directory.path()).unwrap(), &identity, &first).unwrap();
    directory
}

#[test]
fn committed_ids_are_remembered_after_a_restart() {
    let directory = make();
    let (mut node, disk) = (open(directory.path()), DiskThread::new(directory.path()));
    let term = lead(&mut node, &disk);
    for number in 0..200u8 {
        let id = [number; 16];
        assert_eq!(node.claim(&IdKey::global(id), Age::default()), Claim::New { term });
        assert_eq!(node.claim(&IdKey::global(id), Age::default()), Claim::UnderWay);
        let place = node.propose(200 * TICK_NS, term, Events::Plain(record(&id), 1)).unwrap();
        assert_eq!(place.first_offset, u64::from(number));
        assert_eq!(disk.work(&mut node), [place]);
        assert_eq!(node.claim(&IdKey::global(id), Age::default()), Claim::Duplicate);
    }
    let tip = node.state().tip;
    drop((node, disk));

    let (mut node, disk) = (open(directory.path()), DiskThread::new(directory.path()));
    // The last entry is known to be committed only after the node is re-elected.
    assert!(node.state().tip.index >= tip.index - 1);
    lead(&mut node, &disk);
    assert!((0..200).all(|number| node.claim(&IdKey::global([number; 16]), Age::default()) == Claim::Duplicate));
    assert_eq!(node.state().tip.next_offset, 200);
}

#[test]
fn a_learner_that_is_recovered_leads_alone_at_its_new_address() {
    let directory = make_among(&[(1, true), (2, true), (9, false)], &[]);
    let identity =
        Survivor::open_with_window(directory.path(), u64::MAX).unwrap().recover("127.0.0.1:7001", [].into()).unwrap();
    assert!(identity.cluster != 1 && identity.epoch == 2, "{identity:?}");
    let mut node = open(directory.path());
    assert_eq!(epoch_of(lead(&mut node, &DiskThread::new(directory.path()))), 2);
    let own = Member { votes: true, address: "127.0.0.1:7001".into(), directory: 5 };
    assert_eq!((&node.state().members, &node.state().removed), (&[(9, own)].into(), &[1, 2].into()));
}

#[test]
fn an_interrupted_recovery_mixes_no_epochs_and_can_be_repeated() {
    let directory = make();
    let log_one = |number: u8| {
        let (mut node, disk) = (open(directory.path()), DiskThread::new(directory.path()));
        let term = lead(&mut node, &disk);
        node.propose(200 * TICK_NS, term, Events::Plain(record(&[number; 16]), 1)).unwrap();
        disk.work(&mut node);
        node
    };
    let first = *log_one(0).identity();
    // Simulate an interruption after only the new identity was written.
    std::fs::write(directory.path().join(IDENTITY_FILE), Identity { cluster: 2, epoch: 2, ..first }.encode()).unwrap();
    log_one(1);
    Survivor::open_with_window(directory.path(), u64::MAX).unwrap().recover("127.0.0.1:7000", [].into()).unwrap();
    let node = log_one(2);
    let mut extents = node.log().extents(&node.state().tip);
    extents.retain(|extent| extent.next_offset > extent.first_offset);
    let epochs: Vec<_> = extents.iter().map(|extent| (extent.first_offset, extent.epoch)).collect();
    assert_eq!(epochs, [(0, 1), (1, 2), (2, 3)]);
}

#[test]
fn only_a_member_with_a_log_can_be_recovered() {
    let refusal = |directory: &Path| {
        Survivor::open_with_window(directory, u64::MAX).err().expect("recovery should fail").to_string()
    };
    for (members, removed, why) in [(&[(1, true)][..], &[9][..], "was removed"), (&[], &[], "has not received any")] {
        let directory = make_among(members, removed);
        assert!(refusal(directory.path()).contains(why), "{}", refusal(directory.path()));
        let path = directory.path().to_owned();
        directory.close().unwrap();
        assert!(refusal(&path).contains("no node identity") && !path.exists());
    }
}

/// Starts a driver, and returns it with a channel that yields each event's offset and number once it is readable.
fn start(directory: &Path) -> Result<(Driver, Receiver<(u64, u8)>), StartError> {
    let (offsets, readable) = channel();
    let mut node = options(4096);
    node.log.streams = Some(follow(move |offset, records| {
        assert_eq!(records[16..], [records[16]; 16]);
        offsets.send((offset, records[16])).unwrap();
    }));
    let options = DriverOptions {
        directory: directory.to_owned(),
        ids: ids_for(&node),
        node,
        tick: Duration::from_millis(1),
        listener: TcpListener::bind("127.0.0.1:0").unwrap(),
        address: "127.0.0.1:7000".into(),
        tls: None,
        settings: BTreeMap::new(),
        id_scope: String::new(),
        layout: Vec::new(),
        announcement: Box::new(Default::default),
        protocol: transport::PROTOCOL,
        read_stream: no_streams(),
        maintenance: Arc::default(),
        forwarded: Arc::new(|| {}),
    };
    Ok((Driver::start(options, Plain)?.0, readable))
}

/// Appends one event, retrying until the node is the leader. If a slow disk makes the node step down, a retry can
/// append the event a second time.
fn log(driver: &Driver, number: u8) -> Place {
    loop {
        let (answer, answered) = channel();
        let (id, term) = ([number; 16], driver.handle().status().term);
        let answer = Box::new(move |proposed| drop(answer.send(proposed)));
        assert!(
            driver
                .handle()
                .ask(Request::Propose {
                    term,
                    events: Events::Plain(record(&id), 1),
                    receipt: Default::default(),
                    is_cancelled: None,
                    answer
                })
                .is_ok()
        );
        if let Proposed::Replicated(place) = answered.recv_timeout(TIMEOUT).unwrap() {
            return place;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Asserts that the log has contiguous offsets, and the numbered events in order, each at its place.
fn assert_readable(readable: &Receiver<(u64, u8)>, places: &[Place]) {
    let mut offsets = 0..;
    for (place, number) in places.iter().zip(0..) {
        for offset in offsets.by_ref() {
            assert_eq!(readable.recv_timeout(TIMEOUT), Ok((offset, number)));
            if offset == place.first_offset {
                break;
            }
        }
    }
}

#[test]
fn committed_events_are_readable_from_files_across_a_restart() {
    let directory = make();
    let (driver, readable) = start(directory.path()).unwrap();
    let mut places: Vec<Place> = (0..200).map(|number| log(&driver, number)).collect();
    assert_readable(&readable, &places);
    assert!(matches!(start(directory.path()), Err(StartError::InUse(_))));
    driver.stop();
    assert!(readable.recv().is_err(), "the node should have stopped");

    let (driver, readable) = start(directory.path()).unwrap();
    places.push(log(&driver, 200));
    assert_readable(&readable, &places);
    driver.stop();
}
