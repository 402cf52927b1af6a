//! `cargo xtask run --recipe`: runs the engine and the gateway of a recipe, with their files below `target`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use eventstream_support::process::{self, Process, capture, child_command, target_directory, tool};
use eventstream_support::recipe::{self, ENGINE_FILE, GATEWAY_FILE, Installed};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};

use super::engine::{Engine, Settings};
use super::{Arguments, SETTLE_STEP, screen};
use crate::build::{self, Build, Profile};
use crate::setup::{Installer, Purpose};

/// Time that the gateway gets to start, and to deliver its last batches.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run(name: &str, arguments: &Arguments, installer: Installer) -> Result<()> {
    let source = find(name)?;
    let text = [ENGINE_FILE, GATEWAY_FILE].map(|name| fs::read(source.join(name)).unwrap_or_default()).join(&b'\n');
    let build = Build {
        has_gateway: has_key(&text, "bridges") || has_key(&text, "snmp"),
        gateway_features: &optional_targets(&text),
        is_verbose: arguments.verbose,
        ..Build::new(Profile::Release)
    };
    let binaries = build.run(installer)?;
    // The engine starts the gateway itself for the bridges in its own file.
    let gateway = (build.has_gateway && source.join(GATEWAY_FILE).exists()).then(|| binaries.gateway());
    let root = target_directory()?.join("recipes").join(source.file_name().unwrap_or_default());
    let installed = Installed::new(&source, &root)?;
    if let Some([certificate, key]) = installed.certificate_and_key().filter(|[certificate, _]| !certificate.exists()) {
        installer.ensure(&[Purpose::Certificate])?;
        sign_certificate(&certificate, &key)?;
    }
    let stop = Stop::on_signals()?;
    let mut engine = Engine::start(Settings {
        binary: binaries.eventstream,
        config: installed.file(ENGINE_FILE),
        config_is_default: false,
        iface: arguments.iface.clone(),
        cpus: None,
        report: arguments.report.clone().unwrap_or_else(|| root.join("report.json")),
        is_verbose: arguments.verbose,
        is_flooded: false,
    })?;
    if engine.wait_until_ready(&stop)?.is_none() {
        return Ok(());
    }
    let mut gateway = gateway.map(|binary| start_gateway(&binary, &installed.file(GATEWAY_FILE))).transpose()?;
    screen::print(&format!(
        "\nThe recipe is running, with its configuration, data and output files in {}.\nPress Ctrl-C to stop.\n",
        root.display()
    ));
    let started = Instant::now();
    let is_due = || arguments.seconds.is_some_and(|seconds| started.elapsed().as_secs_f64() >= seconds);
    while process::sleep(SETTLE_STEP, &stop) && !is_due() {
        if engine.exited().is_some() || gateway.as_mut().is_some_and(|gateway| gateway.exited().is_some()) {
            break;
        }
    }
    // The gateway stops first, because it needs the engine to acknowledge its last batches.
    let gateway = gateway.map(|mut gateway| ("gateway", gateway.terminate(GATEWAY_TIMEOUT)));
    match gateway.into_iter().chain([("engine", engine.stop())]).find(|(_, status)| !status.success()) {
        Some((process, status)) => Err(Error::failed(format!("the {process} failed with {status}"))),
        None => Ok(()),
    }
}

/// Returns the directory of a recipe. `name` is either the name of one of ours, or a path with a slash.
fn find(name: &str) -> Result<PathBuf> {
    let directory = if name.contains('/') { PathBuf::from(name) } else { recipe::directory().join(name) };
    let found = directory.canonicalize().ok().filter(|directory| directory.join(ENGINE_FILE).exists());
    found.ok_or_else(|| {
        Error::failed(format!(
            "there is no recipe `{name}`. Use the path of a directory with an {ENGINE_FILE}, or one of: {}",
            recipe::names().join(", ")
        ))
    })
}

/// Returns whether a key occurs in a configuration file. A false match only lengthens the build.
fn has_key(file: &[u8], key: &str) -> bool {
    // Without its zero bytes, a key in UTF-16 reads as ASCII.
    let text = String::from_utf8_lossy(file).replace(['\0', ' ', '\t', '"', '\''], "");
    text.split(['\n', '\r']).any(|line| !line.starts_with('#') && line.contains(&format!("{key}:")))
}

fn optional_targets(file: &[u8]) -> Vec<&'static str> {
    build::OPTIONAL_TARGETS.into_iter().filter(|name| has_key(file, name)).collect()
}

/// Creates a self-signed certificate for `localhost`.
fn sign_certificate(certificate: &Path, key: &Path) -> Result<()> {
    for directory in [certificate, key].into_iter().filter_map(Path::parent) {
        fs::create_dir_all(directory).map_err(|error| Error::of_io(&directory.display().to_string(), &error))?;
    }
    let options = "req -x509 -newkey rsa:2048 -nodes -days 365 -subj /CN=localhost \
        -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE";
    capture(tool("openssl").args(options.split(' ')).arg("-out").arg(certificate).arg("-keyout").arg(key))?;
    screen::print(&format!("Created a self-signed certificate for localhost: {}", certificate.display()));
    Ok(())
}

fn start_gateway(binary: &Path, config: &Path) -> Result<Process> {
    let mut command = child_command(binary);
    command.args(["bridge", "--config"]).arg(config).stdout(Stdio::piped()).stderr(Stdio::piped());
    let on_stderr = |line: &str| {
        screen::log(line);
        false
    };
    let mut gateway = Process::spawn_with(&mut command, |line: &str| line.starts_with("READY"), on_stderr)?;
    gateway.ready(GATEWAY_TIMEOUT)?;
    Ok(gateway)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recipe_builds_only_the_targets_that_it_uses() {
        let of = |name| optional_targets(&fs::read(find(name).unwrap().join(ENGINE_FILE)).unwrap());
        assert_eq!(of("syslog-to-files"), [""; 0]);
        assert_eq!(of("flows-to-kafka"), ["kafka"]);
        let text = "  # kafka: {}\r\n- {filter: a/#, target: {\"nats\" : {}}}\r\n- target:\r\n    parquet:";
        assert_eq!(optional_targets(text.as_bytes()), ["nats", "parquet"]);
    }
}
