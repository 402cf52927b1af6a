//! The senders of the inputs, as the report and `eventstream senders` show them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The engine's assessment of a sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SenderState {
    /// The sender was steady, and has stopped.
    Silent,
    /// The sender has a rhythm, so the engine would notice if it stopped.
    Steady,
    /// The sender is new, or has no rhythm.
    #[default]
    #[serde(other)]
    Occasional,
}

impl SenderState {
    /// Returns the name in JSON and metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// One source address on one input. The totals continue across restarts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SenderReport {
    /// The IP address.
    pub address: String,
    /// The host name in a recent syslog message, with control characters escaped.
    pub hostname: Option<String>,
    /// Whether the messages have had several host names.
    pub is_relay: bool,
    /// The engine's assessment.
    pub state: SenderState,
    /// Datagrams, lines or frames received.
    pub messages: u64,
    /// Records in those messages, before any filter.
    pub records: u64,
    /// Current rate of messages.
    pub messages_per_s: f64,
    /// Current rate of records.
    pub records_per_s: f64,
    /// Rate of messages up to the last one.
    pub usual_messages_per_s: f64,
    /// Approximate arrival of the first message, in nanoseconds since the Unix epoch.
    pub first_seen_ns: i64,
    /// Arrival of the last message, in nanoseconds since the Unix epoch.
    pub last_seen_ns: i64,
    /// Time since the last message.
    pub quiet_seconds: f64,
    /// Time without a message after which the sender is silent. `None` if it would raise no finding.
    pub silent_after_seconds: Option<f64>,
    /// Records that are missing from this sender's sequence: that of a feed, a producer, NetFlow v5 or IPFIX.
    pub lost_records: u64,
    /// Datagrams that are missing from NetFlow v9 and sFlow sequences.
    pub lost_datagrams: u64,
    /// Events that were dropped, because another with the same id had arrived.
    pub duplicates: u64,
    /// Records and events that the engine has shed.
    pub shed: u64,
    /// Datagrams that `udp.rate_per_source` has dropped. It omits those that the XDP program dropped.
    pub rate_limited: u64,
    /// Time of the last such drop, also by the XDP program, in nanoseconds since the Unix epoch.
    pub last_rate_limited_ns: Option<i64>,
    /// Messages that were undecodable, empty, too long or truncated.
    pub undecodable: u64,
    /// The time in a recent message minus its arrival time. It is positive if the sender's clock is ahead.
    pub clock_offset_seconds: Option<f64>,
}

/// The size of one input's list of senders, and what the list has left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SenderCounts {
    /// Name of the input, or `listen.udp_port`.
    pub input: String,
    /// Senders in the list.
    pub listed: u64,
    /// Listed senders that are steady, and not silent.
    pub steady: u64,
    /// Listed senders that are silent.
    pub silent: u64,
    /// Messages of senders that did not fit in the list, or were evicted.
    pub unlisted_messages: u64,
    /// Number of times that a sender was evicted.
    pub evicted: u64,
    /// Whether the list has left a sender out in the last minute.
    pub is_full: bool,
    /// The senders that went silent first. Only findings show them, subject to the user's permissions.
    #[serde(skip)]
    pub first_silent: Vec<SenderReport>,
    /// The flow exporters whose times are steadily off, each with the seconds by which they are ahead. Only findings show
    /// them too.
    #[serde(skip)]
    pub skewed: BTreeMap<IpAddr, i32>,
    /// The sender that holds the most of each of the decoder's tables. Only findings show them too.
    #[serde(skip)]
    pub largest: BTreeMap<&'static str, IpAddr>,
}

/// Recent loss in a feed, or on one of its paths.
#[derive(Clone, Debug, PartialEq)]
pub struct SequenceLoss {
    /// Name of the path's input, or of the feed's first one.
    pub input: String,
    /// The path's sender, or the one that revealed the feed's latest gap.
    pub sender: IpAddr,
    /// The numbers that are missing since the loss began.
    pub count: u64,
    /// A description of the feed's latest gap. `None` for a path.
    pub latest_gap: Option<String>,
}

/// The senders of one input.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SenderListing {
    /// The totals of the list.
    #[serde(flatten)]
    pub counts: SenderCounts,
    /// The input's decoder, such as `syslog`.
    pub decoder: Option<String>,
    /// A filter for the topics of a sender's events, in which `{source}` stands for its address. `None` if the input
    /// keeps no events that name their sender.
    pub topics: Option<String>,
    /// The silent senders, followed by the others, each in the order of their addresses.
    pub senders: Vec<SenderReport>,
}

impl SenderReport {
    /// Returns the address, with the host name if it identifies the sender.
    pub fn label(&self) -> String {
        match self.hostname.as_ref().filter(|_| !self.is_relay) {
            Some(hostname) => format!("{hostname} ({})", self.address),
            None => self.address.clone(),
        }
    }
}

/// Formats a duration with its two largest units, such as `2h 5m`.
pub fn seconds_text(seconds: f64) -> String {
    let text = humantime::format_duration(std::time::Duration::from_secs(seconds.round() as u64)).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// Formats a rate, which may be far below one.
pub fn rate_text(per_s: f64) -> String {
    let decimals = if per_s > 0.0 { (1.0 - per_s.log10().floor()).clamp(0.0, 6.0) } else { 0.0 };
    format!("{per_s:.*}", decimals as usize)
}
