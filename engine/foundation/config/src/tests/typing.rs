//! Tests for units, environment variables, and hints about common typing mistakes.

use std::time::Duration;

use super::super::{Config, parse_users};
use super::parse;

fn with_variables(text: &str) -> Result<Config, String> {
    let variables = [
        ("PORT", "9001"),
        ("NODE", "7"),
        ("SIZE", "1GiB"),
        ("OFF", "false"),
        ("ODD", "x, class: batch} # '"),
        ("SECRET", "hunter2"),
    ];
    let lookup = |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
    Config::parse_with(text, "c.yaml", &lookup).map_err(|errors| errors.to_string())
}

#[test]
fn units_equal_plain_numbers() {
    let with_units = "storage: {retention_bytes: 20GiB, retention_age_ms: 3d}\nlayout: {poll_interval_us: 1ms}\n\
                      dlq: {shed_bytes_per_s: 1.5 MB}\ncontrol: {dropping: {worker_latency_ms: {enter: 1s}}}";
    let plain = "storage: {retention_bytes: 21474836480, retention_age_ms: 259200000}\nlayout: {poll_interval_us: 1000}\n\
                 dlq: {shed_bytes_per_s: 1500000}\ncontrol: {dropping: {worker_latency_ms: {enter: 1000}}}";
    assert_eq!(parse(with_units).unwrap(), parse(plain).unwrap());
    assert_eq!(parse(plain).unwrap().storage.policy.retention_age, Some(Duration::from_secs(3 * 86_400)));
}

#[test]
fn variables_take_the_type_of_their_key_and_cannot_add_keys() {
    let text = "# ${UNSET}\nlisten:\n  tcp_port: ${PORT}\n  udp_port: '${PORT}'\nadmin: {enabled: '${OFF}'}\n\
                storage: {directory: '/d/${NODE}/$${NODE}', retention_bytes: '${SIZE}'}\n\
                topics: [{name: '${NODE}', class: realtime}, {name: '${ODD}', class: realtime}]";
    let config = with_variables(text).unwrap();
    assert_eq!((config.listen.tcp_port, config.listen.udp_port, config.admin.enabled), (9001, 9001, false));
    assert_eq!(config.storage.directory, Some("/d/7/${NODE}".into()));
    assert_eq!(config.storage.policy.retention_bytes, 1 << 30);
    assert_eq!((&*config.topics[0].name, &*config.topics[1].name), ("7", "x, class: batch} # '"));
    assert_eq!((config.validate(), config.warnings()), (Ok(()), Vec::new()));
    assert!(with_variables("${NODE}: 1").unwrap_err().contains("${NODE}: unknown key"));
}

#[test]
fn an_unset_variable_is_one_error_with_its_name() {
    for text in ["storage: {directory: '/d/${UNSET}'}", "udp: {allow: ['${UNSET}']}", "udp: {batch: '${UNSET}'}"] {
        let error = with_variables(text).unwrap_err();
        assert!(error.contains("variable UNSET is not set") && error.lines().count() == 1, "{error}");
    }
}

#[test]
fn patterns_that_are_taken_literally_give_a_warning() {
    for (text, warning) in [
        ("storage: {directory: '/d/${NODE:-a}'}", "c.yaml:1:22: `${` is taken literally"),
        ("topics: [{name: !a b, class: batch}]", "is a YAML tag"),
        ("inputs: [{udp_port: 514, format: lines, topic: a/*}]", "inputs[0].topic: `*`"),
    ] {
        let warnings = parse(text).unwrap().warnings();
        assert!(warnings.len() == 1 && warnings[0].contains(warning), "{text}: {warnings:?}");
    }
}

