//! The commands that need no running engine: `check`, `decode` and `recipe`.

use std::fs;
use std::process::Command;

use eventstream_support::recipe::{ENGINE_FILE, directory};
use eventstream_tests::binaries;
use serde_json::json;
use tempfile::TempDir;

const INPUTS: &str = r#"storage: {directory: '${ROOT}/data', retention_age_ms: 30d}
inputs:
- {name: raw, udp_port: 5514, format: datagram, topic: 'syslog/{source}'}
- name: parsed
  udp_port: 5515
  decode: syslog
  allow: [10.0.0.0/8]
  where: severity <= info
  topic: 'logs/{severity:name}/{app:lower|"none"}'
  summaries: [{topic: counts, every: 10s, by: [app], alerts: [{name: busy, when: count > 1}]}]
"#;
const BRIDGES: &str = r#"bridges:
- name: files
  filter: syslog/#
  where: syslog.severity <= notice
  target:
    file:
      state_directory: ${ROOT}/state
      rules: [{where: 'syslog.program == "SSHd"', path: '${ROOT}/ssh.log', continue: yes}]
      path: '${ROOT}/hosts/{syslog.host}'
      line: '{syslog.tag} {syslog.message}'
- name: loki
  filter: logs/#
  target: {http: {url: 'http://127.0.0.1:1', format: loki, labels: {text: '{message}'}}}
"#;

struct Directory(TempDir);

