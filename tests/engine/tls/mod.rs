//! TLS for TCP clients: all features work over TLS, and rejections come with a clear error.

mod certificates;
mod refusals;

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;

use eventstream_client::{
    Delivery, Endpoint, Message, Options, Publisher, Receipt, Start, Status, Subscriber, Subscription, Tls,
};
use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_support::wait;
use eventstream_tests::certificates::{Signed, TestCa};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

fn address(engine: &Engine) -> String {
    format!("127.0.0.1:{}", engine.tcp_port())
}

fn publisher(engine: &Engine, tls: Tls) -> Publisher {
    let options = Options { give_up_after: Some(WAIT_TIMEOUT), ..Options::default() };
    Publisher::connect(&Endpoint::new(address(engine)).tls(tls), options).unwrap()
}

fn statuses(receipts: &[Receipt]) -> Vec<Status> {
    receipts
        .iter()
        .map(|receipt| receipt.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").unwrap().status)
        .collect()
}

pub fn next(subscriber: &mut Subscriber) -> Vec<u8> {
    match subscriber.next_within(WAIT_TIMEOUT).unwrap() {
        Some(Delivery::Event(event)) => event.payload,
        other => panic!("{other:?} instead of an event"),
    }
}

#[test]
fn events_of_all_sizes_are_published_and_come_back_in_order() {
    let (authority, dir) = (TestCa::new(), DataDir::new());
    let config = authority.sign("127.0.0.1").section("") + &dir.storage("fsync: every");
    let engine = Setup::default().config(&config).start();
    let publisher = publisher(&engine, authority.trusted());
    // Include sizes that exceed a TLS record, a slot, and a single socket write.
    let sizes = [0, 1, 1000, 20_000, 100_000, 900_000];
    let payloads: Vec<Vec<u8>> = (0..60).map(|n: usize| vec![n as u8; sizes[n % sizes.len()]]).collect();
    let receipts: Vec<_> =
        payloads.iter().map(|payload| publisher.publish(Message::new("tls/all", payload)).unwrap()).collect();
    assert_eq!(statuses(&receipts), vec![Status::Durable; payloads.len()]);
    let wanted = Subscription::new("tls/#").start(Start::Earliest);
    let mut subscriber =
        Subscriber::connect(&Endpoint::new(address(&engine)).tls(authority.trusted()), wanted, Some(WAIT_TIMEOUT))
            .unwrap();
    for payload in &payloads {
        assert!(next(&mut subscriber) == *payload, "{} bytes", payload.len());
    }
    drop((publisher, subscriber));
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/accepted"), payloads.len() as u64);
    assert_eq!(ended.report["counters"]["tls_handshakes"], 2);
}

#[test]
fn a_durable_subscription_keeps_a_clients_final_acks() {
    let (authority, dir) = (TestCa::new(), DataDir::new());
    let config = authority.sign("127.0.0.1").section("") + &dir.storage("fsync: every");
    let engine = Setup::default().config(&config).start();
    let publisher = publisher(&engine, authority.trusted());
    let receipts: Vec<_> = (0..20u8).map(|n| publisher.publish(Message::new("tls/durable", &[n])).unwrap()).collect();
    assert_eq!(statuses(&receipts), [Status::Durable; 20]);
    let subscribe = |take_over: bool| {
        let wanted = Subscription::new("tls/#").start(Start::Earliest).durable("billing");
        let wanted = if take_over { wanted.take_over() } else { wanted };
        Subscriber::connect(&Endpoint::new(address(&engine)).tls(authority.trusted()), wanted, Some(WAIT_TIMEOUT))
            .unwrap()
    };
    for first in [0, 10] {
        let mut subscriber = subscribe(false);
        for n in first..first + 10 {
            let Some(Delivery::Event(event)) = subscriber.next_within(WAIT_TIMEOUT).unwrap() else {
                panic!("no event {n}")
            };
            assert_eq!(event.payload, [n]);
            subscriber.done(&[&event]).unwrap();
        }
        // On drop, the subscriber half-closes and the engine reads all its acks, so nothing is redelivered.
    }
    let held = subscribe(false);
    let mut taken = subscribe(true);
    publisher.publish(Message::new("tls/durable", "more")).unwrap();
    assert_eq!(next(&mut taken), b"more");
    drop((held, taken, publisher));
    engine.drain().assert_balanced();
}

/// Opens a TLS connection for writing raw frames.
fn raw(engine: &Engine, authority: &TestCa) -> StreamOwned<ClientConnection, TcpStream> {
    secure(TcpStream::connect(address(engine)).unwrap(), authority, None)
}

/// Starts TLS on a connection to 127.0.0.1, optionally with a client certificate.
pub fn secure(
    socket: TcpStream,
    authority: &TestCa,
    identity: Option<&Signed>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority.file()).unwrap()).unwrap();
    #[allow(deprecated)] // the alternative takes far longer to build
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots);
    let config = match identity {
        None => config.with_no_client_auth(),
        Some(Signed { certificate, key }) => {
            let chain = vec![CertificateDer::from_pem_file(certificate).unwrap()];
            config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap()).unwrap()
        }
    };
    StreamOwned::new(ClientConnection::new(Arc::new(config), std::net::Ipv4Addr::LOCALHOST.into()).unwrap(), socket)
}

