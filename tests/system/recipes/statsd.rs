//! The statsd recipes with the reference statsd, and with Debian's carbon, Prometheus and InfluxDB.

use std::fs;
use std::net::{TcpStream, UdpSocket};
use std::process::{Command, Stdio};

use eventstream_support::debian::Suite;
use eventstream_support::process::{Process, capture, child_command};
use eventstream_tests::bridge::carbon::Carbon;
use eventstream_tests::bridge::{WAIT_TIMEOUT, dead_letters, wait_until};
use eventstream_tests::recipe::Recipe;
use eventstream_tests::{http, ports, skipped};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::bridges::full_run::in_full_run;
use crate::prometheus::{self, Prometheus};
use crate::references::{install_statsd, random_statsd_line, statsd_command, unread_bytes};

fn start(command: &mut Command, port: u16) -> Process {
    let mut server = Process::spawn(command.stdout(Stdio::null())).unwrap();
    server.ready_when(WAIT_TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok()).unwrap();
    server
}

#[test]
fn graphite_series_equal_those_of_the_reference() {
    let Some(statsd) = in_full_run("graphite_series_equal_those_of_the_reference", install_statsd) else { return };
    // One datagram cannot be divided between two flushes.
    let mut random = fastrand::Rng::with_seed(2);
    let lines = Vec::from_iter((0..1500).map(|_| random_statsd_line(&mut random)));
    let datagram = lines.join("\n") + "\nodd  name/\u{e4}!:1|c\none:5|ms";
    let renamed = json!({"legacyNamespace": false, "globalPrefix": "all", "prefixTimer": "", "globalSuffix": "h1"});
    let keys =
        "legacy_namespace: false\n        global_prefix: all\n        prefix_timer: ''\n        global_suffix: h1";
    for (graphite, keys) in [(json!({}), "legacy_namespace: true"), (renamed, keys)] {
        let (recipe, [our_port, their_port], [port]) =
            (Recipe::install("statsd-to-graphite"), [(); 2].map(|()| ports::reserved()), ports::free_ports());
        recipe.replace(":2003", &format!(":{our_port}")).replace("legacy_namespace: true", keys);
        let (ours, theirs, engine) = (Carbon::listen(our_port), Carbon::listen(their_port), recipe.engine().start());
        let config = json!({"flushInterval": 5000, "percentThreshold": [50, 90, 99.9], "graphite": graphite,
            "graphiteHost": "127.0.0.1", "graphitePort": their_port});
        let mut reference = Process::spawn(&mut statsd_command(&statsd, &recipe.file(""), port, config)).unwrap();
        reference.ready_when(WAIT_TIMEOUT, || unread_bytes(port).is_some()).unwrap();
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(datagram.as_bytes(), ("127.0.0.1", port)).unwrap();
        recipe.send(8125, datagram.as_bytes());
        let [ours, theirs] = [ours, theirs].map(|carbon| {
            let has_idle_flushes = |(path, values): (&String, &Vec<f64>)| path.contains("gauge.9") && values.len() > 2;
            wait_until("two idle flushes", || carbon.series().iter().any(has_idle_flushes));
            let mut series = carbon.series();
            series.retain(|path, _| !path.contains("statsd."));
            series.values_mut().for_each(|values| values.truncate(2));
            series
        });
        assert!(ours.len() > 200 && ours.keys().eq(theirs.keys()), "{:?} and {:?}", ours.keys(), theirs.keys());
        ours.iter().for_each(|(path, values)| assert_eq!(values, &theirs[path], "{path}"));
        engine.drain().assert_balanced();
    }
}

#[test]
fn carbon_stores_statsd_series() {
    let unpack = || Suite::open("bookworm")?.programs("carbon", &["graphite-carbon"]);
    let Some(root) = in_full_run("carbon_stores_statsd_series", unpack) else { return };
    let (recipe, port) = (Recipe::install("statsd-to-graphite"), ports::reserved());
    let python = |program: &str| {
        let mut command = child_command("/usr/bin/python3");
        command.arg(root.join("usr/bin").join(program)).env("PYTHONPATH", root.join("usr/lib/python3/dist-packages"));
        command
    };
    // With tags, carbon would call graphite-web.
    let config = format!(
        "[cache]\nSTORAGE_DIR = {}\nENABLE_TAGS = False\nLINE_RECEIVER_INTERFACE = 127.0.0.1\nLINE_RECEIVER_PORT = {port}\n\
         PICKLE_RECEIVER_PORT = 0\nCACHE_QUERY_INTERFACE = 127.0.0.1\nCACHE_QUERY_PORT = 0\n",
        recipe.path("/var/log").display()
    );
    fs::write(recipe.file("carbon.conf"), config).unwrap();
    fs::write(recipe.file("storage-schemas.conf"), "[all]\npattern = .\nretentions = 5s:10m\n").unwrap();
    let _carbon =
        start(python("carbon-cache").arg("--config").arg(recipe.file("carbon.conf")).args(["--debug", "start"]), port);
    let engine = recipe.replace(":2003", &format!(":{port}")).engine().start();
    let gateway = recipe.gateway(&engine);
    recipe.send(8125, b"api.hits:30|c\ndb:1:2:3:10|ms");
    for (path, value) in [("stats_counts/api/hits", 30), ("stats_counts/api/hits", 0), ("stats/timers/db/upper_90", 10)]
    {
        let file = recipe.path(&format!("/var/log/whisper/{path}.wsp"));
        wait_until(path, || {
            capture(python("whisper-fetch").arg(&file)).is_ok_and(|points| points.contains(&format!("\t{value}.0")))
        });
    }
    wait_until("the acks", || !gateway.metrics().contains("events_delivered_total{bridge=\"graphite\"} 0\n"));
    engine.drain().assert_balanced();
}

