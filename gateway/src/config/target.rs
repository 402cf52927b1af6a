//! Configuration of a bridge's target.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "nats")]
use async_nats::ServerAddr;
use eventstream_settings::{
    Boolean, Computed, Item, Kind, Shape, Written, lenient, map, nullable, optional, range, section, settings,
    text_with, words,
};
use ureq::http::header::{AUTHORIZATION, CONTENT_LENGTH, TRANSFER_ENCODING};
use ureq::http::{HeaderMap, HeaderName, Uri};

use super::database::{DatabaseUrl, SslMode};
use super::kafka::KafkaTarget;
use super::kinds::{PATH, STRING, TEMPLATE, TIMEOUT, parsed, shared};
use super::metrics::{GraphiteTarget, InfluxTarget};
use super::stores::{ClickHouseTarget, ParquetTarget};
use super::syslog::SyslogTarget;
use super::text_files::FileTarget;
use super::tls::TlsFiles;
use crate::template::{Naming, Placeholder, Template};

/// Declares each target as a variant of [`Target`] and as a key under `target`.
macro_rules! targets {
    ($(#[doc = $help:literal] $key:ident: $variant:ident($settings:ty),)+) => {
        #[derive(Clone, Debug)]
        pub enum Target {
            $(#[doc = $help] $variant(Arc<$settings>),)+
        }

        settings! {
            #[derive(Clone)]
            struct TargetKeys {
                $(#[doc = $help] $key: Option<Arc<$settings>> => optional(shared());)+
            }
        }

        impl TargetKeys {
            const NAMES: &[&str] = &[$(stringify!($key)),+];

            fn target(self) -> Option<Target> {
                [$(self.$key.map(Target::$variant)),+].into_iter().flatten().next()
            }
        }
    };
}

targets! {
    /// A ClickHouse table. See docs/databases.md.
    clickhouse: Clickhouse(ClickHouseTarget),
    /// Text files. See docs/files.md.
    file: File(FileTarget),
    /// A Graphite receiver. See docs/graphite-influxdb.md.
    graphite: Graphite(GraphiteTarget),
    /// An HTTP server, including Elasticsearch, Loki and VictoriaLogs.
    http: Http(HttpTarget),
    /// An InfluxDB database or bucket. See docs/graphite-influxdb.md.
    influxdb: Influxdb(InfluxTarget),
    /// Kafka topics.
    kafka: Kafka(KafkaTarget),
    /// NATS JetStream subjects.
    nats: Nats(NatsTarget),
    /// Parquet files in a directory or in S3. See docs/parquet.md.
    parquet: Parquet(ParquetTarget),
    /// A PostgreSQL table.
    postgres: Postgres(PostgresTarget),
    /// A syslog receiver. See docs/syslog-relay.md.
    syslog: Syslog(SyslogTarget),
}

/// The kind of a mapping with exactly one target.
pub(super) struct OneTarget;

impl Kind<Target> for OneTarget {
    fn read(&self, item: &Item<'_>, _: Option<&Target>) -> Option<Target> {
        let expected = format!("one of {}", TargetKeys::NAMES.join(" | "));
        match item.entries() {
            [entry] if TargetKeys::NAMES.contains(&&*entry.key) => {
                return section::<TargetKeys>().read(item, None)?.target();
            }
            [entry] => item.reject(entry, &format!("expected {expected}")),
            _ if item.text().is_some_and(|name| TargetKeys::NAMES.contains(&name)) => {
                item.error("expected a mapping with the target's settings")
            }
            _ => item.error(lenient::mismatch(item, &expected)),
        }
        None
    }

    fn write(&self, _: &Target) -> Written {
        Written::Absent
    }

    fn shape(&self, _: Option<&Target>) -> Shape {
        section::<TargetKeys>().shape(None).single()
    }
}

impl Target {
    /// Returns whether the target takes batches first, and confirms them later.
    pub fn is_buffering(&self) -> bool {
        matches!(self, Self::Graphite(_) | Self::Parquet(_))
            || matches!(self, Self::Syslog(syslog) if syslog.is_plain_stream())
    }

    /// Returns the time for which the target holds an event before it confirms it, if nothing fails.
    pub fn hold_time(&self) -> Duration {
        match self {
            Self::Graphite(graphite) if !graphite.confirm => graphite.link().settle_time,
            Self::Syslog(syslog) if syslog.settles() => syslog.link().settle_time,
            Self::Parquet(parquet) => Duration::from_millis(parquet.file_age_ms),
            _ => Duration::ZERO,
        }
    }

    /// Returns whether the order of a topic's events is irrelevant, so that one topic can use all lanes.
    pub fn is_unordered(&self) -> bool {
        matches!(self, Self::Clickhouse(_))
    }

    pub fn is_file(&self) -> bool {
        matches!(self, Self::File(_))
    }

    /// Returns the placeholders that the name of an event's destination depends on.
    pub fn name_placeholders(&self) -> Vec<&Placeholder> {
        match self {
            Self::Http(http) if http.format == Format::Elasticsearch => http.index.placeholders().collect(),
            Self::Http(http) if http.format == Format::Loki => {
                http.labels.values().flat_map(Template::placeholders).collect()
            }
            Self::Graphite(graphite) => graphite.name.iter().flat_map(Template::placeholders).collect(),
            Self::Influxdb(influx) => influx.measurement.iter().flat_map(Template::placeholders).collect(),
            Self::Kafka(kafka) => kafka.topic.placeholders().collect(),
            Self::Nats(nats) => nats.subject.placeholders().collect(),
            _ => Vec::new(),
        }
    }

    pub fn check(&self) -> Result<(), String> {
        let within = |target: &str, result: Result<(), String>| result.map_err(|it| format!("target.{target}.{it}"));
        let check_tls = |target, tls: &Option<TlsFiles>| within(target, tls.as_ref().map_or(Ok(()), TlsFiles::check));
        let left_out = |name| Err(format!("target.{name}: {}", missing_feature(name)));
        match self {
            Self::Kafka(_) if cfg!(not(feature = "kafka")) => left_out("kafka"),
            Self::Nats(_) if cfg!(not(feature = "nats")) => left_out("nats"),
            Self::Parquet(_) if cfg!(not(feature = "parquet")) => left_out("parquet"),
            Self::Postgres(_) if cfg!(not(feature = "postgres")) => left_out("postgres"),
            Self::Clickhouse(clickhouse) => within("clickhouse", clickhouse.check()),
            Self::Parquet(parquet) => within("parquet", parquet.check()),
            Self::Syslog(syslog) => within("syslog", syslog.check()),
            Self::File(file) => within("file", file.check()),
            Self::Graphite(graphite) => within("graphite", graphite.check()),
            Self::Influxdb(influx) => within("influxdb", influx.check()),
            Self::Http(http) => within("http", http.check()),
            Self::Kafka(kafka) => {
                check_tls("kafka", &kafka.tls)?;
                within("kafka", kafka.check())?;
                let has_name = kafka.tls.as_ref().is_some_and(|tls| tls.server_name.is_some());
                // `rd_kafka_transport_ssl_set_endpoint_id` always uses the broker's address, and the Rust bindings
                // expose no verification callback.
                let refused = "target.kafka.tls.server_name: not supported, because librdkafka verifies each broker \
                               against its own address; remove this key, and add each broker's configured \
                               (`brokers`) and advertised names to its certificate";
                if has_name { Err(refused.to_owned()) } else { Ok(()) }
            }
            Self::Nats(nats) => {
                let has_user = nats.username.is_some() || nats.password_file.is_some();
                let ways = [has_user, nats.token_file.is_some(), nats.credentials_file.is_some()];
                if ways.into_iter().filter(|is_set| *is_set).count() > 1 {
                    return Err(
                        "target.nats: username, token_file and credentials_file are mutually exclusive".to_owned()
                    );
                }
                if nats.username.is_some() != nats.password_file.is_some() {
                    return Err("target.nats: username and password_file must be set together".to_owned());
                }
                Naming::Nats.check(&nats.subject).map_err(|error| format!("target.nats.subject: {error}"))?;
                check_tls("nats", &nats.tls)
            }
            Self::Postgres(postgres) => {
                if postgres.url.ssl_mode == Some(SslMode::Disable) && postgres.tls.is_some() {
                    return Err("target.postgres: sslmode=disable conflicts with `tls`; remove one of them".to_owned());
                }
                check_tls("postgres", &postgres.tls)
            }
        }
    }
}

pub fn missing_feature(name: &str) -> String {
    format!("this gateway was built without the Cargo feature `{name}`; build it with `--features {name}`")
}

/// Parses an HTTP or HTTPS URL. Errors do not quote the URL, which may contain a password.
pub(super) fn web_address(url: &str) -> Result<Uri, String> {
    if !url.starts_with("http://") && !url.starts_with("https://") {
        return Err("the value must start with http:// or https://".to_owned());
    }
    let uri: Uri = url.parse().map_err(|error| format!("{error}"))?;
    let host = uri.host().filter(|host| !host.is_empty()).ok_or("the host is missing")?;
    let has_valid_port = uri.port().is_some() || uri.authority().is_some_and(|all| all.as_str().ends_with(host));
    if has_valid_port { Ok(uri) } else { Err("the port is not a number from 0 to 65535".to_owned()) }
}

words! {
    Format {
        /// One JSON object per line.
        Lines = "lines",
        /// One JSON array of the same objects.
        Array = "array",
        /// The Elasticsearch bulk API, which OpenSearch also supports.
        Elasticsearch = "elasticsearch",
        Loki = "loki",
        Victorialogs = "victorialogs",
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct HttpTarget {
        /// The full URL for the formats `lines` and `array`, and the server's base URL for other formats.
        pub url: String => STRING, required;
        /// The server's API. `elasticsearch` also works for OpenSearch.
        pub format: Format = Format::Lines => Format::WORDS;
        /// The Elasticsearch index or data stream.
        pub index: Template = Template::built_in("eventstream") => TEMPLATE;
        /// The Loki stream labels.
        pub labels: BTreeMap<String, Template> = [("topic".to_owned(), Template::built_in("{topic}"))].into() => map(TEMPLATE);
        /// Whether to embed payloads as JSON. Payloads that are not valid JSON are then rejected.
        pub json: bool => Boolean;
        /// Request headers. They override the gateway's own.
        pub headers: BTreeMap<String, String> => map(STRING);
        /// File containing a token to send as `Authorization: Bearer`.
        pub token_file: Option<PathBuf> => nullable(PATH);
        /// User name for basic authentication. Requires `password_file`, and excludes `token_file`.
        pub username: Option<String> => nullable(STRING);
        /// File with the password, to keep it out of the configuration.
        pub password_file: Option<PathBuf> => nullable(PATH);
        /// PEM file with a client certificate. Requires `key_file`.
        pub cert_file: Option<PathBuf> => nullable(PATH);
        /// PEM file with the client certificate's private key.
        pub key_file: Option<PathBuf> => nullable(PATH);
        /// File containing the trusted CAs. Defaults to the system's CAs.
        pub ca_file: Option<PathBuf> => nullable(PATH);
        /// The name expected in the server's certificate, if it differs from the URL's host. It disables proxies.
        pub server_name: Option<String> => nullable(STRING);
        /// Timeout for a whole request.
        pub timeout_ms: u64 = 30_000 => TIMEOUT;
        /// The value of the VictoriaLogs server's `-insert.maxLineSizeBytes` flag. The server drops entries above 2 MB
        /// regardless of it.
        pub max_line_bytes: usize = 256 << 10 => range(1, 2 << 20, "bytes");
        /// The bridge's `shape.envelope`.
        pub has_envelope: bool = true => Computed;
    }
}

impl HttpTarget {
    /// Returns the address of the format's endpoint. Errors do not quote the URL, which may contain a password.
    pub fn uri(&self) -> Result<Uri, String> {
        let (base, query) = self.url.split_once('?').unwrap_or((&self.url, ""));
        let endpoint = |path: &str| {
            let separator = if query.is_empty() {
                ""
            } else if path.contains('?') {
                "&"
            } else {
                "?"
            };
            format!("{}{path}{separator}{query}", base.trim_end_matches('/'))
        };
        let url = match self.format {
            Format::Lines | Format::Array => self.url.clone(),
            Format::Elasticsearch => endpoint("/_bulk"),
            Format::Loki => endpoint("/loki/api/v1/push"),
            Format::Victorialogs => {
                // The server prefers the first parameter to later ones, and to the header.
                let is_set = |name: &str| {
                    let header = format!("vl{}", name.replace('_', "-"));
                    query.split('&').any(|pair| pair.split('=').next() == Some(name))
                        || self.headers.keys().any(|own| own.eq_ignore_ascii_case(&header))
                };
                let defaults = [("_stream_fields", "topic"), ("_time_field", "time"), ("_msg_field", "payload")];
                let unset = defaults.iter().filter(|(name, _)| !is_set(name));
                let pairs = Vec::from_iter(unset.map(|(name, value)| format!("{name}={value}")));
                endpoint(format!("/insert/jsonline?{}", pairs.join("&")).trim_end_matches('?'))
            }
        };
        web_address(&url).map_err(|error| format!("url: {error}"))
    }

    /// Returns the configured headers. Errors do not quote values, which may be secrets.
    pub fn header_map(&self) -> Result<HeaderMap, String> {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            let parsed: HeaderName = name
                .parse()
                .map_err(|_| "headers: a header name may only contain letters, digits and symbols such as `-`")?;
            if [CONTENT_LENGTH, TRANSFER_ENCODING].contains(&parsed) {
                return Err(format!("headers.{name}: this header is set automatically for each batch; remove it"));
            }
            headers.append(
                parsed,
                value.parse().map_err(|_| format!("headers.{name}: the value contains a control character"))?,
            );
        }
        Ok(headers)
    }

    pub fn tls_files(&self) -> TlsFiles {
        TlsFiles {
            ca_file: self.ca_file.clone(),
            certificate_file: self.cert_file.clone(),
            key_file: self.key_file.clone(),
            server_name: self.server_name.clone(),
        }
    }

    fn check(&self) -> Result<(), String> {
        let has_token = self.header_map()?.contains_key(AUTHORIZATION) || self.token_file.is_some();
        let (is_plain, user) = (self.uri()?.scheme_str() != Some("https"), self.username.as_ref());
        let rules = [
            (is_plain && self.server_name.is_some(), "server_name: this key requires an https:// URL"),
            (is_plain && self.cert_file.is_some(), "cert_file: this key requires an https:// URL"),
            (self.cert_file.is_some() != self.key_file.is_some(), "cert_file and key_file must be set together"),
            (user.is_some() != self.password_file.is_some(), "username and password_file must be set together"),
            (user.is_some() && has_token, "username: this key excludes token_file and an Authorization header"),
            (user.is_some_and(|name| name.contains(':')), "username: basic authentication allows no colon in it"),
        ];
        if let Some((_, rule)) = rules.into_iter().find(|(is_broken, _)| *is_broken) {
            return Err(rule.to_owned());
        }
        // https://grafana.com/docs/loki/latest/get-started/labels/#label-format
        let is_label = |name: &str| {
            name.starts_with(|first: char| !first.is_ascii_digit())
                && !name.starts_with("__")
                && name.chars().all(|character| character.is_ascii_alphanumeric() || character == '_')
        };
        match (self.format, self.labels.keys().find(|name| !is_label(name))) {
            (Format::Elasticsearch, _) => {
                Naming::Elasticsearch.check(&self.index).map_err(|error| format!("index: {error}"))
            }
            (Format::Loki, _) if self.labels.is_empty() => Err("labels: Loki needs at least one label".to_owned()),
            (Format::Loki, Some(name)) => Err(format!(
                "labels: {name:?} is invalid: use letters, digits and `_`, and do not start with a digit or `__`"
            )),
            _ => Ok(()),
        }
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct PostgresTarget {
        /// Address of the database, such as `postgresql://user@host/database`. With `tls` or `sslrootcert`, the gateway
        /// always verifies the certificate, and also the host name unless the mode is `verify-ca`.
        pub url: DatabaseUrl => parsed("a connection string"), required;
        /// File with the password, to keep it out of the configuration.
        pub password_file: Option<PathBuf> => nullable(PATH);
        /// Name of the table, optionally with a schema: `logs.events`.
        pub table: String => STRING, required;
        /// Whether payloads are JSON objects whose fields fill the columns of the same names.
        pub json: bool => Boolean;
        /// TLS for the connection.
        pub tls: Option<TlsFiles> => nullable(section());
        /// Timeout for writing a batch.
        pub timeout_ms: u64 = 30_000 => TIMEOUT;
    }
}

impl PostgresTarget {
    /// Returns the TLS settings, if `tls` or the URL requires that the server's certificate is verified.
    pub fn tls_files(&self) -> Option<TlsFiles> {
        let is_verified = match self.url.ssl_mode {
            Some(SslMode::Disable) => false,
            Some(SslMode::VerifyCa | SslMode::VerifyFull) => true,
            _ => self.tls.is_some() || self.url.ca_file.is_some(),
        };
        let files = self.tls.clone().unwrap_or_default();
        is_verified.then(|| TlsFiles { ca_file: files.ca_file.or_else(|| self.url.ca_file.clone()), ..files })
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct NatsTarget {
        /// Comma-separated URLs of one or more servers, such as `nats://host:4222`.
        pub url: Vec<ServerAddr> => text_with("a string", servers, |_| Written::Absent), required;
        /// The subject, which must belong to a JetStream stream.
        pub subject: Template = Template::built_in("{topic}") => TEMPLATE;
        /// User name. Requires `password_file`, and excludes `token_file` and `credentials_file`.
        pub username: Option<String> => nullable(STRING);
        /// File with the password, to keep it out of the configuration.
        pub password_file: Option<PathBuf> => nullable(PATH);
        /// File with an authentication token.
        pub token_file: Option<PathBuf> => nullable(PATH);
        /// File containing a NATS user's JWT and key.
        pub credentials_file: Option<PathBuf> => nullable(PATH);
        /// TLS for the connection.
        pub tls: Option<TlsFiles> => nullable(section());
        /// The bridge's `shape.envelope`.
        pub has_envelope: bool = true => Computed;
    }
}

/// The address stays text in a build that refuses the target.
#[cfg(not(feature = "nats"))]
type ServerAddr = String;

fn servers(text: &str) -> Result<Vec<ServerAddr>, String> {
    // The error omits the address, which may contain a password.
    let invalid = |_| "invalid NATS server address; expected a URL such as nats://host:4222".to_owned();
    text.split(',').map(|address| address.trim().parse().map_err(invalid)).collect()
}
