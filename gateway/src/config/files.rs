//! Lists the files that a configuration refers to, for `--check-config` and to detect their changes.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;

use super::{Engine, Snmp, Target, TlsFiles};

/// A configuration key and its file.
pub type NamedFile<'a> = (&'static str, &'a Path);

/// A file's inode, size and time of change, or `None` if it is missing.
pub type FileVersion = Option<(u64, u64, i64, i64)>;

pub fn file_version(path: &Path) -> FileVersion {
    path.metadata().ok().map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

fn configured<'a>(files: &[(&'static str, &'a Option<PathBuf>)]) -> Vec<NamedFile<'a>> {
    files.iter().filter_map(|&(key, path)| Some((key, path.as_deref()?))).collect()
}

impl Engine {
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the token file and the TLS settings.
    pub fn credentials(&self) -> (Option<&Path>, Option<&TlsFiles>) {
        (self.token_file.as_deref(), self.tls.as_ref())
    }
}

impl Snmp {
    /// Returns the files with secrets, each once.
    pub fn files(&self) -> BTreeSet<NamedFile<'_>> {
        let mut files = BTreeSet::new();
        for router in &self.routers {
            files.extend(configured(&[("community_file", &router.community_file)]));
            files.extend(router.v3.iter().flat_map(|user| {
                configured(&[
                    ("auth_password_file", &user.auth_password_file),
                    ("privacy_password_file", &user.privacy_password_file),
                ])
            }));
        }
        files
    }
}

impl TlsFiles {
    pub fn files(&self) -> Vec<NamedFile<'_>> {
        configured(&[("ca_file", &self.ca_file), ("cert_file", &self.certificate_file), ("key_file", &self.key_file)])
    }

    pub fn check_server_name(&self) -> Result<(), String> {
        match self.server_name.as_deref() {
            Some(name) if ServerName::try_from(name).is_err() => {
                Err(format!("server_name: `{name}` is neither a host name nor an IP address"))
            }
            _ => Ok(()),
        }
    }
}

impl Target {
    /// Returns the target's files, except for those in its TLS settings.
    pub fn files(&self) -> Vec<NamedFile<'_>> {
        match self {
            Self::Clickhouse(clickhouse) => configured(&[("password_file", &clickhouse.password_file)]),
            Self::Parquet(parquet) => parquet.s3.as_ref().map_or_else(Vec::new, |s3| {
                configured(&[
                    ("access_key_id_file", &s3.access_key_id_file),
                    ("secret_access_key_file", &s3.secret_access_key_file),
                    ("session_token_file", &s3.session_token_file),
                    ("web_identity_token_file", &s3.web_identity_token_file),
                    ("customer_key_file", &s3.customer_key_file),
                ])
            }),
            Self::File(_) | Self::Graphite(_) | Self::Syslog(_) => Vec::new(),
            Self::Influxdb(influx) => {
                configured(&[("password_file", &influx.password_file), ("token_file", &influx.token_file)])
            }
            Self::Http(http) => configured(&[("token_file", &http.token_file), ("password_file", &http.password_file)]),
            Self::Kafka(kafka) => {
                let files = kafka.files_in_settings().map(|path| ("settings", path));
                files.chain(configured(&[("password_file", &kafka.password_file)])).collect()
            }
            Self::Nats(nats) => configured(&[
                ("password_file", &nats.password_file),
                ("token_file", &nats.token_file),
                ("credentials_file", &nats.credentials_file),
            ]),
            Self::Postgres(postgres) => configured(&[("password_file", &postgres.password_file)]),
        }
    }

    /// Returns the TLS settings, if the server's certificate is verified.
    pub fn tls(&self) -> Option<TlsFiles> {
        match self {
            Self::Http(http) => http.url.starts_with("https:").then(|| http.tls_files()),
            Self::Clickhouse(clickhouse) => clickhouse.tls.clone(),
            Self::Parquet(parquet) => parquet.s3.as_ref()?.tls.clone(),
            // With fingerprints alone, the system's CAs are not needed.
            Self::Syslog(syslog) => syslog.tls_files().filter(|tls| syslog.uses_cas() || !tls.files().is_empty()),
            Self::File(_) => None,
            Self::Graphite(graphite) => graphite.tls.clone(),
            Self::Influxdb(influx) => influx.tls.clone(),
            Self::Kafka(kafka) => kafka.tls.clone(),
            Self::Nats(nats) => nats.tls.clone(),
            Self::Postgres(postgres) => postgres.tls_files(),
        }
    }
}
