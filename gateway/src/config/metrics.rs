//! Configuration of the Graphite and InfluxDB targets.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use eventstream_settings::{Boolean, Kind, list, map, nullable, range, section, settings, words};
use ureq::http::Uri;

use super::kinds::{PATH, STRING, TEMPLATE, TIMEOUT};
use super::link::{Link, SETTLE_MS, check_address};
use super::stores::check_tls;
use super::target::web_address;
use super::tls::TlsFiles;
use crate::template::{Naming, Template};

settings! {
    #[derive(Clone, Debug)]
    pub struct GraphiteTarget {
        /// The host and port of the plain text receiver, such as `127.0.0.1:2003`.
        pub address: String => STRING, required;
        /// statsd: whether series have statsd's original names. With `false`, the prefixes apply.
        pub legacy_namespace: bool = true => Boolean;
        /// statsd: the first level of all names.
        pub global_prefix: Option<String> => nullable(STRING), defaults_to("`stats`");
        /// statsd: the second level of counters.
        pub prefix_counter: Option<String> => nullable(STRING), defaults_to("`counters`");
        /// statsd: the second level of gauges.
        pub prefix_gauge: Option<String> => nullable(STRING), defaults_to("`gauges`");
        /// statsd: the second level of timers.
        pub prefix_timer: Option<String> => nullable(STRING), defaults_to("`timers`");
        /// statsd: the second level of sets.
        pub prefix_set: Option<String> => nullable(STRING), defaults_to("`sets`");
        /// statsd: the last level of all names.
        pub global_suffix: Option<String> => nullable(STRING);
        /// statsd: whether counters have their count as well as their rate.
        pub flush_counts: bool = true => Boolean;
        /// The path of any JSON record, to which each field's name is appended. Without it, events must be statsd rows.
        pub name: Option<Template> => nullable(TEMPLATE);
        /// With `name`: the fields that become values.
        pub values: Vec<String> => fields(), defaults_to("all numbers that are not in `name` or `tags`");
        /// With `name`: the fields that become tags. A statsd row has its own tags. Unlike statsd, the gateway repairs
        /// those that carbon cannot use: `canary` becomes `canary=true`, an empty value `_`, and the tag `name` becomes
        /// `_name`.
        pub tags: Vec<String> => fields();
        /// Whether each batch gets its own connection, whose orderly close confirms that the receiver has read it.
        pub confirm: bool => Boolean;
        /// How long the connection must outlive a point before it counts as delivered, without `confirm`.
        pub settle_ms: Option<u32> => nullable(range(0, 60_000, "ms")).or(SETTLE_MS as usize);
        /// TLS for the connection.
        pub tls: Option<TlsFiles> => nullable(section());
        /// Timeout for connecting, for replacing a dead connection, and for reporting a receiver that does not read.
        timeout_ms: u64 = 5000 => TIMEOUT;
    }
}

fn fields() -> impl Kind<Vec<String>> {
    list(256, "fields", STRING)
}

/// Returns an error for the first of the keys that is set.
fn refuse<const N: usize>(keys: [(&str, bool); N], requirement: &str) -> Result<(), String> {
    keys.iter().find(|(_, is_set)| *is_set).map_or(Ok(()), |(key, _)| Err(format!("{key}: this key {requirement}")))
}

impl GraphiteTarget {
    /// Returns only the settings that decide the paths and values.
    pub fn without_link(&self) -> Self {
        Self { address: String::new(), confirm: false, settle_ms: None, tls: None, timeout_ms: 0, ..self.clone() }
    }

    pub fn link(&self) -> Arc<Link> {
        let plain = Link::new(&self.address, self.timeout_ms, self.settle_ms);
        Arc::new(Link { confirm: self.confirm, settles: !self.confirm, tls: self.tls.clone(), ..plain })
    }

    pub(super) fn check(&self) -> Result<(), String> {
        check_address(&self.address, "graphite.example:2003")?;
        let prefixes = [
            ("global_prefix", &self.global_prefix),
            ("prefix_counter", &self.prefix_counter),
            ("prefix_gauge", &self.prefix_gauge),
            ("prefix_timer", &self.prefix_timer),
            ("prefix_set", &self.prefix_set),
        ];
        let is_invalid = |letter: char| letter.is_whitespace() || letter.is_control() || letter == ';';
        for (key, level) in prefixes.iter().chain(&[("global_suffix", &self.global_suffix)]) {
            let is_invalid = level.as_ref().is_some_and(|level| level.contains(is_invalid));
            refuse([(key, is_invalid)], "cannot contain whitespace or `;`")?;
        }
        let ignored = prefixes.map(|(key, prefix)| (key, prefix.is_some() && self.legacy_namespace));
        refuse(ignored, "requires `legacy_namespace: false`")?;
        refuse([("settle_ms", self.settle_ms.is_some() && self.confirm)], "cannot be combined with `confirm`")?;
        if let Some(name) = &self.name {
            Naming::Graphite.check(name).map_err(|error| format!("name: {error}"))?;
        } else {
            let (values, tags) = (("values", !self.values.is_empty()), ("tags", !self.tags.is_empty()));
            refuse([values, tags], "requires `name`")?;
        }
        self.tls.as_ref().map_or(Ok(()), TlsFiles::check)
    }

