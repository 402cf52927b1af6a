//! The target for Kafka and compatible brokers such as Redpanda.
//!
//! librdkafka retries each record until the brokers confirm it, without creating duplicates. A record is therefore
//! enqueued only once. If it has no delivery report yet, the attempt reports it as waiting, and the next attempt checks
//! again. Only a record that has failed, or whose producer has closed, is enqueued again.
//!
//! - **Thread**: the lane's writer thread.
//! - **Invariant**: a record that is enqueued again counts as a possible duplicate, unless Kafka cannot have stored it.

mod health;
mod producer;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_json::hex;
use foldhash::{HashMap, HashSet};
use rdkafka::config::ClientConfig;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, Producer as _};

use self::health::Health;
use self::producer::{Client, Inbox, Producer, Report, code_of, describe, is_purged};
use super::watch::{FileWatch, warn_of_unusable_files};
use super::{Counts, Failure, Fault, Response, Target, classify, read_secret};
use crate::config::{KafkaTarget, RecordKey, TlsFiles};
use crate::item::{Item, prefetched};
use crate::positions::{LogPosition, PositionSet};
use crate::stop::Stop;
use crate::template::{Names, Naming};

/// How long an attempt waits for the delivery reports of new records.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an attempt waits for delivery reports that an earlier attempt already waited for. The timeout is short
/// because other topics are blocked in the meantime.
const LATE_REPORT_TIMEOUT: Duration = Duration::from_millis(100);

pub struct Kafka {
    config: Arc<KafkaTarget>,
    producer: Option<Producer>,
    certificates: FileWatch,
    /// Whether the certificates have changed since the producer read them.
    is_outdated: bool,
    /// The records that earlier attempts have left in a producer, by [`record_id`].
    late: HashMap<usize, LateRecord>,
    /// When a stopping bridge abandons its unconfirmed records.
    abandon_at: Option<Instant>,
    resent_count: u64,
    names: Names,
    key: String,
}

struct LateRecord {
    position: LogPosition,
    report: Option<Report>,
}

fn record_id(item: &Item<'_>) -> usize {
    item.sequence() as usize
}

/// Returns how many bridges have had an event before this one. Each may have left a copy in Kafka.
fn earlier_delivery_count(item: &Item<'_>) -> u64 {
    u64::from(item.event.delivery_count).saturating_sub(1)
}

/// Validates the settings by creating a producer without brokers. librdkafka detects conflicting settings only at that
/// point.
pub fn check(config: &KafkaTarget, has_files: bool) -> Result<(), String> {
    let mut settings = ClientConfig::from_iter(config.properties());
    settings.create_native_config().map_err(describe)?;
    if config.kerberos_setting().is_some() {
        // The configuration already reports this mistake.
        return Ok(());
    }
    settings.remove("bootstrap.servers").remove("metadata.broker.list");
    if let Some(path) = &config.password_file {
        settings.set("sasl.password", if has_files { read_secret(path)? } else { "unread".to_owned() });
    }
    if !has_files {
        for file in ["ca", "certificate", "key", "keystore", "crl"] {
            settings.remove(&format!("ssl.{file}.location"));
        }
    }
    settings.create_with_context::<_, Client>(Inbox::default()).map(drop).map_err(describe)
}

