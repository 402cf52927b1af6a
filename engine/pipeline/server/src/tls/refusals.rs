//! Logs why TLS clients were refused. The messages are rate-limited, because any host that can reach the port could
//! otherwise flood the log.

use std::net::SocketAddr;

use eventstream_config::TlsVersion;
use eventstream_net::tls::Terms;
use eventstream_text::throttle::Throttle;
use rustls::Error;

use super::certificates::Prepared;

const LOG_TARGET: &str = "eventstream::tls::troubles";

/// The reason why a TLS client was refused.
#[derive(Debug)]
pub enum Refused {
    /// The client's first bytes are not a TLS handshake.
    Plain,
    /// The client sent a PROXY protocol header.
    Proxy,
    /// The client closed the connection without sending anything.
    NoData,
    Handshake(Error),
    /// The handshake began before a reload, whose settings do not accept its result.
    Outdated,
    /// The client closed the connection during the handshake.
    Gone,
    TooSlow,
    NoDescriptors,
    /// The TCP agent's queue of new connections is full.
    Busy,
}

/// The rate limit for each kind of refusal.
#[derive(Default)]
pub(crate) struct RefusalLog([Throttle<60>; 3]);

impl RefusalLog {
    /// Logs a refusal, unless one of the same kind was logged within the last minute.
    pub fn log(&self, client: SocketAddr, refused: &Refused, settings: &Prepared) {
        let section = &settings.section;
        let kind = match refused {
            Refused::Plain | Refused::Proxy => 0,
            Refused::NoDescriptors => 1,
            _ => 2,
        };
        let Some(more) = self.0[kind].allows_with_count() else { return };
        match refused {
            Refused::Plain => tracing::warn!(
                target: LOG_TARGET,
                %client,
                since_last_message = more,
                "refused a TCP client without TLS: `{section}` is configured, so clients must connect with TLS"
            ),
            Refused::NoDescriptors => tracing::warn!(
                target: LOG_TARGET,
                since_last_message = more,
                "refusing TLS clients: the remaining file descriptors are reserved for the event log and admin \
                 connections. Each TLS client uses three descriptors; raise the limit (ulimit -n, LimitNOFILE) to \
                 serve more clients"
            ),
            refused => {
                let reason = reason(refused, settings);
                tracing::warn!(
                    target: LOG_TARGET, %client, since_last_message = more,
                    "refused a TCP client: {reason}"
                );
            }
        }
    }
}

fn reason(refused: &Refused, settings: &Prepared) -> String {
    let section = &settings.section;
    match refused {
        Refused::TooSlow => {
            format!(
                "the client's TLS handshake timed out ({section}.handshake_timeout_ms) or was aborted to make \
                 room for newer handshakes"
            )
        }
        Refused::Busy => "too many clients connected at once, or the engine is draining".to_owned(),
        Refused::Proxy => {
            "the client sent a PROXY protocol header, which is only accepted from addresses in an input's \
             `proxies` list"
                .to_owned()
        }
        Refused::NoData | Refused::Gone => "the client closed the connection during the TLS handshake".to_owned(),
        Refused::Handshake(error) => {
            let [ca_file, cert_file, min_version] =
                ["client_ca_file", "cert_file", "min_version"].map(|key| format!("{section}.{key}"));
            let min_version = (settings.min_version != TlsVersion::V12).then_some(&*min_version);
            Terms::server("the engine", "the client", &ca_file, &cert_file).with_min_version(min_version).explain(error)
        }
        Refused::Outdated => format!("{section} was reloaded during the handshake, and no longer accepts this client"),
        Refused::Plain | Refused::NoDescriptors => String::new(),
    }
}
