//! Compares publishing throughput over HTTP, gRPC and the native protocol. To print the results, run:
//!
//! `GATEWAY_EVENTS=1000000 cargo test --package eventstream-tests --test gateway rates -- --nocapture`

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use eventstream_client::{Message, Publisher};
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;

use super::grpc::{self, NewEvent, PublishRequest};

const BATCH: usize = 100;
/// Number of concurrent clients, each with one request in flight.
const CALLERS: usize = 8;
const TOPIC: &str = "orders/new";
const PAYLOAD: &str = "GET /orders/4711 HTTP/1.1 200 512 0.003 curl/8.5.0";

/// Sends requests over one connection, waiting for each response.
fn call(port: u16, requests: usize) {
    let line = format!("{{\"topic\":\"{TOPIC}\",\"payload\":\"{PAYLOAD}\"}}\n");
    let body = line.repeat(BATCH);
    let request =
        format!("POST /v1/events/lines HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_nodelay(true).unwrap();
    let mut answers = BufReader::new(stream.try_clone().unwrap());
    for _ in 0..requests {
        stream.write_all(request.as_bytes()).unwrap();
        let (mut status, mut length) = (String::new(), 0);
        answers.read_line(&mut status).unwrap();
        assert!(status.contains(" 200 "), "{status}");
        loop {
            let mut line = String::new();
            answers.read_line(&mut line).unwrap();
            match line.trim_end().strip_prefix("content-length: ") {
                Some(text) => length = text.parse().unwrap(),
                None if line == "\r\n" => break,
                None => {}
            }
        }
        answers.read_exact(&mut vec![0; length]).unwrap();
    }
}

#[test]
fn rates_of_publishing() {
    let events: usize = std::env::var("GATEWAY_EVENTS").map_or(80_000, |text| text.parse().expect("a number"));
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "");
    let requests = events / BATCH / CALLERS;
    let events = requests * BATCH * CALLERS;
    let rate = |took: Duration| events as f64 / took.as_secs_f64() / 1e3;

    let begin = Instant::now();
    let publisher = Publisher::new(&format!("127.0.0.1:{}", engine.tcp_port())).unwrap();
    for _ in 0..events {
        publisher.publish(Message::new(TOPIC, PAYLOAD)).unwrap();
    }
    publisher.flush().unwrap();
    let frames = begin.elapsed();

    let begin = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..CALLERS {
            scope.spawn(|| call(gateway.port(), requests));
        }
    });
    let http = begin.elapsed();

    let event = NewEvent { topic: TOPIC.to_owned(), payload: PAYLOAD.into() };
    let request = PublishRequest { events: vec![event; BATCH] };
    let begin = Instant::now();
    grpc::publish_often(&gateway, &request, CALLERS, requests);
    let grpc = begin.elapsed();

    println!("frames: {:.0} k events/s", rate(frames));
    for (name, took) in [("HTTP", http), ("gRPC", grpc)] {
        println!("{name}: {:.0} k events/s, ratio {:.2}", rate(took), frames.as_secs_f64() / took.as_secs_f64());
    }
    let ended = engine.drain();
    assert_eq!(ended.processed(), 3 * events as u64);
    ended.assert_balanced();
}