    pub(super) fn mistake(&self) -> Option<String> {
        let message = "graphite.name: a path cannot have an empty level; remove the leading, trailing or doubled dot";
        self.name.as_ref().is_some_and(Template::has_empty_level).then(|| message.to_owned())
    }
}

words! {
    Precision {
        Nanoseconds = "ns",
        Microseconds = "us",
        Milliseconds = "ms",
        Seconds = "s",
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct InfluxTarget {
        /// The server's base URL, such as `http://127.0.0.1:8086`. Parameters are passed on.
        url: String => STRING, required;
        /// The database, for the v1 API. Exactly one of `database` and `bucket` must be set.
        pub database: Option<String> => nullable(STRING);
        /// With `database`: the retention policy.
        pub retention_policy: Option<String> => nullable(STRING), defaults_to("the database's default");
        /// With `database`: whether to create it if it does not exist.
        pub create_database: bool => Boolean;
        /// The bucket, for the v2 API.
        pub bucket: Option<String> => nullable(STRING);
        /// With `bucket`: the organization.
        pub org: Option<String> => nullable(STRING);
        /// User name. Requires `password_file`, and excludes `token_file`.
        pub username: Option<String> => nullable(STRING);
        /// File with the password, to keep it out of the configuration.
        pub password_file: Option<PathBuf> => nullable(PATH);
        /// File with an API token.
        pub token_file: Option<PathBuf> => nullable(PATH);
        /// Constant tags for all points. A point's own tag of the same name takes precedence.
        pub add_tags: BTreeMap<String, String> => map(STRING);
        /// statsd: the text that replaces the dots in names.
        pub separator: String = "_".to_owned() => STRING;
        /// statsd: whether counters are floats. Otherwise they are integers, and a fraction is added to the
        /// series' next point.
        pub float_counters: bool => Boolean;
        /// The measurement of any JSON record. Without it, events must be statsd rows or line protocol.
        pub measurement: Option<Template> => nullable(TEMPLATE);
        /// With `measurement`: the fields that become tags.
        pub tags: Vec<String> => fields();
        /// With `measurement`: the fields that become values.
        pub values: Vec<String> => fields(), defaults_to("all but the tags and the time");
        /// With `measurement`: the fields that are integers. Other numbers are floats.
        pub integers: Vec<String> => fields();
        /// Line protocol: the unit of the senders' timestamps. For lines without one, and for JSON records, the digits
        /// below a millisecond come from the event's log and offset, so that points of one series do not replace each
        /// other. Records with times in nanoseconds still can; within a batch, that is logged.
        pub precision: Precision = Precision::Nanoseconds => Precision::WORDS;
        /// TLS settings. They require an `https://` URL.
        pub tls: Option<TlsFiles> => nullable(section());
        /// Timeout for one request.
        pub timeout_ms: u64 = 30_000 => TIMEOUT;
    }
}

impl InfluxTarget {
    pub fn uri(&self) -> Result<Uri, String> {
        web_address(&self.url).map_err(|error| format!("url: {error}"))
    }

    pub(super) fn check(&self) -> Result<(), String> {
        match (self.database.as_deref(), self.bucket.as_deref()) {
            (Some(""), _) | (_, Some("")) | (None, None) | (Some(_), Some(_)) => {
                return Err("database: set either this key for the v1 API, or `bucket` for the v2 API".to_owned());
            }
            (Some(_), None) => refuse([("org", self.org.is_some())], "requires `bucket`")?,
            (None, Some(_)) => {
                let keys =
                    [("retention_policy", self.retention_policy.is_some()), ("create_database", self.create_database)];
                refuse(keys, "requires `database`")?;
            }
        }
        if self.username.is_some() != self.password_file.is_some() {
            return Err("username: this key and password_file must be set together".to_owned());
        }
        refuse([("token_file", self.token_file.is_some() && self.username.is_some())], "excludes `username`")?;
        let has_empty_tag = self.add_tags.iter().any(|(key, value)| key.is_empty() || value.is_empty());
        refuse([("add_tags", has_empty_tag)], "cannot have an empty name or value")?;
        if self.measurement.is_none() {
            let lists = [("tags", &self.tags), ("values", &self.values), ("integers", &self.integers)];
            refuse(lists.map(|(key, list)| (key, !list.is_empty())), "requires `measurement`")?;
        }
        check_tls(&self.uri()?, self.tls.as_ref())
    }

    pub(super) fn mistake(&self) -> Option<String> {
        let message = "influxdb.url: remove the API's path from the URL, because the gateway appends it itself";
        self.uri().ok()?.path().trim_end_matches('/').ends_with("/write").then(|| message.to_owned())
    }
}
