//! Tests for the gateway's `--check-config` flag.

use eventstream_tests::bridge::check_with;
use eventstream_tests::certificates::TestCa;

/// Returns the exit code and the output for one bridge.
fn checked(target: &str, flags: &[&str]) -> (Option<i32>, String) {
    let config =
        format!("engine: {{address: '127.0.0.1:1'}}\nbridges:\n- name: a\n  filter: a\n  target: {{{target}}}\n");
    let (status, output) = check_with(&[&["bridge"], flags].concat(), config.as_bytes());
    (status.code(), output)
}

#[test]
fn a_missing_file_is_a_warning_and_with_strict_an_error() {
    let authority = TestCa::new();
    let missing = authority.dir().join("missing").display().to_string();
    for target in [
        format!("postgres: {{url: 'postgresql://u@127.0.0.1:1/d', table: t, password_file: {missing}}}"),
        format!("nats: {{url: 'nats://127.0.0.1:1', credentials_file: {missing}}}"),
        format!("kafka: {{brokers: '127.0.0.1:1', tls: {{ca_file: {missing}}}}}"),
        format!("http: {{url: 'https://127.0.0.1:1', ca_file: {missing}}}"),
    ] {
        for (flags, expected) in [(&[][..], 0), (&["--strict"], 2)] {
            let (code, output) = checked(&target, flags);
            assert!(code == Some(expected) && output.contains(&missing), "{target}: {output}");
        }
    }
    let (signed, other) = (authority.sign("a.test"), authority.sign("b.test"));
    for (key, expected) in
        [(signed.key.to_str().unwrap(), [0, 0]), (&missing, [0, 2]), (other.key.to_str().unwrap(), [2, 2])]
    {
        let tls = format!("{{cert_file: {}, key_file: {key}}}", signed.certificate.display());
        let config = format!("engine: {{address: '127.0.0.1:1'}}\nlisten: {{tls: {tls}}}\n");
        let codes = [&["serve"][..], &["serve", "--strict"]].map(|words| check_with(words, config.as_bytes()).0.code());
        assert_eq!(codes, expected.map(Some), "{key}");
    }
}

#[test]
fn a_shared_group_and_a_star_in_a_filter_are_warnings_and_with_strict_errors() {
    let target = "target: {http: {url: 'http://127.0.0.1:1'}}";
    for (second, expected) in
        [("group: a, filter: a", "bridges a and b have the same group"), ("filter: 'a/*'", "bridge b: filter")]
    {
        let bridges = format!("[{{name: a, filter: a, {target}}}, {{name: b, {second}, {target}}}]");
        let config = format!("engine: {{address: '127.0.0.1:1'}}\nbridges: {bridges}\n");
        for (words, code) in [(&["bridge"][..], 0), (&["bridge", "--strict"], 2)] {
            let (status, output) = check_with(words, config.as_bytes());
            assert!(status.code() == Some(code) && output.matches(expected).count() == 1, "{second}: {output}");
        }
    }
}

#[test]
fn errors_that_need_no_server_are_found_and_show_no_password() {
    let authority = TestCa::new();
    let key = authority.sign("a.test").key.display().to_string();
    for (target, expected) in [
        (&*format!("http: {{url: 'https://127.0.0.1:1', ca_file: {key}}}"), "no certificate"),
        ("http: {url: 'http://127.0.0.1:1', format: loki, labels: {host-name: a}}", "host-name"),
        ("http: {url: 'http://127.0.0.1:1', format: elasticsearch, index: Logs}", "index"),
        ("http: {url: 'u:secret@127.0.0.1:1'}", "http://"),
        ("http: {url: 'http://u:secret@127.0.0.1:99999'}", "url"),
        ("http: {url: 'http://127.0.0.1:1', headers: {authorization: \"secret\\n\"}}", "headers.authorization"),
        ("kafka: {brokers: '127.0.0.1:1', settings: {sasl.pasword: secret}}", "sasl.pasword"),
        ("kafka: {brokers: '127.0.0.1:1', settings: {acks: 1}}", "acks"),
        ("kafka: {brokers: '127.0.0.1:1', settings: {transactional.id: a}}", "transactional.id"),
        (
            "kafka: {brokers: '127.0.0.1:1', username: a, settings: {sasl.mechanisms: GSSAPI}}",
            "Kerberos (GSSAPI) is not",
        ),
        ("kafka: {brokers: '127.0.0.1:1', tls: {server_name: a.test}}", "server_name: not supported"),
        ("http: {url: 'http://u:secret@127.0.0.1:1/_bulk/?a=b', format: elasticsearch}", "remove /_bulk"),
        ("http: {url: 'http://127.0.0.1:1/loki/api/v1/push', format: loki}", "remove /loki"),
        ("http: {url: 'http://127.0.0.1:1', headers: {Content-Encoding: gzip}}", "Content-Encoding"),
        ("postgres: {url: 'postgresql://127.0.0.1:1/d', table: ''}", "not a table name"),
        ("postgres: {url: 'postgresql://127.0.0.1:1/d', table: a.b.c.d}", "not a table name"),
        ("postgres: {url: 'postgresql://127.0.0.1:1/d', table: '\"My Events\"'}", "without SQL quotes"),
        ("nats: {url: 'nats://127.0.0.1:1', subject: 'a..{1}'}", "empty token"),
        ("nats: {url: 'nats://127.0.0.1:1', subject: 'a.>'}", "wildcards"),
        ("nats: {url: 'nats://127.0.0.1:1', tls: {server_name: 'a b'}}", "server_name"),
        ("postgres: {url: 'postgresql://u:secret@127.0.0.1:1/d?sslmode=disable', table: t, tls: {}}", "sslmode"),
    ] {
        let (code, output) = checked(target, &[]);
        assert!(code == Some(2) && output.contains(expected) && !output.contains("secret"), "{target}: {output}");
        assert!(!output.contains("recompile"), "{target}: {output}");
    }
}

#[test]
fn origins_that_cannot_match_and_a_shared_port_are_errors() {
    for (text, expected) in [
        ("origins: ['https://*.example']", "wildcards"),
        ("origins: ['https://a.example:443']", "default port"),
        ("origins: ['https://A.example']", "lowercase"),
        ("status: {address: '127.0.0.1:8090'}", "already used by listen.address"),
    ] {
        let (status, output) = check_with(&["serve"], format!("engine: {{address: '127.0.0.1:1'}}\n{text}").as_bytes());
        assert!(status.code() == Some(2) && output.contains(expected), "{text}: {output}");
    }
}

#[test]
fn yaml_warnings_fail_a_strict_check() {
    let target = "http: {url: 'http://127.0.0.1:1', headers: {a: '${token}'}}";
    assert_eq!([checked(target, &[]).0, checked(target, &["--strict"]).0], [Some(0), Some(2)]);
    let config = b"engine: {address: '${host}:1'}";
    let codes = [&["serve"][..], &["serve", "--strict"]].map(|words| check_with(words, config).0.code());
    assert_eq!(codes, [Some(0), Some(2)]);
}
