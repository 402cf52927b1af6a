//! `eventstream check`: describes what a configuration does, and reports likely mistakes.

pub mod bridges;
mod decoding;
pub mod feeds;
pub mod fields;
mod host;
pub mod retention;
mod summary;

use std::collections::HashSet;
use std::hash::Hash;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use eventstream_bridging::{BridgeOutline, Request};
use eventstream_config::Config;
use eventstream_control::topology::Plan;
use eventstream_control::topology::disk_budget::fit_defaults;
use eventstream_text::escape::escaped;

use crate::options::{LayoutOptions, configured, machine_of, planned};
use crate::print;

#[derive(clap::Args)]
pub struct CheckOptions {
    /// The engine's configuration file.
    #[arg(long, default_value = "/etc/eventstream/eventstream.yaml")]
    pub config: PathBuf,
    /// Also check the bridges in a gateway's own file against the inputs.
    #[arg(long, value_name = "FILE")]
    pub gateway: Option<PathBuf>,
    /// This host's id in cluster.nodes.
    #[arg(long, value_name = "ID")]
    pub node: Option<u64>,
    /// Exit with code 1 if there are warnings.
    #[arg(long)]
    pub strict: bool,
}

impl CheckOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        let layout =
            LayoutOptions { config: Some(self.config.clone()), iface: Vec::new(), cpus: None, node: self.node };
        let mut config = configured(&layout)?;
        // `run` only warns, so that an upgrade leaves the inputs running.
        if let Some(error) = config.ineffective_access().into_iter().next() {
            return Err(error);
        }
        config.load_tables()?;
        fit_defaults(&mut config);
        let plan = planned(&config, &machine_of(&config))?;
        let (bridges, warnings) = examine(&config, Some(&self.config), self.gateway.as_deref())?;
        summary::lines(&config, &bridges).iter().try_for_each(|line| print(escaped(line.as_bytes())))?;
        let has_warnings = conclude(&config, &plan, Some(&self.config), &warnings)?;
        print(format!("{}: valid{}", self.config.display(), if has_warnings { ", with warnings" } else { "" }))?;
        Ok(u8::from(self.strict && has_warnings).into())
    }
}

/// Returns the bridges of the engine's and a gateway's file, and the warnings about both files.
pub fn examine(
    config: &Config,
    path: Option<&Path>,
    gateway: Option<&Path>,
) -> Result<(Vec<BridgeOutline>, Vec<String>), String> {
    let separate = gateway.map(|path| Request { path: path.to_owned(), ..Request::default() });
    let (mut outlines, mut warnings) = (Vec::new(), [config.warnings(), retention::warnings(config)].concat());
    for request in bridges::request(config, path)?.into_iter().chain(separate) {
        let writing_user = bridges::writing_user(config, &request);
        let request = Request { may_lack_variables: true, writing_user, ..request };
        let review = bridges::review(&request, |mut command| command.spawn())??;
        if !review.mistakes.is_empty() {
            return Err(format!("{}: {}", request.path.display(), review.mistakes.join("\n")));
        }
        warnings.extend(bridges::warnings(config, &request.path, &review));
        outlines.extend(review.bridges);
    }
    Ok((outlines, warnings))
}

/// Prints the `warnings`, and checks this host's files, finally as the engine's user. Returns whether it has warned.
pub fn conclude(config: &Config, plan: &Plan, path: Option<&Path>, warnings: &[String]) -> Result<bool, String> {
    let warn = |warnings: &[String]| {
        distinct(warnings).iter().for_each(|warning| eprintln!("eventstream: warning: {warning}"));
        !warnings.is_empty()
    };
    let has_warned = warn(warnings);
    eventstream_control::engine::check_files(config)?;
    Ok(warn(&host::warnings(config, plan, path)) || has_warned)
}

/// Returns the first occurrence of each item.
fn distinct<T: Clone + Eq + Hash>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut seen = HashSet::new();
    items.into_iter().filter(|item| seen.insert(item.clone())).collect()
}
