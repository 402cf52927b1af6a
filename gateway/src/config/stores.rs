//! Configuration of the ClickHouse and Parquet targets.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use eventstream_settings::{Boolean, map, nullable, range, section, settings, words};
use ureq::http::Uri;

use super::kinds::{PATH, STRING, TIMEOUT, parsed, shared};
use super::target::web_address;
use super::tls::TlsFiles;
use crate::schema::{OTHER_FIELDS, Records, Type};

settings! {
    #[derive(Clone, Debug)]
    pub struct ClickHouseTarget {
        /// Address of the HTTP interface, such as `https://host:8443`. Parameters are passed on as settings.
        url: String => STRING, required;
        /// Name of the table, optionally with a database: `network.flows`. ClickHouse 18 stores addresses as strings,
        /// has no TTLs, rejects times before 1970, and may ignore a column's default.
        pub table: String => STRING, required;
        /// Whether payloads are JSON objects whose fields fill the columns. With `false`, payloads can be anything.
        pub json: bool = true => Boolean;
        /// Compression of requests.
        pub compression: Option<BodyCompression>
            => nullable(BodyCompression::WORDS), defaults_to("`zstd`, or `gzip` before ClickHouse 22");
        /// Name of the ClickHouse user.
        pub username: Option<String> => nullable(STRING);
        /// File with the password, to keep it out of the configuration.
        pub password_file: Option<PathBuf> => nullable(PATH);
        /// TLS settings. They require an `https://` URL.
        pub tls: Option<TlsFiles> => nullable(section());
        /// Timeout for one request.
        pub timeout_ms: u64 = 30_000 => TIMEOUT;
    }
}

words! {
    BodyCompression {
        None = "none",
        Gzip = "gzip",
        Zstd = "zstd",
    }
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
        if self.table.split('.').any(str::is_empty) {
            return Err("table: expected a name such as flows or network.flows".to_owned());
        }
        check_tls(&self.uri()?, self.tls.as_ref())
    }
}

