//! Three collectors run each ClickHouse recipe against one server, and are killed while inserts are unconfirmed.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::atomic::Ordering;

use eventstream_support::process::capture;
use eventstream_tests::binaries;
use eventstream_tests::bridge::{group, wait_until};
use eventstream_tests::recipe::Recipe;
use serde_json::Value;

use crate::bridges::clickhouse_server::ClickHouse;
use crate::bridges::full_run::in_full_run;
use crate::bridges::views::Proxy;

const ROUNDS: u32 = 2;
const BURST: u32 = 60;

/// Runs the statements in one of a recipe's files, and returns their results.
pub fn run_file(server: &ClickHouse, recipe: &Recipe, name: &str) -> Vec<String> {
    fs::read_to_string(recipe.file(name)).unwrap().split_terminator(";\n").map(|sql| server.ask(sql)).collect()
}

/// Checks the statements for a cluster. This server cannot replicate, so it runs only those for `Distributed` tables,
/// and parses the others.
fn query_two_shards(server: &ClickHouse, recipe: &Recipe, decoder: &str) {
    let of_one_shard = run_file(server, recipe, "queries.sql");
    let mut schema = Command::new(binaries::gateway());
    schema.args(["schema", decoder, "--for=clickhouse", "--cluster=twice", "--append"]).arg(recipe.file("tables.sql"));
    for sql in capture(&mut schema).unwrap().split_terminator(";\n") {
        server.ask(&format!("EXPLAIN AST {sql}"));
        if sql.contains("Distributed") {
            server.ask(&sql.replace(" ON CLUSTER 'twice'", ""));
        }
    }
    let of_two_shards = run_file(server, recipe, "queries.sql");
    // One query of each recipe has a total of a rollup in its last column.
    let index = if decoder == "flow" { 4 } else { 3 };
    let total =
        |rows: &str| rows.lines().map(|row| row.rsplit('\t').next().unwrap().parse::<u64>().unwrap()).sum::<u64>();
    assert_eq!(total(&of_two_shards[index]), 2 * total(&of_one_shard[index]));
}

/// Sends the same datagrams to all collectors, so that their offsets and payloads are equal too.
fn collect(server: &ClickHouse, [decoder, table]: [&str; 2], port: u16, datagram: fn(u32) -> Vec<u8>) -> [Recipe; 3] {
    let recipes = [(); 3].map(|()| Recipe::install(&format!("{table}-to-clickhouse")));
    server.create(decoder, table);
    run_file(server, &recipes[0], "tables.sql");
    let run = |recipe: &Recipe| {
        let (proxy, target) = Proxy::to(server.port, table);
        recipe.replace(&format!("clickhouse: {{url: 'http://127.0.0.1:8123', table: {table}}}"), &target);
        let (mut engine, mut numbers) = (recipe.engine().start(), 0..);
        let mut send = || numbers.by_ref().take(BURST as usize).for_each(|number| recipe.send(port, &datagram(number)));
        for _ in 0..ROUNDS {
            proxy.lose_responses(&mut send);
            send();
            engine.kill();
            engine = recipe.engine().start();
            // The new gateway forms other batches, and has to repeat one of them too.
            proxy.lose_responses(&mut send);
            proxy.loses_responses.store(false, Ordering::SeqCst);
            wait_until("all events", || group(&engine)["lag"] == 0);
        }
        assert_eq!(engine.ask(&["dlq", "list"]), "");
        let exited = engine.drain();
        exited.assert_balanced();
        assert!(!exited.log.iter().any(|line| line.contains("WARN eventstream_gateway::target")), "{:#?}", exited.log);
    };
    std::thread::scope(|scope| recipes.iter().for_each(|recipe| _ = scope.spawn(|| run(recipe))));
    assert!(server.ask(&format!("SELECT count() FROM {table}")).parse::<u32>().unwrap() >= 3 * 2 * ROUNDS * BURST);
    assert!(run_file(server, &recipes[0], "queries.sql").iter().all(|rows| !rows.is_empty()));
    query_two_shards(server, &recipes[0], decoder);
    recipes
}

