//! A test application that embeds a node. Tests control it with a line-based protocol.
//!
//! ```text
//! send 17 18     appends events with these ids; responds with `+` (replicated) or `-` (resend) each, and the leader
//! forward 17 18  forwards events to the current leader; responds once all are replicated
//! add 4 44       adds a node with the given directory id; responds with `ok` or an error
//! promote 4      promotes a learner to a voter
//! remove 3       removes a member
//! status         responds with the numbers in `cluster::Status`
//! errors         lists rejected nodes and connection errors
//! stop           shuts the process down
//! ```

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, channel, sync_channel};
use std::thread::spawn;
use std::time::Duration;

use eventstream_cluster::bootstrap::{self, BootstrapOptions};
use eventstream_cluster::driver::{Answer, Driver, DriverOptions, Handle, Proposed, Request};
use eventstream_cluster::transport::{Arrival, ForwardedEvents};
use eventstream_cluster::{Change, Claim, EventId, Events, StreamQueue};
use eventstream_core::dedup::IdKey;

use crate::cluster::{NODES, PEER_PORT, TEST_PORT};
use crate::common::{self, Plain, RECORD_BYTES, record};

pub const SEGMENT_BYTES: u64 = 64 << 10;

fn options(setup: &str, streams: Arc<StreamQueue>) -> DriverOptions {
    let [directory, host, topics, protocol, window] = setup.lines().collect::<Vec<_>>().try_into().unwrap();
    let mut node = common::options(SEGMENT_BYTES);
    node.log.streams = Some(streams);
    if window == "short" {
        (node.log.window_ns, node.log.retention_bytes) = (200_000_000, 2 * SEGMENT_BYTES);
    }
    DriverOptions {
        directory: directory.into(),
        ids: common::ids_for(&node),
        node,
        tick: Duration::from_millis(5),
        listener: TcpListener::bind((host, PEER_PORT)).unwrap(),
        address: format!("{host}:{PEER_PORT}"),
        tls: None,
        settings: [("topics".into(), topics.into())].into(),
        id_scope: String::new(),
        layout: Vec::new(),
        announcement: Box::new(Default::default),
        protocol: protocol.parse().unwrap(),
        read_stream: common::no_streams(),
        maintenance: Arc::default(),
        forwarded: Arc::new(|| {}),
    }
}

pub fn run(setup: &str) -> ! {
    spawn(|| {
        // End of input means that the parent test has exited.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(1);
    });
    let delivered = Arc::new(AtomicU64::new(0));
    let options = options(setup, read(delivered.clone(), setup.ends_with("short")));
    let host = options.address.split(':').next().unwrap().to_owned();
    bootstrap(&options, host.rsplit_once('.').unwrap());
    let port = TcpListener::bind((host, TEST_PORT)).unwrap();
    let (driver, forwarded) = Driver::start(options, Plain).unwrap();
    let (handle, (stop, stopped)) = (driver.handle().clone(), sync_channel(1));
    let leading = handle.clone();
    spawn(move || log_forwarded(&leading, forwarded));
    spawn(move || {
        for stream in port.incoming().flatten() {
            let (handle, delivered, stop) = (handle.clone(), delivered.clone(), stop.clone());
            spawn(move || serve(&stream, &handle, &delivered, &stop));
        }
    });
    stopped.recv().unwrap();
    driver.stop();
    std::process::exit(0);
}