impl Directory {
    fn with(config: &str) -> Self {
        binaries::gateway();
        let directory = Self(TempDir::new().unwrap());
        directory.write(ENGINE_FILE, config);
        directory
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    /// Runs a command here, and checks its exit code and output, in which `ROOT` is this directory.
    fn expect(&self, arguments: &[&str], code: i32, parts: &[&str]) {
        let root = self.0.path();
        let mut command = Command::new(binaries::engine());
        let output =
            command.args(arguments).current_dir(root).env("ROOT", root).env("TZ", "Europe/Berlin").output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let text = text.replace(root.to_str().unwrap(), "ROOT");
        assert_eq!(output.status.code(), Some(code), "{text}");
        parts.iter().for_each(|part| assert!(text.contains(part), "no {part:?} in:\n{text}"));
    }
}

#[test]
fn check_describes_a_file_and_reports_its_mistakes() {
    let (config, check) = ([INPUTS, BRIDGES].concat(), ["check", "--strict", "--config", ENGINE_FILE]);
    let parts = [
        ":5515; only 10.0.0.0/8 may send",
        "syslog/{source}: stored, and read by: files",
        "counts: stored, and read by no bridge",
        "ROOT/data keeps events for 30 days",
        "bridge loki sends logs/# to 127.0.0.1:1",
    ];
    Directory::with(&config).expect(&check, 0, &parts);
    for (right, wrong, code, message) in [
        ("syslog.severity", "severity", 1, "bridge files: where: `severity` cannot exist in the undecoded messages"),
        ("{message}", "{mesage}", 1, "input parsed; did you mean `message`?"),
        ("logs/#", "log/#", 1, "bridge loki: filter: no input feeds `log/#`"),
        ("{syslog.host}", "%HOSTNAME%", 1, "placeholders are in braces"),
        ("logs/#", "logs/#\n  stream: old", 1, "stream: no input stores these topics in `old`; they are in: default"),
        ("{syslog.tag}", "{tag}", 1, "target.file.rules[0].line, target.file.line: `tag` cannot exist"),
        ("/data", "/eventstream.yaml/data", 1, "cannot be written, because ROOT/eventstream.yaml is not a directory"),
        ("/hosts/", "/eventstream.yaml/", 1, "ROOT/eventstream.yaml is not a directory"),
        ("${ROOT}/state", "/proc/state", 1, "state_directory: cannot write /proc/state"),
        ("format: datagram", "decode: syslog", 1, "input raw does not keep the original text"),
        ("format: datagram", "decode: syslog, raw: true", 0, "valid"),
        ("syslog/{source}", "syslog/all", 1, "target.file.path: `syslog.host` is `-` for all devices"),
        ("logs/#", "logs/#\n  where: syslog.program != \"CRON\"", 1, "bridge loki: where: input parsed does not keep"),
        ("{http:", "{syslog: {address: '127.0.0.1:1', transport: tcp}} #", 1, "the receiver gets new headers"),
        ("{http:", "{syslog: {address: '127.0.0.1:1', transport: tcp, raw: false}} #", 0, "valid"),
        ("line:", "lines:", 2, "line 20, column 7"),
        ("storage:", "#", 2, "set storage.directory"),
    ] {
        Directory::with(&config.replace(right, wrong)).expect(&check, code, &[message]);
    }
    let relay = "- {name: relay, filter: 'syslog/#', target: {syslog: {address: '127.0.0.1:1', transport: tcp}}}\n";
    let as_text = config.replace("format: datagram", "decode: text") + relay;
    Directory::with(&as_text).expect(&check, 1, &["so each message is JSON", "cannot exist in the text records"]);
    // The commands run in Berlin's zone.
    for (zone, code, message) in [("Asia/Tokyo", 1, "as in `time_zone: 'Asia/Tokyo'`"), ("local", 0, "valid")] {
        let config = config.replace("format: datagram", "decode: syslog, raw: true");
        Directory::with(&config.replace("name: files", &format!("name: files\n  time_zone: {zone}"))).expect(
            &check,
            code,
            &[message],
        );
    }
    let cluster = "cluster: {topics: [counts], node: 1, nodes: [{id: 1, address: '127.0.0.1:7400'}]}\n";
    let (separate, bridges) = (Directory::with(&[cluster, INPUTS].concat()), BRIDGES.replace("{message}", "{mesage}"));
    let bridges = bridges.replace("syslog/#", "'#'");
    separate.write("gateway.yaml", &format!("engine: {{address: '127.0.0.1:1'}}\n{bridges}"));
    separate.expect(
        &["check", "--config", ENGINE_FILE, "--gateway", "gateway.yaml"],
        0,
        &["`mesage` cannot exist", "and counts is replicated"],
    );
}

#[test]
fn decode_explains_lines_and_writes_nothing() {
    let directory = Directory::with(&[INPUTS, BRIDGES].concat());
    let lines = [11, 14, 15].map(|priority| format!("<{priority}>Mar 14 09:26:53 db1 SSHd[7]: a/b c\n"));
    directory.write("lines", &(lines.concat() + "<12>1 - - - - - - nameless"));
    let decode = |input| ["decode", "lines", "--config", ENGINE_FILE, "--source", "10.0.0.9", "--input", input];
    let raw = [
        "topic syslog/10.0.0.9",
        "sends to ROOT/ssh.log\n    SSHd[7]: a/b c\n  bridge files sends to ROOT/hosts/db1\n    SSHd[7]: a/b c\n",
        "bridge files sends nothing: `where: syslog.severity <= notice` is false",
    ];
    directory.expect(&decode("raw"), 0, &raw);
    let parsed = [
        "topic logs/err/sshd",
        "topic logs/warning/none",
        r#"{"streams":[{"stream":{"text":"a/b c"}"#,
        "dropped: the input's `where: severity <= info` is false",
        "alert busy\n  topic alerts/busy",
    ];
    directory.expect(&decode("parsed"), 0, &parsed);
    assert_eq!(fs::read_dir(&directory.0).unwrap().count(), 2);
}

#[test]
fn a_recipe_replaces_an_edited_file_only_with_force() {
    let (target, recipe) = (Directory::with("# mine"), directory().join("traffic-alerts"));
    let install = ["recipe", "install", recipe.to_str().unwrap(), "--to", ".", "--force"];
    target.expect(&install[..5], 2, &["eventstream.yaml has been edited"]);
    assert_eq!((&*target.read(ENGINE_FILE), fs::read_dir(&target.0).unwrap().count()), ("# mine", 1));
    target.expect(&install, 0, &["networks.csv"]);
    assert_eq!(target.read(ENGINE_FILE), fs::read_to_string(recipe.join(ENGINE_FILE)).unwrap());
    assert_eq!(target.read("eventstream.yaml.~1~"), "# mine");
    target.expect(&install[..5], 0, &[]);
}

#[test]
fn a_recipe_that_would_delete_history_needs_force() {
    // The command finds the shipped recipes relative to its binary.
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [binary, recipes] = ["bin/eventstream", "share/eventstream/recipes"].map(|path| root.path().join(path));
    [&binary, &recipes].iter().for_each(|path| std::fs::create_dir_all(path.parent().unwrap()).unwrap());
    let engine = eventstream_tests::binaries::engine();
    std::fs::hard_link(engine, &binary).or_else(|_| std::fs::copy(engine, &binary).map(drop)).unwrap();
    std::os::unix::fs::symlink(eventstream_support::recipe::directory(), recipes).unwrap();
    let install = |arguments: &[&str]| {
        std::process::Command::new(&binary)
            .current_dir(root.path())
            .args(["recipe", "install", "--to"])
            .arg(root.path())
            .args(arguments)
            .output()
            .unwrap()
    };
    assert!(install(&["flow-history"]).status.success());
    assert!(String::from_utf8_lossy(&install(&["syslog-to-files"]).stderr).contains("keeps more events"));
    let (history, own) =
        (std::fs::read_to_string(root.path().join("eventstream.yaml")).unwrap(), root.path().join("own"));
    std::fs::create_dir_all(own.join(".git")).unwrap();
    // The first age is that of a stream. An age of 0 keeps events forever.
    for (old, new, is_accepted) in [("366d", "30d", false), ("90d", "0", true)] {
        std::fs::write(own.join("eventstream.yaml"), history.replace(old, new)).unwrap();
        assert_eq!(install(&["own/"]).status.success(), is_accepted, "{old} to {new}");
    }
    assert!(install(&["syslog-to-files", "--force"]).status.success());
}

#[test]
fn imports_and_checks_warn_before_retention_deletes_events() {
    let streams = |topics| {
        format!(
            "storage: {{directory: '${{ROOT}}/data', streams: [{{name: audit, topics: [{topics}], retention_age_ms: 365d}}]}}"
        )
    };
    let (directory, check) = (Directory::with(&streams("other")), ["check", "--strict", "--config", ENGINE_FILE]);
    // Three hours of 2020, and enough bytes to be compressed.
    let line = |at: u64| json!({"topic": "logs", "received_time_ns": (1_599_998_400 + 9 * at) * 1_000_000_000, "payload": "a".repeat(1000)});
    directory.write("lines", &String::from_iter((0..1200).map(|at| format!("{}\n", line(at)))));
    for _ in 0..2 {
        directory.expect(&["log", "import", "--text", "--directory", "data", "lines"], 0, &["1200 records are older"]);
    }
    let files = fs::read_dir(directory.0.path().join("data/log/default")).unwrap();
    assert!(files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>() < 1 << 20);
    let search = ["search", "logs", "--directory", "data", "--json"];
    directory.expect(&[&search[..], &["--count", "--every", "1h"]].concat(), 0, &[r#""count":800"#]);
    directory.expect(&[&search[..], &["--last", "1"]].concat(), 0, &["step back"]);

    directory.expect(&check, 0, &[]);
    directory.write(ENGINE_FILE, &streams("logs"));
    directory.expect(&check, 1, &["such as on logs,", "deletes them after 7 days"]);
}

#[test]
fn an_import_routes_topics_to_the_configured_streams() {
    let directory = Directory::with("storage: {directory: '${ROOT}/data', streams: [{name: audit, topics: [logs]}]}");
    let import = |arguments: &[&str], stream: &str| {
        let command = [&["log", "import", "--directory", "data", "--config", ENGINE_FILE][..], arguments].concat();
        directory.expect(&command, 0, &[&format!("1 records imported into stream {stream}")]);
    };
    directory.write("plain", r#"{"topic": "logs", "payload": "a"}"#);
    import(&["--text", "plain"], "audit");
    directory.write("named", r#"{"topic": "logs", "payload": "a", "stream": "other"}"#);
    import(&["--text", "named"], "other");
    let export = ["log", "export", "--directory", "data", "--stream", "audit", "--format", "frames"];
    let frames = Command::new(binaries::engine()).args(export).current_dir(&directory.0).output().unwrap().stdout;
    fs::write(directory.0.path().join("frames"), frames).unwrap();
    import(&["--format", "frames", "frames"], "audit");
}
