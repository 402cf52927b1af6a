//! Checks the rules that apply to every recipe.

use std::fs;
use std::process::Command;

use eventstream_support::process::workspace_root;
use eventstream_support::recipe::{ENGINE_FILE, GATEWAY_FILE, directory, names};
use eventstream_tests::binaries;
use eventstream_tests::recipe::Recipe;

#[test]
fn every_recipe_is_short_valid_and_in_the_manual() {
    let manual = fs::read_to_string(workspace_root().join("docs/recipes.md")).unwrap();
    for name in names() {
        let text = |file| fs::read_to_string(directory().join(&name).join(file)).unwrap_or_default();
        let line_count = text(ENGINE_FILE).lines().count();
        assert_eq!(text(GATEWAY_FILE), "", "{name} has a second configuration file");
        assert!(line_count <= 40, "{name} has {line_count} lines");
        assert!(manual.contains(&format!("`{name}`")), "docs/recipes.md does not list {name}");
        let recipe = Recipe::install(&name);
        let output =
            Command::new(binaries::engine()).args(["check", "--config"]).arg(recipe.file(ENGINE_FILE)).output();
        let output = output.unwrap();
        let warnings = String::from_utf8_lossy(&output.stderr);
        let is_suspect = ["cannot exist", "no input feeds"].iter().any(|text| warnings.contains(text));
        assert!(output.status.success() && !is_suspect, "{name}: {warnings}");
    }
}
