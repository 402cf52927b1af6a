//! Events as records of Kafka, and of what speaks its protocol, such as Redpanda.
//!
//! librdkafka sends a record again until the brokers have confirmed it, and none of them twice. So each is given to it once: what has no
//! answer yet is reported as waiting, and asked about with the next attempt.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use rdkafka::config::{ClientConfig, FromClientConfigAndContext as _, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{DeliveryResult, Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, Producer as _, ProducerContext, ThreadedProducer};
use rdkafka::{ClientContext, Message as _};

use super::http::read_secret;
use super::{Answer, Target, Verdict, documents};
use crate::config::{Compression, KafkaTarget, RecordKey};
use crate::item::Item;
use crate::template::DottedNames;

/// How long one attempt waits for the brokers' answers.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

pub struct Kafka {
    config: Arc<KafkaTarget>,
    session: Option<Session>,
}

struct Session {
    producer: ThreadedProducer<Reports>,
    /// Those of a batch, until the producer has answered all.
    records: Vec<Record>,
    under_way: usize,
    names: DottedNames,
}

/// An event that the producer has.
struct Record {
    /// Its epoch and offset.
    event: (u32, u64),
    verdict: Option<Verdict>,
}

/// Hears of each record's end, and of what is wrong with the brokers.
#[derive(Default)]
struct Reports {
    ended: Mutex<Ended>,
    /// Wakes the lane once for a batch.
    are_complete: Condvar,
    trouble: Mutex<String>,
}

#[derive(Default)]
struct Ended {
    /// With the numbers of their records.
    verdicts: Vec<(usize, Verdict)>,
    /// The number of verdicts that the lane waits for.
    awaited: usize,
}

impl Reports {
    /// Waits for `count` verdicts, and takes those that have come in time.
    fn take(&self, count: usize) -> Vec<(usize, Verdict)> {
        let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        ended.awaited = count;
        let waited = self.are_complete.wait_timeout_while(ended, ANSWER_WITHIN, |ended| ended.verdicts.len() < count);
        std::mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).0.verdicts)
    }
}