/// Bootstraps the cluster with the other nodes, unless the directory is already initialized.
fn bootstrap(options: &DriverOptions, (network, node): (&str, &str)) {
    let options = BootstrapOptions {
        directory: options.directory.clone(),
        node: node.parse().unwrap(),
        nodes: NODES.map(|node| (node, format!("{network}.{node}:{PEER_PORT}"))).into(),
        listener: options.listener.try_clone().unwrap(),
        tls: None,
    };
    if let Err(error) = bootstrap::bootstrap(options, &|| true, &mut |why| eprintln!("{why}")) {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

/// Returns a queue whose reader checks that committed events are intact and in order. Gaps are allowed only if
/// `may_skip` is set.
fn read(delivered: Arc<AtomicU64>, may_skip: bool) -> Arc<StreamQueue> {
    let mut expected = 0;
    common::follow(move |first, records| {
        let is_whole = records.len().is_multiple_of(RECORD_BYTES);
        if !is_whole || first < expected || (first > expected && !may_skip) {
            eprintln!("expected offset {expected}, not {first} with {} bytes", records.len());
            std::process::exit(1);
        }
        expected = first + (records.len() / RECORD_BYTES) as u64;
        delivered.store(expected, Ordering::Relaxed);
    })
}

fn serve(stream: &TcpStream, handle: &Handle, delivered: &AtomicU64, stop: &SyncSender<()>) {
    let mut writer = stream;
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        let status = handle.status();
        let member = |words: &str| status.members.get(&words.split(' ').next().unwrap().parse::<u64>().unwrap());
        let answer = match line.split_once(' ').unwrap_or((&line, "")) {
            ("send", ids) => {
                let ids = ids.split(' ').map(|id| u128::from(id.parse::<u64>().unwrap()).to_be_bytes()).collect();
                format!("{} {}", send(handle, ids), handle.status().leader.unwrap_or(0))
            }
            ("forward", ids) => {
                let ids = ids.split(' ').flat_map(|id| u128::from(id.parse::<u64>().unwrap()).to_be_bytes());
                let (answer, answered) = channel();
                let arrival = Arrival { at: std::time::Instant::now(), log_time_ns: 0, is_first_delivery: true };
                let taken = handle.forwarder().forward(
                    ids.collect(),
                    Default::default(),
                    0,
                    arrival,
                    Box::new(move |value| drop(answer.send(value))),
                );
                let answer = taken.ok().and_then(|()| answered.recv().ok()).unwrap_or_default();
                // Report this node as the leader, so that the sender keeps using it.
                format!("{} {}", String::from_utf8_lossy(&answer), status.node)
            }
            ("status", _) => {
                let (tip, delivered) = (status.applied, delivered.load(Ordering::Relaxed));
                let (leader, running) = (status.leader.unwrap_or(0), tip.running);
                let (term, committed, first) = (status.term, status.committed, status.first);
                format!("{leader} {term} {committed} {first} {} {} {running} {delivered}", tip.index, tip.next_offset)
            }
            ("errors", _) => {
                let reached = status.peers.iter().filter_map(|peer| peer.link.trouble.clone());
                status
                    .refusals
                    .iter()
                    .cloned()
                    .chain(reached)
                    .chain(status.failure.clone())
                    .collect::<Vec<_>>()
                    .join(" | ")
            }
            // Make these commands idempotent: a change can succeed despite a timeout or a lost term, and the test then
            // retries it.
            ("add", new) if member(new).is_some() => "ok".into(),
            ("promote", node) if member(node).is_some_and(|member| member.votes) => "ok".into(),
            ("add", new) => {
                let (node, directory) = new.split_once(' ').unwrap();
                let (network, _) = status.members[&status.node].address.rsplit_once('.').unwrap();
                let address = format!("{network}.{node}:{PEER_PORT}");
                let (node, directory) = (node.parse().unwrap(), directory.parse().unwrap());
                change(handle, Change::AddLearner { node, address, directory })
            }
            ("promote", node) => change(handle, Change::Promote { node: node.parse().unwrap() }),
            ("remove", node) => change(handle, Change::Remove { node: node.parse().unwrap() }),
            ("stop", _) => {
                let _ = stop.send(());
                return;
            }
            _ => "unknown".into(),
        };
        if writer.write_all(format!("{answer}\n").as_bytes()).is_err() {
            return;
        }
    }
}

/// Sends a request to the node and waits for the response. Returns `None` if the node is overloaded or has stopped.
fn ask<T: Send + 'static>(handle: &Handle, request: impl FnOnce(Answer<T>) -> Request) -> Option<T> {
    let (answer, answered) = channel();
    handle.ask(request(Box::new(move |value| drop(answer.send(value))))).ok()?;
    answered.recv().ok()
}

/// Appends the events forwarded by any node while this node is the leader.
fn log_forwarded(handle: &Handle, mut forwarded: ForwardedEvents) {
    while let Some(batch) = forwarded.recv() {
        let ids: Vec<EventId> = batch.events.as_chunks().0.to_vec();
        loop {
            let answers = send(handle, ids.clone());
            if answers.len() == ids.len() && !answers.contains('-') {
                batch.answer(answers.into());
                break;
            }
            let status = handle.status();
            if status.leader != Some(status.node) {
                // Dropping the batch makes the sender forward it to the next leader.
                break;
            }
            // A duplicate is in flight, or the new leader has not applied its log yet.
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

fn change(handle: &Handle, change: Change) -> String {
    match ask(handle, |answer| Request::Change { change, answer }) {
        Some(Proposed::Replicated(_)) => "ok".into(),
        other => format!("{other:?}"),
    }
}

/// Appends the events that are not yet in the log. Returns `+` for each id that is now committed and `-` for the
/// others.
fn send(handle: &Handle, ids: Vec<EventId>) -> String {
    let asked = ids.iter().copied().map(IdKey::global).collect();
    let claims = ask(handle, |answer| Request::Claim { ids: asked, arrival: None, answer }).unwrap_or_default();
    let claimed: BTreeMap<EventId, u64> = ids
        .iter()
        .zip(&claims)
        .filter_map(|(id, claim)| if let Claim::New { term } = claim { Some((*id, *term)) } else { None })
        .collect();
    let is_logged = claimed.values().next().is_some_and(|term| {
        let records = claimed.keys().flat_map(record).collect();
        let events = claimed.len() as u32;
        match ask(handle, |answer| Request::Propose {
            is_cancelled: None,
            term: *term,
            events: Events::Plain(records, events),
            receipt: Default::default(),
            answer,
        }) {
            Some(Proposed::Replicated(_)) => true,
            Some(Proposed::Refused(_)) => {
                let _ = handle
                    .ask(Request::Release { term: *term, ids: claimed.keys().copied().map(IdKey::global).collect() });
                false
            }
            Some(Proposed::TermLost) | None => false,
        }
    });
    let is_answered =
        |(id, claim): (&EventId, &Claim)| *claim == Claim::Duplicate || (is_logged && claimed.contains_key(id));
    ids.iter().zip(&claims).map(|pair| if is_answered(pair) { '+' } else { '-' }).collect()
}
