//! The manual's gRPC examples in Python and Go, against the gateway.

use std::path::Path;
use std::process::Command;

use eventstream_support::process::workspace_root;
use eventstream_support::python::Package;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use eventstream_tests::skipped;

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Generates the gRPC stubs into `code` with `compiler`, then runs the example.
fn example(compiler: &mut Command, code: &Path, example: &mut Command) {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "");
    std::fs::create_dir_all(code).unwrap();
    run(compiler.arg("-I").arg(workspace_root().join("gateway/proto")).arg("eventstream.proto"));
    example.env("no_proxy", "127.0.0.1").env("EVENTSTREAM_GATEWAY", format!("127.0.0.1:{}", gateway.port()));
    let reported = run(example);
    assert_eq!(reported.matches("published: OUTCOME_PROCESSED").count(), 3, "{reported}");
    assert!(reported.ends_with("received: sensor/temp 2\n"), "{reported}");
}

#[test]
fn the_python_example_publishes_and_reads() {
    let tools = match Package::install("grpcio-tools==1.86.1") {
        Ok(package) => package,
        Err(error) => return skipped("the_python_example_publishes_and_reads", &error.to_string()),
    };
    let dir = DataDir::new();
    let code = dir.path();
    let out = |kind: &str| format!("--{kind}={}", code.display());
    let mut compiler = tools.python();
    compiler.args(["-m", "grpc_tools.protoc"]).args([out("python_out"), out("grpc_python_out")]);
    let mut program = Command::new("python3");
    program.env("PYTHONPATH", std::env::join_paths([&code, tools.path()]).unwrap());
    program.arg(workspace_root().join("gateway/examples/grpc_client.py"));
    example(&mut compiler, &code, &mut program);
}

#[test]
fn the_go_example_publishes_and_reads() {
    const PACKAGES: &str = "/usr/share/gocode";
    let has_packages = Path::new(PACKAGES).join("src/google.golang.org/grpc").is_dir();
    if !has_packages || ["go", "protoc"].into_iter().any(|name| Command::new(name).output().is_err()) {
        return skipped("the_go_example_publishes_and_reads", "there is no Go with Debian's packages for gRPC");
    }
    let dir = DataDir::new();
    let code = dir.path().join("src");
    let mut compiler = Command::new("protoc");
    for kind in ["go", "go-grpc"] {
        compiler.arg(format!("--{kind}_out={}", code.display()));
        compiler.arg(format!("--{kind}_opt=Meventstream.proto=./eventstream"));
    }
    let mut program = Command::new("go");
    program.arg("run").arg(workspace_root().join("gateway/examples/grpc_client.go"));
    program.env("GO111MODULE", "off").env("GOPATH", format!("{}:{PACKAGES}", dir.path().display()));
    example(&mut compiler, &code, &mut program);
}