impl Target for Kafka {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        let failures = match self.client() {
            Ok(client) => self.attempt(client, items),
            Err(reason) => return Response::unavailable(reason),
        };
        let failed = failures.iter().map(|(index, _)| &items[*index]);
        self.resent_count += items.iter().map(earlier_delivery_count).sum::<u64>();
        self.resent_count -= failed.map(earlier_delivery_count).sum::<u64>();
        Response::stored_except(items.len(), failures)
    }

    /// Waits for one more [`REPORT_TIMEOUT`] at most, because one partition must not keep the bridge from restarting.
    fn stop(&mut self, _: &Arc<Stop>) -> PositionSet {
        let is_waiting = Instant::now() < *self.abandon_at.get_or_insert_with(|| Instant::now() + REPORT_TIMEOUT);
        let is_begun = |late: &&LateRecord| late.report.as_ref().map_or(is_waiting, Result::is_ok);
        self.late.values().filter(is_begun).map(|late| late.position).collect()
    }

    fn take_counts(&mut self) -> Counts {
        let uncertain_count = self.producer.as_ref().map_or(0, |producer| producer.inbox.take_uncertain_count());
        Counts { resent: uncertain_count + std::mem::take(&mut self.resent_count), ..Counts::default() }
    }
}

impl Kafka {
    /// Validates the names and values of the settings, without reading secrets or connecting.
    pub fn new(config: &Arc<KafkaTarget>) -> Result<Self, String> {
        ClientConfig::from_iter(config.properties()).create_native_config().map_err(describe)?;
        let certificates = config.tls.iter().flat_map(TlsFiles::files).map(|(_, path)| path);
        Ok(Self {
            config: config.clone(),
            producer: None,
            certificates: FileWatch::new(certificates.chain(config.files_in_settings())),
            is_outdated: false,
            late: HashMap::default(),
            abandon_at: None,
            resent_count: 0,
            names: Names::new(Naming::Kafka),
            key: String::new(),
        })
    }

    /// Returns the client for the next attempt. Replaces a producer that has closed, and one with old certificates
    /// that is idle or cannot connect.
    fn client(&mut self) -> Result<Arc<Client>, String> {
        self.is_outdated |= self.certificates.has_changed();
        let current = self.producer.as_ref().and_then(Producer::client);
        if let Some(client) = &current {
            self.collect_late(client.context());
            let is_replaceable = || {
                self.late.values().all(|late| late.report.is_some()) || client.context().health(Health::cannot_connect)
            };
            if !self.is_outdated || !is_replaceable() {
                return Ok(client.clone());
            }
        }
        self.is_outdated = false;
        // A new producer sends nothing before the old one has closed, because it has no records yet.
        let (producer, client) = match Producer::open(&self.config) {
            Ok(opened) => opened,
            Err(error) => return current.inspect(|_| warn_of_unusable_files(&error)).ok_or(error),
        };
        drop(current);
        if let Some(inbox) = self.producer.replace(producer).map(Producer::close) {
            self.collect_late(&inbox);
            let unreported = self.late.extract_if(|_, late| late.report.is_none());
            self.resent_count += inbox.take_uncertain_count() + unreported.count() as u64;
        }
        Ok(client)
    }

    fn collect_late(&mut self, inbox: &Inbox) {
        for (id, report) in inbox.take(0, Duration::ZERO) {
            self.late.entry(id).and_modify(|late| late.report = Some(report));
        }
    }

