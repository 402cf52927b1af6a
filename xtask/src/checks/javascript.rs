//! Lints the web page's JavaScript, and checks its JSDoc types.
//!
//! Deno does both. It is one binary that pip can download, so the check needs no Node.js.

use eventstream_support::Result;
use eventstream_support::process::{child_command, shown, target_directory, visible, workspace_root};

use super::python::package;
use crate::outcome::Outcome;
use crate::setup::Installer;

const DENO: &str = "deno==2.9.10";
/// The directory of the modules, and of the settings in `deno.json`.
const PAGE: &str = "engine/operations/admin/src/page";

pub fn check(installer: Installer) -> Result<Outcome> {
    let deno = match package(DENO, installer) {
        Ok(package) => package.path().join("bin/deno"),
        Err(error) => return Ok(Outcome::skip(format!("{DENO}: {error}"))),
    };
    let cache = target_directory()?.join("python/cache/deno");
    let run = |arguments: &[&str]| {
        let mut command = child_command(&deno);
        command.args(arguments).current_dir(workspace_root().join(PAGE));
        command.env("DENO_DIR", &cache).env("DENO_NO_UPDATE_CHECK", "1");
        println!("    {}", shown(&command));
        visible(&mut command).map_or_else(|error| Outcome::failure(error.to_string()), |()| Outcome::pass())
    };
    let mut outcome = run(&["lint", "--quiet"]);
    outcome += run(&["check", "--quiet", "--no-remote", "--no-npm", "main.js"]);
    Ok(outcome)
}
