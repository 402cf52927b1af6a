//! The bounded list of one input's senders, with their totals.
//!
//! - **Thread**: the control thread updates it. The admin interface reads it, and forgets senders.
//! - **Overload**: beyond the limit, the senders with the fewest recent messages are evicted, unless they are steady.

use std::collections::HashMap;
use std::net::IpAddr;

use eventstream_core::memory::Peer;
use eventstream_decode::{ExporterInfo, FlowFormat};
use eventstream_metrics::{SenderCounts, SenderReport, SenderState, filled};
use eventstream_text::escape::escaped;
use serde::{Deserialize, Serialize};

use super::rhythm::Rhythm;
use super::skew::Skew;
use super::table::{Loss, Sample, SenderTable, Tally};

/// Time constant with which messages stop protecting a sender from eviction.
const ACTIVITY_S: f32 = 600.0;
/// Minimum time constant of the rates.
const RATE_S: f32 = 5.0;
/// Each update frees one in this many slots of unlisted addresses, which bounds the work that a flood can cause.
const FREE_ONE_IN: usize = 8;
/// Each update requests this many samples, and one more for each [`MESSAGES_PER_SAMPLE`].
const SAMPLES_MIN: u64 = 16;
/// A sample costs about half as much as decoding a syslog message.
const MESSAGES_PER_SAMPLE: u64 = 200;
/// Number of changes of the host name after which a sender counts as a relay.
const RELAY_CHANGES: u8 = 3;
/// Number of silent senders per input that get their own finding.
const NAMED_MAX: usize = 10;
/// Time for which the list is reported as full after it has left a sender out.
const FULL_NS: i64 = 60_000_000_000;

/// The time since the previous update.
#[derive(Clone, Copy)]
pub struct Interval {
    pub unix_ns: i64,
    /// The part of the interval in which the engine could have heard a sender.
    pub listening_s: f32,
    /// Minimum time after which a steady sender is silent. `None` if silence is not reported.
    pub silent_after_s: Option<f32>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Sender {
    hostname: String,
    hostname_changes: u8,
    clock_offset_ns: Option<i64>,
    #[serde(skip)]
    skew: Skew,
    first_ns: i64,
    last_ns: i64,
    messages: u64,
    records: u64,
    /// Indexed by [`Loss`].
    losses: [u64; 3],
    duplicates: u64,
    last_rate_limited_ns: Option<i64>,
    /// Records and flow datagrams that are missing from the sequences.
    missing: [u64; 2],
    /// Decaying sums of messages, records and seconds.
    recent: [f32; 3],
    activity: f32,
    rhythm: Rhythm,
    is_silent: bool,
}

/// A list in the form in which it passes to the next run.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedList {
    senders: Vec<(IpAddr, Sender)>,
    unlisted_messages: u64,
    evicted: u64,
    changed_ids_ns: Option<i64>,
}

type ExporterKey = (IpAddr, IpAddr, FlowFormat, u32);

#[derive(Default)]
pub struct SenderList {
    max_senders: usize,
    senders: HashMap<IpAddr, Sender>,
    counts: SenderCounts,
    last_full_ns: Option<i64>,
    /// The loss of each flow exporter that has been counted, and the arrival of its last datagram.
    exporters: HashMap<ExporterKey, (u64, i64)>,
    silent_after_s: Option<f32>,
    update_count: usize,
    /// Index of the slot from which the next samples are requested.
    next_sample: usize,
    /// The last time at which a sender reused its sequence numbers for the first time. It is here because the list
    /// survives a crash.
    changed_ids_ns: Option<i64>,
    /// Increases when a sender appears, disappears or changes its state.
    pub version: u64,
    /// Increases when any count changes.
    pub count_version: u64,
}

