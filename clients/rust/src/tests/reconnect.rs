//! Tests for reconnect backoff: doubling, jitter and the deadline.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::connection::{Addresses, Target};
use crate::reconnect::{Attempts, BACKOFF_MAX, random};

#[test]
fn delays_double_up_to_the_limit_and_reset_after_success() {
    let (now, mut attempts) = (Instant::now(), Attempts::new(None, BACKOFF_MAX));
    for _ in 0..2 {
        for full in [50, 100, 200, 400, 800, 1600, 3200, 5000, 5000].map(Duration::from_millis) {
            let delay = attempts.next_delay(now, random()).unwrap();
            assert!(full / 2 <= delay && delay <= full, "{delay:?} of {full:?}");
        }
        attempts.succeeded();
    }
    assert_eq!(Attempts::new(None, BACKOFF_MAX).next_delay(now, 0), Some(Duration::from_millis(25)));
    assert_eq!(Attempts::new(None, BACKOFF_MAX).next_delay(now, u64::MAX), Some(Duration::from_millis(50)));
}

#[test]
fn jitter_differs_between_clients() {
    let drawn: HashSet<u64> = (0..100).map(|_| random() >> 32).collect();
    assert!(drawn.len() > 90, "{}", drawn.len());
}

#[test]
fn retries_stop_at_the_deadline() {
    let begun = Instant::now();
    let after = |milliseconds| begun + Duration::from_millis(milliseconds);
    let mut attempts = Attempts::new(Some(Duration::from_secs(10)), BACKOFF_MAX);
    attempts.begin(begun);
    attempts.begin(after(5000));
    assert_eq!(attempts.next_delay(after(9990), u64::MAX), Some(Duration::from_millis(10)));
    assert_eq!(attempts.next_delay(after(10_000), u64::MAX), None);
    attempts.succeeded();
    assert!(attempts.next_delay(after(11_000), u64::MAX).is_some());
}

#[test]
fn each_attempt_goes_to_the_next_address() {
    let nodes = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = nodes.each_ref().map(|node| node.local_addr().unwrap().to_string()).join(", ");
    let target = Target::Tcp(Addresses::new(&addresses));
    for node in nodes.iter().chain(&nodes) {
        node.set_nonblocking(true).unwrap();
        assert!(node.accept().is_err(), "the client connected to this node out of turn");
        let _connection = target.connect().unwrap();
        node.set_nonblocking(false).unwrap();
        node.accept().unwrap();
    }
}
