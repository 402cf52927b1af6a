//! A librdkafka producer, and the thread that owns it.
//!
//! - **Threads**: the lane's writer enqueues records and takes their reports. The producer's own thread receives late
//!   reports and errors, applies new passwords, and closes the producer, also while the lane is idle or backing off.
//!   The thread of `ThreadedProducer` would wake up ten times per second, even without records.
//! - **Overload**: the lane limits the number of records in the producer.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rdkafka::ClientContext;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext, PurgeConfig};

use super::health::Health;
use crate::config::{KafkaTarget, NO_KERBEROS};
use crate::sync::lock;
use crate::targets::watch::{FileWatch, warn_of_unusable_files};
use crate::targets::{classify, read_secret};

const LOG_TARGET: &str = "eventstream_gateway::target::kafka";
/// A poll always takes this long, but handles each report at once.
const POLL_DURATION: Duration = Duration::from_millis(100);
/// Time between polls while no record is in flight.
const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// Limit on the wait for the reports of purged records, which are normally ready at once.
const PURGE_TIMEOUT: Duration = Duration::from_secs(1);

pub type Client = BaseProducer<Inbox>;
pub type Report = Result<(), Code>;

/// Collects delivery reports and errors for the lane.
#[derive(Default)]
pub struct Inbox {
    received: Mutex<Received>,
    /// Signaled once per batch, when all awaited reports have arrived.
    is_complete: Condvar,
}

#[derive(Default)]
struct Received {
    /// Delivery reports, each with its record id.
    reports: Vec<(usize, Report)>,
    /// The number of reports that the lane waits for.
    awaited_count: usize,
    /// Number of failed records that Kafka has nevertheless stored, if they were sent.
    uncertain_count: u64,
    /// Number of records that had no outcome when the producer closed.
    purged_count: u64,
    health: Health,
}

impl Inbox {
    pub fn health<T>(&self, read: impl FnOnce(&Health) -> T) -> T {
        read(&lock(&self.received).health)
    }

    /// Waits for `count` reports, and returns those that arrive before the timeout.
    pub fn take(&self, count: usize, timeout: Duration) -> Vec<(usize, Report)> {
        let mut received = lock(&self.received);
        received.awaited_count = count;
        let waited = self.is_complete.wait_timeout_while(received, timeout, |received| received.reports.len() < count);
        std::mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).0.reports)
    }

    /// Returns the number of records since the last call that have failed, but that Kafka may have stored.
    pub fn take_uncertain_count(&self) -> u64 {
        let received = &mut *lock(&self.received);
        if received.health.may_have_sent() { std::mem::take(&mut received.uncertain_count) } else { 0 }
    }
}

impl ClientContext for Inbox {
    /// Logs librdkafka's messages at debug level, because the bridge itself reports errors that affect events.
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!(target: LOG_TARGET, facility, "{message}");
        lock(&self.received).health.note_log(level, facility, message);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        lock(&self.received).health.note_error(code_of(&error), reason);
    }
}

impl ProducerContext for Inbox {
    /// The id of the record.
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, id: usize) {
        let report = result.as_ref().map(drop).map_err(|(error, _)| code_of(error));
        let mut received = lock(&self.received);
        match report {
            Ok(()) => received.health.note_delivery(),
            Err(code) => {
                received.uncertain_count += u64::from(classify::may_be_in_kafka(code));
                received.purged_count += u64::from(is_purged(code));
            }
        }
        received.reports.push((id, report));
        if received.reports.len() == received.awaited_count {
            self.is_complete.notify_one();
        }
    }
}

pub fn code_of(error: &KafkaError) -> Code {
    error.rdkafka_error_code().unwrap_or(Code::InvalidArgument)
}

pub fn is_purged(code: Code) -> bool {
    matches!(code, Code::PurgeQueue | Code::PurgeInflight)
}

/// Describes a configuration error without the setting's value, which may be a password.
pub fn describe(error: KafkaError) -> String {
    match error {
        KafkaError::ClientConfig(_, description, name, _) => format!("settings.{name}: {description}"),
        KafkaError::ClientCreation(text) if text.contains("mechanism GSSAPI") => NO_KERBEROS.to_owned(),
        error => error.to_string(),
    }
}