impl Sender {
    fn add(&mut self, tally: &Tally, interval: Interval) {
        self.losses = std::array::from_fn(|index| self.losses[index] + tally.losses[index]);
        if tally.losses[Loss::RateLimited as usize] > 0 {
            self.last_rate_limited_ns = Some(interval.unix_ns);
        }
        self.duplicates += tally.losses[Loss::Duplicate as usize];
        self.records += tally.records;
        if tally.messages == 0 {
            return;
        }
        let is_first = self.messages == 0;
        if is_first {
            self.first_ns = tally.last_ns;
            self.rhythm.interrupt(0.0);
        }
        let is_usual = self.rhythm.hear(seconds(interval.unix_ns - tally.last_ns).clamp(0.0, interval.listening_s));
        let elapsed_s = seconds(tally.last_ns - std::mem::replace(&mut self.last_ns, tally.last_ns));
        if is_usual && elapsed_s >= 0.0 {
            let weight = (-elapsed_s / RATE_S.max(4.0 * self.rhythm.pause_s())).exp();
            let added = [tally.messages as f32, tally.records as f32, elapsed_s];
            self.recent = std::array::from_fn(|index| self.recent[index] * weight + added[index]);
        }
        self.messages += tally.messages;
        self.activity += tally.messages as f32;
    }

    fn add_sample(&mut self, Sample { hostname, clock_offset_ns, uncorrected_seconds }: Sample) {
        if clock_offset_ns.is_some() {
            self.skew.observe(uncorrected_seconds, self.last_ns);
        }
        self.clock_offset_ns = clock_offset_ns.or(self.clock_offset_ns);
        let hostname = escaped(&hostname);
        if !hostname.is_empty() && hostname != self.hostname {
            self.hostname_changes = self.hostname_changes.saturating_add((!self.hostname.is_empty()).into());
            self.hostname = hostname.into_owned();
        }
    }

    fn report(&self, address: IpAddr, unix_ns: i64, silent_after_s: Option<f32>) -> SenderReport {
        let quiet_seconds = (unix_ns - self.last_ns).max(0) as f64 / 1e9;
        let is_sending = quiet_seconds < f64::from(2.0 * self.rhythm.pause_s() + 2.0);
        let per_s = |sum: f32| if self.recent[2] > 0.0 { f64::from(sum / self.recent[2]) } else { 0.0 };
        let [undecodable, shed, rate_limited] = self.losses;
        filled!(SenderReport {
            address: address.to_string(),
            hostname: Some(self.hostname.clone()).filter(|name| !name.is_empty()),
            is_relay: self.hostname_changes >= RELAY_CHANGES,
            state: match (self.is_silent, self.rhythm.is_steady) {
                (true, _) => SenderState::Silent,
                (false, true) => SenderState::Steady,
                (false, false) => SenderState::Occasional,
            },
            messages: self.messages,
            records: self.records,
            messages_per_s: if is_sending { per_s(self.recent[0]) } else { 0.0 },
            records_per_s: if is_sending { per_s(self.recent[1]) } else { 0.0 },
            usual_messages_per_s: per_s(self.recent[0]),
            first_seen_ns: self.first_ns,
            last_seen_ns: self.last_ns,
            quiet_seconds,
            silent_after_seconds: silent_after_s
                .filter(|_| self.rhythm.is_steady)
                .map(|min_s| self.rhythm.limit_s(min_s).into()),
            lost_records: self.missing[0],
            lost_datagrams: self.missing[1],
            duplicates: self.duplicates,
            shed,
            rate_limited,
            last_rate_limited_ns: self.last_rate_limited_ns,
            undecodable,
            clock_offset_seconds: self.clock_offset_ns.map(|offset_ns| (offset_ns / 1_000_000) as f64 / 1e3),
        })
    }
}

fn key_of(address: IpAddr) -> [u8; 16] {
    Peer::from(std::net::SocketAddr::new(address, 0)).address
}

fn seconds(duration_ns: i64) -> f32 {
    duration_ns as f32 / 1e9
}

impl SenderList {
    pub fn new(max_senders: usize) -> Self {
        Self { max_senders, ..Self::default() }
    }

    /// Takes the counts out of `table`, and reassesses each sender.
    pub fn update(&mut self, table: &SenderTable, interval: Interval) {
        let decay = (-interval.listening_s / ACTIVITY_S).exp();
        for sender in self.senders.values_mut() {
            sender.rhythm.wait(interval.listening_s);
            sender.activity *= decay;
        }
        self.collect(table, interval);
        let unlisted = table.take_unlisted();
        self.counts.unlisted_messages += unlisted;
        if self.evict() || unlisted > 0 {
            self.last_full_ns = Some(interval.unix_ns);
            self.count_version += 1;
        }
        self.silent_after_s = interval.silent_after_s;
        for sender in self.senders.values_mut() {
            // A silent sender stays so until it returns, even if a restart gives the others more time.
            sender.is_silent =
                interval.silent_after_s.is_some_and(|min_s| sender.is_silent || sender.rhythm.is_silent(min_s));
        }
        self.summarize(interval.unix_ns);
    }

