//! Enforces the allowlist of skipped tests in CI. Any other skip fails, so CI cannot stay green after a machine loses
//! XDP support or a tool.

use eventstream_support::process::workspace_root;

use crate::outcome::Outcome;

const LIST: &str = ".ci/allowed-skips.txt";

/// Turns each skip in `step` into a failure unless it is on the allowlist. `is_full` is set in `verify --full`.
pub fn enforce(step: &str, is_full: bool, outcome: &mut Outcome) {
    // A missing list allows nothing.
    let list = std::fs::read_to_string(workspace_root().join(LIST)).unwrap_or_default();
    enforce_with(&list, step, is_full, outcome);
}

fn enforce_with(list: &str, step: &str, is_full: bool, outcome: &mut Outcome) {
    for skip in std::mem::take(&mut outcome.skipped) {
        let name = skip.split_once(": ").map_or(&*skip, |(name, _)| name);
        let entry = format!("{step} {name}: ");
        if list.lines().any(|line| line.starts_with(&entry) && !(is_full && line.contains("`verify --full`"))) {
            outcome.skipped.push(skip);
        } else {
            *outcome += Outcome::failure(format!("skipped, but not listed in {LIST}: {skip}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_skips_of_the_same_step_are_allowed() {
        let list = "# tests xdp: a comment\ntests vlan: needs a module\nvm stamps: another step\n";
        let skipped = ["vlan: no 8021q", "vlan_too: no 8021q", "stamps: EINVAL", "xdp: EPERM"].map(Into::into).into();
        let mut outcome = Outcome { passed: 1, skipped, ..Outcome::default() };
        enforce_with(list, "tests", false, &mut outcome);
        assert_eq!((outcome.passed, outcome.failed), (1, 3));
        assert_eq!(outcome.skipped, ["vlan: no 8021q"]);
        assert!(outcome.failures[2].ends_with("xdp: EPERM"), "{:?}", outcome.failures);
    }

    #[test]
    fn a_full_run_must_not_skip_what_is_left_to_it() {
        let list = "servers duckdb: needs a large download, so only `verify --full` runs it\n";
        for is_full in [false, true] {
            let mut outcome = Outcome::skip("duckdb: no pip");
            enforce_with(list, "servers", is_full, &mut outcome);
            assert_eq!(outcome.failed > 0, is_full);
        }
    }
}
