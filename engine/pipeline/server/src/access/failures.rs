//! Tracks failed authentication attempts per client address.
//!
//! The limit on failures exists to keep repeated attempts from wasting the engine's resources. It is not needed to
//! prevent guessing, because tokens have 256 random bits.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use eventstream_text::network;
use eventstream_text::throttle::Throttle;

const LOG_TARGET: &str = "eventstream::access::failures";

const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of tracked addresses. Tracking more would not help, because a client with this many addresses can
/// evade a per-address limit anyway.
const ADDRESSES_MAX: usize = 4096;

struct FailureCount {
    count: u32,
    since: Instant,
}

/// The failure counts and the log rate limit, shared by all threads that authenticate clients.
#[derive(Default)]
pub(crate) struct Failures {
    addresses: HashMap<IpAddr, FailureCount>,
    refusal_log: Throttle<60>,
}

impl Failures {
    /// Returns whether `address` has reached the limit of `limit` failures per minute. A limit of 0 means unlimited.
    pub fn are_too_many(&self, address: Option<IpAddr>, limit: u32, now: Instant) -> bool {
        let known = address.and_then(|address| self.addresses.get(&network::of_host(address)));
        limit > 0 && known.is_some_and(|failed| failed.count >= limit && now.duration_since(failed.since) < WINDOW)
    }

    pub fn add(&mut self, address: Option<IpAddr>, now: Instant) {
        let Some(address) = address.map(network::of_host) else { return };
        if self.addresses.len() >= ADDRESSES_MAX && !self.addresses.contains_key(&address) {
            self.addresses.retain(|_, failed| now.duration_since(failed.since) < WINDOW);
            if self.addresses.len() >= ADDRESSES_MAX {
                self.addresses.clear();
            }
        }
        let failed = self.addresses.entry(address).or_insert(FailureCount { count: 0, since: now });
        if now.duration_since(failed.since) >= WINDOW {
            *failed = FailureCount { count: 0, since: now };
        }
        failed.count = failed.count.saturating_add(1);
    }

    /// Logs a refused client, at most once per minute. Without the limit, any host that can reach a port could flood
    /// the log.
    pub fn log_refusal(&self, client: Option<IpAddr>, why: &str) {
        let Some(since_last_message) = self.refusal_log.allows_with_count() else { return };
        let client = client.map_or_else(|| "unknown".to_owned(), |client| client.to_canonical().to_string());
        tracing::warn!(target: LOG_TARGET, %client, since_last_message, "refused a client: {why}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_try_again_after_a_minute() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        let [one, neighbour, other] =
            ["2001:db8::1", "2001:db8::ffff:1", "2001:db8:0:1::1"].map(|text| Some(text.parse().unwrap()));
        (0..3).for_each(|_| failures.add(one, now));
        let too_many = |address, after| failures.are_too_many(address, 3, now + Duration::from_secs(after));
        assert!(too_many(one, 0) && too_many(neighbour, 59) && !too_many(other, 0) && !too_many(one, 60));
        assert!(!failures.are_too_many(one, 0, now) && !failures.are_too_many(None, 1, now));
    }

    #[test]
    fn the_number_of_tracked_addresses_is_bounded() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        (0..3 * ADDRESSES_MAX as u32).for_each(|number| failures.add(Some(IpAddr::from(number.to_be_bytes())), now));
        assert!(failures.addresses.len() <= ADDRESSES_MAX);
    }
}
