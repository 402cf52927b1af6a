//! Configuration of the Kafka target, and its translation into librdkafka's properties.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use eventstream_settings::{Computed, map, nullable, section, settings, words};

use super::kinds::{PATH, STRING, TEMPLATE, parsed};
use super::tls::TlsFiles;
use crate::template::{Naming, Template};

/// The producer's entries in librdkafka's `CONFIGURATION.md` that are an "Alias for" another.
const ALIASES: [(&str, &str); 10] = [
    ("acks", "request.required.acks"),
    ("bootstrap.servers", "metadata.broker.list"),
    ("compression.type", "compression.codec"),
    ("delivery.timeout.ms", "message.timeout.ms"),
    ("linger.ms", "queue.buffering.max.ms"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("retries", "message.send.max.retries"),
    ("sasl.mechanism", "sasl.mechanisms"),
    ("sasl.oauthbearer.client.credentials.client.id", "sasl.oauthbearer.client.id"),
    ("sasl.oauthbearer.client.credentials.client.secret", "sasl.oauthbearer.client.secret"),
];
const KERBEROS_PREFIX: &str = "sasl.kerberos.";
pub const NO_KERBEROS: &str = "Kerberos (GSSAPI) is not supported; use a client certificate, or `username` with a \
                               `sasl.mechanism` of PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512";

settings! {
    #[derive(Clone, Debug)]
    pub struct KafkaTarget {
        /// Comma-separated `host:port` list of bootstrap brokers.
        pub brokers: String => STRING, required;
        /// The Kafka topic.
        pub topic: Template = Template::built_in("{topic}") => TEMPLATE;
        /// The record key: the event's topic, its id, or a template.
        pub key: RecordKey => parsed("topic | id | a template"), defaults_to("`topic`");
        /// Compression of record batches.
        pub compression: Compression = Compression::Lz4 => Compression::WORDS;
        /// SASL user name. The default mechanism is PLAIN.
        pub username: Option<String> => nullable(STRING);
        /// File with the password, to keep it out of the configuration.
        pub password_file: Option<PathBuf> => nullable(PATH);
        /// TLS for the connections. `server_name` is not supported. With TLS, each broker's certificate must match both
        /// its name in `brokers` and its advertised name. `settings: {ssl.endpoint.identification.algorithm: none}`
        /// accepts any certificate from your CA, which must then sign nothing else.
        pub tls: Option<TlsFiles> => nullable(section());
        /// Other [librdkafka properties](https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md). They
        /// override the gateway's defaults under any of their names. Kerberos is not supported.
        pub settings: BTreeMap<String, String> => map(STRING);
        /// The bridge's `shape.envelope`.
        pub has_envelope: bool = true => Computed;
    }
}

impl KafkaTarget {
    pub(super) fn check(&self) -> Result<(), String> {
        self.tls.as_ref().map_or(Ok(()), TlsFiles::check)?;
        if self.brokers.trim().is_empty() {
            return Err("brokers: at least one broker is required; use a comma-separated list of host:port".to_owned());
        }
        // Without acks or delivery reports, the gateway cannot confirm that a record was stored.
        let no_acks = self.setting("acks").filter(|(_, value)| value.trim() == "0");
        let no_reports = self.setting("delivery.report.only.error").filter(|(_, value)| is_true(value));
        if let Some((name, value)) = no_acks.or(no_reports) {
            return Err(format!(
                "settings.{name}: the brokers do not acknowledge events when this is set to {value}; remove this \
                 setting"
            ));
        }
        Naming::Kafka.check(&self.topic).map_err(|error| format!("topic: {error}"))?;
        // `rd_kafka_transport_ssl_set_endpoint_id` always uses the broker's address, and the Rust bindings expose no
        // verification callback.
        let refused = "tls.server_name: not supported, because librdkafka verifies each broker against its own \
                       address; remove this key, and add each broker's configured (`brokers`) and advertised names to \
                       its certificate";
        if self.tls.as_ref().is_some_and(|tls| tls.server_name.is_some()) { Err(refused.to_owned()) } else { Ok(()) }
    }

    /// Returns the producer's properties, except for the password. Each appears under only one of its names, because
    /// the Rust bindings apply them in random order.
    pub fn properties(&self) -> impl Iterator<Item = (String, String)> {
        let mut properties = BTreeMap::new();
        let mut set = |name: &str, value: &str| {
            properties.insert(main_name(name).to_owned(), (name.to_owned(), value.to_owned()));
        };
        set("bootstrap.servers", &self.brokers);
        set("client.id", "eventstream-gateway");
        set("enable.idempotence", "true");
        // Never time out, because a record that librdkafka gives up on might still have been stored.
        set("message.timeout.ms", "0");
        // The lane has already built a batch, so linger only for about as long as it takes to enqueue it.
        set("linger.ms", "1");
        // By default, librdkafka reports an unknown topic only after 30 s. The lane retries the topic anyway.
        set("topic.metadata.propagation.max.ms", "1000");
        // Partition keys in the same way as the Java client.
        set("partitioner", "murmur2_random");
        set("compression.type", &self.compression.to_string());
        // Errors quote librdkafka's log.
        set("log.thread.name", "false");
        let protocol = match (&self.tls, &self.username) {
            (None, None) => "plaintext",
            (None, Some(_)) => "sasl_plaintext",
            (Some(_), None) => "ssl",
            (Some(_), Some(_)) => "sasl_ssl",
        };
        set("security.protocol", protocol);
        if let Some(username) = &self.username {
            set("sasl.mechanism", "PLAIN");
            set("sasl.username", username);
        }
        if let Some(tls) = &self.tls {
            // Debian's OpenSSL finds the system's CAs through links in this directory, which a minimal image lacks.
            let is_chosen = ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|name| std::env::var_os(name).is_some());
            if !is_chosen && !Path::new("/usr/lib/ssl/certs").exists() {
                set("ssl.ca.location", "probe");
            }
            let files = [
                ("ssl.ca.location", &tls.ca_file),
                ("ssl.certificate.location", &tls.cert_file),
                ("ssl.key.location", &tls.key_file),
            ];
            for (name, file) in files {
                if let Some(file) = file {
                    set(name, &file.to_string_lossy());
                }
            }
        }
        self.settings.iter().for_each(|(name, value)| set(name, value));
        properties.into_values()
    }

    /// Returns the name and value of the entry in `settings` that applies to a property.
    fn setting(&self, property: &str) -> Option<(&str, &str)> {
        let mut settings = self.settings.iter().map(|(name, value)| (&**name, &**value));
        settings.rfind(|(name, _)| main_name(name) == main_name(property))
    }

    /// Returns the files that `settings` names.
    pub fn files_in_settings(&self) -> impl Iterator<Item = &Path> {
        let is_file = |name: &str| name.starts_with("ssl.") && name.ends_with(".location");
        let files = self.settings.iter().filter(move |(name, value)| is_file(name) && *value != "probe");
        files.map(|(_, path)| Path::new(path))
    }

    /// Returns the name of a setting that requests Kerberos.
    pub fn kerberos_setting(&self) -> Option<&str> {
        if let Some((name, mechanism)) = self.setting("sasl.mechanism") {
            return mechanism.eq_ignore_ascii_case("GSSAPI").then_some(name);
        }
        // Without `username`, librdkafka's default mechanism applies, which is Kerberos.
        let is_default = |protocol: &str| self.username.is_none() && protocol.to_lowercase().starts_with("sasl");
        let protocol = self.setting("security.protocol").filter(|(_, protocol)| is_default(protocol));
        let own = self.settings.keys().find(|name| self.username.is_none() && name.starts_with(KERBEROS_PREFIX));
        own.map(String::as_str).or(protocol.map(|(name, _)| name))
    }

    pub(super) fn mistake(&self) -> Option<String> {
        let transactions = self.settings.contains_key("transactional.id").then(|| {
            "kafka.settings.transactional.id: the gateway does not use transactions; remove this setting".to_owned()
        });
        self.kerberos_setting().map(|name| format!("kafka.settings.{name}: {NO_KERBEROS}")).or(transactions)
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let problem = |name: &str, value: &str| match (main_name(name), self.setting(name)) {
            (_, Some((other, used))) if other != name => {
                (used != value).then(|| format!("{other} is another name for this property, and overrides it"))
            }
            ("message.timeout.ms", _) if value != "0" => {
                Some("records that time out are sent again, which can double and reorder them".to_owned())
            }
            ("enable.idempotence", _) if !is_true(value) => {
                Some("without idempotence, retries can double records, and the gateway cannot count them".to_owned())
            }
            _ if name.starts_with(KERBEROS_PREFIX) && self.kerberos_setting().is_none() => {
                Some("Kerberos is not supported, so this has no effect".to_owned())
            }
            _ => None,
        };
        let problems = self.settings.iter().filter_map(|(name, value)| Some((name, problem(name, value)?)));
        problems.map(|(name, text)| format!("target.kafka.settings.{name}: {text}; remove this setting")).collect()
    }
}

/// Parses a boolean as librdkafka does.
fn is_true(value: &str) -> bool {
    ["true", "t", "1"].iter().any(|word| value.trim().eq_ignore_ascii_case(word))
}

/// Returns the name by which librdkafka's aliases refer to a property. It also accepts the properties of topics with
/// the prefix `topic.`.
fn main_name(name: &str) -> &str {
    let name = name.strip_prefix("topic.").unwrap_or(name);
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, main)| main)
}

/// The record key, which determines the Kafka partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RecordKey {
    /// Key by topic, which keeps the events of each topic in order.
    #[default]
    Topic,
    /// Key by event id. Events without an id are spread across partitions.
    Id,
    /// Key by a template. Events for which it is empty are spread across partitions.
    Template(Template),
}

impl TryFrom<String> for RecordKey {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match &*text {
            "topic" => Ok(Self::Topic),
            "id" => Ok(Self::Id),
            _ if text.contains('{') => text.try_into().map(Self::Template),
            _ => Err("expected topic, id, or a template such as '{payload.NAME}'".to_owned()),
        }
    }
}

words! {
    Compression {
        None = "none",
        Gzip = "gzip",
        Lz4 = "lz4",
        Snappy = "snappy",
        Zstd = "zstd",
    }
}
