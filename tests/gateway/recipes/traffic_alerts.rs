//! The recipe `traffic-alerts`, from flows to the requests that a webhook receives.

use std::net::Ipv4Addr;
use std::time::{Duration, UNIX_EPOCH};

use eventstream_support::wait;
use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::recipe::Recipe;
use serde_json::{Value, json};

/// Returns a NetFlow v5 datagram with one flow of 1 MB to each address. It lasts 1 s, longer than the test's `spread`.
fn flows(sequence: u32, addresses: &[&str]) -> Vec<u8> {
    let now = UNIX_EPOCH.elapsed().unwrap();
    let header = [0x0005_0000 | addresses.len() as u32, 9000, now.as_secs() as u32, now.subsec_nanos(), sequence, 0];
    let record = |address: &&str| {
        let address = address.parse::<Ipv4Addr>().unwrap().to_bits();
        [0xc612_0901, address, 0, 0, 700, 1_000_000, 8000, 9000, 0x0400_0035, 0x1100, 0, 0]
    };
    header.into_iter().chain(addresses.iter().flat_map(record)).flat_map(u32::to_be_bytes).collect()
}

#[test]
fn the_webhook_is_called_once_at_the_start_and_once_at_the_end() {
    let (recipe, webhook) = (Recipe::install("traffic-alerts"), Server::new());
    recipe.replace("http://127.0.0.1:9000", &webhook.url()).replace("every: 5s", "every: 200ms");
    recipe
        .replace("for: 10s", "for: 400ms")
        .replace("clear_after: 1m", "clear_after: 1s")
        .replace("spread: 90s", "spread: 200ms");
    let webhook = webhook.answer(|_| Reply { status: 200, body: String::new() });
    let engine = recipe.engine().start();

    // At most 400 Mbit/s each: above the limit of a small network, below the general one, and to a foreign address.
    let mut sequence = 0;
    let has_started = wait::until(WAIT_TIMEOUT, 0, || {
        recipe.send(2055, &flows(sequence, &["192.0.2.130", "192.0.2.7", "198.51.100.1"]));
        std::thread::sleep(Duration::from_millis(20));
        sequence += 3;
        !webhook.requests().is_empty()
    });
    assert!(has_started && wait::until(WAIT_TIMEOUT, 20, || webhook.requests().len() >= 2), "{:#}", engine.status());
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.count("/inputs/0/records/decoded"), u64::from(sequence));
    assert_eq!(exited.report["alerts"]["published_events"], 2);

    let payload = |body: &str| serde_json::from_str::<Value>(body).unwrap()["payload"].take();
    let events = Vec::from_iter(webhook.requests().iter().map(|request| payload(&request.body)));
    let seen = events.iter().map(|event| json!([event["alert_state"], event["dst_addr"], event["max_dst_limit_bps"]]));
    assert_eq!(Vec::from_iter(seen), ["started", "ended"].map(|state| json!([state, "192.0.2.130", 100_000_000])));
    assert_eq!(events[0]["max_long_duration"], 1);
    assert!(
        events[0]["bits_per_s"].as_f64() > Some(1e8) && events[0]["alert_id"] == events[1]["alert_id"],
        "{events:?}"
    );
}

/// Returns an sFlow datagram with one sample that stands for 1 MB to 192.0.2.130.
fn sample(sequence: u32) -> Vec<u8> {
    let packet = [0x4500_03e8, 0, 0x4011_0000, 0xc612_0901, 0xc000_0282, 0x0400_0035, 0x03d4_0000];
    let header = [5, 1, 0x7f00_0001, 0, sequence, 9000 + sequence, 1];
    let flow_sample = [1, 84, sequence, 1, 1000, 0, 0, 1, 2, 1];
    // The header's protocol 11 is IPv4.
    let record = [1, 44, 11, 1000, 0, 28];
    [&header[..], &flow_sample, &record, &packet].concat().into_iter().flat_map(u32::to_be_bytes).collect()
}

#[test]
fn an_sflow_flood_does_not_wait_for_the_spread() {
    let recipe = Recipe::install("traffic-alerts");
    let webhook = Server::new();
    recipe.replace("http://127.0.0.1:9000", &webhook.url()).replace("every: 5s", "every: 200ms");
    recipe.replace("for: 10s", "for: 400ms").replace("max_keys: 100000", "max_keys: 100");
    let webhook = webhook.answer(|_| Reply { status: 200, body: String::new() });
    let engine = recipe.engine().start();
    let mut sequence = 0;
    let has_started = wait::until(WAIT_TIMEOUT, 10, || {
        sequence += 1;
        recipe.send(2055, &sample(sequence));
        !webhook.requests().is_empty()
    });
    assert!(has_started && webhook.requests()[0].body.contains("sflow_flood"), "{:#}", engine.status());
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.count("/inputs/0/records/decoded"), u64::from(sequence));
    assert_eq!(exited.report["alerts"]["published_events"], 1, "the summary for NetFlow has none of the samples");
}
