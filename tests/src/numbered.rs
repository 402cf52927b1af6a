//! A UDP sender of numbered events, for tests that must find each datagram in the log exactly once. The events have no
//! ids, so deduplication cannot hide a datagram that was read twice.

use std::io::Write as _;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_storage::log::Trust;
use serde_json::Value;

use crate::client::{WAIT_TIMEOUT, event};
use crate::data_directory::map_records;
use crate::engine_process::count;

/// Number of source ports, so that all queues and sockets get traffic.
const FLOWS: usize = 16;
/// Number of decimal digits at the end of each datagram.
const DIGITS: usize = 10;

/// Returns the number of restarts and the datagrams per second for a test of consecutive restarts.
pub fn restart_load() -> (usize, u64) {
    if std::env::var_os("EVENTSTREAM_TEST_FULL").is_some() { (20, 100_000) } else { (2, 2000) }
}

/// Opens the sender's sockets in the calling thread's network namespace.
pub fn sockets() -> Vec<UdpSocket> {
    (0..FLOWS).map(|_| UdpSocket::bind("0.0.0.0:0").expect("a free port")).collect()
}

/// A running sender. It stops when it is dropped.
pub struct Sender {
    sent: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    rate: u64,
}

impl Sender {
    /// Sends `rate` datagrams per second to a loopback port.
    pub fn local(port: u16, rate: u64) -> Self {
        Self::start(sockets(), ([127, 0, 0, 1], port).into(), rate)
    }

    /// Sends frames of about 100 bytes.
    pub fn start(sockets: Vec<UdpSocket>, to: SocketAddr, rate: u64) -> Self {
        Self::repeating(event(Priority::Batch, "numbered", &[b'.'; 80]), sockets, to, rate)
    }

    /// Sends copies of `datagram`, whose last bytes are replaced with the number.
    pub fn repeating(mut datagram: Vec<u8>, sockets: Vec<UdpSocket>, to: SocketAddr, rate: u64) -> Self {
        let (sent, is_stopped) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (counter, stop, started) = (sent.clone(), is_stopped.clone(), Instant::now());
        let thread = std::thread::spawn(move || {
            let position = datagram.len() - DIGITS;
            while !stop.load(Ordering::Relaxed) {
                let (next, due) = (counter.load(Ordering::Relaxed), started.elapsed().as_secs_f64() * rate as f64);
                // After a stall, catch up in bursts that fit in the link's own queue.
                for number in next..(due as u64).min(next + 128) {
                    write!(&mut datagram[position..], "{number:0DIGITS$}").expect("the number fits");
                    sockets[number as usize % sockets.len()].send_to(&datagram, to).expect("the datagram is sent");
                    counter.store(number + 1, Ordering::Relaxed);
                }
                std::thread::sleep(Duration::from_micros(200));
            }
        });
        Self { sent, is_stopped, thread: Some(thread), rate }
    }

    /// Returns the number of datagrams sent so far, which is also the number of the next one.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Waits until another tenth of a second's worth of datagrams has been sent.
    pub fn send_more(&self) {
        let (wanted, deadline) = (self.sent() + self.rate / 10, Instant::now() + WAIT_TIMEOUT);
        while self.sent() < wanted {
            assert!(Instant::now() < deadline, "the sender has stopped");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Stops sending, and returns the number of datagrams sent.
    pub fn stop(mut self) -> u64 {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.take().expect("it runs once").join().expect("the sender does not panic");
        self.sent()
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// Returns the numbers below `sent` that are not in the data directory's log. Panics if any number is there twice.
pub fn missing(data_directory: &Path, sent: u64) -> Vec<u64> {
    let (numbers, _) =
        map_records(&data_directory.join("log/default"), Trust::Nothing, |record| number_of(record.event().payload()));
    missing_from(numbers, sent)
}

/// Returns the number at the end of a message.
pub fn number_of(message: &[u8]) -> u64 {
    String::from_utf8_lossy(&message[message.len() - DIGITS..]).parse().expect("a number")
}

/// Returns the numbers below `sent` that are not among `numbers`. Panics if any number is there twice.
pub fn missing_from(numbers: impl IntoIterator<Item = u64>, sent: u64) -> Vec<u64> {
    let mut is_logged = vec![false; sent as usize];
    for number in numbers {
        assert!(!std::mem::replace(&mut is_logged[number as usize], true), "datagram {number} is in the log twice");
    }
    (0..sent).filter(|number| !is_logged[*number as usize]).collect()
}

/// Returns the sum of a ledger counter over several runs.
pub fn total(reports: &[Value], path: &str) -> u64 {
    reports.iter().map(|report| count(report, path)).sum()
}

/// Asserts that every datagram is in the log once, and that the runs' ledgers balance and add up to the sender's count.
pub fn assert_each_once(data_directory: &Path, reports: &[Value], sent: u64) {
    let missing = missing(data_directory, sent);
    let runs: Vec<String> =
        reports.iter().map(|report| format!("{} {}", report["restart"], report["ledger"])).collect();
    assert!(
        missing.is_empty(),
        "{} of {sent} are missing, from {:?}:\n{}",
        missing.len(),
        missing.first(),
        runs.join("\n")
    );
    assert!(reports.iter().all(|report| report["ledger"]["balanced"] == true), "{}", runs.join("\n"));
    let received = total(reports, "/datagrams/consumed") + total(reports, "/datagrams/socket_received");
    assert_eq!([received, total(reports, "/events/processed/batch")], [sent; 2]);
    assert_eq!(total(reports, "/datagrams/socket_dropped"), 0);
    let gaps: Vec<_> = reports.iter().filter_map(|report| report["restart"]["gap_seconds"].as_f64()).collect();
    println!("{sent} datagrams in {} runs, with gaps of {gaps:.3?} s", reports.len());
}
