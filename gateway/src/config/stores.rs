//! Configuration of the ClickHouse and Parquet targets.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use serde::Deserialize;
use ureq::http::Uri;

use super::target::{default_timeout_ms, web_address};
use super::tls::TlsFiles;
use super::within;
use crate::schema::{OTHER_FIELDS, Records, Type};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClickHouseTarget {
    url: String,
    pub table: String,
    /// Whether payloads are JSON objects whose fields fill the columns.
    #[serde(default = "default_json")]
    pub json: bool,
    /// Defaults to the best method that the server supports.
    pub compression: Option<BodyCompression>,
    pub username: Option<String>,
    pub password_file: Option<PathBuf>,
    pub tls: Option<TlsFiles>,
    #[serde(default = "default_timeout_ms")]
    pub timeout_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BodyCompression {
    None,
    Gzip,
    Zstd,
}

impl ClickHouseTarget {
    pub fn uri(&self) -> Result<Uri, String> {
        web_address(&self.url).map_err(|error| format!("url: {error}"))
    }

    /// Returns the database, if there is one, and the table.
    pub fn table_name(&self) -> (Option<&str>, &str) {
        self.table.split_once('.').map_or((None, &self.table), |(database, table)| (Some(database), table))
    }

    pub(super) fn check(&self) -> Result<(), String> {
        within("timeout_ms", self.timeout_ms, (1, 3_600_000))?;
        if self.table.split('.').any(str::is_empty) {
            return Err("table: expected a name such as flows or network.flows".to_owned());
        }
        check_tls(&self.uri()?, self.tls.as_ref())
    }
}

fn check_tls(uri: &Uri, tls: Option<&TlsFiles>) -> Result<(), String> {
    match tls {
        Some(_) if uri.scheme_str() != Some("https") => Err("tls: this key requires an https:// URL".to_owned()),
        tls => tls.map_or(Ok(()), TlsFiles::check),
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ParquetTarget {
    pub directory: Option<PathBuf>,
    #[serde(default, deserialize_with = "shared_option")]
    pub s3: Option<Arc<S3>>,
    /// The decoder whose fields become columns.
    pub schema: Option<Records>,
    /// Further columns, or other types for those of `schema`.
    #[serde(default)]
    pub columns: BTreeMap<String, Type>,
    #[serde(default = "default_file_bytes")]
    pub file_bytes: usize,
    #[serde(default = "default_file_age_ms")]
    pub file_age_ms: u64,
}

impl ParquetTarget {
    pub(super) fn check(&self) -> Result<(), String> {
        within("file_bytes", self.file_bytes as u64, (64 << 10, 1 << 30))?;
        within("file_age_ms", self.file_age_ms, (1, 3_600_000))?;
        // Readers such as DuckDB and Spark ignore case, and take `date` and `hour` from the path.
        let mut names =
            ["date", "hour", "received", "topic", "log", "stream", "epoch", "offset"].map(str::to_owned).to_vec();
        let fields = self.schema.iter().flat_map(|records| records.fields()).map(|(name, _)| name);
        // A column may replace one of these if it has exactly the same name.
        names.extend(fields.chain([OTHER_FIELDS]).filter(|name| !self.columns.contains_key(*name)).map(str::to_owned));
        for name in self.columns.keys() {
            if name.is_empty() || names.contains(&name.to_lowercase()) {
                return Err(format!(
                    "columns: the name {name:?} is empty or reserved, or differs from another column only in case"
                ));
            }
            names.push(name.to_lowercase());
        }
        match (&self.directory, &self.s3) {
            (Some(directory), None) if directory.to_string_lossy().contains("://") => {
                Err("directory: expected a path; use `s3` for a bucket".to_owned())
            }
            (Some(directory), None) if !directory.as_os_str().is_empty() => Ok(()),
            (None, Some(s3)) => s3.check().map_err(|error| format!("s3.{error}")),
            _ => Err("directory: set either this key or `s3`".to_owned()),
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct S3 {
    pub bucket: String,
    #[serde(default)]
    pub prefix: String,
    pub region: Option<String>,
    /// The URL of a server other than Amazon's.
    endpoint: Option<String>,
    pub access_key_id: Option<String>,
    pub secret_access_key_file: Option<PathBuf>,
    pub session_token_file: Option<PathBuf>,
    pub tls: Option<TlsFiles>,
    #[serde(default = "default_upload_timeout_ms")]
    pub timeout_ms: u64,
}

impl S3 {
    /// Returns the address of the bucket.
    pub fn uri(&self, region: &str) -> Result<Uri, String> {
        let is_name = |name: &str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        if let Some((key, _)) =
            [("bucket", &*self.bucket), ("region", region)].into_iter().find(|(_, name)| !is_name(name))
        {
            return Err(format!("{key}: use only letters, digits, `.`, `_` and `-`"));
        }
        let bucket = &self.bucket;
        let url = match &self.endpoint {
            Some(endpoint) if endpoint.contains(['?', '#', '@']) => {
                return Err("endpoint: the URL cannot have a query or credentials".to_owned());
            }
            Some(endpoint) => format!("{}/{bucket}", endpoint.trim_end_matches('/')),
            // Amazon's wildcard certificate does not cover a bucket name with dots.
            None if bucket.contains('.') => format!("https://s3.{region}.amazonaws.com/{bucket}"),
            None => format!("https://{bucket}.s3.{region}.amazonaws.com/"),
        };
        web_address(&url).map_err(|error| format!("endpoint: {error}"))
    }

    fn check(&self) -> Result<(), String> {
        within("timeout_ms", self.timeout_ms, (1, 3_600_000))?;
        let has_id = self.access_key_id.is_some();
        if has_id != self.secret_access_key_file.is_some() || (!has_id && self.session_token_file.is_some()) {
            return Err(
                "access_key_id: set both this key and secret_access_key_file, or no credentials at all".to_owned()
            );
        }
        if self.prefix.split('/').any(|part| [".", ".."].contains(&part)) {
            return Err("prefix: `.` and `..` are not allowed".to_owned());
        }
        check_tls(&self.uri(self.region.as_deref().unwrap_or("us-east-1"))?, self.tls.as_ref())
    }
}

fn shared_option<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Arc<S3>>, D::Error> {
    Ok(Option::<S3>::deserialize(deserializer)?.map(Arc::new))
}

const fn default_json() -> bool {
    true
}

const fn default_file_bytes() -> usize {
    64 << 20
}

const fn default_file_age_ms() -> u64 {
    300_000
}

const fn default_upload_timeout_ms() -> u64 {
    120_000
}