pub(super) fn check_tls(uri: &Uri, tls: Option<&TlsFiles>) -> Result<(), String> {
    match tls {
        Some(_) if uri.scheme_str() != Some("https") => Err("tls: this key requires an https:// URL".to_owned()),
        tls => tls.map_or(Ok(()), TlsFiles::check),
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct ParquetTarget {
        /// Directory for the files. Exactly one of `directory` and `s3` must be set.
        pub directory: Option<PathBuf> => nullable(PATH);
        /// Bucket for the files. Without configured credentials, the gateway uses the `AWS_` environment variables for
        /// an access key or web identity. It never reads `~/.aws`, and contacts a metadata service only with
        /// `metadata_credentials`. Uploads have the checksum that Object Lock requires, unless the server refuses it.
        pub s3: Option<Arc<S3>> => nullable(shared());
        /// The decoder whose fields become columns.
        pub schema: Option<Records> => nullable(Records::WORDS);
        /// Further columns with their types, or other types for those of `schema`. The types are `text`, `bytes`,
        /// `json`, `bool`, `float`, `time`, `int8` to `int64`, and `uint8` to `uint64`.
        pub columns: BTreeMap<String, Type> => map(parsed("a column type"));
        /// Size at which a file is stored.
        file_bytes: Option<usize>
            => nullable(range(64 << 10, 1 << 30, "bytes")), defaults_to("64 MiB, or less under a memory limit");
        /// Time after which a file is stored.
        pub file_age_ms: u64 = 300_000 => range(1, 3_600_000, "ms");
    }
}

impl ParquetTarget {
    /// Returns the size at which a file is stored, for a bridge that may use `memory_bytes`. It fills two files, each of
    /// which has its encoded and its pending rows in buffers that grow by doubling.
    pub fn file_bytes(&self, memory_bytes: usize) -> usize {
        self.file_bytes.unwrap_or((memory_bytes / 8).min(64 << 20))
    }

    pub(super) fn check(&self) -> Result<(), String> {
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

settings! {
    #[derive(Clone, Debug)]
    pub struct S3 {
        /// Name of an existing bucket.
        pub bucket: String => STRING, required;
        /// Directory within the bucket.
        pub prefix: String => STRING;
        /// Region for the address and the signature.
        pub region: Option<String> => nullable(STRING), defaults_to("`AWS_REGION`, or `us-east-1`");
        /// URL of a server other than Amazon's, such as `https://s3.example:8333`.
        endpoint: Option<String> => nullable(STRING);
        /// Whether the bucket is part of the path or of the host name.
        addressing: Option<Addressing>
            => nullable(Addressing::WORDS), defaults_to("`path` with `endpoint` or a dot in `bucket`");
        /// Id of the access key. Requires `secret_access_key_file`.
        pub access_key_id: Option<String> => nullable(STRING), defaults_to("from the environment");
        /// File with the id of the access key, if it rotates.
        pub access_key_id_file: Option<PathBuf> => nullable(PATH);
        /// File with the secret access key.
        pub secret_access_key_file: Option<PathBuf> => nullable(PATH);
        /// File with the token of temporary credentials.
        pub session_token_file: Option<PathBuf> => nullable(PATH);
        /// Role to assume with `web_identity_token_file`.
        pub role_arn: Option<String> => nullable(STRING);
        /// File with an OpenID Connect token, such as that of a Kubernetes service account.
        pub web_identity_token_file: Option<PathBuf> => nullable(PATH);
        /// URL of the service that exchanges that token for credentials.
        pub sts_endpoint: Option<String> => nullable(STRING), defaults_to("Amazon's");
        /// Whether to get the credentials of the instance's, task's or pod's role from a metadata service.
        pub metadata_credentials: bool = false => Boolean;
        /// URL of the instance metadata service.
        pub metadata_endpoint: Option<String> => nullable(STRING), defaults_to("Amazon's");
        /// Server-side encryption of new files.
        pub encryption: Option<Encryption> => nullable(Encryption::WORDS), defaults_to("the bucket's");
        /// Id or ARN of the key for `kms` and `dsse_kms`.
        pub kms_key_id: Option<String> => nullable(STRING);
        /// File with your own 256-bit key in Base64, for SSE-C. It is read at startup.
        pub customer_key_file: Option<PathBuf> => nullable(PATH);
        /// TLS settings. They require an `https://` URL.
        pub tls: Option<TlsFiles> => nullable(section());
        /// Timeout for one request, which must be enough to upload a file.
        pub timeout_ms: u64 = 120_000 => TIMEOUT;
    }
}

words! {
    Addressing {
        Path = "path",
        VirtualHosted = "virtual_hosted",
    }
}

words! {
    Encryption {
        S3 = "s3",
        Kms = "kms",
        DualLayerKms = "dsse_kms",
    }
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
        let endpoint = self.endpoint.clone().unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        if endpoint.contains(['?', '#', '@']) {
            return Err("endpoint: the URL cannot have a query or credentials".to_owned());
        }
        let address = |url: &str| web_address(url).map_err(|error| format!("endpoint: {error}"));
        // Amazon's wildcard certificate does not cover a bucket name with dots.
        let prefers_path = self.endpoint.is_some() || bucket.contains('.');
        if self.addressing.map_or(prefers_path, |addressing| addressing == Addressing::Path) {
            return address(&format!("{}/{bucket}", endpoint.trim_end_matches('/')));
        }
        if address(&endpoint)?.host().is_some_and(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()) {
            return Err("addressing: `virtual_hosted` requires a host name in `endpoint`".to_owned());
        }
        address(&endpoint.replacen("://", &format!("://{bucket}."), 1))
    }

    fn check(&self) -> Result<(), String> {
        let has_id = self.access_key_id.is_some() || self.access_key_id_file.is_some();
        let (has_secret, has_role) = (self.secret_access_key_file.is_some(), self.role_arn.is_some());
        let has_token = self.web_identity_token_file.is_some();
        let has_kms = matches!(self.encryption, Some(Encryption::Kms | Encryption::DualLayerKms));
        for (key, is_set, other, is_met) in [
            ("access_key_id", has_id, "secret_access_key_file", has_secret),
            ("secret_access_key_file", has_secret, "access_key_id or access_key_id_file", has_id),
            ("session_token_file", self.session_token_file.is_some(), "access_key_id or access_key_id_file", has_id),
            ("role_arn", has_role, "web_identity_token_file", has_token),
            ("web_identity_token_file", has_token, "role_arn", has_role),
            ("metadata_endpoint", self.metadata_endpoint.is_some(), "metadata_credentials", self.metadata_credentials),
            ("kms_key_id", self.kms_key_id.is_some(), "`encryption: kms` or `dsse_kms`", has_kms),
        ] {
            if is_set && !is_met {
                return Err(format!("{key}: this key requires {other}"));
            }
        }
        for (key, is_set, other, is_other_set) in [
            ("access_key_id_file", self.access_key_id_file.is_some(), "access_key_id", self.access_key_id.is_some()),
            ("role_arn", has_role, "an access key", has_id),
            ("metadata_credentials", self.metadata_credentials, "an access key or role_arn", has_id || has_role),
            ("customer_key_file", self.customer_key_file.is_some(), "encryption", self.encryption.is_some()),
        ] {
            if is_set && is_other_set {
                return Err(format!("{key}: set either this key or {other}"));
            }
        }
        for (key, url) in [("sts_endpoint", &self.sts_endpoint), ("metadata_endpoint", &self.metadata_endpoint)] {
            url.as_deref().map(web_address).transpose().map_err(|error| format!("{key}: {error}"))?;
        }
        if self.prefix.contains(char::is_control) || self.prefix.split('/').any(|part| [".", ".."].contains(&part)) {
            return Err("prefix: `.`, `..` and control characters are not allowed".to_owned());
        }
        check_tls(&self.uri(self.region.as_deref().unwrap_or("us-east-1"))?, self.tls.as_ref())
    }
}
