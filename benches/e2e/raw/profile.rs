//! `cargo xtask bench flood`: keeps one engine under a flood of raw frames, as the load for a profiler.

use std::time::Instant;

use eventstream_support::{Error, Result};
use serde_json::Value;

use super::TURN_SECONDS;
use super::rig::Rig;
use crate::candidate::Receiver;
use crate::case::{CASES, Load};
use crate::round::Environment;

/// Runs the flood that `options` describes, as a JSON object.
pub fn run(options: &str, environment: &Environment<'_>) -> Result<()> {
    let invalid = || Error::failed(format!("invalid options {options}; run `cargo xtask bench flood`"));
    let options: Value = serde_json::from_str(options).map_err(|_| invalid())?;
    let seconds = options["seconds"].as_f64().ok_or_else(invalid)?;
    let cases = CASES.iter().filter_map(|case| match case.load {
        Load::Raw(flood) => Some((case.name, (flood, case.candidates))),
        _ => None,
    });
    let (flood, candidates) = choose(&options, "case", cases)?;
    let engines = candidates.iter().filter(|candidate| matches!(candidate.receiver, Receiver::Engine(_)));
    let candidate = choose(&options, "candidate", engines.map(|candidate| (candidate.name, candidate)))?;

    let mut rig = Rig::start(environment, flood, candidate, TURN_SECONDS)?;
    println!("READY pid={} cpu={}", rig.receiver.id(), environment.cpus.receiver);
    let started = Instant::now();
    while started.elapsed().as_secs_f64() < seconds {
        rig.take_turn()?;
    }
    let turns = rig.finish()?;
    let datagrams: u64 = turns.iter().map(|turn| turn.sent_datagrams).sum();
    let ns = 1e9 * turns.iter().map(|turn| turn.seconds).sum::<f64>() / datagrams as f64;
    println!("{}: {datagrams} datagrams, at {ns:.0} ns each including the generator.", candidate.name);
    Ok(())
}

/// Returns the choice that the option `key` names, or the first one without that option.
fn choose<T>(options: &Value, key: &str, choices: impl Iterator<Item = (&'static str, T)> + Clone) -> Result<T> {
    let wanted = &options[key];
    let found = choices.clone().find(|(name, _)| wanted.is_null() || wanted == name);
    let names = Vec::from_iter(choices.map(|(name, _)| name));
    found.map(|(_, choice)| choice).ok_or_else(|| Error::failed(format!("--{key} {wanted}: expected one of {names:?}")))
}
