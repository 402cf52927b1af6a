//! Tests HTTP behavior that the conformance suite's mocks do not cover.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{Gateway, engine, group, publish, wait_until};
use eventstream_tests::certificates::TestCa;
use eventstream_tests::data_directory::DataDir;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

/// Serves one connection at a time. Returns the port.
fn listen(mut serve: impl FnMut(TcpStream) -> Option<()> + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| _ = serve(stream)));
    port
}

/// Serves one request. `status` is called with the lowercased request head and the body length. The body is not read if
/// the status is 413.
fn respond(stream: impl Read + Write, status: impl FnOnce(&str, u64) -> &'static str) -> Option<()> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        reader.read_line(&mut head).ok().filter(|count| *count > 0)?;
    }
    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())?;
    let status = status(&head, length);
    if !status.starts_with("413") {
        std::io::copy(&mut reader.by_ref().take(length), &mut std::io::sink()).ok()?;
    }
    reader
        .get_mut()
        .write_all(format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").as_bytes())
        .ok()
}

#[test]
fn a_413_before_the_body_splits_the_batch() {
    let port = listen(|stream| respond(stream, |_, length| if length > 1 << 20 { "413 Too Large" } else { "200 OK" }));
    let dir = DataDir::new();
    let engine = engine(&dir);
    publish(&engine, (0..80).map(|_| "x".repeat(100_000)));
    let options = "lanes: 1\n  batch: {events: 80, bytes: 8000000, wait_ms: 60000}";
    let gateway = Gateway::start(&engine, options, &format!("http: {{url: 'http://127.0.0.1:{port}'}}"));
    wait_until("all events", || gateway.metric("events_delivered_total") == 80);
    engine.drain().assert_balanced();
}

#[test]
fn certificates_their_rotation_configured_headers_and_retry_after_are_honored() {
    let authority = TestCa::new();
    let signed = authority.sign("logs.test");
    let (certificate, key) =
        (CertificateDer::from_pem_file(signed.certificate), PrivateKeyDer::from_pem_file(signed.key));
    let provider = authority.trusted().client_config().unwrap().crypto_provider().clone();
    let (mut roots, client) = (RootCertStore::empty(), authority.sign_until("gateway", 2020));
    roots.add(CertificateDer::from_pem_file(authority.file()).unwrap()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build().unwrap();
    let tls = ServerConfig::builder_with_provider(provider);
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_client_cert_verifier(clients);
    let tls = Arc::new(tls.with_single_cert(vec![certificate.unwrap()], key.unwrap()).unwrap());
    let requests = Arc::<Mutex<Vec<(Instant, String)>>>::default();
    let seen = requests.clone();
    let port = listen(move |stream| {
        respond(StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), stream), |head, _| {
            let mut seen = seen.lock().unwrap();
            seen.push((Instant::now(), head.to_owned()));
            if seen.len() == 1 { "429 Too Many Requests\r\nretry-after: 1" } else { "200 OK" }
        })
    });
    let dir = DataDir::new();
    let engine = engine(&dir);
    publish(&engine, std::iter::once("1".to_owned()));
    let start = |name: &str| {
        let own = format!("cert_file: {}, key_file: {}", client.certificate.display(), client.key.display());
        let tls = format!("ca_file: {}, {own}, server_name: {name}", authority.file().display());
        Gateway::start(
            &engine,
            "",
            &format!("http: {{url: 'https://127.0.0.1:{port}', {tls}, headers: {{Content-Type: a/b}}}}"),
        )
    };
    let gateway = start("other.test");
    wait_until("the certificate error", || gateway.readiness().contains("for another name"));
    gateway.kill();
    let gateway = start("logs.test");
    wait_until("the refusal of the expired certificate", || gateway.readiness().contains("the target is failing"));
    let renewed = authority.sign("gateway");
    std::fs::rename(renewed.certificate, &client.certificate).unwrap();
    wait_until("the error about the old key", || gateway.readiness().contains("does not match the certificate"));
    std::fs::rename(renewed.key, &client.key).unwrap();
    wait_until("the event", || gateway.metric("events_delivered_total") == 1);
    let requests = requests.lock().unwrap().clone();
    assert!(requests[1].0 - requests[0].0 >= Duration::from_secs(1));
    let head = &requests[1].1;
    assert_eq!(head.lines().filter(|line| line.starts_with("content-type")).collect::<Vec<_>>(), ["content-type: a/b"]);
    assert!(head.contains(&format!("host: 127.0.0.1:{port}\r\n")), "{head}");
    engine.drain().assert_balanced();
}

