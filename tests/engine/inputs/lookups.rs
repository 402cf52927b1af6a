//! Lookups in a running engine: files that change, break and appear, takeovers, and reverse DNS.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use eventstream_support::testbed::{in_namespace, network::Network};
use eventstream_support::wait;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, finding};
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, mmdb, skipped};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::decoding::{logged, netflow5, records, send, wait_for_messages};

fn wait_for_entries(engine: &Engine, count: u64) {
    engine.wait_until("the table", |report| {
        report["lookup_tables"][0]["entries"] == count && report["lookup_tables"][0]["error"].is_null()
    });
}

#[test]
fn a_table_is_replaced_within_a_window_and_a_broken_one_is_never_used() {
    wait::for_open_window(wait::DAY);
    let ([port], dir, files) = (free_ports(), DataDir::new(), TempDir::new().unwrap());
    let write =
        |text: &str| fs::write(files.path().join("t.csv"), format!("network,customer,as,price\n{text}")).unwrap();
    write("10.0.0.0/8,first,64500,2\n");
    let input = format!(
        "inputs: [{{udp_port: {port}, decode: flow, keep: none, name: routers, \
         lookup: [{{key: src_addr, table: t.csv, prefix: src_, fill: true}}], \
         summaries: [{{topic: s, every: 24h, by: [src_customer, src_as, src_addr/24], sum: [src_price]}}]}}]\n"
    );
    let setup = Setup::default().beside(files.path()).config(&(dir.storage("") + &input));
    let (engine, mut sent) = (setup.start(), 0);
    let mut send_one = || {
        send(port, &netflow5(0, 1..2));
        sent += 1;
        wait_for_messages(&engine, 0, sent)
    };
    send_one();
    write("10.0.0.0/8,reloaded,64501,3\n");
    engine.ask(&["reload"]);
    send_one();

    write("10.0.0.0/8,broken,64502,4\n10.0.0.300,x,1,1\n");
    let reload = engine.command(&["reload"]).output().unwrap();
    assert!(
        !reload.status.success() && String::from_utf8_lossy(&reload.stderr).contains("t.csv, line 3"),
        "{reload:?}"
    );
    let (status, log) = setup.clone().taking_over(&engine.socket()).launch().refused();
    assert!(!status.success() && log.contains("t.csv, line 3"), "{log}");
    engine.wait_until("the finding", |it| finding(it, "lookup_table_outdated").is_some_and(|it| it.contains("line 3")));
    send_one();

    write("10.0.0.0/8,other,1,1\n10.0.0.0/30,watched,64503,0.5\n");
    wait_for_entries(&engine, 2);
    assert_eq!(records(&send_one(), 0)["lookups"], json!([{"hits": 4, "misses": 0}]));
    fs::write(files.path().join("t.csv"), "customer,network,as,price\na,10.0.0.0/8,1,1\n#1 Pizza,11.0.0.0/8,1,1\n")
        .unwrap();
    wait_for_entries(&engine, 1);
    let exited = engine.drain();
    exited.assert_balanced();
    assert!(exited.log.iter().any(|line| line.contains("t.csv: line 3 is ignored")), "{:#?}", exited.log);
    assert!(!exited.log.iter().any(|line| line.contains("after its commit point")), "{:#?}", exited.log);
    let columns = ["src_customer", "src_as", "src_addr/24", "count", "src_price"];
    let rows = logged(&dir).into_iter().map(|(_, row)| json!(columns.map(|column| &row[column])));
    let expected = json!([
        ["reloaded", 64_501, "10.0.0.0/24", 2, 6],
        ["first", 64_500, "10.0.0.0/24", 1, 2],
        ["watched", 64_503, "10.0.0.0/24", 1, 0.5]
    ]);
    assert_eq!(Value::from_iter(rows), expected);
}

