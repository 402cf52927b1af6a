//! Reruns a test in a child process. Used by tests that kill the process or read process-wide counters.

use std::io::{self, Write as _};
use std::process::Command;

use eventstream_support::SKIPPED;

/// Set in the child of [`is_isolated`].
const ISOLATED: &str = "EVENTSTREAM_TEST_ISOLATED";

/// Returns the path of the running test. The harness names each test's thread after it.
fn current_test() -> String {
    std::thread::current().name().expect("called on the test's own thread").to_owned()
}

/// Returns the arguments that make this test binary run only the calling test.
pub fn this_test() -> [String; 3] {
    ["--exact".into(), current_test(), "--nocapture".into()]
}

/// Returns the arguments that make this test binary run only the test `name` in the calling test's module.
pub fn sibling(name: &str) -> [String; 3] {
    let current = current_test();
    let (module, _) = current.rsplit_once("::").expect("tests are in modules");
    ["--exact".into(), format!("{module}::{name}"), "--nocapture".into()]
}

/// Returns `true` if this process is running only the calling test.
///
/// Otherwise, reruns the test in its own process and returns `false`. Panics if the test fails in that process.
pub fn is_isolated() -> bool {
    if std::env::var_os(ISOLATED).is_some() {
        return true;
    }
    let mut command = Command::new(std::env::current_exe().expect("the test binary exists"));
    let output = command.args(this_test()).env(ISOLATED, "1").output().expect("the test binary starts");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("test result: ok. 1 passed"), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    for skip in text.lines().filter_map(|line| line.find(SKIPPED).map(|start| &line[start..])) {
        writeln!(io::stdout(), "{skip}").expect("standard output is writable");
    }
    false
}
