//! Configuration of a bridge's target.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

#[cfg(feature = "nats")]
use async_nats::ServerAddr;
use eventstream_settings::{
    Boolean, Computed, Item, Kind, Shape, Written, lenient, map, nullable, optional, range, section, settings,
    text_with, words,
};
use ureq::http::header::{AUTHORIZATION, CONTENT_LENGTH, TRANSFER_ENCODING};
use ureq::http::{HeaderMap, HeaderName, Uri};

use super::check_rules;
use super::database::{DatabaseUrl, SslMode};
use super::kafka::KafkaTarget;
use super::kinds::{PATH, STRING, TEMPLATE, TIMEOUT, parsed, shared};
use super::metrics::{GraphiteTarget, InfluxTarget};
use super::stores::{ClickHouseTarget, ParquetTarget};
use super::syslog::SyslogTarget;
use super::text_files::FileTarget;
use super::tls::TlsFiles;
use crate::template::{Naming, Template};

/// Declares each target as a variant of [`Target`] and as a key under `target`. Its settings need a method `check`.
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

        impl Target {
            pub fn check(&self) -> Result<(), String> {
                match self {
                    $(Self::$variant(_) if self.destination().is_left_out => {
                        Err(format!("target.{}: {}", stringify!($key), missing_feature(stringify!($key))))
                    })+
                    $(Self::$variant(it) => it.check().map_err(|why| format!("target.{}.{why}", stringify!($key))),)+
                }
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
    pub fn is_file(&self) -> bool {
        matches!(self, Self::File(_))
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
            let separator = match (query, path.contains('?')) {
                ("", _) => "",
                (_, true) => "&",
                (_, false) => "?",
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
            cert_file: self.cert_file.clone(),
            key_file: self.key_file.clone(),
            server_name: self.server_name.clone(),
        }
    }

    pub(super) fn mistake(&self) -> Option<String> {
        let endpoints: &[&str] = match self.format {
            Format::Lines | Format::Array => &[],
            Format::Elasticsearch => &["/_bulk"],
            Format::Loki => &["/loki/api/v1/push", "/loki/api/v1", "/api/prom/push"],
            Format::Victorialogs => &["/insert/jsonline"],
        };
        let base = self.url.split('?').next().unwrap_or_default().trim_end_matches('/');
        if let Some(path) = endpoints.iter().find(|path| base.ends_with(*path)) {
            return Some(format!(
                "http.url: remove {path} from the URL, because the gateway appends the API's path itself"
            ));
        }
        let is_encoding = |(name, value): (&String, &String)| {
            name.eq_ignore_ascii_case("content-encoding") && !value.eq_ignore_ascii_case("identity")
        };
        let message = "http.headers: remove Content-Encoding, because the gateway does not compress requests";
        self.headers.iter().any(is_encoding).then(|| message.to_owned())
    }

    fn check(&self) -> Result<(), String> {
        let has_token = self.header_map()?.contains_key(AUTHORIZATION) || self.token_file.is_some();
        let (is_plain, user) = (self.uri()?.scheme_str() != Some("https"), self.username.as_ref());
        check_rules(&[
            (is_plain && self.server_name.is_some(), "server_name: this key requires an https:// URL"),
            (is_plain && self.cert_file.is_some(), "cert_file: this key requires an https:// URL"),
            (self.cert_file.is_some() != self.key_file.is_some(), "cert_file and key_file must be set together"),
            (user.is_some() != self.password_file.is_some(), "username and password_file must be set together"),
            (user.is_some() && has_token, "username: this key excludes token_file and an Authorization header"),
            (user.is_some_and(|name| name.contains(':')), "username: basic authentication allows no colon in it"),
        ])?;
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
        /// Address of the database, such as `postgresql://user@host/database`. `sslmode` is `prefer` by default. With
        /// `tls` or `sslrootcert`, the gateway always verifies the certificate, and also the host name unless the mode is
        /// `verify-ca`.
        pub url: DatabaseUrl => parsed("a connection string"), required;
        /// File with the password, to keep it out of the configuration.
        pub password_file: Option<PathBuf> => nullable(PATH);
        /// Name of the table, optionally with a schema: `logs.events`.
        pub table: String => STRING, required;
        /// Whether payloads must be JSON objects, whose fields fill the columns of the same names. By default, fields
        /// are used unless the table has the column `payload`, but not `other_fields` or a decoded field.
        pub json: Option<bool> => nullable(Boolean), defaults_to("derived from the table");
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

    fn check(&self) -> Result<(), String> {
        if self.url.ssl_mode == Some(SslMode::Disable) && self.tls.is_some() {
            return Err("url: sslmode=disable conflicts with `tls`; remove one of them".to_owned());
        }
        self.tls.as_ref().map_or(Ok(()), TlsFiles::check)
    }

    pub(super) fn mistake(&self) -> Option<String> {
        let advice = "expected a name without SQL quotes, such as events, logs.events or My Events";
        (!is_table_name(&self.table)).then(|| format!("postgres.table: {:?} is not a table name; {advice}", self.table))
    }
}

/// Returns whether a name has up to three parts, separated by dots. The gateway quotes each part, so quotes of the
/// operator's would become part of the name.
pub(super) fn is_table_name(name: &str) -> bool {
    name.split('.').count() <= 3 && name.split('.').all(|part| !part.trim().is_empty() && !part.contains('"'))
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

impl NatsTarget {
    fn check(&self) -> Result<(), String> {
        let has_user = self.username.is_some() || self.password_file.is_some();
        let ways = [has_user, self.token_file.is_some(), self.credentials_file.is_some()];
        if ways.into_iter().filter(|is_set| *is_set).count() > 1 {
            return Err("username, token_file and credentials_file are mutually exclusive".to_owned());
        }
        if self.username.is_some() != self.password_file.is_some() {
            return Err("username and password_file must be set together".to_owned());
        }
        Naming::Nats.check(&self.subject).map_err(|error| format!("subject: {error}"))?;
        self.tls.as_ref().map_or(Ok(()), TlsFiles::check)
    }

    pub(super) fn mistake(&self) -> Option<String> {
        let message = "nats.subject: a subject cannot have an empty token; remove the leading, trailing or doubled dot";
        self.subject.has_empty_level().then(|| message.to_owned())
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