#[test]
fn an_optional_database_is_used_once_it_appears() {
    let ([port], dir, files) = (free_ports(), DataDir::new(), TempDir::new().unwrap());
    let path = files.path().join("geo.mmdb");
    let fields = "{country: country.iso_code, region: subdivisions.0.name, eu: eu, asn: asn, latitude: latitude}";
    let lookup =
        format!("{{key: ip, mmdb: {}, optional: true, fields: {fields}, defaults: {{asn: 0}}}}", path.display());
    let input = format!("inputs: [{{udp_port: {port}, decode: json, topic: 't/{{country}}', lookup: [{lookup}]}}]\n");
    let engine = Setup::default().config(&(dir.storage("") + &input)).start();
    engine.wait_until("the finding", |report| finding(report, "lookup_table_missing").is_some());
    send(port, br#"{"ip":"192.0.2.1"}"#);
    wait_for_messages(&engine, 0, 1);
    let country = |code: &str| json!({"country": {"iso_code": code}});
    let city = json!({"country": {"iso_code": "DE"}, "subdivisions": [{"name": "Köln"}], "eu": true, "asn": 64_500, "latitude": 50.9});
    mmdb::write(&path, &[("192.0.2.0/25", city), ("192.0.2.0/24", country("FR")), ("2001:db8::/32", country("NA"))]);
    wait_for_entries(&engine, 3);
    let addresses = ["192.0.2.1", "192.0.2.128", "2001:db8::1", "10.0.0.1"];
    send(port, addresses.map(|ip| json!({"ip": ip}).to_string()).join("\n").as_bytes());
    assert_eq!(records(&wait_for_messages(&engine, 0, 5), 0)["lookups"], json!([{"hits": 3, "misses": 2}]));
    engine.drain().assert_balanced();
    let (topics, events): (Vec<_>, Vec<_>) = logged(&dir).into_iter().unzip();
    assert_eq!(topics, ["t/_", "t/DE", "t/FR", "t/NA", "t/_"]);
    assert_eq!(events[0], json!({"ip": "192.0.2.1", "asn": 0}));
    let full =
        json!({"ip": "192.0.2.1", "country": "DE", "region": "Köln", "eu": true, "asn": 64_500, "latitude": 50.9});
    assert_eq!(events[1], full);

    let check = |lookup: &str| {
        let config = files.path().join("c.yaml");
        fs::write(&config, format!("inputs: [{{udp_port: 1, decode: json, topic: t, lookup: [{lookup}]}}]")).unwrap();
        let output = Command::new(binaries::engine()).args(["run", "--check-config", "--config"]).arg(config).output();
        String::from_utf8(output.ok().filter(|output| !output.status.success()).expect(lookup).stderr).unwrap()
    };
    fs::write(files.path().join("half.mmdb"), &fs::read(&path).unwrap()[..500]).unwrap();
    for (lookup, words) in [
        ("{key: ip, mmdb: geo.mmdb, fields: {a: country.code}}", "has `country.code`"),
        ("{key: ip, mmdb: geo.mmdb, fields: {a: country}}", "a single value"),
        ("{key: ip, mmdb: half.mmdb, fields: {a: b}, optional: true}", "not a complete"),
        ("{key: ip, table: none.csv}", "inputs[0].lookup[0]: cannot read"),
        ("{key: ip, table: none.csv, fields: [source]}", "`source` is already a field"),
        ("{key: ip, table: none.csv, from: dns}", "exactly one of"),
    ] {
        assert!(check(lookup).contains(words), "{lookup}: {}", check(lookup));
    }
}

/// Responds to a query as RFC 1035, section 4.1, describes. Only 127.0.0.1 has a name.
fn dns_response(query: &[u8]) -> Vec<u8> {
    let question = &query[12..12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5];
    let is_known = question.starts_with(b"\x011\x010\x010\x03127");
    let header = [query[0], query[1], 0x85, if is_known { 0x80 } else { 0x83 }, 0, 1, 0, is_known.into(), 0, 0, 0, 0];
    let record: &[u8] = b"\xc0\x0c\0\x0c\0\x01\0\0\0\x3c\0\x0d\x03Gw1\x07example\0";
    [&header[..], question, if is_known { record } else { b"" }].concat()
}

#[test]
fn reverse_dns_names_arrive_in_the_background() {
    let network = match Network::create(1) {
        Ok(network) => network,
        Err(error) => return skipped("reverse_dns_names_arrive_in_the_background", &error.to_string()),
    };
    let (dir, files) = (DataDir::new(), TempDir::new().unwrap());
    fs::write(files.path().join("resolv.conf"), "nameserver 127.0.0.1\noptions timeout:30\n").unwrap();
    fs::write(files.path().join("nsswitch.conf"), "hosts: dns\n").unwrap();
    let script = "for name in resolv.conf nsswitch.conf; do mount --bind $0/$name /etc/$name || exit; done; \
                  { ! test -d /run/nscd || mount -t tmpfs tmpfs /run/nscd; } && exec \"$@\"";
    let lookups = "[{key: source, from: dns}, {key: source, from: dns, fields: {hostname: name}, fill: true}]";
    let input = format!("inputs: [{{udp_port: 5514, decode: syslog, topic: t, lookup: {lookups}}}]\n");
    let wrapper = ["unshare", "--mount", "sh", "-c", script, files.path().to_str().unwrap()];
    let setup = Setup::default().wrapped_by(&wrapper).config(&(dir.storage("") + &input));
    let run = || {
        let (server, engine, mut query) = (UdpSocket::bind("127.0.0.1:53").unwrap(), setup.start(), [0; 512]);
        server.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        send(5514, b"<14>1 - - app - - - first");
        let (length, client) = server.recv_from(&mut query).unwrap();
        // Ingest continues while the query is pending.
        send(5514, b"<14>1 - - app - - - second");
        wait_for_messages(&engine, 0, 2);
        server.send_to(&dns_response(&query[..length]), client).unwrap();
        engine.wait_until("a name", |report| {
            send(5514, b"<14>1 - - app - - - unnamed");
            send(5514, b"<14>1 - own app - - - named");
            records(report, 0)["lookups"][1]["hits"].as_u64() >= Some(4)
        });
        server.set_nonblocking(true).unwrap();
        assert!(server.recv_from(&mut query).is_err(), "the address was queried twice");
        engine.drain().assert_balanced();
    };
    in_namespace(network.namespace(0), run).unwrap();
    let names = logged(&dir).into_iter().map(|(_, event)| json!([event["source_name"], event["hostname"]]));
    let names: Vec<_> = names.collect();
    assert_eq!(names[..2], [json!([null, null]), json!([null, null])]);
    assert!(names.contains(&json!(["gw1.example", "gw1.example"])), "{names:?}");
    assert!(names.contains(&json!(["gw1.example", "own"])), "{names:?}");
}
