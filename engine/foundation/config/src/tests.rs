//! Tests that the documented defaults match the code, that every error has a location, and that no input causes a
//! panic.

mod advice;
mod refusals;
mod typing;

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use serde_json::Value as Json;

use super::*;

const DEFAULT_YAML: &str = include_str!("../../../../configs/default.yaml");
const DEDICATED_YAML: &str = include_str!("../../../../configs/dedicated.yaml");

/// Parses `text`, and checks that `validate` also accepts the result.
fn parse(text: &str) -> Result<Config, String> {
    let config = Config::parse(text, "c.yaml").map_err(|errors| errors.to_string())?;
    assert_eq!(config.validate(), Ok(()), "{text}");
    Ok(config)
}

#[test]
fn an_empty_text_is_the_default() {
    for text in ["", "# nothing\n", "{}", "udp:\ntcp: {}\n", "---\n...\n"] {
        assert_eq!(parse(text), Ok(Config::default()), "{text:?}");
    }
}

#[test]
fn the_documented_defaults_are_the_defaults() {
    assert_eq!(parse(DEFAULT_YAML), Ok(Config::default()));
}

/// Printing the default configuration as YAML and parsing it again gives the same configuration.
#[test]
fn a_printed_configuration_reads_back() {
    let printed = serde_saphyr::to_string(&Config::default()).expect("prints");
    assert_eq!(parse(&printed), Ok(Config::default()), "{printed}");
}

fn leaf_keys(path: &str, value: &Json, keys: &mut BTreeSet<String>) {
    match value {
        Json::Object(map) => {
            for (key, value) in map {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                keys.insert(path.clone());
                leaf_keys(&path, value, keys);
            }
        }
        _ => assert!(!path.is_empty()),
    }
}

/// Returns each key path in `default.yaml`, with the comment lines directly above it.
fn documented_keys() -> Vec<(String, Vec<&'static str>)> {
    let mut path: Vec<&str> = Vec::new();
    let mut comment = Vec::new();
    let mut keys = Vec::new();
    for line in DEFAULT_YAML.lines() {
        let content = line.trim_start();
        if let Some(text) = content.strip_prefix('#') {
            comment.push(text.trim());
        } else if let Some((key, _)) = content.split_once(':') {
            path.truncate((line.len() - content.len()) / 2);
            path.push(key);
            keys.push((path.join("."), std::mem::take(&mut comment)));
        } else {
            comment.clear();
        }
    }
    keys
}

#[test]
fn every_key_is_documented_and_every_documented_key_exists() {
    let mut keys = BTreeSet::new();
    leaf_keys("", &serde_json::to_value(Config::default()).expect("serializes"), &mut keys);
    let documented: BTreeSet<String> = documented_keys().into_iter().map(|(key, _)| key).collect();
    assert_eq!(documented, keys);
}

