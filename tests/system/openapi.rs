//! Checks the server against its OpenAPI description, with valid and invalid requests from schemathesis.

use eventstream_support::process::workspace_root;
use eventstream_support::python::Package;
use eventstream_tests::bridge::engine;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::serve::Gateway;
use eventstream_tests::skipped;

#[test]
fn the_server_does_what_its_description_says() {
    const TEST: &str = "the_server_does_what_its_description_says";
    if std::env::var_os("EVENTSTREAM_TEST_FULL").is_none() {
        return skipped(TEST, "it takes a minute, so only `cargo xtask verify --full` runs it");
    }
    let schemathesis = match Package::install("schemathesis==4.32.5") {
        Ok(package) => package,
        Err(error) => return skipped(TEST, &error.to_string()),
    };
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    let mut command = schemathesis.python();
    command.arg(schemathesis.path().join("bin/schemathesis"));
    command.arg("--config-file").arg(workspace_root().join("gateway/schemathesis.toml"));
    command.args(["run", "--no-color", "--max-time", "60", "--generation-database", "none"]);
    // schemathesis writes files to its working directory.
    let notes = DataDir::new();
    std::fs::create_dir_all(notes.path()).unwrap();
    command.current_dir(notes.path());
    let output = command.arg(gateway.url("/v1/openapi.json")).env("no_proxy", "127.0.0.1").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    engine.drain().assert_balanced();
}
