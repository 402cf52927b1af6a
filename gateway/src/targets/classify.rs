//! Classifies target errors by their cause. An unknown error causes events to be held and retried, so nothing is lost.

use std::time::Duration;

#[cfg(feature = "kafka")]
use rdkafka::error::RDKafkaErrorCode;

use super::Fault;
use crate::config::Format;

fn mentions(text: &str, phrases: &[&str]) -> bool {
    let text = text.to_lowercase();
    phrases.iter().any(|phrase| text.contains(phrase))
}

/// Classifies an HTTP response (RFC 9110, section 15). `None` means success.
///
/// Loki's messages are from `pkg/validation/validate.go` and
/// <https://grafana.com/docs/loki/latest/operations/request-validation-rate-limits/>.
pub fn http(format: Format, status: u16, body: &str, retry_after: Option<Duration>) -> Option<Fault> {
    const LOKI_INVALID_ENTRY: &[&str] =
        &["max entry size", "too far behind", "out of order", "timestamp too old", "timestamp too new"];
    let loki_mentions = |phrases| format == Format::Loki && mentions(body, phrases);
    Some(match status {
        // `blocked_ingestion_status_code` is 260 by default, but can be set to any status.
        _ if loki_mentions(&["ingestion blocked"]) => Fault::Target { retry_after },
        // Other 2xx statuses, such as 207 and 260, do not guarantee that everything was stored.
        200..=206 => return None,
        413 => Fault::Size,
        // Loki forwards a push as one gRPC message, and reports the gRPC size error with status 500.
        400.. if mentions(body, &["message larger than max"]) => Fault::Size,
        429 if retry_after.is_none() && loki_mentions(&["stream limit exceeded"]) => Fault::Destination,
        400 if loki_mentions(LOKI_INVALID_ENTRY) => Fault::Content,
        // Servers also respond with 400 to a wrong header, or to plain HTTP on a TLS port.
        400 => Fault::Unclear,
        422 => Fault::Content,
        _ => Fault::Target { retry_after },
    })
}

/// Classifies the response to an InfluxDB write. `None` means success.
///
/// See <https://docs.influxdata.com/influxdb/v2/write-data/troubleshoot/>. The phrases are those that Telegraf looks for.
pub fn influx(status: u16, body: &str, retry_after: Option<Duration>) -> Option<Fault> {
    const INVALID_POINT: &[&str] =
        &["partial write", "unable to parse", "field type conflict", "errors encountered on line"];
    match status {
        204 => None,
        200 if body.trim().is_empty() => None,
        // Another kind of server, such as a login page.
        ..=399 => Some(Fault::UNAVAILABLE),
        400 if mentions(body, INVALID_POINT) || is_influx3_rejection(body) => Some(Fault::Content),
        // InfluxDB 2.0 reports these as internal errors. In a cluster, other partial writes mean that a node is down.
        500 if mentions(body, &["points beyond retention policy", "field type conflict"]) => Some(Fault::Content),
        _ => http(Format::Lines, status, body, retry_after),
    }
}

/// Returns whether InfluxDB 3 has refused a whole request because of one line. The phrases are those of its v1 and v2
/// APIs in several releases: see `ParseError` in `influxdb3_server/src/http.rs` and `influxdb3_write`.
pub fn is_influx3_rejection(body: &str) -> bool {
    mentions(
        body,
        &["parsing failed", "line protocol parsing error", "line protocol parse failed", "line protocol failed"],
    )
}

/// Classifies one item of an Elasticsearch or OpenSearch bulk response. `None` means success.
///
/// See <https://docs.opensearch.org/latest/api-reference/document-apis/bulk/>. The types are exception class names.
pub fn bulk_item(status: u16, kind: &str, reason: &str) -> Option<Fault> {
    const INVALID_DOCUMENT: &[&str] =
        &["parsing_exception", "parse_exception", "mapping_exception", "invalid_index_name"];
    const INDEX_STATE: &[&str] = &["index_closed", "validation_exception", "cluster_block", "index_creation"];
    const INDEX_SETUP: &[&str] = &["no write index", "pipeline with id", "shards open"];
    Some(match status {
        // 409 means that a document with this event's key already exists.
        200..=299 | 409 => return None,
        400 if mentions(kind, INVALID_DOCUMENT) => Fault::Event,
        400 if mentions(kind, INDEX_STATE) || mentions(reason, INDEX_SETUP) => Fault::Destination,
        400 => Fault::Unclear,
        413 => Fault::Size,
        _ => Fault::Destination,
    })
}

/// The fields of a PostgreSQL error that identify its cause.
#[derive(Clone, Copy, Default)]
pub struct SqlError<'a> {
    pub state: &'a str,
    /// The server function that raised the error. Unlike the message, it is not translated.
    pub routine: &'a str,
    /// Whether the error names a column that the gateway does not fill.
    pub is_of_unfilled_column: bool,
}

