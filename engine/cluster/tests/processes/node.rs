//! A program with a node in it. Tests ask it for things in lines of text.
//!
//! ```text
//! send 17 18     logs events with these ids; answers `+-`, and who leads: the first is replicated, the second has to be sent again
//! forward 17 18  the same through the leader, whichever node that is; answers once all are replicated
//! add 4 44       lets a node join, with the number of its directory; answers `ok` or why not
//! promote 4      gives it a vote
//! remove 3       takes a member out
//! status         numbers, see `cluster::Status`
//! troubles       nodes that it refused, and why it reaches others not
//! stop           ends the process
//! ```

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, channel, sync_channel};
use std::thread::spawn;
use std::time::Duration;

use eventstream_cluster::driver::{Answer, Applied, Driver, DriverOptions, Handle, Proposed, Request};
use eventstream_cluster::founding::{self, FoundingOptions};
use eventstream_cluster::transport::{Arrival, ForwardedEvents};
use eventstream_cluster::{Change, Claim, EventId};

use crate::cluster::{NODES, PEER_PORT, TEST_PORT};
use crate::common::{self, Follower, Plain, RECORD_BYTES, record};

pub const SEGMENT_BYTES: u64 = 64 << 10;

fn options(setup: &str, applied: Applied) -> DriverOptions {
    let [directory, host, topics, protocol, window] = setup.lines().collect::<Vec<_>>().try_into().unwrap();
    let mut node = common::options(SEGMENT_BYTES);
    if window == "short" {
        (node.log.window_ns, node.log.retention_bytes) = (200_000_000, 2 * SEGMENT_BYTES);
    }
    DriverOptions {
        directory: directory.into(),
        node,
        tick: Duration::from_millis(5),
        listener: TcpListener::bind((host, PEER_PORT)).unwrap(),
        address: format!("{host}:{PEER_PORT}"),
        tls: None,
        settings: [("topics".into(), topics.into())].into(),
        protocol: protocol.parse().unwrap(),
        applied,
        maintenance: Arc::default(),
        forwarded: Arc::new(|| {}),
    }
}

pub fn run(setup: &str) -> ! {
    spawn(|| {
        // The test that started this process has ended.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(1);
    });
    let delivered = Arc::new(AtomicU64::new(0));
    let directory = setup.lines().next().unwrap().into();
    let options = options(setup, read(directory, delivered.clone(), setup.ends_with("short")));
    let host = options.address.split(':').next().unwrap().to_owned();
    found(&options, host.rsplit_once('.').unwrap());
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

/// Joins the others in founding the cluster, if the directory is not there.
fn found(options: &DriverOptions, (network, node): (&str, &str)) {
    let founding = FoundingOptions {
        directory: options.directory.clone(),
        node: node.parse().unwrap(),
        nodes: NODES.map(|node| (node, format!("{network}.{node}:{PEER_PORT}"))).into(),
        listener: options.listener.try_clone().unwrap(),
        tls: None,
    };
    if let Err(error) = founding::found(founding, &|| true, &mut |why| eprintln!("{why}")) {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

/// Committed events have to be there whole and in order, and without a gap while the log has them all.
fn read(directory: PathBuf, delivered: Arc<AtomicU64>, may_skip: bool) -> Applied {
    let mut follower = Follower::new(directory);
    let mut expected = 0;
    Box::new(move |log, tip| {
        follower.follow(log, tip, |first, records| {
            let is_whole = records.len().is_multiple_of(RECORD_BYTES);
            if !is_whole || first < expected || (first > expected && !may_skip) {
                eprintln!("expected offset {expected}, not {first} with {} bytes", records.len());
                std::process::exit(1);
            }
            expected = first + (records.len() / RECORD_BYTES) as u64;
        });
        delivered.store(follower.next_offset, Ordering::Relaxed);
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
                let arrival = Arrival { at: std::time::Instant::now(), log_time_ns: 0 };
                let taken = handle.forward(ids.collect(), arrival, Box::new(move |value| drop(answer.send(value))));
                let answer = taken.ok().and_then(|()| answered.recv().ok()).unwrap_or_default();
                // The sender may stay with this node.
                format!("{} {}", String::from_utf8_lossy(&answer), status.node)
            }
            ("status", _) => {
                let (tip, delivered) = (status.applied, delivered.load(Ordering::Relaxed));
                let (leader, running) = (status.leader.unwrap_or(0), tip.running);
                let (term, committed, first) = (status.term, status.committed, status.first);
                format!("{leader} {term} {committed} {first} {} {} {running} {delivered}", tip.index, tip.next_offset)
            }
            ("troubles", _) => {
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
            // A change can succeed though its answer is late or its leader loses the term, and the test then asks again.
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

/// Asks the node for something, and waits for the answer. `None`: it has too much to do, or has ended.
fn ask<T: Send + 'static>(handle: &Handle, request: impl FnOnce(Answer<T>) -> Request) -> Option<T> {
    let (answer, answered) = channel();
    handle.ask(request(Box::new(move |value| drop(answer.send(value))))).ok()?;
    answered.recv().ok()
}

/// Logs what any node took in, for as long as this one leads.
fn log_forwarded(handle: &Handle, mut forwarded: ForwardedEvents) {
    while let Some(batch) = forwarded.recv() {
        let ids: Vec<EventId> = batch.events.chunks_exact(16).map(|id| id.try_into().unwrap()).collect();
        loop {
            let answers = send(handle, ids.clone());
            if answers.len() == ids.len() && !answers.contains('-') {
                batch.answer(answers.into());
                break;
            }
            let status = handle.status();
            if status.leader != Some(status.node) {
                // Dropped, it goes to the next leader.
                break;
            }
            // A copy is under way, or the node does not know yet what is committed.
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

/// Logs what is not logged yet, and tells for each id whether it is now.
fn send(handle: &Handle, ids: Vec<EventId>) -> String {
    let asked = ids.clone();
    let claims = ask(handle, |answer| Request::Claim { ids: asked, arrival: None, answer }).unwrap_or_default();
    let claimed: BTreeMap<EventId, u64> = ids
        .iter()
        .zip(&claims)
        .filter_map(|(id, claim)| if let Claim::New { term } = claim { Some((*id, *term)) } else { None })
        .collect();
    let is_logged = claimed.values().next().is_some_and(|term| {
        let records = claimed.keys().flat_map(record).collect();
        let events = claimed.len() as u32;
        match ask(handle, |answer| Request::Propose { term: *term, records, events, answer }) {
            Some(Proposed::Replicated(_)) => true,
            Some(Proposed::Refused(_)) => {
                let _ = handle.ask(Request::Release { term: *term, ids: claimed.keys().copied().collect() });
                false
            }
            Some(Proposed::TermLost) | None => false,
        }
    });
    let is_answered =
        |(id, claim): (&EventId, &Claim)| *claim == Claim::Duplicate || (is_logged && claimed.contains_key(id));
    ids.iter().zip(&claims).map(|pair| if is_answered(pair) { '+' } else { '-' }).collect()
}
