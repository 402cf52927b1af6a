//! A mock collector that accepts OTLP over HTTP and decodes it with the official message types.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::SystemTime;

use eventstream_tests::client::WAIT_TIMEOUT;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message as _;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    Answers,
    /// Responds with 503.
    Refuses,
    /// Responds with 200, and reports all spans as rejected.
    RejectsSpans,
    /// Responds with 429 and a `Retry-After` of an hour.
    Throttles,
    /// Reads requests, but never responds.
    Hangs,
    /// Nothing listens on its port.
    IsDown,
}

#[derive(Clone)]
pub struct Collector {
    port: u16,
    behavior: Behavior,
    spans: Arc<(Mutex<Vec<Span>>, Condvar)>,
}

pub fn unix_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64
}

impl Collector {
    pub fn start(behavior: Behavior) -> Self {
        // Reserve the port, so that another test's server cannot take it while the collector is down.
        let collector = Self { port: eventstream_tests::ports::reserved(), behavior, spans: Arc::default() };
        if behavior != Behavior::IsDown {
            let listener = TcpListener::bind(("127.0.0.1", collector.port)).unwrap();
            let serving = collector.clone();
            std::thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    let serving = serving.clone();
                    std::thread::spawn(move || serving.serve(&client));
                }
            });
        }
        collector
    }

    pub fn address(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Serves requests until the client closes the connection.
    fn serve(&self, client: &TcpStream) {
        let mut reader = BufReader::new(client);
        loop {
            let mut head = Vec::new();
            while !head.ends_with(&["\r\n".to_owned()]) {
                let mut line = String::new();
                if reader.read_line(&mut line).unwrap_or(0) == 0 {
                    return;
                }
                head.push(line.to_lowercase());
            }
            assert_eq!(head[0], "post /v1/traces http/1.1\r\n");
            assert!(head.contains(&"content-type: application/x-protobuf\r\n".to_owned()), "{head:?}");
            let length = head.iter().find_map(|line| line.strip_prefix("content-length:")).expect("a length");
            let mut body = vec![0; length.trim().parse().unwrap()];
            reader.read_exact(&mut body).unwrap();
            let status = match self.behavior {
                Behavior::Answers | Behavior::RejectsSpans => "200 OK",
                Behavior::Refuses => "503 Service Unavailable",
                Behavior::Throttles => "429 Too Many Requests\r\nretry-after: 3600",
                Behavior::Hangs | Behavior::IsDown => continue,
            };
            let request = ExportTraceServiceRequest::decode(&*body).expect("a request");
            let scopes = request.resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
            let spans: Vec<Span> = scopes.flat_map(|scope| scope.spans).collect();
            // https://opentelemetry.io/docs/specs/otlp/#partial-success-1
            let partial =
                ExportTracePartialSuccess { rejected_spans: spans.len() as i64, error_message: "quota".into() };
            let partial_success = (self.behavior == Behavior::RejectsSpans).then_some(partial);
            let body = ExportTraceServiceResponse { partial_success }.encode_to_vec();
            self.spans.0.lock().unwrap().extend(spans);
            self.spans.1.notify_all();
            let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n", body.len());
            let _ = (&mut &*client).write_all(&[head.as_bytes(), &body].concat());
        }
    }

    /// Waits until `count` spans match `wanted`, and returns them.
    pub fn wait_for(&self, count: usize, wanted: impl Fn(&Span) -> bool) -> Vec<Span> {
        let waits = |spans: &mut Vec<Span>| spans.iter().filter(|span| wanted(span)).count() < count;
        let (spans, waited) =
            self.spans.1.wait_timeout_while(self.spans.0.lock().unwrap(), WAIT_TIMEOUT, waits).unwrap();
        assert!(!waited.timed_out(), "{spans:#?}");
        spans.iter().filter(|span| wanted(span)).cloned().collect()
    }
}
