//! Derives the state of a producer's connections from librdkafka's errors and log, which are all that it reveals.
//!
//! librdkafka retries most of the brokers' errors silently, so records can be unconfirmed without a known cause.

use std::time::{Duration, Instant};

use rdkafka::config::RDKafkaLogLevel as Level;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::targets::{Failure, Fault};

/// Time for which all brokers count as down, and an error outranks later ones. librdkafka reports no recovery, but
/// repeats that all brokers are down every 10 s.
const RECENT: Duration = Duration::from_secs(15);
/// Time for which an error may be the cause. librdkafka repeats a broker's error only after 30 s and a backoff.
const ERROR_LIFETIME: Duration = Duration::from_secs(60);
/// Number of refused logins after which a producer is closed, even with unconfirmed records. A single one proves
/// nothing, because a broker that stops during a login causes the same error.
const REFUSALS_MAX: usize = 10;
/// OpenSSL's text if the gateway does not accept a broker's certificate.
const UNTRUSTED_BROKER: &str = "certificate verify failed";
const SILENT_CAUSES: &str =
    "check that the topic has enough replicas for `min.insync.replicas`, and that no quota throttles the gateway";

/// The kinds of errors, from the least to the most specific.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Kind {
    Warning,
    Connection,
    /// The broker is reachable, but TLS or the login has failed.
    Handshake,
}

struct BrokerError {
    kind: Kind,
    text: String,
    at: Instant,
}

#[derive(Default)]
pub struct Health {
    has_tls: bool,
    has_sasl: bool,
    /// Whether any broker has ever responded after the login.
    pub has_connected: bool,
    /// The last time since the last delivery at which all brokers were down.
    down_at: Option<Instant>,
    /// Number of refused logins since the last delivery or new password.
    refusal_count: usize,
    error: Option<BrokerError>,
    fatal_error: Option<String>,
}

impl Health {
    pub fn new(security_protocol: &str) -> Self {
        let protocol = security_protocol.to_lowercase();
        Self { has_tls: protocol.ends_with("ssl"), has_sasl: protocol.starts_with("sasl"), ..Self::default() }
    }

    /// Takes errors from the log, which is the only report of a closed or timed-out connection.
    pub fn note_log(&mut self, level: Level, facility: &str, text: &str) {
        match facility {
            _ if matches!(level, Level::Debug) => {}
            "FATAL" => self.fatal_error = Some(text.to_owned()),
            "FAIL" => self.note(if self.hint(text).is_some() { Kind::Handshake } else { Kind::Connection }, text),
            "BROKER" | "GETPID" => self.note(Kind::Warning, text),
            _ => {}
        }
    }

    pub fn note_error(&mut self, code: Code, text: &str) {
        let is_refusal = code == Code::Authentication || is_certificate_alert(text) || text.contains(UNTRUSTED_BROKER);
        self.refusal_count += usize::from(is_refusal);
        match code {
            // Its text is only a count of brokers.
            Code::AllBrokersDown => self.down_at = Some(Instant::now()),
            _ if is_refusal || code == Code::SSL => self.note(Kind::Handshake, text),
            _ => self.note(Kind::Warning, text),
        }
    }

    fn note(&mut self, kind: Kind, text: &str) {
        if self.error.as_ref().is_none_or(|error| kind >= error.kind || error.at.elapsed() > RECENT) {
            self.error = Some(BrokerError { kind, text: text.to_owned(), at: Instant::now() });
        }
    }

    pub fn note_delivery(&mut self) {
        self.has_connected = true;
        self.refusal_count = 0;
        // The error of a single broker can still apply to other partitions.
        let was_down = self.down_at.take().is_some();
        self.error.take_if(|error| was_down || error.kind == Kind::Warning);
    }

    pub fn note_new_password(&mut self) {
        self.refusal_count = 0;
        self.error.take_if(|error| error.kind == Kind::Handshake);
    }

    fn current_error(&self) -> Option<&BrokerError> {
        self.error.as_ref().filter(|error| error.at.elapsed() < ERROR_LIFETIME)
    }