impl ClientContext for Reports {
    /// What concerns events is told by the bridge.
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!(facility, "{message}");
    }

    fn error(&self, _: KafkaError, reason: &str) {
        reason.clone_into(&mut self.trouble.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl ProducerContext for Reports {
    /// The number of the record.
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, number: usize) {
        let verdict = match result {
            Ok(_) => Verdict::Done,
            Err((error, record)) => verdict(error, record.topic()),
        };
        let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        ended.verdicts.push((number, verdict));
        if ended.verdicts.len() == ended.awaited {
            self.are_complete.notify_one();
        }
    }
}

fn verdict(error: &KafkaError, topic: &str) -> Verdict {
    let reason =
        || format!("topic {topic}: {}", error.rdkafka_error_code().map_or(error.to_string(), |code| code.to_string()));
    match error.rdkafka_error_code() {
        Some(
            RDKafkaErrorCode::MessageSizeTooLarge | RDKafkaErrorCode::InvalidRecord | RDKafkaErrorCode::InvalidTopic,
        ) => Verdict::Refused(reason()),
        _ => Verdict::Later(reason()),
    }
}

impl Kafka {
    /// Checks the settings, but reads no secret and connects to nobody.
    pub fn new(config: &Arc<KafkaTarget>) -> Result<Self, String> {
        settings(config).create_native_config().map_err(|error| error.to_string())?;
        Ok(Self { config: config.clone(), session: None })
    }
}

fn settings(config: &KafkaTarget) -> ClientConfig {
    let mut settings = ClientConfig::new();
    let mut set = |name: &str, value: &str| {
        settings.set(name, value);
    };
    set("bootstrap.servers", &config.brokers);
    set("client.id", "eventstream-gateway");
    set("enable.idempotence", "true");
    // For ever: a record that it gives up could be there all the same.
    set("message.timeout.ms", "0");
    // The lane has gathered a batch already, and waits for its answers. This is about the time in which it hands the batch over.
    set("linger.ms", "1");
    // As Java's clients spread keys.
    set("partitioner", "murmur2_random");
    set(
        "compression.type",
        match config.compression {
            Compression::None => "none",
            Compression::Gzip => "gzip",
            Compression::Lz4 => "lz4",
            Compression::Snappy => "snappy",
            Compression::Zstd => "zstd",
        },
    );
    let protocol = match (&config.tls, &config.username) {
        (None, None) => "plaintext",
        (None, Some(_)) => "sasl_plaintext",
        (Some(_), None) => "ssl",
        (Some(_), Some(_)) => "sasl_ssl",
    };
    set("security.protocol", protocol);
    if let Some(username) = &config.username {
        set("sasl.mechanism", "PLAIN");
        set("sasl.username", username);
    }
    if let Some(tls) = &config.tls {
        let files = [
            ("ssl.ca.location", &tls.ca_file),
            ("ssl.certificate.location", &tls.certificate_file),
            ("ssl.key.location", &tls.key_file),
        ];
        for (name, file) in files {
            if let Some(file) = file {
                set(name, &file.to_string_lossy());
            }
        }
    }
    config.settings.iter().for_each(|(name, value)| set(name, value));
    settings
}

impl Target for Kafka {
    fn send(&mut self, items: &[Arc<Item>]) -> Answer {
        let is_alive = |session: &Session| session.producer.client().fatal_error().is_none();
        let session = match self.session.take().filter(is_alive) {
            Some(session) => Ok(session),
            None => Session::open(&self.config),
        };
        match session {
            Ok(session) => Answer::Each(self.session.insert(session).send(items, &self.config)),
            Err(reason) => Answer::Later(reason),
        }
    }
}

impl Session {
    fn open(config: &KafkaTarget) -> Result<Self, String> {
        let mut settings = settings(config);
        if let Some(path) = &config.password_file {
            settings.set("sasl.password", read_secret(path)?);
        }
        let producer = ThreadedProducer::from_config_and_context(&settings, Reports::default());
        let names = DottedNames::new(|of| of.is_ascii_alphanumeric() || "._-".contains(of));
        Ok(Self { producer: producer.map_err(|error| error.to_string())?, records: Vec::new(), under_way: 0, names })
    }

    /// A lane sends a batch until each of its events has an end: with the next attempt come some of the same events, in the same order.
    fn send(&mut self, items: &[Arc<Item>], config: &KafkaTarget) -> Vec<Verdict> {
        if self.under_way == 0 {
            self.records.clear();
        }
        let (mut numbers, mut next) = (Vec::with_capacity(items.len()), 0);
        for item in items {
            let event = (item.event.epoch, item.offset());
            let known = self.records[next..].iter().position(|record| record.event == event);
            let number = known.map_or(self.records.len(), |distance| next + distance);
            if known.is_none() {
                let verdict = self.give(item, number, config).err();
                self.under_way += usize::from(verdict.is_none());
                self.records.push(Record { event, verdict });
            }
            numbers.push(number);
            next = number + 1;
        }
        for (number, verdict) in self.producer.client().context().take(self.under_way) {
            self.under_way -= 1;
            self.records[number].verdict = Some(verdict);
        }
        let waits = || {
            let trouble = self.producer.client().context().trouble.lock().unwrap_or_else(PoisonError::into_inner);
            let reason = if trouble.is_empty() { "the brokers do not answer" } else { &trouble };
            Verdict::Later(reason.to_owned())
        };
        numbers.into_iter().map(|number| self.records[number].verdict.clone().unwrap_or_else(waits)).collect()
    }

    fn give(&mut self, item: &Item, number: usize, config: &KafkaTarget) -> Result<(), Verdict> {
        let event = &item.event;
        let topic = self.names.of(&config.topic, &event.topic);
        let id = event.id.map(|id| documents::hex(&id));
        let mut headers = OwnedHeaders::new_with_capacity(3)
            .insert(Header { key: "eventstream-key", value: Some(&item.key()) })
            .insert(Header { key: "eventstream-topic", value: Some(&event.topic) });
        if let Some(id) = &id {
            headers = headers.insert(Header { key: "eventstream-id", value: Some(id) });
        }
        let mut record = BaseRecord::with_opaque_to(topic, number)
            .payload(&event.payload)
            .timestamp((event.received_time_ns / 1_000_000) as i64)
            .headers(headers);
        record.key = match config.key {
            RecordKey::Topic => Some(&event.topic),
            RecordKey::Id => id.as_ref(),
        };
        self.producer.send(record).map_err(|(error, _)| verdict(&error, topic))
    }
}