/// Adds up the collectors' logs for each 5-minute period and `key`. Returns the rows as ClickHouse prints them.
fn logged(recipes: &[Recipe], key: &str, sums: &[&str]) -> String {
    let mut totals = BTreeMap::new();
    for recipe in recipes {
        let mut search = Command::new(binaries::engine());
        search.args(["search", "#", "--json", "--every", "5m", "--spread", "0", "--by", key, "--directory"]);
        search.arg(recipe.path("/var/lib/eventstream")).args(sums.iter().flat_map(|name| ["--sum", name]));
        // The kills have left gaps, so a sum of flows exits with 1.
        let output = search.output().unwrap();
        assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
        for line in String::from_utf8(output.stdout).unwrap().lines() {
            let row: Value = serde_json::from_str(line).unwrap();
            let minute = &row["start"].as_str().expect(line)[.."2026-01-01T00:00".len()];
            let cells = totals.entry(format!("{}:00\t{}", minute.replace('T', " "), row[key]));
            let cells = cells.or_insert(vec![0; 1 + sums.len()]).iter_mut().zip(["count"].iter().chain(sums));
            cells.for_each(|(total, name)| *total += row[name].as_u64().expect(line));
        }
    }
    Vec::from_iter(totals.into_iter().map(|(key, all)| all.iter().fold(key, |row, it| format!("{row}\t{it}"))))
        .join("\n")
}

/// Builds an IPFIX message with its template: a sampled IPv4 flow, or an IPv6 flow with running totals.
fn flow(number: u32) -> Vec<u8> {
    let word = |value: u32| value.to_be_bytes().to_vec();
    let ipv6 = |last| [word(0x2001_0db8), vec![0; 8], word(last)].concat();
    let mut fields: Vec<(u16, _)> = match number % 2 {
        0 => vec![(8, vec![192, 0, 2, 1]), (12, word(number)), (1, word(40 + number)), (2, word(1)), (34, word(100))],
        _ => vec![(27, ipv6(1)), (28, ipv6(2)), (85, word(1000 * number)), (86, word(number))],
    };
    fields.extend([(4, vec![6]), (10, word(number % 3)), (17, word(64_500 + number % 3))]);
    let (id, pair) =
        (256 + number as u16 % 2, |first: u16, second: usize| word(u32::from(first) << 16 | second as u32));
    let set = |id, body: Vec<u8>| [pair(id, 4 + body.len()), body].concat();
    let template = fields.iter().flat_map(|(element, value)| pair(*element, value.len()));
    let template = set(2, pair(id, fields.len()).into_iter().chain(template).collect());
    let record = set(id, fields.into_iter().flat_map(|(_, value)| value).collect());
    set(10, [word(1_800_000_000 + number), word(number), word(0), template, record].concat())
}

fn stored(server: &ClickHouse, columns: &str, table: &str) -> String {
    server.ask(&format!("SELECT {columns} FROM {table} GROUP BY 1, 2 ORDER BY 1, 2"))
}

#[test]
fn flows_of_three_collectors_add_up() {
    let Some(server) = in_full_run("flows_of_three_collectors_add_up", ClickHouse::current) else { return };
    let recipes = collect(&server, ["flow", "flows"], 2055, flow);
    let scaled = ["bytes", "packets"].map(|it| format!("sum(coalesce(delta_{it}, {it}) * coalesce(sampling_rate, 1))"));
    for (key, rollup) in [("in_if", "interfaces_5m"), ("dst_as", "networks_5m")] {
        let expected = logged(&recipes, key, &["bytes", "packets"]);
        let columns = format!("toStartOfFiveMinutes(received), {key}, count(), {}", scaled.join(", "));
        assert_eq!(stored(&server, &columns, "flows"), expected);
        server.ask(&format!("OPTIMIZE TABLE {rollup} FINAL"));
        let columns = format!("period, {key}, sum(records), sum(total_bytes), sum(total_packets)");
        assert_eq!(stored(&server, &columns, rollup), expected);
    }
    let kinds = stored(&server, "src_addr, sampling_rate, countIf(delta_bytes < bytes) > 0", "flows");
    assert_eq!(kinds, "::ffff:192.0.2.1\t100\t0\n2001:db8::1\t\\N\t1");

    // Flows expire before their rollups.
    server.ask("INSERT INTO flows_rows (received, in_if) SELECT now() - toIntervalDay(arrayJoin([40, 400])), 9");
    for (table, count) in [("flows_rows", "0"), ("interfaces_5m", "1")] {
        server.ask(&format!("OPTIMIZE TABLE {table} FINAL"));
        assert_eq!(server.ask(&format!("SELECT count() FROM {table} WHERE in_if = 9")), count);
    }
}

#[test]
fn logs_of_three_collectors_add_up() {
    let Some(server) = in_full_run("logs_of_three_collectors_add_up", ClickHouse::current) else { return };
    let message = |number| format!("<{}>Mar 14 09:26:53 web-7 app: Timeout", 8 + number % 8).into_bytes();
    let expected = logged(&collect(&server, ["syslog", "syslog"], 514, message), "severity", &[]);
    assert_eq!(stored(&server, "toStartOfFiveMinutes(received), severity, count()", "syslog"), expected);
    assert_eq!(stored(&server, "period, severity, sum(messages)", "syslog_5m"), expected);
}
