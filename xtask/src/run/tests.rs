use eventstream_support::process::Process;
use eventstream_support::{skipped, wait};
use serde_json::json;
use tempfile::TempDir;

use super::*;

#[test]
fn in_kernel_load_is_for_queues_that_are_all_on_xdp() {
    let queue = |mode: &str| json!({"iface": "x", "queue": 0, "mode": mode});
    assert!(all_queues_on_xdp(&json!({"queues": [queue("xdp-native-copy"), queue("xdp-generic-copy")]})));
    assert!(!all_queues_on_xdp(&json!({"queues": [queue("xdp-native-copy"), queue("socket")]})));
    assert!(!all_queues_on_xdp(&json!({"queues": []})));
    assert!(!all_queues_on_xdp(&Value::Null));
}

#[test]
fn success_requires_clean_exit_and_balanced_ledger() {
    assert!(conclude(true, true, "").is_ok());
    for (exited_cleanly, balanced) in [(true, false), (false, true), (false, false)] {
        assert!(conclude(exited_cleanly, balanced, "exit status: 1").is_err());
    }
}

#[test]
fn seconds_are_a_positive_number() {
    assert_eq!(positive("2.5"), Ok(2.5));
    for text in ["0", "-1", "inf", "ten"] {
        assert!(positive(text).is_err(), "{text}");
    }
}

/// Environment variable that makes a child copy of this test binary run the demo with fake binaries in the given
/// directory.
const RUN: &str = "EVENTSTREAM_TEST_RUNS_IN";

