//! Measures how fast three nodes in one process commit events. The baseline is three concurrent syncs, because each
//! node syncs its own log.
//!
//! Run `cargo run --release --package eventstream-cluster --example rates -- DIR`, where `DIR` is on the disk to
//! measure.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Barrier};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use eventstream_cluster::disk::FileDisk;
use eventstream_cluster::driver::{Answer, Driver, DriverOptions, Handle, Proposed, Request};
use eventstream_cluster::format::{Identity, Member, State, Tip};
use eventstream_cluster::transport::PROTOCOL;
use eventstream_cluster::{Claim, EventId, LogOptions, NodeOptions, Records, create};

const RECORD_BYTES: usize = 64;
/// Number of events per log entry.
const EVENTS: usize = 1024;
/// Number of log entries in flight at a time.
const ENTRIES: usize = 16;
const SAMPLES: usize = 500;
const TIME: Duration = Duration::from_secs(5);

/// A minimal record format: an offset, a timestamp, an event id and zero padding.
#[derive(Clone)]
struct Plain;

impl Records for Plain {
    fn place(&self, records: &mut [u8], first: u64, time_ns: u64) {
        for (offset, record) in (first..).zip(records.chunks_exact_mut(RECORD_BYTES)) {
            record[..8].copy_from_slice(&offset.to_be_bytes());
            record[8..16].copy_from_slice(&time_ns.to_be_bytes());
        }
    }

    fn for_each_id(&self, records: &[u8], each: &mut dyn FnMut(&EventId, &[u8])) {
        let ids = records.as_chunks::<RECORD_BYTES>().0.iter().filter_map(|record| record[16..].first_chunk());
        ids.for_each(|id| each(id, &[]));
    }
}

fn start(root: &Path) -> Vec<Driver> {
    let listeners: Vec<_> = (0..3).map(|_| TcpListener::bind("127.0.0.1:0").expect("failed to bind a port")).collect();
    let address = |at: usize| listeners[at].local_addr().expect("bound").to_string();
    let member = |at| (at as u64 + 1, Member { votes: true, address: address(at), directory: at as u64 + 1 });
    let members = (0..3).map(member).collect();
    let state = State { tip: Tip { index: 1, term: 1, ..Tip::default() }, members, ..State::default() };
    let directories: Vec<PathBuf> = (1..=3).map(|node| root.join(format!("node-{node}"))).collect();
    let addresses: Vec<String> = (0..3).map(address).collect();
    let options =
        (1..).zip(listeners).zip(&directories).zip(addresses).map(|(((node, listener), directory), address)| {
            let identity = Identity { cluster: 1, node, epoch: 1, directory: node };
            create(&mut FileDisk::new(directory).expect("failed to create the directory"), &identity, &state)
                .expect("failed to create the log");
            DriverOptions {
                directory: directory.clone(),
                node: NodeOptions {
                    log: LogOptions {
                        segment_bytes: 64 << 20,
                        retention_bytes: 4 << 30,
                        window_ns: 0,
                        tail_bytes: 32 << 20,
                    },
                    ids_max: 1 << 24,
                    election_ticks: 50,
                    heartbeat_ticks: 10,
                    uncommitted_bytes: 64 << 20,
                    message_bytes: 1 << 20,
                    entry_bytes_max: 1 << 20,
                    messages_in_flight: 64,
                    seed: node,
                },
                tick: Duration::from_millis(20),
                listener,
                address,
                tls: None,
                settings: [].into(),
                protocol: PROTOCOL,
                applied: Box::new(|_, _| {}),
                maintenance: Arc::default(),
                scrub_bytes_per_s: 0,
                forwarded: Arc::new(|| {}),
            }
        });
    options.map(|options| Driver::start(options, Plain).expect("failed to start a node").0).collect()
}

fn ask<T: Send + 'static>(handle: &Handle, request: impl FnOnce(Answer<T>) -> Request) -> T {
    let (answer, answered) = channel();
    let asked = handle.ask(request(Box::new(move |value| drop(answer.send(value)))));
    assert!(asked.is_ok(), "the node's request queue is full");
    answered.recv().expect("the node has stopped")
}

