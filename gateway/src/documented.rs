//! Generates the references of commands and metrics, and tests that the gateway's examples in the manual are valid.

use std::path::{Path, PathBuf};

use clap::CommandFactory as _;
use eventstream_bridging::Request;
use eventstream_manual::{FileKind, check_commands, command_page, configurations};

use crate::config::{Config, ServeConfig};
use crate::{Cli, serve, snmp, status};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn metrics_page() -> String {
    const HEAD: &str = "| metric | type | meaning |\n|---|---|---|\n";
    let row = |name: &str, kind: &str, help: &str| format!("| `eventstream_gateway_{name}` | {kind} | {help} |\n");
    let bridge = status::families().into_iter().map(|(name, kind, help, _)| row(name, kind, help)).collect::<String>();
    let serve = serve::METRICS.map(|(name, kind, help)| row(name, kind, help)).concat();
    let snmp = row(snmp::METRIC, "gauge", snmp::METRIC_HELP);
    let both = row(crate::certificates::METRIC, "gauge", crate::certificates::METRIC_HELP);
    format!(
        "## bridge\n\nEach metric has the label `bridge`, or for SNMP, `exporter`.\n\n{HEAD}{bridge}{snmp}\
         \n## serve\n\n{HEAD}{serve}\n## bridge and serve\n\n{HEAD}{both}"
    )
}

#[test]
fn the_references_are_current() {
    let files = [
        ("docs/reference/gateway-commands.md", command_page(Cli::command())),
        ("docs/reference/gateway-metrics.md", metrics_page()),
    ];
    eventstream_settings::keep_current(&root(), &files);
}

#[test]
fn documented_commands_exist() {
    let count = check_commands(&root(), &Cli::command());
    assert!(count >= 3, "{count} commands found");
}

#[test]
fn documented_configurations_are_valid() {
    let (examples, mut failures) = (configurations(&root(), FileKind::Bridge), Vec::new());
    assert!(examples.len() >= 3, "{} examples found", examples.len());
    for (location, example) in examples {
        failures.extend(Config::parse(&example).err().map(|error| format!("{location}: {error}\n{example}")));
    }
    for (location, example) in configurations(&root(), FileKind::EngineWithBridges) {
        let request = Request { path: location.clone().into(), ..Request::default() };
        let parsed = Config::of_engine_file(&request, &example, &|_| None);
        failures.extend(parsed.err().map(|error| format!("{location}: {error}\n{example}")));
    }
    for (location, example) in configurations(&root(), FileKind::Serve) {
        failures.extend(ServeConfig::parse(&example).err().map(|error| format!("{location}: {error}\n{example}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
