//! Clients that resend events until each is acknowledged.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use crate::cluster::{Cluster, Connection, wait_for};

/// Number of event feeds. Two senders send each feed, as with a redundant subscription.
const FEEDS: u64 = 2;
const BATCH: usize = 16;
/// Delay before retrying after a failure.
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Default)]
struct SenderState {
    is_stopping: AtomicBool,
    answers: AtomicU64,
    /// Ids that were acknowledged as replicated.
    acknowledged: Mutex<BTreeSet<u64>>,
}

pub struct Senders {
    shared: Arc<SenderState>,
    threads: Vec<JoinHandle<()>>,
}

impl Senders {
    /// Starts the senders. `command` is the node command that they use to submit events.
    pub fn start(cluster: &Cluster, command: &'static str) -> Self {
        let shared = Arc::new(SenderState::default());
        // Node 4 may join later.
        let hosts = [1, 2, 3, 4].map(|node| cluster.host(node));
        let sender = |number: u64| {
            let (shared, hosts) = (shared.clone(), hosts.clone());
            spawn(move || send(&shared, &hosts, number % FEEDS, command))
        };
        let threads = (0..2 * FEEDS).map(sender).collect();
        Self { shared, threads }
    }

    pub fn acknowledged(&self) -> u64 {
        self.shared.answers.load(Ordering::Relaxed)
    }

    /// Waits until all sent events are acknowledged, and returns their ids.
    pub fn finish(self, describe: impl Fn() -> String) -> BTreeSet<u64> {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        wait_for("the remaining acks", || {
            if self.threads.iter().all(JoinHandle::is_finished) { Ok(()) } else { Err(describe()) }
        });
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        let acknowledged = std::mem::take(&mut *self.shared.acknowledged.lock().unwrap());
        assert!(!acknowledged.is_empty());
        acknowledged
    }
}

fn send(shared: &SenderState, hosts: &[String], feed: u64, command: &str) {
    let (mut next, mut waiting, mut node, mut connection) = (feed, Vec::new(), 0, None);
    loop {
        while waiting.len() < BATCH && !shared.is_stopping.load(Ordering::Relaxed) {
            waiting.push(next);
            next += FEEDS;
        }
        if waiting.is_empty() {
            return;
        }
        let line = waiting.iter().fold(String::from(command), |line, id| format!("{line} {id}"));
        connection = connection.or_else(|| Connection::new(&hosts[node]));
        let Some(answer) = connection.as_mut().and_then(|connection| connection.ask(&line)) else {
            // The node is dead or paused, so try the next one.
            (connection, node) = (None, (node + 1) % hosts.len());
            sleep(PAUSE);
            continue;
        };
        let (answers, leader) = answer.split_once(' ').unwrap();
        let mut is_answered = answers.chars().map(|answer| answer == '+');
        let answered: Vec<u64> = waiting.extract_if(.., |_| is_answered.next().unwrap_or(false)).collect();
        shared.answers.fetch_add(answered.len() as u64, Ordering::Relaxed);
        if answered.is_empty() {
            sleep(PAUSE);
        }
        shared.acknowledged.lock().unwrap().extend(answered);
        if let Some(leader) = leader.parse::<usize>().unwrap().checked_sub(1).filter(|leader| *leader != node) {
            (connection, node) = (None, leader);
        }
    }
}
