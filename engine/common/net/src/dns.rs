//! Runs reverse DNS queries through the host's resolver, so that a zone that does not respond delays no other.
//!
//! - **Threads**: the calls block, so each has a `dns-query` thread. It inherits the caller's CPUs and privileges, and
//!   exits when no query is waiting.
//! - **Overload**: a network gets only a share of the threads and of the queue. Beyond that, requests are refused.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dns_lookup::LookupErrorKind;
use foldhash::HashMap;

const THREADS_MAX: usize = 192;
/// Number of running queries up to which a wide zone may exceed its guaranteed share.
const SHARED_THREADS: usize = 96;
const WIDE_ZONE_THREADS_MIN: usize = 8;
const NARROW_ZONE_THREADS_MAX: usize = 48;
const QUEUED_MAX: usize = 16_384;
const STACK_BYTES: usize = 512 << 10;

/// A name in lowercase, the certainty that there is none, or a failure.
pub type Response = Result<Option<String>, String>;

/// A network for which reverse DNS is commonly delegated: its prefix, and the length of that.
pub type Zone = (u64, u8);

/// Returns the narrow and the wide zone of an address.
pub fn zones(address: IpAddr) -> [Zone; 2] {
    match address.to_canonical() {
        IpAddr::V4(v4) => [24, 16].map(|bits: u8| (u64::from(v4.to_bits() >> (32 - bits)), bits)),
        IpAddr::V6(v6) => [48, 32].map(|bits: u8| ((v6.to_bits() >> (128 - bits)) as u64, bits)),
    }
}

/// A queue of queries, each with a tag that its response repeats.
pub struct Queries<T> {
    queue: Arc<Mutex<Queue<T>>>,
    respond: Sender<(T, Response)>,
    resolve: fn(IpAddr) -> Response,
    /// The responses, in the order of their arrival.
    pub responses: Receiver<(T, Response)>,
}

struct Queue<T> {
    waiting: VecDeque<(T, IpAddr)>,
    loads: HashMap<Zone, Load>,
    running_count: usize,
}

#[derive(Clone, Copy, Default)]
struct Load {
    running: usize,
    /// Number of queries that are running or waiting.
    pending: usize,
}

fn lock<T>(queue: &Mutex<T>) -> MutexGuard<'_, T> {
    queue.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Queue<T> {
    fn load(&self, zone: Zone) -> Load {
        self.loads.get(&zone).copied().unwrap_or_default()
    }

    fn can_run(&self, address: IpAddr) -> bool {
        let [narrow, wide] = zones(address).map(|zone| self.load(zone).running);
        narrow < NARROW_ZONE_THREADS_MAX && (self.running_count < SHARED_THREADS || wide < WIDE_ZONE_THREADS_MIN)
    }

    fn change(&mut self, address: IpAddr, running: isize, pending: isize) {
        self.running_count = self.running_count.wrapping_add_signed(running);
        for zone in zones(address) {
            let old = self.loads.remove(&zone).unwrap_or_default();
            let (running, pending) =
                (old.running.wrapping_add_signed(running), old.pending.wrapping_add_signed(pending));
            self.loads.extend((pending > 0).then_some((zone, Load { running, pending })));
        }
    }

    /// Completes a thread's query, and starts its next one. Without one, the thread must exit.
    fn after(&mut self, address: IpAddr) -> Option<(T, IpAddr)> {
        self.change(address, -1, -1);
        let next = self.waiting.iter().position(|query| self.can_run(query.1)).and_then(|at| self.waiting.remove(at));
        next.inspect(|query| self.change(query.1, 1, 0))
    }
}

impl<T> Default for Queries<T> {
    fn default() -> Self {
        let (respond, responses) = channel();
        let queue = Queue { waiting: VecDeque::new(), loads: HashMap::default(), running_count: 0 };
        Self { queue: Arc::new(Mutex::new(queue)), respond, resolve, responses }
    }
}

impl<T: Clone + Send + 'static> Queries<T> {
    /// Requests the name of an address. Returns whether a response will follow.
    pub fn request(&self, tag: T, address: IpAddr) -> bool {
        let mut queue = lock(&self.queue);
        if queue.waiting.len() >= QUEUED_MAX || queue.load(zones(address)[1]).pending >= QUEUED_MAX / 2 {
            return false;
        }
        if queue.running_count < THREADS_MAX && queue.can_run(address) {
            let (shared, respond, resolve) = (self.queue.clone(), self.respond.clone(), self.resolve);
            let mut next = Some((tag.clone(), address));
            let run = move || {
                while let Some((tag, address)) = next.take() {
                    // The receiver is gone if its owner has stopped.
                    next = respond.send((tag, resolve(address))).ok().and_then(|()| lock(&shared).after(address));
                }
            };
            match std::thread::Builder::new().name("dns-query".into()).stack_size(STACK_BYTES).spawn(run) {
                Ok(_) => {
                    queue.change(address, 1, 1);
                    return true;
                }
                Err(error) if queue.running_count == 0 => {
                    return self.respond.send((tag, Err(format!("cannot start a thread: {error}")))).is_ok();
                }
                Err(_) => {}
            }
        }
        queue.change(address, 0, 1);
        queue.waiting.push_back((tag, address));
        true
    }
}

fn resolve(address: IpAddr) -> Response {
    match dns_lookup::lookup_addr(&address) {
        Ok(name) => Ok(usable(&name)),
        Err(error) if matches!(error.kind(), LookupErrorKind::NoName | LookupErrorKind::NoData) => Ok(None),
        Err(error) => Err(format!("the query for {address} failed: {}", io::Error::from(error))),
    }
}

/// Rejects a name that spells an address, with which a sender could pose as another one that has no name.
fn usable(name: &str) -> Option<String> {
    name.trim_end_matches('.').parse::<IpAddr>().is_err().then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use std::sync::RwLock;
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_address_is_not_a_name() {
        assert_eq!(["192.0.2.9", "192.0.2.9.", "2001:DB8::1"].map(usable), [None, None, None]);
        assert_eq!(usable("192.0.2.9.Example").as_deref(), Some("192.0.2.9.example"));
    }

    #[test]
    fn a_zone_that_does_not_respond_delays_no_other() {
        static OUTAGE: RwLock<()> = RwLock::new(());
        let resolve: fn(IpAddr) -> Response = |address| {
            let _ended = address.to_string().starts_with("10.").then(|| OUTAGE.read());
            Ok(None)
        };
        let (queries, outage) = (Queries { resolve, ..Queries::default() }, OUTAGE.write());
        assert!((0..256).all(|host: u32| queries.request(host, IpAddr::V4((10 << 24 | host << 10).into()))));
        assert!(queries.request(256, IpAddr::V4((11 << 24).into())));
        let next = || queries.responses.recv_timeout(Duration::from_secs(30)).unwrap().0;
        assert_eq!(next(), 256);
        drop(outage);
        assert_eq!((0..256).map(|_| next()).sum::<u32>(), (0..256).sum());
    }
}