    fn collect(&mut self, table: &SenderTable, interval: Interval) {
        self.update_count += 1;
        let (first_sample, mut message_count, mut active) = (self.next_sample, 0, Vec::new());
        table.retain(|index, bytes, slot| {
            let address = Peer { address: bytes, port: 0 }.socket_address().ip();
            // A sample follows the count of its message.
            let (sample, tally) = (slot.take_sample(), slot.take());
            if let Some(tally) = &tally {
                let sender = self.senders.entry(address).or_insert_with(|| {
                    self.version += 1;
                    Sender { first_ns: interval.unix_ns, last_ns: interval.unix_ns, ..Sender::default() }
                });
                sender.add(tally, interval);
                sender.is_silent &= tally.messages == 0;
                self.count_version += 1;
                message_count += tally.messages;
            }
            let Some(sender) = self.senders.get_mut(&address) else {
                slot.request_sample();
                return index % FREE_ONE_IN != self.update_count % FREE_ONE_IN;
            };
            sample.into_iter().for_each(|sample| sender.add_sample(sample));
            if tally.is_some() {
                active.push((index, bytes));
            }
            true
        });
        // The active senders take turns.
        let turn = active.partition_point(|(index, _)| *index < first_sample);
        let count = (SAMPLES_MIN + message_count / MESSAGES_PER_SAMPLE) as usize;
        for (index, address) in active[turn..].iter().chain(&active[..turn]).take(count) {
            table.slot(address).into_iter().for_each(|slot| slot.request_sample());
            self.next_sample = index + 1;
        }
    }

    /// Shortens the list to its limit. Returns whether it was too long.
    fn evict(&mut self) -> bool {
        let Some(excess @ 1..) = self.senders.len().checked_sub(self.max_senders) else { return false };
        let rank = |(address, sender): (&IpAddr, &Sender)| (sender.rhythm.is_steady, sender.activity, *address);
        let mut ranks: Vec<_> = self.senders.iter().map(rank).collect();
        ranks.select_nth_unstable_by(excess - 1, |one, other| one.0.cmp(&other.0).then(one.1.total_cmp(&other.1)));
        for (.., address) in &ranks[..excess] {
            self.counts.unlisted_messages += self.senders.remove(address).map_or(0, |sender| sender.messages);
        }
        self.counts.evicted += excess as u64;
        true
    }

    fn summarize(&mut self, unix_ns: i64) {
        let mut silent: Vec<_> = self.senders.iter().filter(|(_, sender)| sender.is_silent).collect();
        // Those that stopped first keep their findings while others follow.
        silent.sort_unstable_by_key(|(address, sender)| (sender.last_ns, **address));
        let named = silent.iter().take(NAMED_MAX);
        let steady = self.senders.values().filter(|sender| sender.rhythm.is_steady && !sender.is_silent).count() as u64;
        self.version += u64::from((steady, silent.len() as u64) != (self.counts.steady, self.counts.silent));
        let skewed = self.senders.iter().filter_map(|(address, it)| Some((*address, it.skew.steady_seconds(unix_ns)?)));
        self.counts = filled!(SenderCounts {
            skewed: skewed.collect(),
            listed: self.senders.len() as u64,
            steady,
            silent: silent.len() as u64,
            is_full: self.last_full_ns.is_some_and(|full_ns| (0..FULL_NS).contains(&(unix_ns - full_ns))),
            first_silent: named
                .map(|(address, sender)| sender.report(**address, unix_ns, self.silent_after_s))
                .collect(),
            ..std::mem::take(&mut self.counts)
        });
    }

