//! Converts a trace to OpenTelemetry spans: a root span for the event, and a child span for each stage.

use eventstream_core::runtime::clock::Nanos;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};

use super::{Outcome, Trace};

fn attribute(key: &str, value: impl Into<String>) -> KeyValue {
    let value = Some(AnyValue { value: Some(Value::StringValue(value.into())) });
    KeyValue { key: key.to_owned(), value, ..KeyValue::default() }
}

/// Builds an export request for `traces`. `to_unix` is the offset from the engine's clock to UNIX time, in
/// nanoseconds.
pub(super) fn request(run_id: &str, traces: &[Trace], to_unix: i64) -> ExportTraceServiceRequest {
    let version = env!("CARGO_PKG_VERSION");
    let spans = traces.iter().flat_map(|trace| spans_of(trace, to_unix)).collect();
    let scope = InstrumentationScope { name: "eventstream".into(), version: version.into(), ..Default::default() };
    let attributes = vec![
        attribute("service.name", "eventstream"),
        attribute("service.version", version),
        attribute("service.instance.id", run_id),
    ];
    ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans {
            resource: Some(Resource { attributes, ..Resource::default() }),
            scope_spans: vec![ScopeSpans { scope: Some(scope), spans, ..ScopeSpans::default() }],
            ..ResourceSpans::default()
        }],
    }
}

/// Returns a random span id. Zero is not a valid one.
fn span_id() -> Vec<u8> {
    fastrand::u64(1..).to_be_bytes().into()
}

fn spans_of(trace: &Trace, to_unix: i64) -> Vec<Span> {
    // Use the event id as the trace id. If it is missing or zero, which OpenTelemetry forbids, use a random id.
    let id = trace.id.filter(|id| *id != [0; 16]);
    let trace_id = id.unwrap_or_else(|| fastrand::u128(1..).to_be_bytes());
    let root = span_id();
    let received = trace.arrived.saturating_sub(trace.waited_ns.into());
    let end = trace.logged.unwrap_or(trace.handled);
    let span = |name: &str, start: Nanos, end: Nanos| Span {
        trace_id: trace_id.into(),
        span_id: span_id(),
        parent_span_id: root.clone(),
        name: name.to_owned(),
        kind: SpanKind::Internal.into(),
        start_time_unix_nano: start.wrapping_add_signed(to_unix),
        // The clocks of two CPUs may differ by a few nanoseconds.
        end_time_unix_nano: end.max(start).wrapping_add_signed(to_unix),
        ..Span::default()
    };
    let mut spans = vec![
        Span {
            span_id: root.clone(),
            parent_span_id: Vec::new(),
            kind: SpanKind::Consumer.into(),
            attributes: attributes(trace, id),
            status: status(trace.outcome),
            ..span("event", received, end)
        },
        span("dispatch", trace.arrived, trace.dispatched),
        span("queue", trace.dispatched, trace.started),
        span("handle", trace.started, trace.handled),
    ];
    if trace.waited_ns > 0 {
        spans.push(span("receive", received, trace.arrived));
    }
    spans.extend(trace.logged.map(|logged| span("log", trace.handled, logged)));
    spans
}

fn attributes(trace: &Trace, id: Option<[u8; 16]>) -> Vec<KeyValue> {
    let outcome = match trace.outcome {
        Outcome::Processed => "processed",
        Outcome::Duplicate => "duplicate",
        Outcome::Waiting => "waiting",
        Outcome::DeadLettered(_) => "dead-lettered",
        Outcome::Lost => "lost",
    };
    let mut attributes = vec![
        attribute("messaging.system", "eventstream"),
        attribute("messaging.operation.type", "process"),
        attribute("messaging.destination.name", String::from_utf8_lossy(trace.topic())),
        attribute("eventstream.class", trace.class.as_str()),
        attribute("eventstream.outcome", outcome),
    ];
    attributes.extend(id.map(|id| attribute("messaging.message.id", format!("{:032x}", u128::from_be_bytes(id)))));
    attributes
}

fn status(outcome: Outcome) -> Option<Status> {
    let message = match outcome {
        Outcome::DeadLettered(reason) => reason,
        Outcome::Lost => "the event could not be written to the event log",
        Outcome::Processed | Outcome::Duplicate | Outcome::Waiting => return None,
    };
    Some(Status { message: message.to_owned(), code: StatusCode::Error.into() })
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::Class;

    use super::*;

    fn trace(id: Option<[u8; 16]>) -> Trace {
        let mut trace = Trace {
            id,
            class: Class::Batch,
            topic_length: 0,
            topic: [0; super::super::TOPIC_BYTES],
            waited_ns: 5,
            arrived: 100,
            dispatched: 110,
            started: 130,
            handled: 170,
            logged: Some(1000),
            outcome: Outcome::DeadLettered("rejected"),
        };
        trace.set_topic(&[b'a'; 100]);
        trace
    }

    #[test]
    fn stage_spans_are_consecutive_children_of_the_event_span() {
        let spans = spans_of(&trace(Some([7; 16])), 1_000_000);
        let of = |name: &str| {
            let span = spans.iter().find(|span| span.name == name).unwrap();
            (span.start_time_unix_nano - 1_000_000, span.end_time_unix_nano - 1_000_000)
        };
        assert_eq!(of("event"), (95, 1000));
        assert_eq!(
            ["receive", "dispatch", "queue", "handle", "log"].map(of),
            [(95, 100), (100, 110), (110, 130), (130, 170), (170, 1000)]
        );
        assert!(spans.iter().all(|span| span.trace_id == [7; 16]));
        let [root, stages @ ..] = &spans[..] else { panic!() };
        assert!(stages.iter().all(|stage| stage.parent_span_id == root.span_id && stage.span_id != root.span_id));
        assert_eq!(root.status.as_ref().map(|status| &*status.message), Some("rejected"));
    }

    #[test]
    fn events_without_an_id_get_a_random_trace_id() {
        let ids = [None, None, Some([0; 16])].map(|id| spans_of(&trace(id), 0).remove(0).trace_id);
        assert!(ids.iter().all(|id| id.len() == 16 && *id != [0; 16]));
        assert!(ids[0] != ids[1] && ids[1] != ids[2]);
    }
}