    pub fn is_cluster_down(&self) -> bool {
        self.down_at.is_some_and(|at| at.elapsed() < RECENT)
    }

    /// Returns whether all brokers are down, or the handshake with one fails.
    pub fn cannot_connect(&self) -> bool {
        self.is_cluster_down() || self.current_error().is_some_and(|error| error.kind == Kind::Handshake)
    }

    /// Returns whether any record can have reached a broker. An idempotent producer first needs its id.
    pub fn may_have_sent(&self) -> bool {
        self.has_connected && !self.fatal_error.as_ref().is_some_and(|text| text.contains("acquire idempotence PID"))
    }

    /// Returns whether the producer must be closed.
    ///
    /// Whenever all brokers are down, librdkafka bootstraps again, which resets its backoff. It would then try several
    /// logins per second. Closing the producer leaves the retries to the lane. But only this producer can resend its
    /// records without doubling them, so one that may have sent some is kept, unless its logins are refused.
    pub fn must_close(&self, is_idle: bool) -> bool {
        let is_dispensable = is_idle || !self.has_connected || self.refusal_count >= REFUSALS_MAX;
        self.fatal_error.is_some() || (self.is_cluster_down() && is_dispensable)
    }

    /// Explains why records are unconfirmed.
    pub fn diagnosis(&self) -> Failure {
        if let Some(text) = &self.fatal_error {
            return Fault::UNAVAILABLE.because(text);
        }
        let error = self.current_error().map(|BrokerError { text, .. }| {
            // The rest is advice about librdkafka's own properties, a duration and a state.
            let length = [", verify that ", " (after "].iter().find_map(|rest| text.find(rest));
            let message = &text[..length.unwrap_or(text.len())];
            self.hint(text).map_or_else(|| message.to_owned(), |hint| format!("{message}; {hint}"))
        });
        match (self.is_cluster_down() || !self.has_connected, error) {
            (true, Some(error)) => Fault::UNAVAILABLE.because(error),
            (true, None) => Fault::UNAVAILABLE.because("no broker has responded; check `brokers` and the network"),
            (false, Some(error)) => Fault::Destination
                .because(format!("the records are unconfirmed: {error}. If that is not the cause, {SILENT_CAUSES}")),
            (false, None) => Fault::Destination.because(format!("the records are unconfirmed; {SILENT_CAUSES}")),
        }
    }

    /// Translates an error into the gateway's keys. A broker closes the connection at the first request if it expects
    /// TLS, and at the second if it expects a login.
    fn hint(&self, text: &str) -> Option<&'static str> {
        let is_closed_in =
            |state| !self.has_connected && text.contains(state) && !text.to_lowercase().contains("timed out");
        let hints = [
            (text.contains(UNTRUSTED_BROKER), "check `tls.ca_file` and the names in that certificate"),
            (is_certificate_alert(text), "check `tls.cert_file`"),
            (
                ["alert handshake failure", "alert protocol version", "unsupported protocol"]
                    .iter()
                    .any(|cause| text.contains(cause)),
                "the broker may require `tls.cert_file`, or lack TLS 1.2 and modern ciphers",
            ),
            (self.has_tls && is_closed_in("in state SSL_HANDSHAKE"), "check that this port of the broker uses TLS"),
            (text.contains("Unsupported SASL mechanism"), "set `sasl.mechanism` in `settings`"),
            (!self.has_tls && is_closed_in("in state APIVERSION_QUERY"), "the broker may require `tls`"),
            (!self.has_sasl && is_closed_in("in state UP"), "the broker may require `username` and `password_file`"),
        ];
        hints.into_iter().find_map(|(applies, hint)| applies.then_some(hint))
    }
}

/// Returns whether a broker has refused the client certificate. The texts are OpenSSL's.
fn is_certificate_alert(text: &str) -> bool {
    ["alert bad certificate", "alert certificate", "alert unknown ca"].iter().any(|alert| text.contains(alert))
}
