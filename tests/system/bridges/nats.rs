//! Tests the NATS JetStream bridge against a real server, including server crashes.

use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::jetstream::{self, stream};
use eventstream_tests::bridge::{Gateway, Load, engine, publish, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::nats::NatsServer;
use eventstream_tests::skipped;
use tokio::runtime::Runtime;

pub struct Server {
    process: NatsServer,
    runtime: Runtime,
}

impl Server {
    pub fn start() -> eventstream_support::Result<Self> {
        Ok(Self { process: NatsServer::start()?, runtime: Runtime::new().unwrap() })
    }

    pub fn url(&self) -> String {
        self.process.url()
    }

    async fn stream(&self) -> Option<stream::Stream> {
        let client = async_nats::connect(self.url()).await.ok()?;
        let config = stream::Config { name: "orders".into(), subjects: vec!["orders.>".into()], ..Default::default() };
        jetstream::new(client).get_or_create_stream(config).await.ok()
    }

    /// Returns the number of messages in the stream, creating the stream if needed. Returns 0 while the server is
    /// starting.
    pub fn messages(&self) -> u64 {
        self.runtime.block_on(self.stream()).map_or(0, |stream| stream.cached_info().state.messages)
    }

    /// Returns whether the stream is available.
    pub fn is_ready(&self) -> bool {
        self.runtime.block_on(self.stream()).is_some()
    }

    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    /// Returns the payloads of the first `count` messages.
    pub fn payloads(&self, count: u64) -> Vec<String> {
        use futures_util::StreamExt as _;
        self.runtime.block_on(async {
            let config = jetstream::consumer::pull::OrderedConfig::default();
            let consumer = self.stream().await.unwrap().create_consumer(config).await.unwrap();
            let messages = consumer.messages().await.unwrap().take(count as usize);
            messages.map(|message| String::from_utf8(message.unwrap().payload.to_vec()).unwrap()).collect().await
        })
    }
}

#[test]
fn nats_has_each_event_once_when_server_or_gateway_is_killed() {
    let mut server = match Server::start() {
        Ok(server) => server,
        Err(error) => return skipped("nats_has_each_event_once_when_server_or_gateway_is_killed", &error.to_string()),
    };
    let Load { events, kills } = Load::chosen();
    let dir = DataDir::new();
    let engine = engine(&dir);
    let target = format!("nats: {{url: '{}'}}", server.url());
    let start = || Gateway::start(&engine, "batch: {events: 200}\n  lanes: 2", &target);
    let mut gateway = start();
    publish(&engine, std::iter::once("0".to_owned()));
    wait_until("a readiness error", || {
        gateway.readiness().contains("no JetStream stream on the server matches subject orders.0")
    });
    wait_until("the stream", || server.messages() > 0);
    publish(&engine, (1..events).map(|number| number.to_string()));
    for kill in 1..=kills {
        wait_until("progress", || server.messages() >= kill * events / (kills + 2));
        if kill % 2 == 0 {
            server.process.kill();
        } else {
            gateway.kill();
            gateway = start();
        }
    }
    wait_until("the last event", || server.messages() >= events);
    wait_until("balance", || gateway.metric("held_events") == 0);
    std::thread::sleep(Duration::from_millis(200));
    assert_eq!(server.messages(), events, "each event is stored once");
    assert_eq!(BTreeSet::from_iter(server.payloads(events)), (0..events).map(|number| number.to_string()).collect());
    assert!(gateway.stop().status.success());
    assert_eq!(engine.ask(&["dlq", "list"]), "");
    engine.drain().assert_balanced();
}
