//! The receivers of one input, with their sockets and counters.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use eventstream_config::{CopyReceiver, Input, Network};
use eventstream_core::memory::Peer;
use eventstream_metrics::{CopyDrop, InputCopies, filled};
use eventstream_nic::CopySocket;

use super::lock;

const LOG_TARGET: &str = "eventstream::ingest::copies";

/// The counters of one receiver.
#[derive(Debug, Default)]
pub(super) struct ReceiverTotals {
    pub offered: AtomicU64,
    pub queued: AtomicU64,
    pub taken: AtomicU64,
    pub sent: AtomicU64,
    pub dropped: [AtomicU64; CopyDrop::ALL.len()],
    pub bounced: AtomicU64,
    pub last_error: Mutex<Option<String>>,
}

impl ReceiverTotals {
    pub fn count_drops(&self, reason: CopyDrop, count: u64) {
        add(&self.dropped[reason as usize], count);
    }
}

pub(super) fn add(total: &AtomicU64, count: u64) {
    if count > 0 {
        // Relaxed: the counters are compared exactly only once their threads are idle.
        total.fetch_add(count, Ordering::Relaxed);
    }
}

/// The counters of every receiver that an input has had since startup.
#[derive(Debug, Default)]
pub struct CopyTotals(Mutex<Vec<(SocketAddr, Arc<ReceiverTotals>)>>);

impl CopyTotals {
    fn of(&self, address: SocketAddr) -> Arc<ReceiverTotals> {
        let mut all = lock(&self.0);
        let index = all.iter().position(|(known, _)| *known == address).unwrap_or_else(|| {
            all.push((address, Arc::default()));
            all.len() - 1
        });
        all[index].1.clone()
    }

    /// Returns the counts for the ledger.
    pub fn report(&self) -> Vec<InputCopies> {
        let read = |total: &AtomicU64| total.load(Ordering::Relaxed);
        let report = |(address, totals): &(SocketAddr, Arc<ReceiverTotals>)| {
            filled!(InputCopies {
                name: address.to_string(),
                sent: read(&totals.sent),
                dropped: (CopyDrop::ALL.iter().zip(&totals.dropped))
                    .map(|(reason, total)| (reason.name().to_owned(), read(total)))
                    .filter(|(_, count)| *count > 0)
                    .collect(),
                waiting: read(&totals.queued).saturating_sub(read(&totals.taken)),
                offered: read(&totals.offered),
                bounced: read(&totals.bounced),
                last_error: lock(&totals.last_error).clone(),
            })
        };
        lock(&self.0).iter().map(report).collect()
    }
}

/// An address in a form that sorts IPv4 and IPv6 apart.
type AddressKey = (bool, u128);

fn key(address: IpAddr) -> AddressKey {
    match address {
        IpAddr::V4(address) => (false, address.to_bits().into()),
        IpAddr::V6(address) => (true, address.to_bits()),
    }
}

/// Returns the first and last addresses of the networks, sorted, and without those that another one contains.
fn ranges(networks: &[Network]) -> Vec<(AddressKey, AddressKey)> {
    let range = |network: &Network| (key(network.ip()), key(network.broadcast()));
    let mut ranges: Vec<_> = networks.iter().map(range).collect();
    ranges.sort_by_key(|(first, last)| (*first, std::cmp::Reverse(*last)));
    ranges.dedup_by(|(_, last), (_, outer_last)| last <= outer_last);
    ranges
}

#[derive(Debug)]
pub(super) struct Receiver {
    config: CopyReceiver,
    senders: Vec<(AddressKey, AddressKey)>,
    /// `None` if the socket could not be opened.
    pub socket: Option<Arc<CopySocket>>,
    pub totals: Arc<ReceiverTotals>,
}

impl Receiver {
    /// Returns whether the datagrams of `sender` are meant for this receiver.
    #[inline]
    pub fn wants(&self, sender: IpAddr) -> bool {
        let sender = key(sender);
        let index = self.senders.partition_point(|(_, last)| *last < sender);
        self.config.from.is_all() || self.senders.get(index).is_some_and(|(first, _)| *first <= sender)
    }

    /// Returns whether a copy can have the source address that the receiver expects.
    #[inline]
    pub fn can_send_as(&self, sender: Peer) -> bool {
        !self.config.keep_source || sender.socket_address().is_ipv4() == self.config.address.is_ipv4()
    }
}

/// The receivers of one input. A reload that changes them replaces the route.
#[derive(Debug)]
pub struct CopyRoute {
    pub(super) receivers: Vec<Receiver>,
}

fn shares_socket(one: &CopyReceiver, other: &CopyReceiver) -> bool {
    (one.address, one.keep_source) == (other.address, other.keep_source)
}

impl CopyRoute {
    /// Returns the input's route, if it has receivers. They keep their sockets, and so their source ports, from the
    /// `previous` route. A socket that cannot be opened costs only its own copies.
    pub fn new(input: &Input, totals: &CopyTotals, previous: Option<&Arc<Self>>) -> Option<Arc<Self>> {
        let known = || previous.iter().flat_map(|route| &route.receivers);
        if known().map(|receiver| &receiver.config).eq(&input.copy_to) {
            return previous.cloned();
        }
        let receiver = |config: &CopyReceiver| {
            let totals = totals.of(config.address);
            let open = || {
                let failed = |error: String| {
                    tracing::warn!(target: LOG_TARGET, input = %input.name, "{error}; its copies are dropped, see docs/copies.md#when-a-receiver-fails");
                    *lock(&totals.last_error) = Some(error);
                };
                CopySocket::open(config.address, config.keep_source).map(Arc::new).map_err(failed).ok()
            };
            let kept = known().find(|old| shares_socket(&old.config, config)).and_then(|old| old.socket.clone());
            let socket = kept.or_else(open);
            Receiver { config: config.clone(), senders: ranges(config.from.networks()), socket, totals }
        };
        (!input.copy_to.is_empty()).then(|| Arc::new(Self { receivers: input.copy_to.iter().map(receiver).collect() }))
    }

    /// Checks that the receivers which a reload adds can have a socket.
    pub fn check_added(old: &[Input], new: &[Input]) -> Result<(), String> {
        let is_known =
            |added: &CopyReceiver| old.iter().flat_map(|input| &input.copy_to).any(|old| shares_socket(old, added));
        for input in new {
            for added in input.copy_to.iter().filter(|receiver| !is_known(receiver)) {
                CopySocket::open(added.address, added.keep_source).map_err(|error| {
                    format!("input {}: {error}; see docs/copies.md#keep-the-senders-address", input.name)
                })?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use eventstream_config::Config;

    use super::*;

    #[test]
    fn the_ranges_select_the_same_senders_as_the_networks() {
        let text = "inputs: [{udp_port: 514, format: datagram, topic: a, copy_to: [{address: '192.0.2.9:9', \
                    from: [10.1.0.0/16, 10.0.0.0/8, 10.0.0.0/24, 192.0.2.7, '::/1', 'fd00::1']}]}]";
        let config = Config::parse(text, "test").unwrap().inputs[0].copy_to[0].clone();
        let from = config.from.clone();
        let receiver = Receiver { config, senders: ranges(from.networks()), socket: None, totals: Arc::default() };
        for sender in
            "9.255.255.255 10.0.0.0 10.200.0.1 11.0.0.0 192.0.2.7 192.0.2.8 ::1 8000:: fd00::1 fd00::2".split(' ')
        {
            let sender = sender.parse().unwrap();
            assert_eq!(receiver.wants(sender), from.contains(sender), "{sender}");
        }
    }
}