    /// Adds the changes in the sequence gaps of the input's flow exporters. `lossy` are those that have any.
    pub fn add_exporter_losses(&mut self, lossy: &[ExporterInfo], unix_ns: i64) {
        /// An exporter that was heard this recently has not expired.
        const ALIVE_NS: i64 = 60_000_000_000;
        let entry =
            |one: &ExporterInfo| ((one.source, one.agent, one.format, one.domain), (one.lost, one.last_seen_ns));
        let before = std::mem::replace(&mut self.exporters, lossy.iter().map(entry).collect());
        let lost_before = |key: &ExporterKey| before.get(key).map_or(0, |(lost, _)| *lost);
        let changed = self.exporters.iter().map(|(key, (lost, _))| (key, lost.wrapping_sub(lost_before(key)) as i64));
        // Late datagrams have filled all the gaps of these.
        let gone = before.iter().filter(|(key, _)| !self.exporters.contains_key(*key));
        let filled = gone.filter(|(_, (_, seen_ns))| unix_ns - seen_ns < ALIVE_NS);
        for ((source, _, format, _), change) in changed.chain(filled.map(|(key, (lost, _))| (key, -(*lost as i64)))) {
            if let Some(sender) = self.senders.get_mut(source) {
                let missing = &mut sender.missing[usize::from(!format.numbers_records())];
                *missing = missing.saturating_add_signed(change);
            }
        }
    }

    /// Counts the numbers that a listed sender has skipped, or if `count` is negative, delivered late.
    pub fn add_missing(&mut self, address: IpAddr, count: i64) {
        if let Some(sender) = self.senders.get_mut(&address) {
            sender.missing[0] = sender.missing[0].saturating_add_signed(count);
            self.count_version += 1;
        }
    }

    pub fn note_changed_ids(&mut self, unix_ns: i64) {
        self.changed_ids_ns = Some(unix_ns);
        self.version += 1;
    }

    pub fn changed_ids_ns(&self) -> Option<i64> {
        self.changed_ids_ns
    }

    /// Records that the XDP program has dropped an unknown number of a sender's datagrams.
    pub fn note_rate_limited(&mut self, address: IpAddr, unix_ns: i64) {
        self.senders.get_mut(&address).into_iter().for_each(|sender| sender.last_rate_limited_ns = Some(unix_ns));
    }

    /// Records that the engine has not been listening. Senders get `grace_s` more time.
    pub fn interrupt(&mut self, grace_s: f32) {
        self.senders.values_mut().for_each(|sender| sender.rhythm.interrupt(grace_s));
    }

    /// Removes the senders for which `matches` returns `true`, given their address and whether they are silent.
    /// Returns their number. Their latest counts in `table` are discarded, or the next update would list them again.
    pub fn forget(&mut self, table: &SenderTable, matches: impl Fn(IpAddr, bool) -> bool, unix_ns: i64) -> u64 {
        let mut count = 0;
        for (address, _) in self.senders.extract_if(|address, sender| matches(*address, sender.is_silent)) {
            if let Some(slot) = table.slot(&key_of(address)) {
                slot.take();
            }
            count += 1;
        }
        self.version += count;
        self.summarize(unix_ns);
        count
    }

    pub fn counts(&self) -> &SenderCounts {
        &self.counts
    }

    /// Returns the senders: the silent ones first, and then by address.
    pub fn reports(&self, unix_ns: i64) -> Vec<SenderReport> {
        let mut senders: Vec<_> = self.senders.iter().collect();
        senders.sort_unstable_by_key(|(address, sender)| (!sender.is_silent, **address));
        senders.into_iter().map(|(address, sender)| sender.report(*address, unix_ns, self.silent_after_s)).collect()
    }

    /// Returns the addresses from which more than one host name has been seen.
    pub fn with_several_hostnames(&self) -> impl Iterator<Item = IpAddr> {
        self.senders.iter().filter(|(_, sender)| sender.hostname_changes > 0).map(|(address, _)| *address)
    }

    pub fn save(&self) -> SavedList {
        let senders = self.senders.iter().map(|(address, sender)| (*address, sender.clone())).collect();
        let SenderCounts { unlisted_messages, evicted, .. } = self.counts;
        SavedList { senders, unlisted_messages, evicted, changed_ids_ns: self.changed_ids_ns }
    }

    /// Continues the list of the previous run. Call this before the ingest agents start.
    pub fn restore(&mut self, saved: SavedList, table: &SenderTable, unix_ns: i64) {
        (self.counts.unlisted_messages, self.counts.evicted) = (saved.unlisted_messages, saved.evicted);
        self.changed_ids_ns = saved.changed_ids_ns;
        self.senders = saved.senders.into_iter().collect();
        self.evict();
        // Claim the slots before a flood can. A sender without one could never be heard again.
        self.senders.retain(|address, _| table.slot(&key_of(*address)).is_some());
        self.version += 1;
        self.summarize(unix_ns);
    }
}