/// Classifies by SQLSTATE: <https://www.postgresql.org/docs/current/errcodes-appendix.html>.
pub fn postgres(error: SqlError<'_>) -> Fault {
    match (error.state, error.state.get(..2).unwrap_or_default()) {
        // A missing partition is reported as a check violation (`execPartition.c`).
        ("23514", _) if error.routine == "ExecFindPartition" => Fault::Destination,
        // A row-level security policy.
        ("42501", _) if error.routine == "ExecWithCheckOptions" => Fault::Destination,
        // A NOT NULL column without a default.
        ("23502", _) if error.is_of_unfilled_column => Fault::UNAVAILABLE,
        // An exhausted sequence.
        ("2200H", _) => Fault::UNAVAILABLE,
        // Invalid value, constraint violation, value too large, PL/pgSQL exception.
        (_, "22" | "23" | "54" | "P0") => Fault::Content,
        // Connection, read-only transaction, rollback, resources, locks, shutdown, I/O.
        (_, "08" | "25" | "40" | "53" | "55" | "57" | "58") => Fault::UNAVAILABLE,
        // A trigger's RAISE with its own error code.
        _ if error.routine == "exec_stmt_raise" => Fault::Content,
        _ => Fault::UNAVAILABLE,
    }
}

/// Classifies a Kafka delivery report: <https://kafka.apache.org/protocol#protocol_error_codes>.
///
/// A broker accepts or rejects a record batch as a whole, so the record with the error is not necessarily its cause.
#[cfg(feature = "kafka")]
pub fn kafka(code: RDKafkaErrorCode) -> Fault {
    use RDKafkaErrorCode as Code;
    match code {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => Fault::Size,
        Code::InvalidRecord | Code::InvalidDifferentRecord | Code::InvalidTimestamp => Fault::Content,
        Code::InvalidTopic => Fault::Event,
        _ => Fault::Destination,
    }
}

/// Returns whether Kafka may have stored a record despite this error. Only a known refusal rules that out.
#[cfg(feature = "kafka")]
pub fn may_be_in_kafka(code: RDKafkaErrorCode) -> bool {
    use RDKafkaErrorCode as Code;
    const REFUSALS: [Code; 9] = [
        Code::UnknownTopic,
        Code::UnknownPartition,
        Code::UnknownTopicOrPartition,
        Code::TopicAuthorizationFailed,
        Code::ClusterAuthorizationFailed,
        Code::NotEnoughReplicas,
        Code::ThrottlingQuotaExceeded,
        Code::UnsupportedCompressionType,
        Code::PolicyViolation,
    ];
    kafka(code) == Fault::Destination && !REFUSALS.contains(&code)
}

/// Classifies a JetStream publish error. The codes are from nats-server's `server/errors.json`.
#[cfg(feature = "nats")]
pub fn nats(code: u64) -> Fault {
    match code {
        // The message or its headers exceed the stream's limit.
        10054 | 10097 => Fault::Event,
        // A full or sealed stream, for example.
        _ => Fault::Destination,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_responses_are_classified() {
        for (format, status, body, fault) in [
            (Format::Loki, 204, "", None),
            (Format::Loki, 260, "", Some(Fault::UNAVAILABLE)),
            (Format::Loki, 200, "ingestion blocked for user fake", Some(Fault::UNAVAILABLE)),
            (Format::Loki, 500, "grpc: received message larger than max (5 vs. 4)", Some(Fault::Size)),
            (Format::Loki, 400, "Max entry size '256' bytes exceeded", Some(Fault::Content)),
            (Format::Loki, 400, "Client sent an HTTP request to an HTTPS server.", Some(Fault::Unclear)),
            (Format::Loki, 429, "Maximum active stream limit exceeded", Some(Fault::Destination)),
            (Format::Lines, 207, "", Some(Fault::UNAVAILABLE)),
            (Format::Lines, 301, "", Some(Fault::UNAVAILABLE)),
            (Format::Lines, 401, "", Some(Fault::UNAVAILABLE)),
        ] {
            assert_eq!(http(format, status, body, None), fault, "{status} {body}");
        }
    }

    /// The first response is from <https://github.com/influxdata/telegraf/issues/8571>.
    #[test]
    fn an_invalid_point_is_not_an_outage_of_influxdb() {
        assert_eq!(influx(500, "partial write: points beyond retention policy dropped=1", None), Some(Fault::Content));
        assert_eq!(influx(500, "partial write", None), Some(Fault::UNAVAILABLE));
    }

    #[test]
    fn the_state_of_an_index_is_not_the_fault_of_a_document() {
        for (status, kind, reason) in [
            (403, "cluster_block_exception", "index write (api)"),
            (404, "index_not_found_exception", "no such index"),
            (400, "index_closed_exception", "closed"),
            (400, "validation_exception", "maximum shards open"),
            (400, "illegal_argument_exception", "no write index is defined for alias [logs]"),
        ] {
            assert_eq!(bulk_item(status, kind, reason), Some(Fault::Destination), "{kind}");
        }
    }
}
