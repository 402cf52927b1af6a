//! Checks bridges for the engine.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use eventstream_bridging::{Request, Review};
use eventstream_text::yaml::{Lookup, environment};

use crate::check::Findings;
use crate::config::{Bridge, Config, Target, is_standard_stream};
use crate::targets::Permissions;

/// Less than the time for which the engine waits for a verdict.
const FILES_TIMEOUT: Duration = Duration::from_secs(3);

pub fn load(request @ Request { path, text, .. }: &Request, lookup: Lookup<'_>) -> Result<Config, String> {
    let Some(text) = text else { return Config::load(path) };
    Config::of_engine_file(request, text, lookup).map_err(|error| format!("{}: {error}", path.display()))
}

pub fn of(request: &Request) -> Result<Review, String> {
    let unset = RefCell::new(BTreeSet::new());
    let load_with = |stand_in: &str| {
        load(request, &|name| {
            environment(name).or_else(|| {
                unset.borrow_mut().insert(name.to_owned());
                request.may_lack_variables.then(|| stand_in.to_owned())
            })
        })
    };
    // The stand-in for unset variables must suit their keys, so several are tried.
    let attempts = ["unset", "1", "true", "/unset", "unset:1", "http://unset", "postgresql://unset"];
    let mut errors = BTreeSet::new();
    let config = attempts.into_iter().find_map(|text| load_with(text).map_err(|error| errors.insert(error)).ok());
    let unset = Vec::from_iter(unset.take()).join(", ");
    let config = match config {
        Some(config) => config,
        None if unset.is_empty() || !request.may_lack_variables => {
            return Err(errors.into_iter().collect());
        }
        None => {
            let warning = format!("the bridges were not checked, because these variables are not set here: {unset}");
            let unknown_key = errors.into_iter().find(|error| error.contains(": unknown key; "));
            return unknown_key.map_or(Ok(Review { warnings: vec![warning], ..Review::default() }), Err);
        }
    };
    let mut findings = if request.is_other_user || !unset.is_empty() {
        without_files(&config)
    } else {
        with_files(&config, request.writing_user.clone())
    };
    if !unset.is_empty() && !request.is_other_user {
        findings.warnings.push(format!("the bridges need these variables, which are not set here: {unset}"));
    }
    Ok(describe(&config, findings))
}

/// Refuses a reload if a bridge cannot start, unless it is among the `accepted` ones as it is.
pub fn of_reload(config: &Config, accepted: &[Bridge]) -> Result<Review, String> {
    let mut changed = config.clone();
    changed.bridges.retain(|bridge| accepted.iter().all(|old| old.origin.fingerprint != bridge.origin.fingerprint));
    if let Some((name, error)) = changed.bridges.iter().find_map(|it| Some((&it.name, it.origin.error.as_ref()?))) {
        return Err(format!("the gateway refuses bridge {name}: {error}"));
    }
    let mut findings = with_files(&changed, None);
    findings.errors.iter().chain(&findings.missing_files).next().cloned().map_or(Ok(()), Err)?;
    findings.warnings =
        BTreeSet::from_iter(findings.warnings.into_iter().chain(config.warnings())).into_iter().collect();
    Ok(Review { merged: merged_groups(accepted, &config.bridges), ..describe(config, findings) })
}

/// A bridge that only gets a new `group` is not merged, because that is how an operator skips or replays its backlog.
fn merged_groups(old: &[Bridge], new: &[Bridge]) -> Vec<String> {
    let remaining = Vec::from_iter(new.iter().filter(|new| old.iter().any(|old| old.group() == new.group())));
    let is_merged = |old: &&Bridge| {
        old.origin.may_start()
            && new.iter().all(|new| new.group() != old.group() && new.name != old.name)
            && remaining.iter().any(|new| new.target.is_shared_with(&old.target))
    };
    old.iter().filter(is_merged).map(|old| old.group().to_owned()).collect()
}

fn without_files(config: &Config) -> Findings {
    Findings { warnings: config.warnings(), errors: config.mistakes(), ..Findings::default() }
}

fn with_files(config: &Config, writing_user: Option<String>) -> Findings {
    let ((sender, receiver), own) = (channel(), config.clone());
    thread::spawn(move || sender.send(Findings::of_bridges(&own, writing_user.as_deref())));
    receiver.recv_timeout(FILES_TIMEOUT).unwrap_or_else(|_| {
        let mut findings = without_files(config);
        findings.warnings.push("the bridges' files are unchecked, because reading one of them blocks".to_owned());
        findings
    })
}

fn describe(config: &Config, Findings { mut warnings, errors: mistakes, missing_files }: Findings) -> Review {
    let (mut file_groups, mut writers) = (Vec::new(), BTreeMap::new());
    for Bridge { name, target, .. } in config.bridges.iter().filter(|bridge| bridge.is_in_engine_file) {
        let Target::File(file) = target else { continue };
        file_groups.extend(Permissions::of(file).ok().and_then(|permissions| permissions.group));
        for path in
            file.all_rules().into_iter().filter_map(|rule| rule.path).filter(|it| !is_standard_stream(it.prefix()))
        {
            if let Some(other) = writers.insert(path.to_string(), name).filter(|other| *other != name) {
                warnings.push(format!("bridges {other} and {name} both write {path}; give each file to one bridge"));
            }
        }
        if file.owner.is_some() {
            let advice = "remove it, or run `eventstream-gateway bridge` as root";
            warnings.push(format!("bridge {name}: target.file.owner: files cannot be given to another user; {advice}"));
        }
    }
    Review {
        bridges: config.bridges.iter().map(Bridge::outline).collect(),
        warnings,
        mistakes,
        missing_files,
        file_groups,
        merged: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_bridge_is_merged_if_a_remaining_one_shares_its_target() {
        let bridges = |list: &[(&str, &str)]| {
            let bridge = |(keys, target): &(&str, &str)| format!("- {{{keys}, filter: a, target: {{{target}}}}}\n");
            let list = String::from_iter(list.iter().map(bridge));
            Config::parse(&format!("engine: {{address: 'a:1'}}\nbridges:\n{list}")).unwrap().bridges
        };
        let first = "file: {path: /a}";
        let second = "file: {path: /b}";
        let both = "file: {rules: [{where: b, path: /b}], path: /a}";
        let old = bridges(&[("name: a", first), ("name: b", second)]);
        for (case, new, expected) in [
            ("into a rule", &[("name: a", both)][..], &["b"][..]),
            ("another path", &[("name: a", first)], &[]),
            ("a new bridge", &[("name: c", both)], &[]),
            ("a new group", &[("name: a", both), ("name: b, group: c", second)], &[]),
        ] {
            assert_eq!(merged_groups(&old, &bridges(new)), expected, "{case}");
        }
    }
}
