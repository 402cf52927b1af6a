//! Acks on streams with different `fsync` policies.

use std::io::Write as _;

use eventstream_core::frame::Priority;
use eventstream_tests::acks::{Reader, frame_with_ack};
use eventstream_tests::client::{connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::publisher::DURABLE;

#[test]
fn an_ack_does_not_wait_for_the_sync_interval_of_another_stream() {
    let dir = DataDir::new();
    let streams = "fsync_every_ms: 60000, streams: [{name: orders, topics: [orders], fsync: always}]";
    let engine = Setup::default().config(&dir.storage(streams)).start();
    let mut client = connect(engine.tcp_port());
    let mut reader = Reader::new(&client);
    // Together, the rounds would take far longer than the test's time limit.
    for _ in 0..20 {
        client.write_all(&event(Priority::Medium, "logs", b".")).unwrap();
        client.write_all(&frame_with_ack(Priority::Medium, None, "orders", b".")).unwrap();
        assert_eq!(reader.read(1).acks[0].status, DURABLE);
    }
    drop((client, reader));
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), 40);
}
