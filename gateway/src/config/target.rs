//! Where a bridge's events go.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use async_nats::ServerAddr;
use serde::{Deserialize, Deserializer};

use super::tls::TlsFiles;
use super::within;
use crate::template::Template;

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    #[serde(deserialize_with = "shared")]
    Http(Arc<HttpTarget>),
    #[serde(deserialize_with = "shared")]
    Kafka(Arc<KafkaTarget>),
    #[serde(deserialize_with = "shared")]
    Nats(Arc<NatsTarget>),
    #[serde(deserialize_with = "shared")]
    Postgres(Arc<PostgresTarget>),
}

impl Target {
    pub fn check(&self) -> Result<(), String> {
        let check_tls = |target: &str, tls: &Option<TlsFiles>| match tls {
            Some(tls) => tls.check().map_err(|error| format!("target.{target}.{error}")),
            None => Ok(()),
        };
        match self {
            Self::Http(http) => {
                within("target.http.timeout_ms", http.timeout_ms, (1, 3_600_000))?;
                let is_url = http.url.starts_with("http://") || http.url.starts_with("https://");
                let refused = || "target.http.url: it begins with neither http:// nor https://".to_owned();
                is_url.then_some(()).ok_or_else(refused)
            }
            Self::Kafka(kafka) => {
                check_tls("kafka", &kafka.tls)?;
                let has_name = kafka.tls.as_ref().is_some_and(|tls| tls.server_name.is_some());
                let refused = "target.kafka.tls.server_name: brokers are reached by the names that they tell";
                if has_name { Err(refused.to_owned()) } else { Ok(()) }
            }
            Self::Nats(nats) => {
                let has_user = nats.username.is_some() || nats.password_file.is_some();
                let ways = [has_user, nats.token_file.is_some(), nats.credentials_file.is_some()];
                if ways.into_iter().filter(|is_set| *is_set).count() > 1 {
                    return Err("target.nats: username, token_file and credentials_file exclude each other".to_owned());
                }
                if nats.username.is_some() != nats.password_file.is_some() {
                    return Err("target.nats: username and password_file belong together".to_owned());
                }
                check_tls("nats", &nats.tls)
            }
            Self::Postgres(postgres) => check_tls("postgres", &postgres.tls),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// A JSON object a line.
    #[default]
    Lines,
    /// OpenSearch, too.
    Elasticsearch,
    Loki,
    Victorialogs,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpTarget {
    pub url: String,
    #[serde(default)]
    pub format: Format,
    /// For Elasticsearch: the index, or the data stream.
    #[serde(default = "default_index")]
    pub index: Template,
    /// For Loki.
    #[serde(default = "default_labels")]
    pub labels: BTreeMap<String, Template>,
    /// Payloads are JSON, and stay so. Others are rejected.
    #[serde(default)]
    pub json: bool,
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// A file with a token that is sent as `Authorization: Bearer`.
    pub token_file: Option<PathBuf>,
    /// Default: the authorities that the system trusts.
    pub ca_file: Option<PathBuf>,
    #[serde(default = "default_timeout_ms")]
    pub timeout_ms: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PostgresTarget {
    #[serde(deserialize_with = "database")]
    pub url: postgres::Config,
    pub password_file: Option<PathBuf>,
    pub table: String,
    pub tls: Option<TlsFiles>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KafkaTarget {
    /// Host and port of some of the brokers, with commas between them.
    pub brokers: String,
    #[serde(default = "default_name")]
    pub topic: Template,
    #[serde(default)]
    pub key: RecordKey,
    #[serde(default)]
    pub compression: Compression,
    pub username: Option<String>,
    pub password_file: Option<PathBuf>,
    pub tls: Option<TlsFiles>,
    /// Others of librdkafka's settings, by their names there.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
}

/// What decides about a record's partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordKey {
    /// So that the events of a topic stay in order.
    #[default]
    Topic,
    /// The event's own. Those that have none are spread.
    Id,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    None,
    Gzip,
    #[default]
    Lz4,
    Snappy,
    Zstd,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NatsTarget {
    /// Of some of the servers, with commas between them.
    #[serde(deserialize_with = "servers")]
    pub url: Vec<ServerAddr>,
    #[serde(default = "default_name")]
    pub subject: Template,
    pub username: Option<String>,
    pub password_file: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
    /// With a user's JWT and key.
    pub credentials_file: Option<PathBuf>,
    pub tls: Option<TlsFiles>,
}

const fn default_timeout_ms() -> u64 {
    30_000
}

fn template(text: &str) -> Template {
    text.to_owned().try_into().unwrap_or_else(|error: String| unreachable!("a template of ours: {error}"))
}

fn default_name() -> Template {
    template("{topic}")
}

fn default_index() -> Template {
    template("eventstream")
}

fn default_labels() -> BTreeMap<String, Template> {
    BTreeMap::from([("topic".to_owned(), template("{topic}"))])
}

/// By all lanes.
fn shared<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<T>, D::Error> {
    T::deserialize(deserializer).map(Arc::new)
}

fn database<'de, D: Deserializer<'de>>(deserializer: D) -> Result<postgres::Config, D::Error> {
    let text = String::deserialize(deserializer)?;
    // The text may have a password, so that it is not in the message.
    text.parse().map_err(|_| serde::de::Error::custom("no address of a database, such as postgresql://user@host/name"))
}

fn servers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<ServerAddr>, D::Error> {
    let text = String::deserialize(deserializer)?;
    // An address may have a password, so that it is not in the message.
    let invalid = |_| serde::de::Error::custom("no address of a NATS server, such as nats://host:4222");
    text.split(',').map(|address| address.trim().parse().map_err(invalid)).collect()
}
