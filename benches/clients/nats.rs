//! The baseline: NATS JetStream and its official clients. JetStream acknowledges a message before syncing it.

use std::time::Duration;

use async_nats::ConnectOptions;
use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::context::{Context, ContextBuilder};
use async_nats::jetstream::stream::{self, StorageType, Stream};
use eventstream_tests::nats::NatsServer;
use futures_util::StreamExt as _;
use tokio::runtime::Runtime;

use crate::{Client, DONE_TOGETHER, IN_FLIGHT, Job, PAYLOAD, TOPIC, python_has, run_python, timed};

/// Times a job against a new server. Command-line cases use async-nats. Returns `None` if the server or client is
/// unavailable.
pub fn run(client: Client, job: Job, window: usize, events: usize) -> Option<Duration> {
    if client == Client::Python && !python_has("nats") {
        return None;
    }
    let (server, runtime) = (NatsServer::start().ok()?, Runtime::new().unwrap());
    let (context, mut stream) = runtime.block_on(connect(&server, job, window));
    if job.reads() {
        runtime.block_on(publish(&context, events));
    }
    let took = match client {
        Client::Python => run_python("nats", job, &server.url(), events),
        _ if job.reads() => timed(|| runtime.block_on(read(&stream, job, events))),
        _ => timed(|| runtime.block_on(publish(&context, events))),
    };
    assert_eq!(runtime.block_on(stream.info()).unwrap().state.messages, events as u64);
    Some(took)
}

async fn connect(server: &NatsServer, job: Job, window: usize) -> (Context, Stream) {
    let client = ConnectOptions::new().retry_on_initial_connect().connect(server.url()).await.unwrap();
    let context = ContextBuilder::new().max_ack_inflight(window).backpressure_on_inflight(true).build(client);
    let storage = if job == Job::Publish { StorageType::Memory } else { StorageType::File };
    let config = stream::Config { name: TOPIC.into(), subjects: vec![TOPIC.into()], storage, ..Default::default() };
    let stream = context.create_stream(config).await.unwrap();
    (context, stream)
}

async fn publish(context: &Context, events: usize) {
    for _ in 0..events {
        context.publish(TOPIC, PAYLOAD.into()).await.unwrap();
    }
    context.wait_for_acks().await;
}

async fn read(stream: &Stream, job: Job, events: usize) {
    let config = if job == Job::Read {
        pull::Config { ack_policy: AckPolicy::None, ..Default::default() }
    } else {
        // Cumulative acks are the cheapest ack policy.
        let (durable_name, max_ack_pending) = (Some("bench".into()), IN_FLIGHT.into());
        pull::Config { durable_name, max_ack_pending, ack_policy: AckPolicy::All, ..Default::default() }
    };
    let consumer = stream.create_consumer(config).await.unwrap();
    let mut messages = consumer.stream().max_messages_per_batch(IN_FLIGHT as usize).messages().await.unwrap();
    for count in 1..=events {
        let message = messages.next().await.unwrap().unwrap();
        if job != Job::Read && count % DONE_TOGETHER == 0 {
            message.ack().await.unwrap();
        }
    }
}
