//! Subscribers that stop reading stay within their share of the memory limit, and do not harm those that read.

use std::fs;
use std::io::Write as _;
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_support::process::capture;
use eventstream_tests::client::{connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::skipped;
use eventstream_tests::subscriber::Subscriber;

/// Runs a command that sees a cgroup limit of 128 MiB. The limit is not enforced, so that a test can measure the excess.
const LIMITED: [&str; 6] = [
    "unshare",
    "--mount",
    "sh",
    "-c",
    "mount -t tmpfs limit /sys/fs/cgroup && mkdir /sys/fs/cgroup/memory && \
     echo 134217728 | tee /sys/fs/cgroup/memory.max > /sys/fs/cgroup/memory/memory.limit_in_bytes && exec \"$@\"",
    "sh",
];
const EVENTS: u64 = 6_000;
const STALLED_OF_EACH_KIND: usize = 40;

/// Returns the engine's resident memory plus the data in the send queues of its connections.
fn used_bytes(engine: &Engine) -> u64 {
    let port = format!(":{:04X}", engine.tcp_port());
    let sockets =
        ["tcp", "tcp6"].map(|file| fs::read_to_string(format!("/proc/net/{file}")).unwrap_or_default()).concat();
    let queued = sockets.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        u64::from_str_radix(fields[4].split(':').next()?, 16).ok().filter(|_| fields[1].ends_with(&port))
    });
    engine.resident_bytes() + queued.sum::<u64>()
}

/// Publishes events of 1 KB in batches, each of which `reading` must receive in full.
fn publish(engine: &Engine, priority: Priority, reading: &mut Subscriber) {
    let mut publisher = connect(engine.tcp_port());
    for batch in 0..EVENTS / 500 {
        let numbers = batch * 500..(batch + 1) * 500;
        let encode = |number: u64| event(priority, "a", &number.to_be_bytes().repeat(125));
        publisher.write_all(&numbers.clone().flat_map(encode).collect::<Vec<_>>()).unwrap();
        numbers.for_each(|number| assert_eq!(reading.event().number(), number));
    }
}

#[test]
fn stalled_subscribers_stay_within_the_memory_limit_and_continue_later() {
    if let Err(error) = capture(Command::new(LIMITED[0]).args(&LIMITED[1..]).arg("true")) {
        return skipped("stalled_subscribers_stay_within_the_memory_limit_and_continue_later", &error.to_string());
    }
    let dir = DataDir::new();
    let config = dir.storage("segment_bytes: 1MiB") + "limits: {frame_bytes: 128KiB}\n";
    let engine = Setup::default().config(&config).wrapped_by(&LIMITED).start();
    let subscriber = |keys: &str| {
        let mut subscriber = Subscriber::connect(engine.tcp_port());
        subscriber.subscribe(&format!(r##"{{"sub":1,"filter":"#",{keys}}}"##));
        subscriber
    };
    let mut reading = subscriber(r#""slow":"disconnect""#);
    publish(&engine, Priority::Medium, &mut reading);
    engine.wait_until("a compressed segment", |status| status["storage"]["compression_saved_bytes"].as_u64() > Some(0));
    let before = used_bytes(&engine);

    let replay = r#""start":"earliest""#;
    let mut stalled = Vec::new();
    for number in 0..STALLED_OF_EACH_KIND {
        stalled.push(subscriber(replay));
        stalled.push(subscriber(&format!(r#"{replay},"durable":"d{number}","max_in_flight":{EVENTS}"#)));
        stalled.push(subscriber(&format!(r#"{replay},"group":"g{number}","max_in_flight":{EVENTS}"#)));
        stalled.push(subscriber(r#""slow":"drop""#));
    }
    let mut many = Subscriber::connect(engine.tcp_port());
    for sub in 0..500 {
        let start = if sub % 2 == 0 { replay } else { r#""slow":"drop""# };
        many.ask("$esc/subscribe", &format!(r##"{{"sub":{sub},"filter":"#",{start}}}"##));
    }
    let count = stalled.len() + 501;
    engine.wait_until("all subscriptions", |status| status["counters"]["subscriptions_opened"] == count);
    publish(&engine, Priority::High, &mut reading);
    let added_mib = used_bytes(&engine).saturating_sub(before) >> 20;
    assert!(added_mib < 80, "the stalled subscribers use {added_mib} MiB");

    for subscriber in &mut stalled[..3] {
        (0..EVENTS).for_each(|number| assert_eq!(subscriber.event().number(), number));
    }
    drop((reading, stalled, many));
    engine.drain().assert_balanced();
}