    /// Returns the index of each event that is not stored, with the reason.
    fn attempt(&mut self, client: Arc<Client>, items: &[Item<'_>]) -> Vec<(usize, Failure)> {
        let mut timeout = LATE_REPORT_TIMEOUT;
        let mut blocked = HashSet::default();
        let mut failures = Vec::new();
        let mut awaited = Vec::with_capacity(items.len());
        for (index, item) in prefetched(items).enumerate() {
            // Skip records that are pending or stored. Resend those that failed since the last attempt, so that later
            // records do not overtake them.
            let given = match self.late.remove(&record_id(item)).map(|late| late.report) {
                Some(Some(Ok(()))) => continue,
                Some(None) => Ok(()),
                _ if blocked.contains(item.route().key) => {
                    Err(Fault::Destination.because("an earlier event on the same topic failed"))
                }
                _ => {
                    timeout = REPORT_TIMEOUT;
                    self.give(&client, item)
                }
            };
            match given {
                Ok(()) => awaited.push(index),
                Err(failure) => {
                    blocked.extend((failure.fault == Fault::Destination).then_some(item.route().key));
                    failures.push((index, failure));
                }
            }
        }
        // Records are freed where their reports are polled, which costs least on the thread that has allocated them.
        let began = Instant::now();
        while client.in_flight_count() > 0 && self.late.is_empty() && began.elapsed() < LATE_REPORT_TIMEOUT {
            client.poll(Duration::from_millis(1));
        }
        let inbox = client.context().clone();
        self.producer.iter().filter(|_| client.in_flight_count() > 0 || !failures.is_empty()).for_each(Producer::wake);
        drop(client);
        let reports = self.wait_for(&inbox, awaited.len(), timeout);
        if reports.len() < awaited.len() || reports.iter().any(|(_, report)| report.is_err()) {
            let reports = HashMap::from_iter(reports);
            let Failure { fault, reason } = inbox.health(Health::diagnosis);
            for index in awaited {
                let item = &items[index];
                let topic = self.names.of(&self.config.topic, item.route());
                let failure = match reports.get(&record_id(item)) {
                    Some(Ok(())) => continue,
                    Some(Err(Code::MessageTimedOut)) => fault.because(format!("topic {topic}: timed out: {reason}")),
                    Some(Err(code)) if !is_purged(*code) => refusal(*code, topic),
                    report => {
                        let late = LateRecord { position: item.position(), report: None };
                        self.late.extend(report.is_none().then_some((record_id(item), late)));
                        fault.because(format!("topic {topic}: {reason}"))
                    }
                };
                failures.push((index, failure));
            }
        }
        failures
    }

    /// Returns the reports of the current attempt's `count` records, as far as they arrive in time.
    fn wait_for(&mut self, inbox: &Inbox, count: usize, timeout: Duration) -> Vec<(usize, Report)> {
        let deadline = Instant::now() + timeout;
        let mut reports = Vec::with_capacity(count);
        while let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|_| reports.len() < count) {
            for (id, report) in inbox.take(count - reports.len(), left.min(LATE_REPORT_TIMEOUT)) {
                match self.late.get_mut(&id) {
                    Some(late) => late.report = Some(report),
                    None => reports.push((id, report)),
                }
            }
            if inbox.health(Health::is_cluster_down) {
                break;
            }
        }
        reports
    }

    fn give(&mut self, client: &Client, item: &Item<'_>) -> Result<(), Failure> {
        let event = &item.event;
        let topic = self.names.of(&self.config.topic, item.route());
        let id = event.id.map(|id| hex(&id));
        let mut record = BaseRecord::with_opaque_to(topic, record_id(item))
            .payload(event.payload)
            .timestamp((item.time_ns() / 1_000_000) as i64);
        if self.config.has_envelope {
            let mut headers = OwnedHeaders::new_with_capacity(3)
                .insert(Header { key: "eventstream-key", value: Some(item.key_in(&mut self.key)) })
                .insert(Header { key: "eventstream-topic", value: Some(event.topic) });
            if let Some(id) = &id {
                headers = headers.insert(Header { key: "eventstream-id", value: Some(id) });
            }
            record = record.headers(headers);
        }
        record.key = match &self.config.key {
            RecordKey::Topic => Some(event.topic),
            RecordKey::Id => id.as_deref(),
            RecordKey::Template(_) => item.record_key(),
        };
        client.send(record).map_err(|(error, _)| {
            match (client.client().fatal_error(), refusal(code_of(&error), topic)) {
                (Some((_, text)), _) => Fault::UNAVAILABLE.because(format!("topic {topic}: Fatal error: {text}")),
                // The producer's own `message.max.bytes` applies to a single record.
                (None, Failure { fault: Fault::Size, reason }) => Fault::Event.because(reason),
                (None, failure) => failure,
            }
        })
    }
}

fn refusal(code: Code, topic: &str) -> Failure {
    classify::kafka(code).because(format!("topic {topic}: {code}"))
}