#[test]
fn prometheus_scrapes_statsd_series() {
    let programs = match prometheus::programs() {
        Ok(programs) => programs,
        Err(reason) => return skipped("prometheus_scrapes_statsd_series", reason),
    };
    let recipe = Recipe::install("statsd-to-prometheus");
    let engine = recipe.engine().start();
    let prometheus = Prometheus::start(programs, &recipe.path("/prometheus"), &engine, "/metrics/statsd");
    recipe.send(
        9125,
        b"http.shop.get.duration:20:70|ms|@0.5|#le:1\njobs.mail.failed:2|c\n9.odd\xff:1|g|#a.b:\"\\,__name__:x",
    );
    recipe.send(9125, b"jobs.mail.failed:3|c\njobs_total:1|g\nusers:a|s");
    for (query, value) in [
        ("jobs_total{queue='mail',result='failed'}", 5),
        ("http_request_duration_seconds_bucket{service='shop',le='0.05'}", 2),
        ("_9_odd_{a_b!=''}", 1),
        ("min_over_time(up[1m])", 1),
    ] {
        wait_until(query, || prometheus.value(query) == Some(value));
    }
    engine.drain().assert_balanced();
}

#[test]
fn influxdb_stores_statsd_series_and_lines() {
    let unpack = || Suite::open("bookworm")?.package("influxdb");
    let Some(root) = in_full_run("influxdb_stores_statsd_series_and_lines", unpack) else { return };
    let (recipe, [port, backup_port]) = (Recipe::install("statsd-to-influxdb"), [(); 2].map(|()| ports::reserved()));
    let config = format!(
        "reporting-disabled = true\nreporting-enabled = false\nbind-address = '127.0.0.1:{backup_port}'\n[meta]\ndir = 'meta'\n\
         [data]\ndir = 'data'\nwal-dir = 'wal'\n[http]\nbind-address = '127.0.0.1:{port}'\n"
    );
    fs::write(recipe.file("influxdb.conf"), config).unwrap();
    let engine = recipe.replace(":8086", &format!(":{port}")).replace("flush: 10s", "flush: 1s").engine().start();
    let gateway = recipe.gateway(&engine);
    recipe.send(
        8125,
        b"api.hits,region=eu:3|c|#env:a b=\\\napi.hits,region=eu:4|c|#env:a b=\ndb:1:2:3:10|ms\nload:0.5|g",
    );
    recipe.send(
        8089,
        format!("{0}cpu v=\"text\"\ncpu v=\nlog m=\"a \\\" b\" 5\n{0}", "cpu,host=a v=1\n".repeat(50)).as_bytes(),
    );
    wait_until("a readiness error", || gateway.readiness().contains("the target is failing"));
    let mut command = child_command(root.join("usr/bin/influxd"));
    let _server =
        start(command.args(["-config", "influxdb.conf"]).current_dir(recipe.file("")).stderr(Stdio::null()), port);
    wait_until("the dead letters", || dead_letters(&engine).lines().count() == 2);
    wait_until("the others", || gateway.metrics().contains("events_delivered_total{bridge=\"influxdb\"} 105\n"));
    for (query, expected) in [
        ("count(v) FROM cpu", json!([100])),
        ("m FROM log WHERE time = 5", json!(["a \" b"])),
        ("sum(value) FROM api_hits WHERE region = 'eu' AND env = 'a b=' AND metric_type = 'counter'", json!([7])),
        ("\"count\", median, \"90_percentile\", metric_type FROM db", json!([4, 2.5, 10, "timing"])),
        ("value FROM load", json!([0.5])),
    ] {
        let path = format!("/query?db=telegraf&q=SELECT+{}", utf8_percent_encode(query, NON_ALPHANUMERIC));
        let response: Value = serde_json::from_str(&http::get(port, &path).unwrap().body).unwrap();
        let row = response["results"][0]["series"][0]["values"][0].as_array().map(|row| json!(row[1..]));
        assert_eq!(row, Some(expected), "{query}: {response}");
    }
    engine.drain().assert_balanced();
}
