//! A search on any node covers the replicated stream and that node's own streams.

use std::process::Command;
use std::time::Duration;

use eventstream_client::{Message, Publisher};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::{binaries, ports};

use super::nodes::{Cluster, outcome};
use super::recovery::RECOVER;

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
    let finds_orders = |address: &str| search(&["orders/#", "--address", address]) == complete("1\n3\n");
    let assert_partial = |(code, text): (Option<i32>, String), expected| {
        assert!(code == Some(1) && text.starts_with(expected) && text.contains("not replicated"), "{text}");
    };
    for (node, address, expected) in [(0, &first, "1\n2\n3\n"), (1, &second, "1\n3\n"), (2, &third, "1\n3\n")] {
        cluster.engine(node).wait_until("the orders", |_| finds_orders(address));
        assert_partial(search(&["#", "--address", address]), expected);
    }
    assert_partial(search(&["#", "--last", "2", "--address", &first]), "2\n3\n");

    cluster.take_over(2).assert_balanced();
    cluster.engine(2).wait_until("no warning", |_| finds_orders(&third));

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
    assert_partial(search(&["local", "--address", &all]), "2\n");
    cluster.drain_one(0).assert_balanced();
}

#[test]
fn every_node_names_the_gaps_in_replicated_summaries() {
    let mut cluster = Cluster::of(3);
    for node in 0..2 {
        let summaries = "[{topic: orders/rows, every: 1s}, {topic: rows, every: 1s}]";
        let input = format!("{{udp_port: {}, decode: json, topic: a, summaries: {summaries}}}", ports::reserved());
        cluster.drain_one(node).assert_balanced();
        cluster.reconfigure(node, "cluster:", &format!("inputs: [{input}]\ncluster:"));
        cluster.start(node);
    }
    let address = |cluster: &Cluster, node| format!("127.0.0.1:{}", cluster.engine(node).tcp_port());
    let warnings = |cluster: &Cluster, node, topic| search(&[topic, "--address", &address(cluster, node)]).1;
    let expect = |cluster: &Cluster, node, text| {
        cluster.engine(node).wait_until(text, |_| warnings(cluster, node, "orders/rows").contains(text));
    };
    cluster.kill(1);
    cluster.start(1);
    expect(&cluster, 2, "because node 2 crashed");
    expect(&cluster, 0, "because node 2 crashed");
    assert!(!warnings(&cluster, 0, "rows").contains("missing"), "an unreplicated summary");
    assert!(!warnings(&cluster, 2, "orders/rows").contains("node 1"), "a lossless restart");

    cluster.kill(1);
    expect(&cluster, 0, "to now, because node 2 did not respond");
    cluster.add();
    expect(&cluster, 3, "to now, because node 2 did not respond");
    let new = cluster.replace(1);
    cluster.take_over(0).assert_balanced();
    expect(&cluster, 0, "Z, because node 2 did not respond");
    expect(&cluster, new, "Z, because node 2 did not respond");
    cluster.remove(2).assert_balanced();
    expect(&cluster, 0, "because node 3 did not respond or was removed");

    let (backup, publisher) = (DataDir::new(), Publisher::new(&address(&cluster, 0)).unwrap());
    assert!(publisher.publish(Message::new("orders/a", "1")).unwrap().wait().unwrap().is_ok());
    drop(publisher);
    cluster.wait_until_caught_up();
    cluster.engine(0).ask(&["backup", backup.path().to_str().unwrap()]);
    [0, 3, new].into_iter().for_each(|node| cluster.drain_one(node).assert_balanced());
    // The backup must be older than the windows that were open at the restore.
    std::thread::sleep(Duration::from_secs(4));
    std::fs::remove_dir_all(cluster.directory(0)).unwrap();
    std::fs::rename(backup.path(), cluster.directory(0)).unwrap();
    assert_eq!(outcome(cluster.offline(0, &RECOVER)).0, Some(0));
    cluster.start(0);
    let (_, text) = search(&["orders/rows", "--until", "4s", "--address", &address(&cluster, 0)]);
    assert!(text.contains("restored from a backup"), "{text}");
    cluster.drain_one(0).assert_balanced();
}
