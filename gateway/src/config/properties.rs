//! The properties of each kind of target. Other code asks for them here, instead of matching on the target.

use std::time::Duration;

use ureq::http::Uri;

use super::files::{NamedFile, configured};
use super::link::settle_time;
use super::{Format, IN_FLIGHT_MAX, Target, TlsFiles};
use crate::lane::Batch;
use crate::template::{Placeholder, Template};

/// The way in which a target takes and confirms events. Finding it does not allocate.
#[derive(Clone, Copy, Default)]
pub struct Delivery {
    /// The default number of lanes, or `None` if there is always one.
    pub lanes: Option<usize>,
    /// The default limits of a batch.
    pub batch: Batch,
    /// Whether the target takes batches first, and confirms them later.
    pub is_buffering: bool,
    /// Whether only the passing of `hold_time` confirms an event.
    pub settles: bool,
    /// The time for which the target holds an event before it confirms it, if nothing fails.
    pub hold_time: Duration,
    /// Whether the order of a topic's events is irrelevant, so that one topic can use all lanes.
    pub is_unordered: bool,
    /// Whether the bridge uses a durable subscription, which only one gateway can hold, instead of a group.
    pub is_exclusive: bool,
}

/// The place that a target writes to, and the means to reach it.
#[derive(Default)]
pub struct Destination<'a> {
    /// Of a URL this has only the host and port, because any other part can be a secret.
    pub description: String,
    /// The placeholders that the name of an event's destination depends on.
    pub placeholders: Vec<&'a Placeholder>,
    /// The target's files, except for those in `tls`.
    pub files: Vec<NamedFile<'a>>,
    /// The TLS settings, if the server's certificate is verified.
    pub tls: Option<TlsFiles>,
    /// Whether this build lacks the Cargo feature that is named after the target.
    pub is_left_out: bool,
    /// A setting that is valid but cannot work.
    pub mistake: Option<String>,
}

impl Target {
    pub fn delivery(&self) -> Delivery {
        let batch = |events, bytes, wait_ms| Batch { events, bytes, wait: Duration::from_millis(wait_ms) };
        let usual = Delivery { lanes: Some(4), batch: batch(1000, 4 << 20, 20), ..Delivery::default() };
        let stream = |is_buffering, settles, settle_ms| {
            let hold_time = if settles { settle_time(settle_ms) } else { Duration::ZERO };
            Delivery { lanes: Some(1), is_buffering, settles, hold_time, ..usual }
        };
        match self {
            // Each insert creates a part on disk, so ClickHouse recommends large batches about once a second.
            Self::Clickhouse(_) => Delivery {
                lanes: Some(2),
                batch: batch(IN_FLIGHT_MAX / 2, 32 << 20, 1000),
                is_unordered: true,
                ..usual
            },
            // Each batch costs a write and a sync for each of its files.
            Self::File(_) => Delivery { lanes: None, batch: batch(IN_FLIGHT_MAX / 2, 32 << 20, 500), ..usual },
            Self::Graphite(it) => stream(true, !it.confirm, it.settle_ms),
            // InfluxDB 3 responds only after its next flush, so a lane writes one batch per second.
            Self::Influxdb(_) => Delivery { batch: batch(10_000, 4 << 20, 20), ..usual },
            Self::Parquet(it) => {
                let hold_time = Duration::from_millis(it.file_age_ms);
                Delivery { lanes: None, is_buffering: true, hold_time, is_exclusive: true, ..usual }
            }
            Self::Syslog(it) => stream(it.is_unacknowledged_stream(), it.settles(), it.settle_ms),
            Self::Http(_) | Self::Kafka(_) | Self::Nats(_) | Self::Postgres(_) => usual,
        }
    }

