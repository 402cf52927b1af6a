//! A collector that takes OTLP over HTTP, and reads it with the protocol's own message types.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::SystemTime;

use eventstream_tests::client::PATIENCE;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message as _;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manner {
    Answers,
    /// With an error.
    Refuses,
    /// Reads, and never answers.
    Hangs,
    /// Nothing listens on its port.
    IsDown,
}

#[derive(Clone)]
pub struct Collector {
    port: u16,
    manner: Manner,
    spans: Arc<(Mutex<Vec<Span>>, Condvar)>,
}

pub fn unix_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64
}

impl Collector {
    pub fn start(manner: Manner) -> Self {
        // Reserved, so that no other test's server answers for a collector that is down.
        let collector = Self { port: eventstream_tests::ports::reserved(), manner, spans: Arc::default() };
        if manner != Manner::IsDown {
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

    /// Answers requests until the client closes the connection.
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
            let answer = match self.manner {
                Manner::Answers => "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
                Manner::Refuses => "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n",
                Manner::Hangs | Manner::IsDown => continue,
            };
            let request = ExportTraceServiceRequest::decode(&*body).expect("a request");
            let scopes = request.resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
            self.spans.0.lock().unwrap().extend(scopes.flat_map(|scope| scope.spans));
            self.spans.1.notify_all();
            let _ = (&mut &*client).write_all(answer.as_bytes());
        }
    }

    /// The spans that `wanted` names, once there are `count` of them.
    pub fn wait_for(&self, count: usize, wanted: impl Fn(&Span) -> bool) -> Vec<Span> {
        let waits = |spans: &mut Vec<Span>| spans.iter().filter(|span| wanted(span)).count() < count;
        let (spans, waited) = self.spans.1.wait_timeout_while(self.spans.0.lock().unwrap(), PATIENCE, waits).unwrap();
        assert!(!waited.timed_out(), "{spans:#?}");
        spans.iter().filter(|span| wanted(span)).cloned().collect()
    }
}