#[test]
fn the_generated_files_are_current() {
    let (config, users) = (Reference::of::<Config>(), Reference::of::<users::UsersFile>());
    let files = [
        ("configs/default.yaml", config.defaults()),
        ("configs/schemas/eventstream.json", json_schema()),
        ("configs/schemas/users.json", users_json_schema()),
        ("docs/reference/engine.md", config.page()),
        ("docs/reference/users.md", users.page()),
    ];
    eventstream_settings::keep_current(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.."), &files);
}

#[test]
fn every_key_documents_its_purpose_and_allowed_values() {
    let defaults = serde_json::to_value(Config::default()).expect("serializes");
    for (key, comment) in documented_keys() {
        let is_section = key.split('.').fold(&defaults, |section, name| &section[name]).is_object();
        assert!(comment.len() >= if is_section { 1 } else { 2 }, "{key}: the comment has no description");
        assert!(key != "udp.batch" || comment.last() == Some(&"1..=1024 (datagrams)"), "{comment:?}");
    }
}

#[test]
fn a_null_in_a_required_key_does_not_silently_drop_the_entry() {
    let error = parse("inputs: [{udp_port: 1, decode: json, topic: t, summaries: [{topic: null, every: 1s}]}]");
    assert!(error.expect_err("null").contains("summaries[0].topic: expected a topic, found nothing"));
}

#[test]
fn shards_exclude_other_ways_to_add_threads() {
    let config = Config::parse(DEDICATED_YAML, "dedicated.yaml").unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!((config.layout.shards, config.topics[2].class), (5, Class::Batch));
    for (text, expected) in [
        ("layout: {shards: 2, mode: dedicated}", "remove layout.shards or layout.mode"),
        ("layout: {shards: 1}\ndispatchers: 2", "remove layout.shards or dispatchers"),
        ("layout: {shards: 2}\nworkers: {batch: 2}", "remove layout.shards or workers.batch"),
        ("layout: {shards: 17}", "16"),
    ] {
        let error = Config::parse(text, "c.yaml").unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn an_input_that_bypasses_xdp_is_described_as_such() {
    let input = |port, more| format!("{{udp_port: {port}, format: datagram, topic: t{more}}}");
    let text = format!("xdp: {{interface: eth0}}\ninputs: [{}, {}]", input(1, ""), input(2, ", address: 192.0.2.1"));
    let config = parse(&text).unwrap();
    assert_eq!([0, 1].map(|at| config.describe_input(&config.inputs[at]).contains("without XDP")), [false, true]);
}

#[test]
fn the_most_specific_pattern_wins() {
    let text = "layout: {mode: explicit, runners: [{name: a, agents: ['*']}, {name: b, agents: ['xdp-*']}, \
                {name: c, agents: [xdp-1]}]}";
    let layout = parse(text).expect("valid").layout;
    let runners = ["dead-letter", "xdp-0", "xdp-1", "xdp-10"].map(|agent| layout.runner_of(agent));
    assert_eq!(runners, [Some(0), Some(1), Some(2), Some(1)]);
}

#[test]
fn xdp_takes_one_interface_or_a_list() {
    let xdp = |value: &str| parse(&format!("xdp: {{interface: {value}}}")).map(|config| config.xdp);
    let cases: [(&str, &[&str], Json); 5] = [
        ("null", &[], Json::Null),
        ("[]", &[], Json::Null),
        ("a", &["a"], "a".into()),
        ("[a]", &["a"], "a".into()),
        ("[b, a]", &["b", "a"], ["b", "a"].into()),
    ];
    for (value, names, printed) in cases {
        let xdp = xdp(value).unwrap();
        assert_eq!(xdp.interface, names, "{value}");
        assert_eq!(serde_json::to_value(&xdp).unwrap()["interface"], printed, "{value}");
    }
    let two = xdp("[b, a]").unwrap();
    assert_eq!(Vec::from_iter(two.numbered_interfaces()), [("b", 0), ("a", 1000)]);
    assert_eq!([255, 1002, 2000].map(|agent| two.interface_of_agent(agent)), [Some("b"), Some("a"), None]);
    for (value, words) in [
        ("[a, b, a]", "1:25: xdp.interface[2]: interface a is listed twice"),
        ("[a, b/c]", "not a valid interface name"),
        ("[a, b, c, d, e, f, g, h, i]", "too many interfaces: 9"),
    ] {
        let error = xdp(value).unwrap_err();
        assert!(error.contains(words), "{value}: {error}");
    }
}

#[test]
fn values_are_parsed_into_their_types() {
    let text = "
listen: {udp_address: 198.18.0.1, tcp_address: '::1', tcp_port: 0}
xdp: {interface: veth-a, queues: [0, 1], require: native, multicast_groups: [239.1.2.3, 'ff02::1']}
udp: {gro: off, batch: 1, slots: 16}
tcp: {idle_timeout_ms: 1_500}
topics: [{name: a/b, priority: 4}, {name: 'c+d', priority: low, dedup: false, order: strict}]
dedup: {classes: []}
control: {socket: /tmp/c.sock, dropping: {loss_per_million: off, pool_used_percent: {enter: 80}}}
";
    let config = parse(text).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(config.listen.udp_address.to_string(), "198.18.0.1");
    assert_eq!(config.xdp.interface, ["veth-a"]);
    assert_eq!(config.xdp.queues, XdpQueues::These(vec![0, 1]));
    assert_eq!(config.xdp.multicast_groups.len(), 2);
    assert_eq!(config.udp.gro, Gro::Off);
    assert_eq!(config.tcp.idle_timeout, Some(Duration::from_millis(1500)));
    let classes: Vec<_> = config.topics.iter().map(|topic| (topic.class, topic.dedup, topic.order)).collect();
    let wanted =
        [(Class::Realtime, None, TopicOrder::Relaxed), (Class::Transactional, Some(false), TopicOrder::Strict)];
    assert_eq!(classes, wanted);
    assert!(config.dedup.classes.is_empty());
    assert!(config.control.socket_paths(["/run/user/7".into()]).eq([Path::new("/tmp/c.sock")]));
    assert_eq!(config.control.dropping.loss_per_million, None);
    assert_eq!(config.control.dropping.pool_used_percent, Some(Threshold { enter: 80, leave: 75 }));
}

#[test]
fn the_control_socket_falls_back_to_the_users_directory() {
    let mut evaluated = 0;
    let user_directories = ["/run/user/7", "/tmp/runtime-7"].into_iter().inspect(|_| evaluated += 1).map(Into::into);
    let paths: Vec<_> = Control::default().socket_paths(user_directories).take(2).collect();
    let expected = ["/run", "/run/user/7"].map(|directory| format!("{directory}/eventstream/control.sock"));
    assert_eq!(paths, expected.map(std::path::PathBuf::from));
    assert_eq!(evaluated, 1, "the second directory must not be evaluated, because that may create it");
}

#[test]
fn all_mistakes_of_a_file_are_reported_at_once_in_order() {
    let text = "udp:\n  batch: 0\n  gro: maybe\nlimits:\n  frame_bytes: big\nuseless: 1\n";
    let errors = Config::parse(text, "dir/c.yaml").expect_err("invalid");
    assert_eq!(
        errors.to_string(),
        "dir/c.yaml:2:10: udp.batch: value 0 is outside 1..=1024 (datagrams)\n\
         dir/c.yaml:3:8: udp.gro: value `maybe` is not one of auto | on | off\n\
         dir/c.yaml:5:16: limits.frame_bytes: expected a whole number, 64..=16777216 (bytes), found `big`\n\
         dir/c.yaml:6:1: useless: unknown key; valid keys: limits, batch, listen, xdp, udp, tcp, tls, access, inputs, bridges, gateway, application, queues, dispatchers, \
         topics, workers, retry, spill, dedup, gap_tracking, dlq, storage, cluster, subscriptions, broadcast, search, senders, layout, control, admin, drain, log, process, tracing"
    );
}

#[test]
fn errors_beyond_fifty_are_counted() {
    let entry = "  - {name: '', class: batch}\n";
    let errors = Config::parse(&format!("topics:\n{}", entry.repeat(80)), "c.yaml").expect_err("invalid");
    assert_eq!((errors.errors.len(), errors.omitted), (50, 30));
    assert!(errors.to_string().ends_with("c.yaml: and 30 more errors"));
}

#[test]
fn files_that_cannot_be_read_as_text_are_named() {
    let missing = Config::load("/nonexistent/c.yaml").expect_err("missing").to_string();
    assert!(missing.starts_with("/nonexistent/c.yaml: cannot be read: "), "{missing}");
    let scratch = tempfile::tempdir().unwrap();
    let path = scratch.path().join("config.yaml");
    std::fs::write(&path, b"udp:\n  b\xff: 1\n").expect("writes");
    let errors = Config::load(&path).expect_err("not UTF-8");
    std::fs::write(&path, b"udp: {batch: 7}\n").expect("writes");
    let loaded = Config::load(&path).expect("valid");
    assert_eq!(errors.errors[0].at, Some(Position { line: 2, column: 4 }));
    assert_eq!(loaded.udp.batch, 7);
}

#[test]
fn ineffective_settings_give_a_warning() {
    assert_eq!(parse(DEFAULT_YAML).expect("valid").warnings(), [""; 0]);
    let text = "storage:\n  fsync: always\n  streams: [{name: a, topics: [b]}]\n";
    let warnings = parse(text).expect("valid").warnings();
    assert!(warnings.len() == 2 && warnings[0].starts_with("c.yaml:2:10: storage.fsync has no effect"), "{warnings:?}");
    assert_eq!(parse(&format!("{text}  directory: /tmp/data\n")).expect("valid").warnings(), [""; 0]);
}

#[test]
fn tokens_sent_over_a_network_without_tls_give_a_warning() {
    let warnings = |text: &str| parse(text).expect("valid").warnings();
    let users = "access: {users_file: /u.yaml}\ndedup: {scope: topic}\n";
    let tls = "{cert_file: /c.pem, key_file: /k.pem}";
    let open = format!("listen: {{tcp_address: '::'}}\nadmin: {{address: 10.0.0.1}}\n{users}");
    let found = warnings(&open);
    assert!(
        found.len() == 2 && found[0].starts_with("c.yaml:1:23: listen.tcp_address is not a loopback address"),
        "{found:?}"
    );
    assert!(found[0].ends_with("Set tls.cert_file and tls.key_file") && found[1].contains("admin.tls.key_file"));
    assert_eq!(warnings(&format!("{open}tls: {tls}\n")).len(), 1);
    let closed = format!("{open}tls: {tls}\n").replace("10.0.0.1", &format!("10.0.0.1, tls: {tls}"));
    assert_eq!((warnings(&closed), warnings(users)), (vec![], vec![]));
}

#[test]
fn allow_anonymous_opens_only_an_engine_without_users() {
    for (access, is_open, is_ineffective) in [
        ("allow_anonymous: true", true, false),
        ("users_file: /u.yaml, allow_anonymous: true", false, true),
        ("users_file: /u.yaml, allow_anonymous: false", false, false),
    ] {
        let config = parse(&format!("access: {{{access}}}")).expect("valid");
        assert_eq!(config.access.is_open(), is_open, "{access}");
        assert_eq!(config.warnings().concat().contains("has no effect"), is_ineffective, "{access}");
    }
}

#[test]
fn validate_reports_the_same_errors_as_parsing() {
    let changed = |change: fn(&mut Config)| {
        let mut config = parse("topics: [{name: a, class: batch}]").expect("valid");
        change(&mut config);
        config.validate().expect_err("wrong").to_string()
    };
    assert_eq!(
        changed(|config| config.udp.batch = 0),
        "configuration: udp.batch: value 0 is outside 1..=1024 (datagrams)"
    );
    assert!(
        changed(|config| config.topics[0].name = "a/*".into())
            .contains("topics[0].name: `*` in `a/*` is not a wildcard")
    );
    assert!(
        changed(|config| config.retry.backoff_initial = Duration::from_secs(60))
            .contains("the initial backoff (60000 ms)")
    );
    let mut relative = Config::default();
    relative.storage.directory = Some("data".into());
    assert_eq!(relative.validate(), Ok(()), "a relative path is resolved against the working directory");
}

#[test]
fn an_incomplete_file_does_not_remove_topics() {
    let old = parse("topics: [{name: a, class: batch}]").expect("valid");
    let refused = |text: &str| refused_file(&old, &parse(text).expect("valid"));
    for unfinished in ["", "# topics:\n", "udp: {}\ntopics:\n", "udp: {batch: 1}\n"] {
        assert!(refused(unfinished).is_some_and(|why| why.contains("`topics: []`")), "{unfinished:?}");
    }
    assert_eq!((refused("topics: []"), refused("topics: [{name: b, class: batch}]")), (None, None));
    assert_eq!(refused_file(&Config::default(), &parse("udp: {batch: 1}").expect("valid")), None);
}

#[test]
fn the_topic_table_has_a_size_limit() {
    let entry = |number: usize| format!("  - {{name: t/{number}, class: batch}}\n");
    let text: String = std::iter::once("topics:\n".to_owned()).chain((0..50_000).map(entry)).collect();
    assert_eq!(parse(&text).expect("valid").topics.len(), 50_000);

    let text = format!("topics:\n{}", "- a\n".repeat(topics::TOPICS_MAX + 1));
    let expected = "c.yaml:2:3: topics: too many topics: 1000001 (the limit is 1000000)";
    assert_eq!(parse(&text).expect_err("too many"), expected);
}

#[test]
fn a_topic_has_the_window_of_its_entry_or_of_the_class() {
    let text = "
batch: {max_events: 100, max_ms: 5}
topics:
- {name: a, class: batch, window: {max_events: 7}}
- {name: b, class: batch, window: {max_events: 1}}
- {name: c, class: batch}
- {name: d, class: realtime}
";
    let config = parse(text).unwrap_or_else(|errors| panic!("{errors}"));
    let windows: Vec<_> = config.topics.iter().map(|topic| config.window_of(topic)).collect();
    let window = |max_events| Some(Window { max_events, max_time: Duration::from_millis(5), ..Window::default() });
    assert_eq!(windows, [window(7), None, window(100), None]);
    assert!(config.has_windows() && !Config::default().has_windows());
    assert!(parse("topics: [{name: a, class: batch, window: {max_events: 2}}]").expect("valid").has_windows());
}

#[test]
fn the_number_of_distinct_windows_is_limited() {
    let entry =
        |number: u32| format!("- {{name: t/{number}, class: batch, window: {{max_events: {}}}}}\n", number % 31 + 2);
    let text = |count: u32| (0..count).fold("topics:\n".to_owned(), |text, number| text + &entry(number));
    assert_eq!(parse(&text(30)).expect("valid").topics.len(), 30);
    let expected =
        "c.yaml:32:3: topics[30]: too many different window settings; 30 are allowed in addition to those in `batch`";
    assert_eq!(parse(&text(31)).expect_err("too many"), expected);
    assert!(parse(&text(62)).expect_err("too many").starts_with(expected));
}

#[test]
fn a_reload_applies_live_keys_and_lists_the_rest() {
    let old = Config::default();
    assert!(diff_reload(&old, &old.clone()).is_empty());
    let text = "topics: [{name: a, class: batch}]\n\
                control: {socket: /tmp/s, dwell_ms: 1, dropping: {loss_per_million: off, queue_depth_percent: {enter: 60}}}\n\
                xdp: {interface: eth0}\n\
                dedup: {classes: [batch]}\n\
                udp: {allow: [10.0.0.0/8], rate_per_source: 5}";
    let diff = diff_reload(&old, &parse(text).expect("valid"));
    let live = [
        "topics",
        "control.dropping.loss_per_million",
        "control.dropping.queue_depth_percent.enter",
        "control.dwell_ms",
        "udp.allow",
    ];
    assert_eq!(diff.live, live);
    assert_eq!(diff.restart, ["control.socket", "dedup.classes", "udp.rate_per_source", "xdp.interface"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn no_text_panics(text in "\\PC{0,200}") {
        let _ = parse(&text);
    }

    #[test]
    fn no_text_of_yaml_punctuation_panics(text in "[-:{}\\[\\],&*!|>'\"%@#?~<=a0 \\n\\t]{0,120}") {
        let _ = parse(&text);
    }

    /// Replaces a random part of `default.yaml`, so that every reader is exercised with invalid values.
    #[test]
    fn corrupting_a_valid_file_never_panics(
        cut in 0..DEFAULT_YAML.len(),
        length in 0usize..40,
        put in "[-0-9a-z:{}\\[\\], \\n'\"]{0,20}",
    ) {
        let bytes = DEFAULT_YAML.as_bytes();
        let end = (cut + length).min(bytes.len());
        let text = [&bytes[..cut], put.as_bytes(), &bytes[end..]].concat();
        if let Err(errors) = Config::parse(&String::from_utf8_lossy(&text), "c.yaml") {
            prop_assert!(errors.errors.iter().all(|error| error.at.is_some() && !error.message.is_empty()));
        }
    }

    #[test]
    fn any_number_is_accepted_or_rejected_with_its_location(number in any::<i128>()) {
        let text = format!("queues:\n  mpsc_depth: {number}\n");
        match parse(&text) {
            Ok(config) => prop_assert_eq!(i128::from(config.queues.mpsc_depth), number),
            Err(errors) => prop_assert!(errors.starts_with("c.yaml:2:15: queues.mpsc_depth: "), "{}", errors),
        }
    }
}