/// Writes two fake binaries: an engine that starts immediately, records its PID and reports a balanced ledger, and a
/// generator that reports two datagrams.
fn fake_binaries(directory: &Path, mode: &str, load_seconds: f64) -> Binaries {
    let ledger = r#""ledger": {"balanced": true, "datagrams": {"parsed": 0}, "events": {}}"#;
    let queues = format!(r#"[{{"iface": "x", "queue": 0, "mode": "{mode}"}}]"#);
    fs::write(directory.join("ledger"), format!(r#"{{"seconds": 1, "queues": {queues}, {ledger}}}"#)).unwrap();
    let directory_name = directory.display();
    let eventstream = format!(
        "case \"$1\" in status) exec cat {directory_name}/ledger;; topology) exit 2;; esac\n\
         trap 'cp {directory_name}/ledger \"$5\"; exit 0' TERM\n\
         echo $$ > {directory_name}/pid\necho READY\nwhile :; do sleep 0.02; done"
    );
    let sent = "{\"sent_datagrams\": 2, \"sent_events\": 46, \"seconds\": 0.1, \"rate_events_per_s\": 460}";
    let say = format!("echo '{sent}'; exit 0");
    let blast = format!("trap \"{}\" TERM\nsleep {load_seconds} >/dev/null & wait\n{say}", say.replace('"', "\\\""));
    let binaries = Binaries::in_directory(directory);
    process::write_script(&binaries.eventstream, &eventstream);
    process::write_script(&binaries.blast, &blast);
    binaries
}

fn demonstrate(directory: &Path, network: &Network, mode: &str, seconds: f64, stop: &Stop) -> Result<Value> {
    let binaries = fake_binaries(directory, mode, seconds / 4.0);
    let report = directory.join("report.json");
    let arguments = Arguments { report: Some(report.clone()), seconds: Some(seconds), ..Arguments::default() };
    drive(&arguments, &binaries, network, Work::Demonstration, stop)?;
    Ok(serde_json::from_str(&fs::read_to_string(report).unwrap()).unwrap())
}

#[test]
fn report_merges_engine_and_generator_counts() {
    let directory = TempDir::new().unwrap();
    let merged = demonstrate(directory.path(), &Network::Loopback, "socket", 0.2, &Stop::default()).unwrap();
    // The two phases have two and three loads. One load in each is TCP, which sends no datagrams.
    assert_eq!(merged["load"]["sent_datagrams"], 2 + 4);
    assert_eq!(merged["load"]["sent_events"], 5 * 46);
    assert_eq!(merged["phases"][1]["name"], "paced");
    assert_eq!(merged["ledger"]["balanced"], true);
}

#[test]
fn a_run_on_a_testbed_sends_from_its_namespace() {
    let testbed = match Testbed::create(&Options::test()) {
        Ok(testbed) => testbed,
        Err(error) => {
            return skipped("a_run_on_a_testbed_sends_from_its_namespace", &error.to_string());
        }
    };
    let directory = TempDir::new().unwrap();
    let network = Network::Testbed(testbed);
    let merged = demonstrate(directory.path(), &network, "xdp-native-copy", 0.2, &Stop::default()).unwrap();
    let names: Vec<&Value> = merged["phases"].as_array().unwrap().iter().map(|phase| &phase["name"]).collect();
    assert_eq!(names, ["ceiling", "calibration", "paced"]);
    assert_eq!(merged["load"]["link_dropped"], 0);
}

/// Environment variable that makes a child copy of this test binary run the network selection.
const SELECT_NETWORK: &str = "EVENTSTREAM_TEST_SELECT_NETWORK";

#[test]
fn child_selects_network() {
    if std::env::var_os(SELECT_NETWORK).is_some() {
        assert!(matches!(testbed_or_loopback(false), Network::Loopback));
    }
}

#[test]
fn unprivileged_run_falls_back_to_loopback() {
    const TEST: &str = "unprivileged_run_falls_back_to_loopback";
    let Some(setpriv) = process::find_program("setpriv") else {
        return skipped(TEST, "setpriv is not installed");
    };
    let mut command = std::process::Command::new(setpriv);
    command.args(["--bounding-set=-all", "--inh-caps=-all"]).arg(std::env::current_exe().unwrap());
    command.args(["--exact", "run::tests::child_selects_network", "--nocapture"]).env(SELECT_NETWORK, "1");
    let output = match process::capture(&mut command) {
        Ok(output) => output,
        // Dropping capabilities itself requires a capability.
        Err(Error::NotPermitted(reason)) => return skipped(TEST, &reason),
        Err(error) => panic!("{error}"),
    };
    let lines: Vec<&str> = output.lines().filter(|line| line.contains("Running on loopback")).collect();
    assert_eq!(lines.len(), 1, "{output}");
    assert!(lines[0].contains("As root") && lines[0].contains("AF_XDP"), "{output}");
}

/// Starts the demo in a child process and waits for its engine. Returns the child and the engine's PID.
fn start_run(directory: &Path) -> (Process, String) {
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "run::tests::child_runs_demo"]).env(RUN, directory);
    // Discard the child's harness output, so that its results are not counted as ours.
    let mut run = Process::spawn(command.stdout(std::process::Stdio::null())).unwrap();
    let pid = || fs::read_to_string(directory.join("pid")).unwrap_or_default();
    run.ready_when(Duration::from_secs(20), || pid().ends_with('\n')).unwrap();
    // Wait until the first phase is under way.
    std::thread::sleep(Duration::from_millis(500));
    (run, pid().trim().to_owned())
}

#[test]
fn child_runs_demo() {
    let Some(directory) = std::env::var_os(RUN) else {
        return;
    };
    let stop = Stop::on_signals().unwrap();
    let _ = demonstrate(Path::new(&directory), &Network::Loopback, "socket", 60.0, &stop);
}

fn exits_within(pid: &str, limit: Duration) -> bool {
    wait::until(limit, 20, || !Path::new("/proc").join(pid).exists())
}

#[test]
fn a_signal_stops_the_run_and_writes_the_report() {
    let directory = TempDir::new().unwrap();
    let (mut run, engine) = start_run(directory.path());
    // Without the signal, the run would take a minute.
    assert!(run.terminate(Duration::from_secs(40)).success());
    assert!(exits_within(&engine, Duration::ZERO));
    let merged: Value =
        serde_json::from_str(&fs::read_to_string(directory.path().join("report.json")).unwrap()).unwrap();
    assert_eq!(merged["load"]["sent_events"], 2 * 46, "interrupted generators should still report what they sent");
}

#[test]
fn a_killed_run_leaves_no_engine() {
    let directory = TempDir::new().unwrap();
    let (mut run, engine) = start_run(directory.path());
    run.kill();
    assert!(exits_within(&engine, Duration::from_secs(5)));
}