#[test]
fn an_array_is_posted_with_basic_authentication() {
    let (dir, server, password) = (DataDir::new(), Server::new(), tempfile::NamedTempFile::new().unwrap());
    // The example of RFC 7617, section 2.
    std::fs::write(&password, "open sesame\n").unwrap();
    let login = format!("username: Aladdin, password_file: {}", password.path().display());
    let target = format!("http: {{url: '{}', format: array, json: true, {login}}}", server.url());
    let (engine, server) = (engine(&dir), server.answer(|_| Reply { status: 200, body: String::new() }));
    publish(&engine, (0..3).map(|number| format!("{{\"n\":\n{number}}}")));
    for (has_envelope, pointer) in [(true, "/2/payload/n"), (false, "/2/n")] {
        let shape = format!("group: g{has_envelope}\n  shape: {{envelope: {has_envelope}}}");
        let options = format!("lanes: 1\n  batch: {{events: 3, wait_ms: 60000}}\n  {shape}");
        let gateway = Gateway::start(&engine, &options, &target);
        wait_until("all events", || gateway.metric("events_delivered_total") == 3);
        let request = server.requests().pop().unwrap();
        let body: serde_json::Value = serde_json::from_str(&request.body).unwrap();
        assert_eq!(body.pointer(pointer), Some(&2.into()), "{body}");
        for header in ["Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==", "application/json"] {
            assert!(request.head.to_lowercase().contains(&header.to_lowercase()), "{}", request.head);
        }
    }
    engine.drain().assert_balanced();
}

#[test]
fn any_number_of_redeliveries_makes_no_dead_letter() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    publish(&engine, std::iter::once("1".to_owned()));
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    // The subscription of a bridge. Each member leaves without an ack, which counts as a failed delivery.
    let subscription =
        eventstream_client::Subscription::new("orders/#").group("archive").start(eventstream_client::Start::Earliest);
    for _ in 0..260 {
        let mut member = eventstream_client::Subscriber::new(&address, subscription.clone().max_deliveries(0)).unwrap();
        assert!(member.next_within(Duration::from_secs(60)).unwrap().is_some());
    }
    let port = listen(|stream| respond(stream, |_, _| "200 OK"));
    let gateway = Gateway::start(&engine, "", &format!("http: {{url: 'http://127.0.0.1:{port}'}}"));
    wait_until("the event", || gateway.metric("events_delivered_total") == 1 && group(&engine)["lag"] == 0);
    assert_eq!(engine.ask(&["dlq", "list"]), "");
    engine.drain().assert_balanced();
}

#[test]
fn the_trace_level_shows_no_request() {
    let (dir, server) = (DataDir::new(), Server::new());
    let engine = engine(&dir);
    let gateway = Gateway::with_config(&format!(
        "engine: {{address: '127.0.0.1:{}'}}\nstatus: {{address: '127.0.0.1:0'}}\nlog: {{level: trace}}\n\
         bridges: [{{name: archive, filter: '#', target: {{http: {{url: '{}?p=Zq7'}}}}}}]",
        engine.tcp_port(),
        server.url()
    ));
    let lines = server.count_lines();
    publish(&engine, std::iter::once("1".to_owned()));
    wait_until("the request", || lines.load(std::sync::atomic::Ordering::Relaxed) == 1);
    let log = gateway.log();
    assert!(log.contains("DEBUG ureq") && !log.contains("TRACE ureq") && !log.contains("Zq7"), "{log}");
    gateway.stop();
    engine.drain().assert_balanced();
}
