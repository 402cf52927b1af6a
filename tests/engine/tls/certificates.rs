//! Certificates that are renewed, invalid or missing while clients are connected.

use std::fs;

use eventstream_client::{Endpoint, Error, Message, Options, Publisher, Status, Tls};
use eventstream_support::process::capture;
use eventstream_tests::certificates::{Signed, TestCa};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Engine, Setup, finding};
use eventstream_tests::ports::reserved;

use super::publisher;

/// Publishes one event and returns its outcome.
fn publish(publisher: &Publisher) -> Result<Status, Error> {
    let receipt = publisher.publish(Message::new("tls/one", "1")).unwrap();
    receipt.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").map(|answer| answer.status)
}

fn copy(from: &Signed, to: &Signed) {
    fs::copy(&from.certificate, &to.certificate).unwrap();
    fs::copy(&from.key, &to.key).unwrap();
}

fn reload_error(engine: &Engine) -> String {
    capture(&mut engine.command(&["reload"])).unwrap_err().to_string()
}

#[test]
fn a_reload_takes_renewed_certificates_and_keeps_connections() {
    let (old, new) = (TestCa::new(), TestCa::new());
    let (files, renewed) = (old.sign("127.0.0.1"), new.sign("127.0.0.1"));
    let engine = Setup::default().config(&files.section("")).start();
    let connected = publisher(&engine, old.trusted());
    assert_eq!(publish(&connected), Ok(Status::Processed));

    copy(&renewed, &files);
    engine.ask(&["reload"]);
    assert_eq!(publish(&connected), Ok(Status::Processed), "on the old connection");
    assert_eq!(publish(&publisher(&engine, new.trusted())), Ok(Status::Processed));
    let refused = publish(&publisher(&engine, old.trusted())).unwrap_err().to_string();
    assert!(refused.contains("a CA that this client does not trust"), "{refused}");

    // Each of these reloads fails with a specific error and changes nothing.
    fs::copy(old.sign("other").key, &files.key).unwrap();
    let error = reload_error(&engine);
    assert!(error.contains("tls.key_file") && error.contains("does not match the first certificate"), "{error}");
    copy(&new.sign_until("127.0.0.1", 2021), &files);
    let error = reload_error(&engine);
    assert!(error.contains("tls.cert_file") && error.contains("expired on"), "{error}");
    fs::write(&files.certificate, "no certificate").unwrap();
    let error = reload_error(&engine);
    assert!(error.contains(&files.certificate.display().to_string()) && error.contains("no certificate"), "{error}");
    fs::remove_file(&files.certificate).unwrap();
    let error = reload_error(&engine);
    assert!(error.contains("cannot be read"), "{error}");
    assert!(engine.wait_for_log("keeping the current configuration", WAIT_TIMEOUT).is_some());
    assert_eq!(publish(&publisher(&engine, new.trusted())), Ok(Status::Processed), "with the last good certificate");
    assert_eq!(publish(&connected), Ok(Status::Processed), "on the first connection");
    drop(connected);

    engine.rewrite_config("");
    let reloaded = engine.command(&["reload", "--strict"]).output().unwrap();
    assert_eq!(reloaded.status.code(), Some(1));
    let reported = String::from_utf8(reloaded.stdout).unwrap();
    assert!(reported.contains("need a restart: tls.cert_file, tls.key_file"), "{reported}");
    engine.drain().assert_balanced();
}

#[test]
fn clients_need_a_certificate_where_the_engine_asks_for_one() {
    let (authority, untrusted_ca) = (TestCa::new(), TestCa::new());
    for versions in ["min_version: TLSv1.3", "min_version: TLSv1.2"] {
        let more = format!("{versions}, client_ca_file: {}", authority.file().display());
        let engine = Setup::default().config(&authority.sign("127.0.0.1").section(&more)).start();
        let with = |signed: Signed| authority.trusted().client_certificate(signed.certificate, signed.key);
        assert_eq!(publish(&publisher(&engine, with(authority.sign("client")))), Ok(Status::Processed));
        let refused = |tls: Tls| match publish(&publisher(&engine, tls)) {
            Err(Error::Socket(why)) => why,
            other => panic!("{other:?}"),
        };
        let why = refused(authority.trusted());
        assert!(why.contains("a client certificate is required"), "{why}");
        assert!(
            engine
                .wait_for_log("the client sent no certificate, but tls.client_ca_file requires one", WAIT_TIMEOUT)
                .is_some()
        );
        let why = refused(with(authority.sign_until("client", 2021)));
        assert!(why.contains("this client's certificate has expired"), "{why}");
        let why = refused(with(untrusted_ca.sign("client")));
        assert!(why.contains("a CA that the engine does not trust"), "{why}");
        let ended = engine.drain();
        ended.assert_balanced();
        assert_eq!(ended.count("/events/accepted"), 1);
        assert_eq!(ended.report["counters"]["tls_handshakes_failed"], 3);
    }
}