#[test]
fn errors_name_the_likely_cause() {
    for (text, cause) in [
        ("listen:\n  udp_port:\u{a0}9002\n\n  tcp_port: 9001", "in line 2, there is a no-break space (U+00A0)"),
        ("listen:\n  udp_address:\u{a0}a\n  tcp_port: ${PORT}", "no-break space"),
        ("listen:\n\u{a0}\u{a0}udp_port: 9002", "no-break space"),
        ("listen:\n  udp_port: 9\u{202f}002", "no-break space (U+202F)"),
        ("listen:\n  udp_address: “::”", "typographic quote"),
        ("listen:\n  tcp_address: ::", "quotes around an IPv6 address"),
        ("listen: {tcp_address: ::, tcp_port: 1}", "quotes around an IPv6 address"),
        ("cluster:\n  listen: [::1]:7400", "quotes around an IPv6 address"),
        ("inputs:\n- {udp_port: 5514, format: datagram, topic: syslog/{source}}", "quotes around a value with braces"),
        ("inputs:\n- udp_port: 5514\n  format: lines\n  topic: {source}", "quotes around a value with braces"),
        ("listen: {tcp_port: ${PORT}}", "quotes around a value with braces"),
        ("cluster:\n  topics:\n  - #", "starts with #"),
        ("listen:\n  udp_port:9002\n  tcp_port: 9001", "space after its colon"),
        ("listen: {udp_port:9002}", "space after its colon"),
        ("layout: {cpus: 2}", "brackets"),
    ] {
        let error = parse(text).expect_err(text);
        assert!(error.contains(cause), "{text}: {error}");
    }
    let error = parse("udp: {batch: 0, allow: ['::/0']} # “a”\u{a0}").unwrap_err();
    assert!(error.ends_with("(datagrams)"), "{error}");
}

#[test]
fn errors_quote_neither_credentials_nor_variables() {
    for text in [
        "tracing: {endpoint: 'htp://u:hunter2@h'}",
        "tracing: {endpoint: 'http://h/?k=hunter2'}",
        "tracing: u:hunter2@h",
        "tracing: {password:hunter2}",
        "tracing: {endpoint: '${SECRET}'}",
        "udp: {allow: ['${SECRET}'], batch: '${SECRET}', gro: '${SECRET}'}",
        "log: {level: 'info, ${SECRET}=debug'}",
        "hunter2",
    ] {
        let error = with_variables(text).expect_err(text);
        assert!(!error.contains("hunter2"), "{text}: {error}");
    }
    let token = format!("{}{}", eventstream_protocol::TOKEN_PREFIX, "hunter2".repeat(6));
    let error = parse_users(&format!("users: [{token}, {{name: a {token}}}, {{{token}}}]"), "u").unwrap_err();
    assert!(!error.to_string().contains("hunter2"), "{error}");
}

#[test]
fn the_gateways_yaml_is_accepted() {
    let short = "tcp: {enabled: no}\nudp: {batch: '32'}\nlayout: {cpus: }\n\
                 inputs: [&first {udp_port: 1, format: lines, topic: 007}, {<<: *first, udp_port: 2}]";
    let plain = "tcp: {enabled: false}\nudp: {batch: 32}\n\
                 inputs: [{udp_port: 1, format: lines, topic: '007'}, {udp_port: 2, format: lines, topic: '007'}]";
    assert_eq!(parse(short).unwrap(), parse(plain).unwrap());
}

#[test]
fn bridges_are_compared_but_neither_expanded_nor_printed() {
    let text = "bridges: [{url: 'hunter2 ${UNSET}', lanes: 1}]";
    let config = with_variables(text).unwrap();
    assert!(!format!("{config:?}{}", serde_json::json!(config)).contains("hunter2"));
    assert_eq!(config, with_variables(&format!("# a comment\n{text}")).unwrap());
    assert_ne!(config, with_variables(&text.replace('1', "2")).unwrap());
    let is_refused = |new| super::refused_file(&config, &parse(new).unwrap()).is_some();
    assert_eq!(["udp: {}", "udp: {}\nbridges:", "bridges: []"].map(is_refused), [true, true, false]);
}
