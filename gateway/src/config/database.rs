//! PostgreSQL connection strings: <https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-CONNSTRING>.

use std::path::PathBuf;

use percent_encoding::percent_decode_str;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// A parsed connection string. TLS parameters are parsed here, because the client library supports only some of
/// libpq's.
#[derive(Clone, Debug, Default)]
pub struct DatabaseUrl {
    #[cfg(feature = "postgres")]
    pub options: tokio_postgres::Config,
    pub ssl_mode: Option<SslMode>,
    /// The value of the `sslrootcert` parameter.
    pub ca_file: Option<PathBuf>,
}

impl TryFrom<String> for DatabaseUrl {
    /// Errors do not quote the text, which may contain a password.
    type Error = &'static str;

    /// Accepts any text, so that the check can report the missing feature.
    #[cfg(not(feature = "postgres"))]
    fn try_from(_: String) -> Result<Self, Self::Error> {
        Ok(Self::default())
    }

    #[cfg(feature = "postgres")]
    fn try_from(text: String) -> Result<Self, Self::Error> {
        let (address, parameters, separator) = if text.starts_with("postgres://") || text.starts_with("postgresql://") {
            // The password may contain a question mark.
            let host = text.find('@').unwrap_or(0);
            let (address, parameters) =
                text.split_at(text[host..].find('?').map_or(text.len(), |index| host + index + 1));
            (address, parameters, "&")
        } else {
            ("", &*text, " ")
        };
        let (mut ssl_mode, mut ca_file, mut others) = (None, None, Vec::new());
        let mut trusts_system = false;
        for parameter in parameters.split(separator) {
            match parameter.split_once('=').map(|(key, value)| (key, value.trim_matches('\''))) {
                Some(("sslmode", "disable")) => ssl_mode = Some(SslMode::Disable),
                Some(("sslmode", "allow")) => ssl_mode = Some(SslMode::Allow),
                Some(("sslmode", "prefer")) => ssl_mode = Some(SslMode::Prefer),
                Some(("sslmode", "require")) => ssl_mode = Some(SslMode::Require),
                Some(("sslmode", "verify-ca")) => ssl_mode = Some(SslMode::VerifyCa),
                Some(("sslmode", "verify-full")) => ssl_mode = Some(SslMode::VerifyFull),
                Some(("sslmode", _)) => {
                    return Err("sslmode must be disable, allow, prefer, require, verify-ca or verify-full");
                }
                Some(("sslrootcert", "system")) => trusts_system = true,
                Some(("sslrootcert", path)) if separator == "&" => {
                    ca_file = Some(percent_decode_str(path).decode_utf8_lossy().into_owned().into());
                }
                Some(("sslrootcert", path)) => ca_file = Some(path.replace("%2F", "/").into()),
                Some(("sslcert" | "sslkey", _)) => {
                    return Err("use tls.cert_file and tls.key_file instead of sslcert and sslkey");
                }
                _ => others.push(parameter),
            }
        }
        let options = format!("{address}{}", others.join(separator)).parse::<tokio_postgres::Config>().ok();
        let options = options.filter(|options| !options.get_hosts().is_empty() || !options.get_hostaddrs().is_empty());
        let options = options.ok_or("invalid database address; expected a URL such as postgresql://user@host/name")?;
        // If `sslmode` was written with spaces around `=`, only the client library has parsed it.
        let ssl_mode = ssl_mode.or(match options.get_ssl_mode() {
            tokio_postgres::config::SslMode::Disable => Some(SslMode::Disable),
            tokio_postgres::config::SslMode::Require => Some(SslMode::Require),
            _ => None,
        });
        let needs_verification = trusts_system && !matches!(ssl_mode, Some(SslMode::Disable | SslMode::VerifyCa));
        Ok(Self { options, ssl_mode: if needs_verification { Some(SslMode::VerifyFull) } else { ssl_mode }, ca_file })
    }
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use super::*;

    #[test]
    fn tls_parameters_are_read_from_both_notations() {
        for text in [
            "postgresql://u:a?b@h/d?sslmode=verify-ca&connect_timeout=3&sslrootcert=/ca.pem",
            "postgresql://u:a?b@h/d?sslmode=verify-ca&connect_timeout=3&sslrootcert=%2fca%2Epem",
            "host=h sslmode='verify-ca' password=a?b connect_timeout=3 sslrootcert=/ca.pem",
        ] {
            let url = DatabaseUrl::try_from(text.to_owned()).unwrap();
            assert_eq!((url.ssl_mode, url.ca_file), (Some(SslMode::VerifyCa), Some("/ca.pem".into())));
            assert_eq!(url.options.get_password(), Some(&b"a?b"[..]));
            assert_eq!(url.options.get_connect_timeout().unwrap().as_secs(), 3);
        }
        assert!(DatabaseUrl::try_from("postgresql://h/d?sslmode=on".to_owned()).unwrap_err().contains("verify-full"));
    }

    #[test]
    fn no_notation_weakens_the_mode() {
        for (parameters, mode) in [
            ("", None),
            ("sslmode = disable", Some(SslMode::Disable)),
            ("sslmode = require", Some(SslMode::Require)),
            ("sslrootcert=system", Some(SslMode::VerifyFull)),
            ("sslrootcert=system sslmode=require", Some(SslMode::VerifyFull)),
        ] {
            assert_eq!(DatabaseUrl::try_from(format!("host=h {parameters}")).unwrap().ssl_mode, mode, "{parameters}");
        }
    }
}