pub struct Producer {
    /// The thread closes the producer only while the lane has not upgraded this, and so never during a batch.
    client: Weak<Client>,
    pub inbox: Arc<Inbox>,
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

impl Producer {
    /// Reads the password and certificates, and starts to connect. Also returns the client, for the first batch.
    pub fn open(config: &Arc<KafkaTarget>) -> Result<(Self, Arc<Client>), String> {
        let mut settings = ClientConfig::from_iter(config.properties());
        // librdkafka creates debug messages only for the contexts in its property `debug`.
        settings.set_log_level(RDKafkaLogLevel::Debug);
        let password = FileWatch::new(config.password_file.as_deref());
        if let Some(path) = &config.password_file {
            settings.set("sasl.password", read_secret(path)?);
        }
        let inbox = Inbox::default();
        lock(&inbox.received).health = Health::new(settings.get("security.protocol").unwrap_or_default());
        let client: Arc<Client> = Arc::new(settings.create_with_context(inbox).map_err(describe)?);
        let inbox = client.context().clone();
        let username = settings.get("sasl.username").unwrap_or_default().to_owned();
        let poller = Poller { config: config.clone(), inbox: inbox.clone(), username, password };
        let (waker, wakeups) = sync_channel(1);
        let owned = client.clone();
        let thread = thread::Builder::new().name("kafka-reports".into()).spawn(move || poller.run(owned, &wakeups));
        let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        Ok((Self { client: Arc::downgrade(&client), inbox, thread: Some((waker, thread)) }, client))
    }

    /// Returns the client for enqueuing one batch, unless the producer has closed.
    pub fn client(&self) -> Option<Arc<Client>> {
        self.client.upgrade()
    }

    /// Makes the thread poll for reports, and check the producer.
    pub fn wake(&self) {
        self.thread.iter().for_each(|(waker, _)| _ = waker.try_send(()));
    }

    /// Closes the producer, and returns the inbox with its last reports.
    pub fn close(self) -> Arc<Inbox> {
        self.inbox.clone()
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        if let Some((waker, thread)) = self.thread.take() {
            drop(waker);
            let _ = thread.join();
        }
    }
}

struct Poller {
    config: Arc<KafkaTarget>,
    inbox: Arc<Inbox>,
    username: String,
    password: FileWatch,
}

impl Poller {
    fn run(mut self, mut client: Arc<Client>, wakeups: &Receiver<()>) {
        let is_idle = |client: &Client| client.in_flight_count() == 0;
        let pause = |client: &Client| if is_idle(client) { IDLE_PAUSE } else { Duration::ZERO };
        while wakeups.recv_timeout(pause(&client)) != Err(RecvTimeoutError::Disconnected) {
            client.poll(POLL_DURATION);
            self.note_connection(&client);
            // This follows the poll, so that the refusals of the old password do not count against the new one.
            self.renew_password(&client).unwrap_or_else(|error| warn_of_unusable_files(&error));
            let is_idle = is_idle(&client);
            if self.inbox.health(|health| health.must_close(is_idle)) {
                match Arc::try_unwrap(client) {
                    Ok(only) => return self.close(&only),
                    Err(shared) => client = shared,
                }
            }
        }
        self.close(&client);
    }

    /// The cluster's id comes with the first metadata, which requires a login and precedes any record.
    fn note_connection(&self, client: &Client) {
        let has_connected = self.inbox.health(|health| health.has_connected);
        if !has_connected && client.client().fetch_cluster_id(Duration::ZERO).is_some() {
            lock(&self.inbox.received).health.has_connected = true;
        }
    }

    fn renew_password(&mut self, client: &Client) -> Result<(), String> {
        if let Some(path) = self.config.password_file.as_ref().filter(|_| self.password.has_changed()) {
            client.client().sasl_set_credentials(&self.username, &read_secret(path)?).map_err(describe)?;
            lock(&self.inbox.received).health.note_new_password();
        }
        Ok(())
    }

    fn close(&self, client: &Client) {
        client.purge(PurgeConfig::default().queue().inflight());
        self.note_connection(client);
        let _ = client.flush(PURGE_TIMEOUT);
        let Received { purged_count, health, .. } = &*lock(&self.inbox.received);
        if *purged_count > 0 && health.may_have_sent() {
            tracing::warn!(
                target: LOG_TARGET,
                brokers = self.config.brokers,
                records = purged_count,
                reason = health.diagnosis().reason,
                "a producer has closed with unconfirmed records; they will be sent again, so Kafka may store them twice"
            );
        }
    }
}
