//! Connects to PostgreSQL, with the TLS modes of libpq: <https://www.postgresql.org/docs/current/libpq-ssl.html>.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use rustls::ClientConfig;
use tokio::time::timeout;
use tokio_postgres::config::{Host, LoadBalanceHosts, SslMode as Encryption};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, Error};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::{Session, describe};
use crate::config::{PostgresTarget, SslMode};
use crate::targets::columns::Warnings;
use crate::targets::{read_secret, tls};

/// Timeout for connecting to one host, including TLS and authentication.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the password and certificates.
pub fn options(config: &PostgresTarget) -> Result<(Config, ClientConfig), String> {
    let mut options = config.url.options.clone();
    options.application_name("eventstream-gateway");
    if options.get_connect_timeout().is_none() {
        options.connect_timeout(CONNECT_TIMEOUT);
    }
    if let Some(path) = &config.password_file {
        options.password(read_secret(path)?);
    }
    // The client library needs a host name for TLS.
    if options.get_hosts().is_empty() {
        config.url.options.get_hostaddrs().iter().for_each(|address| _ = options.host(address.to_string()));
    }
    let tls = match config.tls_files() {
        Some(files) => tls::verified(&files, config.url.ssl_mode != Some(SslMode::VerifyCa))?,
        None => tls::unverified()?,
    };
    Ok((options, tls))
}

/// Returns the encryption of the first attempt, and that of a second one if the server refuses it.
fn attempts(config: &PostgresTarget, hosts: &[Host]) -> (Encryption, Option<Encryption>) {
    match config.url.ssl_mode {
        // The server has no TLS on a Unix socket.
        _ if hosts.iter().all(|host| matches!(host, Host::Unix(_))) => (Encryption::Disable, None),
        _ if config.tls_files().is_some() => (Encryption::Require, None),
        Some(SslMode::Disable) => (Encryption::Disable, None),
        Some(SslMode::Allow) => (Encryption::Disable, Some(Encryption::Require)),
        Some(SslMode::Prefer) | None => (Encryption::Prefer, Some(Encryption::Disable)),
        Some(SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull) => (Encryption::Require, None),
    }
}

/// Returns whether the error may be due to the use or lack of TLS. An outage must not lead to an unencrypted session.
fn is_about_encryption(error: &Error) -> bool {
    // The first is the response of pg_hba.conf, and the second that of PgBouncer.
    let refusals = [SqlState::INVALID_AUTHORIZATION_SPECIFICATION, SqlState::PROTOCOL_VIOLATION];
    // The library does not expose the kind of its errors.
    error.code().map_or_else(|| error.to_string().contains("TLS handshake"), |code| refusals.contains(code))
}

/// Returns the options for each host, in the order in which to try them. The library cannot remove hosts from a copy.
fn by_host(all: Config) -> Vec<Config> {
    let (hosts, addresses, ports) = (all.get_hosts(), all.get_hostaddrs(), all.get_ports());
    // The library reports lists that do not match.
    if hosts.len() == 1 || ![0, hosts.len()].contains(&addresses.len()) || ![0, 1, hosts.len()].contains(&ports.len()) {
        return vec![all];
    }
    let mut shared = Config::new();
    all.get_user().map(|it| shared.user(it));
    all.get_password().map(|it| shared.password(it));
    all.get_dbname().map(|it| shared.dbname(it));
    all.get_options().map(|it| shared.options(it));
    all.get_application_name().map(|it| shared.application_name(it));
    all.get_connect_timeout().map(|it| shared.connect_timeout(*it));
    all.get_tcp_user_timeout().map(|it| shared.tcp_user_timeout(*it));
    all.get_keepalives_interval().map(|it| shared.keepalives_interval(it));
    all.get_keepalives_retries().map(|it| shared.keepalives_retries(it));
    shared.keepalives(all.get_keepalives()).keepalives_idle(all.get_keepalives_idle());
    shared.ssl_negotiation(all.get_ssl_negotiation()).channel_binding(all.get_channel_binding());
    shared.target_session_attrs(all.get_target_session_attrs()).load_balance_hosts(all.get_load_balance_hosts());
    let mut each = Vec::from_iter(hosts.iter().enumerate().map(|(index, host)| {
        let mut one = shared.clone();
        match host {
            Host::Tcp(name) => one.host(name),
            Host::Unix(path) => one.host_path(path),
        };
        addresses.get(index).map(|it| one.hostaddr(*it));
        ports.get(index).or(ports.first()).map(|it| one.port(*it));
        one
    }));
    if all.get_load_balance_hosts() == LoadBalanceHosts::Random {
        each.sort_by_cached_key(|_| RandomState::new().hash_one(()));
    }
    each
}

pub(super) async fn connect(config: &PostgresTarget, warnings: &Warnings) -> Result<Session, String> {
    let (options, tls) = options(config)?;
    let mut reasons = Vec::new();
    for options in by_host(options) {
        match connect_host(config, options, &tls, warnings).await {
            Ok(session) => return Ok(session),
            Err(reason) => reasons.push(reason),
        }
    }
    reasons.dedup();
    Err(reasons.join("; next host: "))
}

async fn connect_host(
    config: &PostgresTarget,
    mut options: Config,
    tls: &ClientConfig,
    warnings: &Warnings,
) -> Result<Session, String> {
    let (first, second) = attempts(config, options.get_hosts());
    // The client's own timeout covers only the TCP handshake.
    let limit = *options.get_connect_timeout().unwrap_or(&CONNECT_TIMEOUT);
    let mut attempt = async |encryption| {
        let connected = timeout(limit, options.ssl_mode(encryption).connect(MakeRustlsConnect::new(tls.clone()))).await;
        connected.map_err(|_| format!("cannot connect: no response within {} s", limit.as_secs()))
    };
    let (client, connection) = match (attempt(first).await?, second) {
        (Err(error), Some(second)) if is_about_encryption(&error) => {
            let reason = describe(&error);
            let connected = attempt(second).await?.map_err(|error| match describe(&error) {
                same if same == reason => same,
                other => format!("{reason}; {other}"),
            })?;
            if second == Encryption::Disable {
                let text = "the connection is not encrypted, because the attempt with TLS has failed; set `sslmode` in \
                            the URL to `require` or `disable`";
                let hint =
                    if error.code().is_none() { ". A certificate with a P-521 key also causes this" } else { "" };
                warnings.warn_because(text, Some(&format!("{reason}{hint}")));
            }
            connected
        }
        (connected, _) => connected.map_err(|error| describe(&error))?,
    };
    Ok(Session { client, connection: Box::pin(connection), table: None })
}