#[test]
fn a_client_refuses_an_engine_of_another_name() {
    let authority = TestCa::new();
    let engine = Setup::default().config(&authority.sign("engine.example").section("")).start();
    let refused = publish(&publisher(&engine, authority.trusted())).unwrap_err().to_string();
    assert!(refused.contains("for another name") && refused.contains("engine.example"), "{refused}");
    assert_eq!(publish(&publisher(&engine, authority.trusted().server_name("engine.example"))), Ok(Status::Processed));
    engine.drain().assert_balanced();
}

#[test]
fn a_client_reports_a_ca_certificate_used_by_the_engine() {
    let authority = TestCa::new();
    let engine = Setup::default().config(&authority.itself().section("")).start();
    let refused = publish(&publisher(&engine, authority.trusted())).unwrap_err().to_string();
    assert!(refused.contains("basicConstraints=CA:FALSE"), "{refused}");
    engine.drain().assert_balanced();
}

#[test]
fn wrong_files_are_named_before_anything_is_sent() {
    let authority = TestCa::new();
    let (own, other) = (authority.sign("client"), authority.sign("other"));
    let refused = |tls: Tls| match Publisher::connect(&Endpoint::new("127.0.0.1:1").tls(tls), Options::default()) {
        Err(Error::Usage(why)) => why,
        other => panic!("{other:?}"),
    };
    let why = refused(Tls::new().ca_file("/no/such/file"));
    assert!(why.contains("/no/such/file"), "{why}");
    let why = refused(authority.trusted().client_certificate(&own.certificate, &other.key));
    assert!(why.contains("does not match the certificate"), "{why}");
    let why = refused(authority.trusted().server_name("a b"));
    assert!(why.contains("`a b` is neither a host name nor an IP address"), "{why}");
}

#[test]
fn expired_certificates_are_served_and_reported_on_every_port() {
    let authority = TestCa::new();
    let files = authority.sign_until("127.0.0.1", 2021);
    // A renewal at the end of the file is not the certificate that is served.
    let chain = [&files, &authority.sign("127.0.0.1")].map(|signed| fs::read(&signed.certificate).unwrap());
    fs::write(&files.certificate, chain.concat()).unwrap();
    let (tls, ca) = (files.section(""), authority.file());
    let input = files.section(&format!("client_ca_file: {ca:?}"));
    let cluster = files.section(&format!("ca_file: {ca:?}"));
    let directory = authority.dir().join("data");
    let config = format!(
        "{tls}inputs: [{{tcp_port: {}, format: lines, topic: a, {}}}]\nstorage: {{directory: {directory:?}}}\n\
         cluster: {{topics: [b], node: 1, nodes: [{{id: 1, address: '127.0.0.1:{}'}}], {}}}\n",
        reserved(),
        input.trim(),
        reserved(),
        cluster.trim()
    );
    let engine = Setup::default().with_http().admin(tls.trim()).config(&config).start();
    let refused = publish(&publisher(&engine, authority.trusted())).unwrap_err().to_string();
    assert!(refused.contains("expired"), "the client judges the dates: {refused}");
    let report = engine.status();
    let findings = report["findings"].as_array().unwrap().iter().filter(|it| it["condition"] == "certificate_expires");
    let settings = Vec::from_iter(findings.map(|it| it["subject"].as_str().unwrap().split_once(':').unwrap().0));
    assert_eq!(settings, ["tls.cert_file", "admin.tls.cert_file", "inputs[0].tls.cert_file"]);
    assert!(finding(&report, "cluster_certificate_expires").is_some());
    let metrics = eventstream_admin::prometheus(&serde_json::from_value(report).unwrap());
    let series = metrics.lines().filter(|line| line.starts_with("eventstream_certificate_expiry_timestamp_seconds{"));
    assert_eq!(series.count(), 6, "four certificates and two CAs");

    // The expired files do not block other changes.
    engine.ask(&["reload"]);
    copy(&authority.sign("127.0.0.1"), &files);
    engine.ask(&["reload"]);
    assert!(!engine.status()["findings"].to_string().contains("certificate_expires"));
    assert_eq!(publish(&publisher(&engine, authority.trusted())), Ok(Status::Durable));
    engine.drain().assert_balanced();
}

#[test]
fn an_engine_with_half_a_certificate_does_not_start() {
    let authority = TestCa::new();
    let signed = authority.sign("127.0.0.1");
    for (config, why) in [
        (format!("tls: {{cert_file: {}}}\n", signed.certificate.display()), "tls.cert_file needs tls.key_file"),
        (
            format!("tls: {{client_ca_file: {}}}\n", authority.file().display()),
            "tls.client_ca_file needs tls.cert_file",
        ),
    ] {
        let (status, reported) = Setup::default().config(&config).launch().refused();
        assert!(!status.success() && reported.contains(why), "{reported}");
    }
}
