//! Failed attempts to authenticate, by address.
//!
//! No attempt finds a token of 256 random bits: the limit is there so that a client that goes on trying costs next to nothing.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use super::LOG_EVERY;

const LOG_TARGET: &str = "eventstream::access::failures";

const WINDOW: Duration = Duration::from_secs(60);
/// Addresses that are remembered. A client with more of them is not held up by a limit for each.
const ADDRESSES_MAX: usize = 4096;
/// An IPv6 host mostly has all addresses of such a network.
const NETWORK: u128 = !0 << 64;

struct Failed {
    count: u32,
    since: Instant,
}

/// One clock and one list for all that authenticate clients.
#[derive(Default)]
pub struct Failures {
    addresses: HashMap<IpAddr, Failed>,
    logged_at: Option<Instant>,
    /// Refusals since then that were not logged.
    unlogged: u64,
}

fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from(u128::from(address) & NETWORK).into(),
        address => address,
    }
}

impl Failures {
    /// Whether the address may not try any more. `most`: failures within a minute; 0: any number.
    pub fn are_too_many(&self, address: Option<IpAddr>, most: u32, now: Instant) -> bool {
        let known = address.and_then(|address| self.addresses.get(&network(address)));
        most > 0 && known.is_some_and(|failed| failed.count >= most && now.duration_since(failed.since) < WINDOW)
    }

    pub fn add(&mut self, address: Option<IpAddr>, now: Instant) {
        let Some(address) = address.map(network) else { return };
        if self.addresses.len() >= ADDRESSES_MAX && !self.addresses.contains_key(&address) {
            self.addresses.retain(|_, failed| now.duration_since(failed.since) < WINDOW);
            if self.addresses.len() >= ADDRESSES_MAX {
                self.addresses.clear();
            }
        }
        let failed = self.addresses.entry(address).or_insert(Failed { count: 0, since: now });
        if now.duration_since(failed.since) >= WINDOW {
            *failed = Failed { count: 0, since: now };
        }
        failed.count = failed.count.saturating_add(1);
    }

    /// Logs a refusal, unless one was logged within the last minute: any host that reaches a port could fill the log otherwise.
    pub fn log_refusal(&mut self, client: Option<IpAddr>, why: &str) {
        if self.logged_at.is_some_and(|at| at.elapsed() < LOG_EVERY) {
            self.unlogged += 1;
            return;
        }
        self.logged_at = Some(Instant::now());
        let client = client.map_or_else(|| "unknown".to_owned(), |client| client.to_canonical().to_string());
        let since_last_message = std::mem::take(&mut self.unlogged);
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
    fn addresses_without_end_take_no_memory_without_end() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        (0..3 * ADDRESSES_MAX as u32).for_each(|number| failures.add(Some(IpAddr::from(number.to_be_bytes())), now));
        assert!(failures.addresses.len() <= ADDRESSES_MAX);
    }
}
