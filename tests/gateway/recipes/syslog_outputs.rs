//! The recipes that send syslog to an archive, a SIEM and Elasticsearch.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use eventstream_support::process::capture;
use eventstream_tests::bridge::files::read_tree;
use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{WAIT_TIMEOUT, child_of, wait_until};
use eventstream_tests::recipe::Recipe;
use eventstream_tests::{dns, ports};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

#[test]
fn firewall_archive() {
    if !dns::is_served(&[(2, "FW1.example")]) {
        return;
    }
    let recipe = Recipe::install("firewall-archive");
    let engine = recipe.engine().start();
    let gateway = recipe.gateway(&engine);
    let hour = || capture(Command::new("date").args(["-u", "+%Y-%m-%d/%H"])).unwrap().trim().to_owned();
    let first_hour = hour();
    let named = UdpSocket::bind("127.0.0.2:0").unwrap();
    for message in [&b"<189>date=2026-03-14  devname=\"Z\xfcrich\"\tLEEF \n"[..], b"<14>a\n<14>forged"] {
        named.send_to(message, ("127.0.0.1", recipe.port(514))).unwrap();
    }
    TcpStream::connect(("127.0.0.1", recipe.port(514))).unwrap().write_all(b"no priority\n").unwrap();
    wait_until("the lines", || gateway.metric("events_delivered_total") == 3);
    let (root, last_hour) = (recipe.path("/var/log/eventstream-gateway/firewalls"), hour());
    let files = read_tree(&root);
    for (sender, expected) in [
        ("fw1.example", "<189>date=2026-03-14  devname=\"Zürich\"\tLEEF \n<14>a#012<14>forged\n"),
        ("127.0.0.1", "no priority\n"),
    ] {
        let paths = [&first_hour, &last_hour].map(|hour| format!("{sender}/{hour}/messages.log"));
        let text: String = files.iter().filter(|(path, _)| paths.contains(path)).map(|(_, text)| &**text).collect();
        assert_eq!(text, expected, "{files:?}");
    }
    let file = root.join(files.keys().next().unwrap());
    for (path, mode) in file.ancestors().zip([0o640, 0o750, 0o750, 0o750]) {
        let group = capture(Command::new("stat").args(["--format", "%G"]).arg(path)).unwrap();
        assert_eq!((path.metadata().unwrap().mode() & 0o7777, group.trim()), (mode, "adm"), "{path:?}");
    }
    let report = engine.drain();
    report.assert_balanced();
    assert_eq!(report.processed(), 3);
}

#[test]
fn syslog_to_siem() {
    let (recipe, port) = (Recipe::install("syslog-to-siem"), ports::reserved());
    let tls = recipe.trusted_server("/etc/eventstream-gateway/siem-ca.pem");
    let engine = recipe.replace("127.0.0.1:6514", &format!("127.0.0.1:{port}")).engine().start();
    let messages = [&b"<34>Mar  4 09:26:53 h su: L\xfcfter"[..], b"<14>1 - - - - - - two\nlines", b"no header"];
    let gateway = recipe.gateway(&engine);
    messages.iter().for_each(|message| recipe.send(514, message));
    wait_until("a readiness error", || gateway.readiness().contains("the target is failing"));
    let killed = child_of(&engine);
    kill_process(killed.unwrap(), Signal::KILL).unwrap();
    wait_until("the gateway's exit", || child_of(&engine) != killed);

    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    set_socket_timeout(&listener, Timeout::Recv, Some(WAIT_TIMEOUT)).unwrap();
    let session = rustls::ServerConnection::new(tls).unwrap();
    let expected = messages.map(|message| [format!("{} ", message.len()).as_bytes(), message].concat()).concat();
    let mut received = vec![0; expected.len()];
    rustls::StreamOwned::new(session, listener.accept().unwrap().0).read_exact(&mut received).unwrap();
    assert_eq!(received, expected);
    let report = engine.drain();
    report.assert_balanced();
    assert_eq!(report.processed(), 3);
}

#[test]
fn syslog_to_elasticsearch() {
    let recipe = Recipe::install("syslog-to-elasticsearch");
    let server = Server::with_tls(recipe.trusted_server("/etc/eventstream-gateway/http_ca.crt"));
    fs::write(recipe.path("/etc/eventstream-gateway/elasticsearch-password"), "a\n").unwrap();
    let engine = recipe.replace("https://127.0.0.1:9200", &server.url()).engine().start();
    let server = server.answer(|_| Reply { status: 200, body: r#"{"errors": false}"#.to_owned() });
    let gateway = recipe.gateway(&engine);
    recipe.send(514, b"<35>1 2026-03-14T23:26:53.5-02:00 db1 sshd 7 ID1 [a b=\"c\"] text");
    recipe.send(514, b"no header");
    wait_until("the documents", || gateway.metric_of("elasticsearch", "events_delivered_total") == 2);
    // This is `elastic:a` in base64.
    assert!(server.requests()[0].head.contains("Basic ZWxhc3RpYzph"));
    let body: String = server.requests().into_iter().map(|request| request.body).collect();
    let lines: Vec<Value> = body.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let expected = json!({
        "@timestamp": "2026-03-15T01:26:53.500000+00:00", "message": "text", "host": "127.0.0.1", "logsource": "db1",
        "program": "sshd", "pid": "7", "severity": 3, "severity_label": "err", "facility": 4, "facility_label": "auth",
    });
    assert_eq!((&lines[0]["create"]["_index"], &lines[1]), (&json!("syslog-2026.03.15"), &expected));
    let arrival = lines[3]["@timestamp"].as_str().unwrap();
    assert_eq!(lines[2]["create"]["_index"], format!("syslog-{}", arrival[..10].replace('-', ".")));
    assert!(&arrival[..4] >= "2025" && lines[3]["logsource"] == "127.0.0.1", "{}", lines[3]);
    engine.drain().assert_balanced();
}
