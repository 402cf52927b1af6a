use eventstream_settings::Reference;

use super::*;

const VALID: &str = "engine: {address: '127.0.0.1:8081'}\nbridges:\n- name: a\n  filter: logs/#\n  lanes: 2\n  target:\n    http: {url: 'http://127.0.0.1:1'}\n";

#[test]
fn a_short_file_is_enough() {
    let config = Config::parse(VALID).unwrap();
    let batch = config.bridges[0].batch();
    assert_eq!((config.bridges[0].lanes(), batch.events, config.status.is_none()), (2, 1000, true));
}

#[test]
fn settings_that_cannot_have_their_effect_cause_one_warning() {
    for (target, expected) in [
        ("http: {url: 'http://a/{1}'}", Some("http.url: this key is not a template")),
        ("http: {url: 'http://a', headers: {topic: 'a {syslog.host}'}}", Some("headers.topic: this key is not")),
        (r#"http: {url: 'http://a/%C3%A4', headers: {a: '{"b":1}', c: '{0a-1b}'}}"#, None),
        ("http: {url: 'http://a', labels: {a: b, c: d}}", Some("only `format: loki`")),
        ("http: {url: 'http://a', format: elasticsearch, index: 'a-%y'}", Some("index: `%`")),
        ("http: {url: 'http://a', format: loki, labels: {a: '{{ host }}'}}", Some("labels.a: `%`")),
        (
            "graphite: {address: 'a:1', legacy_namespace: false, global_prefix: '{source}'}",
            Some("global_prefix: this key is not"),
        ),
        ("file: {path: /a, line: '%HOSTNAME% %msg%'}", Some("line: `%`")),
        ("file: {rules: [{path: /a, line: '$HOST'}]}", Some("rules[0].line: `%`")),
        ("file: {path: /a, line: '{syslog.tag}{syslog.message}'}", Some("put a space")),
        (r"file: {path: /a, line: '{a}\n'}", Some("double quotes")),
        (r"file: {path: /a, line: '{a}\t{b}'}", Some("double quotes")),
        (r#"file: {path: /a, line: "{a}\t{b}\n"}"#, None),
        (r#"file: {path: '/{time:%Y}', line: '%ASA-1: 5% of $5 {{"a":{a}}} {syslog.tag} {syslog.message}'}"#, None),
        (r#"file: {rules: [{path: /a, where: 'a matches "b{2}"'}]}"#, None),
    ] {
        let warnings = Config::parse(&VALID.replace("http: {url: 'http://127.0.0.1:1'}", target)).unwrap().warnings();
        assert_eq!(warnings.len(), expected.iter().len(), "{target}: {warnings:?}");
        assert!(expected.is_none_or(|text| warnings[0].contains(text)), "{warnings:?}");
    }
}

#[test]
fn the_generated_files_are_current() {
    let (bridge, serve) = (Reference::of::<Config>(), Reference::of::<ServeConfig>());
    let files = [
        ("configs/schemas/gateway-bridge.json", bridge.schema()),
        ("configs/schemas/gateway-serve.json", serve.schema()),
        ("docs/reference/gateway-bridge.md", bridge.page()),
        ("docs/reference/gateway-serve.md", serve.page()),
    ];
    eventstream_settings::keep_current(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &files);
}

#[test]
fn the_examples_are_valid() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../configs/gateway");
    let examples: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(!examples.is_empty());
    for path in examples {
        match path.file_name().is_some_and(|name| name == "serve.yaml") {
            true => _ = ServeConfig::load(&path).unwrap(),
            false => _ = Config::load(&path).unwrap(),
        }
    }
}

#[test]
fn errors_identify_the_invalid_setting() {
    for (from, to, named) in [
        ("lanes: 2", "lanes: 0", "line 5, column 10: bridges[0].lanes: value 0 is outside the range 1..=64"),
        ("lanes: 2", "lane: 2", "lane"),
        ("lanes: 2", "where: a = 1", "bridge a: where: column 3: unknown operator `=`; did you mean `==`?"),
        ("http://127", "127", "must start with http:// or https://"),
        ("http: {url: 'http://127.0.0.1:1'}", "postgres: {url: 'x=', table: a}", "invalid database address"),
        ("http: {url: 'http://127.0.0.1:1'}", "http: {url: 'http://a', index: 'a-{host:low}'}", "{host:low}"),
        ("lanes: 2", "time_zone: Europe/Berlim", "time_zone: expected a name such as"),
        ("lanes: 2", "shape: {rename: {a: b}, add: {b.c: 1}}", "`b` and `b.c`"),
        ("lanes: 2", "shape: {text: '{a}', keep: [a]}", "shape.text"),
        ("http: {url: 'http://127.0.0.1:1'}", "file: {path: '{app}.log'}", "absolute"),
        ("http: {url: 'http://127.0.0.1:1'}", "file: {path: '/a/{app}/../b'}", "`..`"),
        ("http: {url: 'http://127.0.0.1:1'}", "file: {path: /a, mode: 999}", "octal"),
        ("http: {url: 'http://127.0.0.1:1'}", "file: {path: /a, format: csv}", "columns"),
        ("http: {url: 'http://127.0.0.1:1'}", "file: {rules: [{where: a = 1, path: /a}]}", "column 3"),
        ("http: {url: 'http://127.0.0.1:1'}", "file: {path: /a, rules: [{discard: true}]}", "rules[0]"),
        ("8081'}", "8081', tls: {key_file: k}}", "engine.tls: cert_file and key_file must be set together"),
        (":1'}", ":1', username: a}", "http.username and password_file must be set together"),
        (":1'}", ":1', username: a, password_file: b, token_file: c}", "excludes token_file"),
        (":1'}", ":1', cert_file: a, key_file: b}", "cert_file: this key requires an https:// URL"),
        ("filter: logs/#", "", "filter"),
        (
            "http: {url: 'http://127.0.0.1:1'}",
            "clickhouse: {url: 'a:8123', table: a}",
            "clickhouse.url: the value must",
        ),
        ("http: {url: 'http://127.0.0.1:1'}", "parquet: {directory: a, s3: {bucket: b}}", "either this key or `s3`"),
        ("http: {url: 'http://127.0.0.1:1'}", "parquet: {directory: a, columns: {Hour: text}}", "reserved"),
        ("http: {url: 'http://127.0.0.1:1'}", "parquet: {directory: a, schema: flow, columns: {Bytes: text}}", "case"),
        ("http: {url: 'http://127.0.0.1:1'}", "parquet: {directory: a, columns: {a: int}}", "int8 to int64"),
        ("http: {url: 'http://127.0.0.1:1'}", "parquet: {s3: {bucket: a/b}}", "parquet.s3.bucket"),
        (
            "http: {url: 'http://127.0.0.1:1'}",
            "parquet: {s3: {bucket: a, role_arn: b}}",
            "s3.role_arn: this key requires",
        ),
        ("http: {url: 'http://127.0.0.1:1'}", "parquet: {s3: {bucket: a, kms_key_id: b}}", "s3.kms_key_id"),
        ("http: {url: 'http://127.0.0.1:1'}", "syslog: {address: 'a:1', transport: tcp, tls: {}}", "transport tls"),
        ("http: {url: 'http://127.0.0.1:1'}", "kafka: {brokers: 'a:1', key: app}", "{payload.NAME}"),
    ] {
        assert!(VALID.contains(from), "{from}");
        let error = Config::parse(&VALID.replace(from, to)).unwrap_err();
        assert!(error.contains(named), "{to}: {error}");
    }
    let none = Config::parse("engine: {address: 'a:1'}\nbridges: []\n").unwrap_err();
    assert!(none.contains("at least one bridge"), "{none}");
}

#[test]
fn sizes_durations_and_variables_are_read() {
    let text = VALID.replace("lanes: 2", "lanes: ${LANES}\n  batch: {bytes: 2MiB, wait_ms: 1.5s}\n  ack_wait_ms: 2m");
    let text = text.replace(":1'}", ":1', json: '${JSON}', headers: {A: 'Bearer ${LANES}', B: '$${LANES}'}}");
    let lookup = |name: &str| Some(if name == "JSON" { "true" } else { "3" }.to_owned());
    let (config, _) = parse_redacted::<Config>(&text, &lookup).unwrap();
    let (bridge, batch) = (&config.bridges[0], config.bridges[0].batch());
    assert_eq!((bridge.lanes(), batch.bytes, batch.wait.as_millis(), bridge.ack_wait_ms), (3, 2 << 20, 1500, 120_000));
    let Target::Http(http) = &bridge.target else { panic!("{bridge:?}") };
    assert!(http.json && http.headers.values().eq(["Bearer 3", "${LANES}"]), "{http:?}");
    let unset = parse_redacted::<Config>(&text, &|_| None).unwrap_err().to_string();
    assert!(unset.starts_with("line 5, column 10: bridges[0].lanes: the environment variable LANES"), "{unset}");
}

#[test]
fn anchors_merge_keys_tags_and_unquoted_scalars_keep_their_meaning() {
    let text = "engine: {address: 'a:1'}\nlog:\nbridges:\n- &first\n  name: 007\n  filter: a\n  target: !http\n    url: http://a\n    \
                json: yes\n    headers: {A: &hex 0x1F, B: 1.10, C: True, D: 12e45678, E: *hex}\n- {<<: *first, name: b}";
    let config = Config::parse(text).unwrap();
    assert!(config.bridges.iter().map(|bridge| &bridge.name).eq(["007", "b"]));
    for bridge in &config.bridges {
        let Target::Http(http) = &bridge.target else { panic!("{bridge:?}") };
        assert!(http.json && http.headers.values().eq(["0x1F", "1.10", "True", "12e45678", "0x1F"]), "{http:?}");
    }
}

#[test]
fn errors_never_contain_passwords() {
    for (target, named) in [
        ("postgres: {url: 'postgresql://u:geheim@h:x/d', table: a}", "invalid database address"),
        ("postgres:\n      url: postgresql://u:geheim@h/d\n      tabel: t", "postgres.tabel: unknown key"),
        ("postgres: {url: postgresql://u:a,geheim,b@h/d, table: a}", "line 7"),
        ("postgres: {url: 'postgresql://u:geheim@h/d', table: }", "postgres.table: expected a string"),
        ("postgres: postgresql://u:geheim@h/d", "expected a mapping"),
        ("postgres: {url: 'postgresql://u:geheim@h/d, table: a}", "invalid YAML"),
        ("http: {url: 'u:geheim@h'}", "must start with http://"),
        ("http: {url: 'http://h', timeout_ms: geheim}", "write a duration"),
        ("http: {url: 'http://h', format: geheim}", "expected one of lines"),
        ("http: {url: 'http://h', headers: Bearer geheim}", "expected a mapping"),
        ("http: {url: 'http://h', headers: {A:geheim}}", "expected a string"),
        ("http: {url: 'http://h', headers: {geheim: a, geheim: b}}", "repeated"),
        ("http: {url: 'http://h', headers: {A: *geheim}}", "quotes"),
        ("http: {url: http://u:geheim@h, index: logs-{topic}}", "quotes around a value with braces"),
        ("http:\n      url:\u{a0}http://u:geheim@h\n      json: true", "no-break space"),
    ] {
        let error = Config::parse(&VALID.replace("http: {url: 'http://127.0.0.1:1'}", target)).unwrap_err();
        assert!(error.contains(named) && !error.contains("geheim"), "{target}: {error}");
    }
}

#[test]
fn victorialogs_gets_only_the_defaults_that_the_user_has_not_set() {
    let keys = ":1?_stream_fields=app', format: victorialogs, headers: {VL-Msg-Field: text}}";
    let config = Config::parse(&VALID.replace(":1'}", keys)).unwrap();
    let Target::Http(http) = &config.bridges[0].target else { panic!("{config:?}") };
    assert_eq!(http.uri().unwrap().query(), Some("_time_field=time&_stream_fields=app"));
}

#[test]
fn a_copied_group_with_another_filter_makes_rivals() {
    for (filter, rivals) in [("other", [Some("b"), Some("a")]), ("logs/#", [None, None])] {
        let copy = format!("- {{name: b, group: a, filter: '{filter}', target: {{http: {{url: 'http://a'}}}}}}");
        let config = Config::parse(&(VALID.to_owned() + &copy)).unwrap();
        assert_eq!(Vec::from_iter(config.bridges.iter().map(|it| it.origin.rival.as_deref())), rivals, "{filter}");
    }
}

#[test]
fn unset_buffers_fit_a_share_of_the_memory_limit() {
    let sizes = |keys: &str, memory_bytes| {
        let bridge = format!("{{name: a, filter: a, target: {{file: {{path: /a}}}}, {keys}}}");
        let mut config = Config::parse(&format!("engine: {{address: 'a:1'}}\nbridges: [{bridge}]")).unwrap();
        let bridge = Bridge { memory_bytes, ..config.bridges.remove(0) };
        (bridge.in_flight(), bridge.batch().events, bridge.batch().bytes >> 20)
    };
    assert_eq!(sizes("", 256 << 20), (65_536, 32_768, 32));
    assert_eq!(sizes("", 32 << 20), (8192, 4096, 4));
    assert_eq!(sizes("batch: {events: 20000}", 32 << 20), (20_000, 20_000, 4));
    assert_eq!(sizes("max_in_flight: 50000", 32 << 20).0, 50_000);
}

#[test]
fn an_unset_parquet_file_size_fits_a_share_of_the_memory_limit() {
    for (keys, memory_bytes, file_mib) in
        [("", usize::MAX, 64), ("", 32 << 20, 4), ("file_bytes: 16777216", 32 << 20, 16)]
    {
        let (target, _) = from_yaml::<ParquetTarget>(&format!("{{directory: /a, {keys}}}")).unwrap();
        assert_eq!(target.file_bytes(memory_bytes) >> 20, file_mib, "{keys} in {memory_bytes}");
    }
}
