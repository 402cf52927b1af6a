//! Finds the workspace's packages and their tests in cargo's metadata.

use eventstream_support::Result;
use eventstream_support::process::metadata;
use serde_json::Value;

/// The package of the integration tests, most of which need root or other packages' binaries.
const INTEGRATION_TESTS: &str = "eventstream-tests";

fn members(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the package that `word` names, with or without the prefix `eventstream-`.
pub fn named(word: &str) -> Result<Option<&'static str>> {
    let mut names = members(&metadata()?["packages"]).filter_map(|package| package["name"].as_str());
    Ok(names.find(|name| *name == word || name.strip_prefix("eventstream-") == Some(word)))
}

/// Returns cargo's options for the tests that each package has of its own, and for the pipeline tests.
pub fn own_tests() -> Result<Vec<String>> {
    let packages = members(&metadata()?["packages"]).filter(|package| package["name"] != INTEGRATION_TESTS);
    let targets = packages.flat_map(|package| members(&package["targets"]));
    let option = |target: &Value| {
        let kind = target["kind"][0].as_str().filter(|kind| ["bin", "test"].contains(kind))?;
        let name = target["name"].as_str()?;
        (target["test"] == true && target["required-features"].is_null()).then(|| format!("--{kind}={name}"))
    };
    Ok(["--lib", "--test=pipeline"].map(String::from).into_iter().chain(targets.filter_map(option)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_name_selects_a_package() {
        let found = ["dispatch", "eventstream-dispatch", "xtask", "disp"].map(|word| named(word).unwrap());
        assert_eq!(found, [Some("eventstream-dispatch"), Some("eventstream-dispatch"), Some("xtask"), None]);
    }

    #[test]
    fn check_runs_the_decoders_tests_but_not_those_that_need_root_or_features() {
        let options = own_tests().unwrap();
        let has = |option: &str| options.iter().any(|found| found == option);
        assert!(["--test=decode", "--test=shared", "--bin=eventstream-gateway"].into_iter().all(has), "{options:?}");
        assert!(!["--test=engine", "--test=kernel", "--test=models"].into_iter().any(has), "{options:?}");
    }
}
