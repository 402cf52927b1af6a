//! The recipe `traffic-per-customer`, against a real PostgreSQL server.

use std::fs;

use eventstream_tests::bridge::wait_until;
use eventstream_tests::recipe::Recipe;
use eventstream_tests::skipped;

use crate::bridges::postgres_server::Postgres;

/// Builds a NetFlow v5 datagram with one flow of one packet, and no AS numbers.
fn flow(sequence: u32, source: [u8; 4], destination: [u8; 4], bytes: u32) -> Vec<u8> {
    let header = [&[0, 5, 0, 1][..], &[0; 12], &sequence.to_be_bytes(), &[0; 4]].concat();
    [&header[..], &source, &destination, &[0; 8], &[0, 0, 0, 1], &bytes.to_be_bytes(), &[0; 24]].concat()
}

#[test]
fn traffic_is_summed_per_customer_and_as_pair() {
    let database = match Postgres::start() {
        Ok(database) => database,
        Err(reason) => return skipped("traffic_is_summed_per_customer_and_as_pair", &reason),
    };
    let recipe = Recipe::install("traffic-per-customer");
    recipe.replace("postgresql://postgres@127.0.0.1/postgres", &database.url());
    recipe.replace("every: 60s", "every: 1s, spread: 200ms");
    database.ask(&fs::read_to_string(recipe.file("tables.sql")).unwrap());
    let engine = recipe.engine().start();
    let (acme, baker, transit, unknown) = ([192, 0, 2, 1], [192, 0, 2, 200], [198, 51, 100, 1], [10, 0, 0, 1]);
    let flows =
        [(acme, transit, 100), (acme, transit, 20), (transit, baker, 3000), (baker, acme, 4), (unknown, acme, 50)];
    for (sequence, (source, destination, bytes)) in (0..).zip(flows) {
        recipe.send(2055, &flow(sequence, source, destination, bytes));
    }
    let total = |table: &str| database.ask(&format!("SELECT sum(count) FROM {table}"));
    wait_until("all rows", || total("as_traffic") == "5" && total("customer_traffic") == "6");
    let sums = |key: &str, table: &str| {
        database.ask(&format!("SELECT {key}, sum(bytes), sum(packets) FROM {table} GROUP BY 1, 2 ORDER BY 1, 2"))
    };
    let customers = sums("src_customer, dst_customer", "customer_traffic");
    assert_eq!(customers, "Acme||120|2\nBaker, Inc.||4|1\n|Acme|54|2\n|Baker, Inc.|3000|1");
    let pairs = sums("src_as, dst_as", "as_traffic");
    assert_eq!(pairs, "0|64500|50|1\n64500|64510|120|2\n64501|64500|4|1\n64510|64501|3000|1");
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.report["ledger"]["inputs"][0]["records"]["summarized_only"], 5);
}