/// Waits until `holds` returns true for the `/proc/net/tcp` row of the connection from port `local` to port `remote`.
/// Both ports are compared, because one alone could match another test's closed connection. A missing row is not an
/// error, because the kernel can skip rows while sockets change.
fn wait_for_kernel_row(local: u16, remote: u16, what: &str, holds: impl Fn(&[&str]) -> bool) {
    let (local, remote) = (format!(":{local:04X}"), format!(":{remote:04X}"));
    let is_wanted = |line: &str| {
        let row: Vec<&str> = line.split_whitespace().collect();
        row[1].ends_with(&local) && row[2].ends_with(&remote) && holds(&row)
    };
    let is_done = || std::fs::read_to_string("/proc/net/tcp").unwrap().lines().any(is_wanted);
    assert!(wait::until(WAIT_TIMEOUT, 5, is_done), "timed out waiting for {what}");
}

/// Waits until the engine's kernel has acknowledged all data that the client sent.
fn wait_for_arrival(client: &TcpStream) {
    let (local, remote) = (client.local_addr().unwrap().port(), client.peer_addr().unwrap().port());
    // The column starts with the number of unacknowledged bytes.
    wait_for_kernel_row(local, remote, "all data to be acknowledged", |row| row[4].starts_with("00000000:"));
}

#[test]
fn a_drain_accepts_data_that_clients_already_sent() {
    // More than one socket buffer holds, so that some of it is still encrypted.
    const EVENTS: u64 = 2000;
    let authority = TestCa::new();
    let engine = Setup::default().config(&authority.sign("127.0.0.1").section("")).start();
    let mut client = raw(&engine, &authority);
    let send = |client: &mut StreamOwned<ClientConnection, TcpStream>, count| {
        let mut frames = Vec::new();
        for _ in 0..count {
            encode(&mut frames, &FrameHeader::new(Priority::Critical), b"tls/last", &[7; 100]);
        }
        client.write_all(&frames).unwrap();
        client.flush().unwrap();
        wait_for_arrival(&client.sock);
    };
    send(&mut client, 1);
    engine.wait_until("the first event", |status| count(status, "/events/accepted") == 1);
    // Check that TCP keepalive is on, to detect dead clients. The kernel shows the timer once the engine's last bytes
    // are acknowledged.
    let client_port = client.sock.local_addr().unwrap().port();
    wait_for_kernel_row(engine.tcp_port(), client_port, "a keepalive timer", |row| row[5].starts_with("02:"));
    engine.set_state("paused");
    send(&mut client, EVENTS - 1);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/accepted"), EVENTS);
}

#[test]
fn a_program_publishes_to_its_own_engine_without_a_certificate() {
    let authority = TestCa::new();
    let config = eventstream_tests::local::config(&authority.sign("127.0.0.1").section("client_ca_file: /dev/null"));
    let Err(error) = eventstream_control::engine::Engine::builder().config(config).start() else {
        panic!("the engine started without a CA")
    };
    assert!(error.0.contains("tls.client_ca_file") && error.0.contains("has no certificate"), "{error}");

    let more = format!("client_ca_file: {}", authority.file().display());
    let config = eventstream_tests::local::config(&authority.sign("127.0.0.1").section(&more));
    let engine = eventstream_control::engine::Engine::builder().config(config).start().unwrap();
    let publisher = engine.control().publisher().unwrap();
    let receipts: Vec<_> = (0..100u8).map(|n| publisher.publish(Message::new("own", &[n])).unwrap()).collect();
    assert_eq!(statuses(&receipts), [Status::Processed; 100]);
    drop(publisher);
    assert!(engine.drain().ledger.balanced);
}
