//! The examples as processes. `restarts::handlers` has the telemetry's takeovers.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use eventstream_client::{Message, Publisher, Status};
use eventstream_support::process::{Process, child_command};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::ports::{free_ports, reserved};
use eventstream_tests::{binaries, http};

use super::{eventually, sleep_ms, stored, telemetry};
use crate::power_cut::power_cut;
use crate::restarts::failures::wait_for_failures;

/// Returns each change of the best prices, by searching all orders after every message.
fn best_prices(messages: &str) -> Vec<String> {
    let (mut orders, mut last, mut changes) = (BTreeMap::new(), (0, 0), Vec::new());
    for (sequence, (order, action)) in (1..).zip(messages.lines().map(|line| line.split_once(' ').unwrap())) {
        orders.insert(order, action);
        let prices = |side| orders.values().filter_map(move |action| action.strip_prefix(side)?.parse::<u32>().ok());
        let best = (prices("bid ").max().unwrap_or(0), prices("ask ").min().unwrap_or(0));
        if std::mem::replace(&mut last, best) != best {
            changes.push(format!("{sequence} {} {}", best.0, best.1));
        }
    }
    changes
}

#[test]
fn the_order_book_equals_a_model_although_both_feeds_lose_packets() {
    let (dir, [a, b, server]) = (DataDir::new(), free_ports().map(|port| port.to_string()));
    let binary = binaries::example("order_book");
    let (_, inputs) = include_str!("../../../engine/examples/order_book.yaml").split_once("inputs:").unwrap();
    let yaml =
        dir.storage("") + "inputs:" + &inputs.replace("30001", &a).replace("30002", &b).replace("30003", &server);
    // One handler must see both feeds, so this keeps the harness from adding shards.
    let yaml = yaml + "workers: {transactional: 1}\n";
    let socket = dir.path().with_extension("sock");
    let setup = |yaml: &str| Setup::default().binary(&binary).taking_over(&socket).with_http().config(yaml);
    let engine = setup(&yaml).start();
    for (mistake, expected) in [
        (yaml.replace("request_server", "server"), "config.yaml:8:15: application.server: unknown key"),
        (yaml.replace("127.0.0.1:", ""), "cannot create the handler of worker realtime-0: cannot use application."),
    ] {
        let (status, message) = setup(&mistake).launch().refused();
        assert!(status.code() == Some(2) && message.contains(expected), "{status}: {message}");
    }
    wait_for_failures(&engine, 1);
    let (mut generate, sent) = (child_command(&binary), dir.path().with_extension("sent"));
    generate.args(["generate", &a, &b, &server, "1500"]).stdout(File::create(&sent).unwrap());
    let generator = Process::spawn(&mut generate).unwrap();
    eventually(|| fs::read_to_string(&sent).unwrap().matches('\n').count() == 1500);
    let model = best_prices(&fs::read_to_string(&sent).unwrap());
    engine.wait_until("all prices", |status| count(status, "/events/emitted") >= model.len() as u64);
    drop(generator);
    let metrics = http::get(engine.http_port(), "/metrics").unwrap().body;
    assert!(metrics.contains("\neventstream_application_orders{worker=\"transactional-0\"} "), "{metrics}");
    let exited = engine.drain();
    exited.assert_balanced();
    let requests = &exited.report["application"]["counters"]["requests"]["series"];
    let of = |worker: &str| requests.as_array()?.iter().find(|series| series["worker"] == worker)?["value"].as_u64();
    assert!(of("transactional-0") > Some(0) && of("batch-0") == Some(0), "{requests}");
    assert_eq!(Vec::from_iter(stored(&dir, "book/best").into_iter().map(|(_, prices)| prices)), model);
    let on_feeds: usize = stored(&dir, "feed")
        .iter()
        .map(|(_, it)| ["bid", "ask", "cancel"].map(|kind| it.matches(kind).count()).iter().sum::<usize>())
        .sum();
    assert!(model.len() > 100 && (1400..1500).contains(&on_feeds), "both feeds must lose some: {on_feeds}");
}

#[test]
fn emitted_events_survive_with_their_input() {
    let (mut dir, port) = (DataDir::new(), reserved());
    let start = |dir: &mut DataDir| {
        let setup = Setup::default().tcp_port(port).environment("EVENTSTREAM_DISK_FAULT", &dir.next_run());
        // With this interval, most kills find records that are written but not synced.
        telemetry(setup, dir).config(&dir.storage("segment_bytes: 4MiB, fsync: every, fsync_every_ms: 30")).start()
    };
    let publisher = Publisher::new(&format!("127.0.0.1:{port}")).unwrap();
    let (sent, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let engine = std::thread::scope(|scope| {
        scope.spawn(|| {
            let send = || publisher.publish(Message::new("device/a", &sent.fetch_add(1, Relaxed).to_string())).unwrap();
            let receipts = Vec::from_iter(std::iter::from_fn(|| (!is_over.load(Relaxed)).then(send)));
            receipts.iter().for_each(|receipt| assert_eq!(receipt.wait().unwrap().status, Status::Durable));
        });
        for seed in 0..std::env::var("CRASH_ROUNDS").map_or(6, |rounds| rounds.parse().unwrap()) {
            let (engine, before) = (start(&mut dir), sent.load(Relaxed));
            eventually(|| sent.load(Relaxed) > before + 1024);
            sleep_ms(10);
            engine.kill();
            power_cut(&dir, seed);
        }
        is_over.store(true, Relaxed);
        start(&mut dir)
    });
    engine.drain().assert_balanced();
    let (mut outputs, mut inputs) = (HashSet::new(), HashSet::new());
    for (_, payload) in stored(&dir, "").into_iter().filter(|(topic, _)| topic != "alarm/a") {
        match payload.split_once(' ') {
            Some((_, reading)) => _ = outputs.insert(reading.to_owned()),
            None => assert!(outputs.contains(&payload) && inputs.insert(payload.clone()), "reading {payload}"),
        }
    }
    assert_eq!(inputs.len(), sent.into_inner());
}