    pub fn destination(&self) -> Destination<'_> {
        let at = |description| Destination { description, ..Destination::default() };
        let host = |uri: Result<Uri, String>| {
            let host = uri.ok().and_then(|uri| Some(uri.authority()?.as_str().rsplit('@').next()?.to_owned()));
            host.unwrap_or_default()
        };
        match self {
            Self::Clickhouse(it) => Destination {
                files: configured(&[("password_file", &it.password_file)]),
                tls: it.tls.clone(),
                ..at(format!("the ClickHouse table {} at {}", it.table, host(it.uri())))
            },
            Self::File(it) => {
                at(it.all_rules().iter().fold("files:".to_owned(), |all, it| all + "\n" + &it.describe()))
            }
            Self::Graphite(it) => Destination {
                placeholders: it.name.iter().flat_map(Template::placeholders).collect(),
                tls: it.tls.clone(),
                mistake: it.mistake(),
                ..at(format!("Graphite at {}", it.address))
            },
            Self::Http(it) => Destination {
                placeholders: match it.format {
                    Format::Elasticsearch => it.index.placeholders().collect(),
                    Format::Loki => it.labels.values().flat_map(Template::placeholders).collect(),
                    _ => Vec::new(),
                },
                files: configured(&[("token_file", &it.token_file), ("password_file", &it.password_file)]),
                tls: it.url.starts_with("https:").then(|| it.tls_files()),
                mistake: it.mistake(),
                ..at(format!("{} over HTTP, in the format `{}`", host(it.uri()), it.format))
            },
            Self::Influxdb(it) => Destination {
                placeholders: it.measurement.iter().flat_map(Template::placeholders).collect(),
                files: configured(&[("password_file", &it.password_file), ("token_file", &it.token_file)]),
                tls: it.tls.clone(),
                mistake: it.mistake(),
                ..at(format!("InfluxDB at {}", host(it.uri())))
            },
            Self::Kafka(it) => Destination {
                description: format!("the Kafka topic {} at {}", it.topic, it.brokers),
                placeholders: it.topic.placeholders().collect(),
                files: (it.files_in_settings().map(|path| ("settings", path)))
                    .chain(configured(&[("password_file", &it.password_file)]))
                    .collect(),
                tls: it.tls.clone(),
                is_left_out: cfg!(not(feature = "kafka")),
                mistake: it.mistake(),
            },
            Self::Nats(it) => Destination {
                description: format!("the NATS subject {}", it.subject),
                placeholders: it.subject.placeholders().collect(),
                files: configured(&[
                    ("password_file", &it.password_file),
                    ("token_file", &it.token_file),
                    ("credentials_file", &it.credentials_file),
                ]),
                tls: it.tls.clone(),
                is_left_out: cfg!(not(feature = "nats")),
                mistake: it.mistake(),
            },
            Self::Parquet(it) => Destination {
                files: it.s3.as_ref().map_or_else(Vec::new, |s3| {
                    configured(&[
                        ("access_key_id_file", &s3.access_key_id_file),
                        ("secret_access_key_file", &s3.secret_access_key_file),
                        ("session_token_file", &s3.session_token_file),
                        ("web_identity_token_file", &s3.web_identity_token_file),
                        ("customer_key_file", &s3.customer_key_file),
                    ])
                }),
                tls: it.s3.as_ref().and_then(|s3| s3.tls.clone()),
                is_left_out: cfg!(not(feature = "parquet")),
                ..at(match &it.s3 {
                    Some(s3) => format!("Parquet files in the bucket {}", s3.bucket),
                    None => format!("Parquet files in {}", it.directory.clone().unwrap_or_default().display()),
                })
            },
            Self::Postgres(it) => Destination {
                files: configured(&[("password_file", &it.password_file)]),
                tls: it.tls_files(),
                is_left_out: cfg!(not(feature = "postgres")),
                mistake: it.mistake(),
                ..at(format!("the PostgreSQL table {}", it.table))
            },
            Self::Syslog(it) => {
                let framing = it.stream_framing().map(|framing| format!(", framed by `{framing}`")).unwrap_or_default();
                // With fingerprints alone, the system's CAs are not needed.
                let tls = it.tls_files().filter(|tls| it.uses_cas() || !tls.files().is_empty());
                Destination { tls, ..at(format!("syslog at {} over {}{framing}", it.address, it.transport)) }
            }
        }
    }
}