/// Claims the ids of new events, appends the events, and waits until two nodes have synced them.
fn log(handle: &Handle, next_id: &AtomicU64, events: usize) {
    let first = next_id.fetch_add(events as u64, Ordering::Relaxed);
    let ids: Vec<EventId> = (first..first + events as u64).map(|id| u128::from(id).to_be_bytes()).collect();
    let mut records = vec![0; events * RECORD_BYTES];
    for (record, id) in records.chunks_exact_mut(RECORD_BYTES).zip(&ids) {
        record[16..32].copy_from_slice(id);
    }
    let claims = ask(handle, |answer| Request::Claim { ids, arrival: None, answer });
    let Some(Claim::New { term }) = claims.first().copied() else { panic!("{:?}", claims.first()) };
    let events = events as u32;
    match ask(handle, |answer| Request::Propose {
        term,
        records,
        events,
        receipt: Default::default(),
        is_cancelled: None,
        answer,
    }) {
        Proposed::Replicated(_) => {}
        other => panic!("{other:?}"),
    }
}

/// Returns the median latency of a small write plus sync when three threads run them concurrently.
fn three_syncs(root: &Path) -> Duration {
    let barrier = Barrier::new(3);
    let write = |number: usize| {
        let file = File::create(root.join(format!("sync-{number}"))).expect("failed to create a file");
        file.write_all_at(&vec![0; SAMPLES * 128], 0).and_then(|()| file.sync_all()).expect("failed to fill the file");
        let one = |at: usize| {
            barrier.wait();
            let begun = Instant::now();
            file.write_all_at(&[1; 128], at as u64 * 128)
                .and_then(|()| file.sync_data())
                .expect("failed to write and sync");
            barrier.wait();
            begun.elapsed()
        };
        (0..SAMPLES).map(one).collect()
    };
    scope(|scope| {
        let threads = [0, 1, 2].map(|number| scope.spawn(move || write(number)));
        threads.map(|thread| median(thread.join().expect("a writer thread panicked")))[0]
    })
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

fn main() {
    let root = PathBuf::from(std::env::args().nth(1).expect("usage: rates DIR")).join("rates");
    fs::create_dir_all(&root).expect("failed to create the directory");
    let syncs = three_syncs(&root);
    let nodes = start(&root);
    let leader = loop {
        let ready = |node: &&Driver| {
            let status = node.handle().status();
            // The leader is ready once the first entry of its term is committed.
            status.leader == Some(status.node) && status.applied.term == status.term
        };
        match nodes.iter().find(ready) {
            Some(node) => break node.handle().clone(),
            None => sleep(Duration::from_millis(20)),
        }
    };
    let next_id = AtomicU64::new(1);
    let one = |_| {
        let begun = Instant::now();
        log(&leader, &next_id, 1);
        begun.elapsed()
    };
    let commit = median((0..SAMPLES).map(one).collect());
    println!(
        "commit latency: {:.0} us, {:.1} x the latency of three concurrent syncs ({:.0} us)",
        commit.as_secs_f64() * 1e6,
        commit.as_secs_f64() / syncs.as_secs_f64(),
        syncs.as_secs_f64() * 1e6
    );
    let (stop, begun, before) = (AtomicBool::new(false), Instant::now(), next_id.load(Ordering::Relaxed));
    scope(|scope| {
        for _ in 0..ENTRIES {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    log(&leader, &next_id, EVENTS);
                }
            });
        }
        sleep(TIME);
        stop.store(true, Ordering::Relaxed);
    });
    let events = next_id.load(Ordering::Relaxed) - before;
    println!("{:.2} M events/s of {RECORD_BYTES} bytes", events as f64 / begun.elapsed().as_secs_f64() / 1e6);
    nodes.into_iter().for_each(Driver::stop);
    fs::remove_dir_all(root).expect("failed to remove the directory");
}
