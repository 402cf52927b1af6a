//! A search on any node covers the replicated stream and that node's own streams.

use std::process::Command;

use eventstream_client::{Message, Publisher};
use eventstream_tests::binaries;

use super::nodes::{Cluster, outcome};

fn search(arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(binaries::engine());
    command.args(["search", "--payload"]).args(arguments);
    outcome(command)
}

#[test]
fn every_node_finds_replicated_events_and_reports_when_it_may_be_behind() {
    let mut cluster = Cluster::of(3);
    let [first, second, third] = [0, 1, 2].map(|node| format!("127.0.0.1:{}", cluster.engine(node).tcp_port()));
    let publisher = Publisher::new(&first).unwrap();
    for (topic, payload) in [("orders/a", "1"), ("local", "2"), ("orders/b", "3")] {
        assert!(publisher.publish(Message::new(topic, payload)).unwrap().wait().unwrap().is_ok());
    }
    drop(publisher);
    let complete = |text: &str| (Some(0), text.to_owned());
    for (node, address, expected) in [(0, &first, "1\n2\n3\n"), (1, &second, "1\n3\n"), (2, &third, "1\n3\n")] {
        cluster.engine(node).wait_until(expected, |_| search(&["#", "--address", address]) == complete(expected));
    }
    assert_eq!(search(&["#", "--last", "2", "--address", &first]), complete("2\n3\n"));

    cluster.drain_one(1).assert_balanced();
    // Only a later entry records that an entry was committed, so a node without one cannot know.
    let (code, text) = search(&["#", "--directory", cluster.directory(1).to_str().unwrap()]);
    assert!(code == Some(0) && text.starts_with("1\n3\n"), "{text}");
    let export = outcome(cluster.log_command(1, &["export", "--stream", "replicated"])).1;
    assert_eq!(text.contains("whether the cluster committed"), export.contains("were committed"), "{text}{export}");
    cluster.drain_one(2).assert_balanced();
    let all = [second, third, first].join(",");
    cluster.engine(0).wait_until("the loss of the quorum", |_| {
        let (code, text) = search(&["orders/#", "--address", &all]);
        code == Some(1) && text.starts_with("1\n3\n") && text.contains("has no leader")
    });
    assert_eq!(search(&["local", "--address", &all]), complete("2\n"));
    cluster.drain_one(0).assert_balanced();
}
