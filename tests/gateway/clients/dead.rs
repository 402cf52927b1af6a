//! Clients whose packets vanish, and clients that only stop reading.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use eventstream_tests::bridge::{engine, publish};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::serve::Gateway;
use eventstream_tests::vanish::vanish;
use serde_json::Value;
use tokio::runtime::Builder;

use super::grpc::Client;
use super::socket::Socket;

#[test]
fn dead_clients_lose_their_subscriptions_and_slow_ones_keep_them() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "status: {address: '127.0.0.1:0'}");
    // This runtime makes progress only in `block_on`, so its clients do not even answer pings.
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let subscribe = |name: &str, filter: &str| {
        let mut socket = Socket::open(&gateway, &format!("filter={filter}&durable={name}-socket"));
        assert!(socket.next()["subscribed"].is_object());
        let call = async { Client::connect(&gateway).await.subscribe(filter, &format!("{name}-grpc")).await };
        (socket, runtime.block_on(call), gateway.subscribe(&format!("/v1/events?filter={filter}&start=latest"), &[]))
    };
    let _dead = [subscribe("dead-idle", "none"), subscribe("dead-busy", "orders/0")];
    assert_eq!(vanish(gateway.pid(), |port, _| port == gateway.port()), 6);
    let vanished_at = Instant::now();
    let _slow = subscribe("slow", "orders/1");
    publish(&engine, (0..2000).map(|_| "x".repeat(20_000)));
    // The gateway closes this connection while most of the response is still in its socket.
    let mut paused = TcpStream::connect(("127.0.0.1", gateway.port())).unwrap();
    paused
        .write_all(b"GET /v1/search?filter=orders/2 HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\r\n")
        .unwrap();

    // A ping is due after 30 seconds, and hyper's default timeout is 20.
    while vanished_at.elapsed() < Duration::from_secs(55) {
        let is_due = vanished_at.elapsed() > Duration::from_secs(45);
        let names: Value = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
        assert_eq!(names.as_array().unwrap().len(), 6, "{names}");
        for name in names.as_array().unwrap() {
            let is_slow = name["name"].as_str().unwrap().starts_with("slow");
            assert!(name["members"] == u64::from(is_slow) || !(is_slow || is_due), "{name}");
        }
        if is_due {
            let metrics = gateway.status("/metrics").body;
            assert!(metrics.contains("_connections 3\n"), "{metrics}");
        }
        publish(&engine, std::iter::once("more".to_owned()));
        std::thread::sleep(Duration::from_secs(1));
    }
    assert_eq!(std::io::read_to_string(paused).unwrap().matches("orders/2").count(), 32);
    drop(gateway);
    engine.drain().assert_balanced();
}
