//! `cargo xtask blast`: sends load to an engine.
//!
//! If the arguments include a destination, they are passed to the load generator unchanged. Otherwise, the load goes to
//! the engine started by `cargo xtask run` in another terminal (on its testbed or on loopback), or to a temporary
//! engine. If no generator is named, the fastest available generator is used. The traffic of simulated
//! devices needs an input, so it never goes to a temporary engine.

use eventstream_support::cpus::allowed_cpus;
use eventstream_support::load::generator::choose;
use eventstream_support::load::{self, Kind, Slot, Target, arguments, key, merged, producer};
use eventstream_support::process::{capture, visible};
use eventstream_support::testbed::Link;
use eventstream_support::{Error, Result, TCP_PORT, UDP_PORT};

use crate::build::{Binaries, Build, Profile};
use crate::demo::default_port;
use crate::run::run_one_load;
use crate::setup::Installer;

const SECONDS: f64 = 10.0;
const USAGE: &str = "Send load to the running engine, or start a temporary engine if none is running.\n\nUsage: cargo xtask blast \
 [testrun|afxdp|pktgen|gso|udp|tcp] [OPTIONS]\n\nIf you do not name a generator, the fastest available one is \
 used.\n`cargo xtask blast udp --help` builds the generator and lists its options.";

/// Runs the command. `given` holds an optional generator name, followed by the generator's arguments.
pub fn blast(given: &[String], installer: Installer) -> Result<()> {
    if matches!(given, [only] if only == "--help" || only == "-h") {
        println!("{USAGE}");
        return Ok(());
    }
    // `pktgen` falls back to AF_XDP on kernels without the module.
    let needs_xsk = given.first().is_some_and(|name| name == "afxdp" || name == "pktgen");
    let build = || Build { has_all_tools: needs_xsk, ..Build::new(Profile::Quick) }.run(installer);
    if given.iter().any(|argument| ["--dst", "--iface", "--help", "-h"].contains(&key(argument))) {
        let binaries = build()?;
        return visible(std::process::Command::new(binaries.blast).args(given));
    }
    let (kind, rest) = match given.split_first() {
        Some((name, rest)) if !name.starts_with('-') => (Some(kind_of(name)?), rest),
        _ => (None, given),
    };
    let seconds = match value_of(rest, "--seconds") {
        Some(text) => text.parse().map_err(|_| Error::failed("--seconds needs a number"))?,
        None => SECONDS,
    };
    let binaries = build()?;
    // Match only the demo's link by name, so that a running test's testbed never receives this load.
    let link = Link::living().into_iter().find(|link| link.namespace.starts_with("esc-demo-"));
    if let Some(protocol) = value_of(rest, "--devices") {
        let rest = merged(vec!["--port".to_owned(), default_port(protocol).to_string()], rest);
        println!("Port {} must be an input, as in `cargo xtask demo`.", value_of(&rest, "--port").unwrap_or_default());
        return at_running_engine(&binaries, kind.or(Some(Kind::Udp)), &rest, seconds, link);
    }
    if link.is_some() || answers(&binaries.eventstream) {
        at_running_engine(&binaries, kind, rest, seconds, link)
    } else {
        run_one_load(&binaries, kind, rest, seconds)
    }
}

fn kind_of(name: &str) -> Result<Kind> {
    let names = "testrun, afxdp, pktgen, gso, udp or tcp, or omit the name to get the fastest available generator";
    Kind::of_name(name).ok_or_else(|| Error::failed(format!("unknown generator `{name}`; use {names}")))
}

/// Returns whether an engine with the default configuration is running on this machine.
fn answers(eventstream: &std::path::Path) -> bool {
    capture(std::process::Command::new(eventstream).args(["state", "get"])).is_ok()
}

fn at_running_engine(
    binaries: &Binaries,
    kind: Option<Kind>,
    rest: &[String],
    seconds: f64,
    link: Option<Link>,
) -> Result<()> {
    match &link {
        Some(link) => println!("Sending to the engine on {} ({}).", link.iface, link.engine_ip),
        None => println!("Sending to the engine on loopback."),
    }
    let target = Target { link, udp_port: UDP_PORT, tcp_port: TCP_PORT };
    let load = choose(kind, &binaries.blast, &target)?;
    let slot = Slot { seconds, rate: None, producer: producer(0, 0), cpu: allowed_cpus()[0] };
    let mut defaults = arguments(&load, &target, &slot);
    // Use human-readable output.
    defaults.retain(|argument| !["--json", "--quiet"].contains(&argument.as_str()));
    let mut command = load::command(&binaries.blast, &target, load.path);
    visible(command.args(merged(defaults, rest)))
}

fn value_of<'a>(arguments: &'a [String], key: &str) -> Option<&'a str> {
    let position = arguments.iter().position(|argument| self::key(argument) == key)?;
    match arguments[position].split_once('=') {
        Some((_, value)) => Some(value),
        None => arguments.get(position + 1).map(String::as_str),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn values_are_found_in_both_spellings() {
        assert_eq!(value_of(&list("--rate 1 --seconds 5"), "--seconds"), Some("5"));
        assert_eq!(value_of(&list("--seconds=7"), "--seconds"), Some("7"));
        assert_eq!(value_of(&list("--seconds"), "--seconds"), None);
        assert_eq!(value_of(&[], "--seconds"), None);
    }
}
