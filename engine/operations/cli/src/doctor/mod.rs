//! `eventstream doctor`: finds host settings that cause event loss or reduce performance, and prints commands that fix
//! them. It does not modify the host.
//!
//! ```text
//! configuration ─┬► host    kernel, capabilities, ports, limits, memory, clock
//!                ├► nic     queues, RSS, rings, offloads, MTU, interrupts
//!                ├► latency interrupt moderation, irqbalance, C-states
//!                ├► disk    sync latency, space
//!                ├► process the user and files of the systemd service, or of this shell
//!                ├► broadcast the directories, space and locks of the buffers
//!                ├► cluster the status of the running node
//!                ├► restart the gap that the receive buffers cover
//!                └► layout  errors and notes from planning the thread layout
//! ```
//!
//! The checks use the same information as the engine does at startup. Each produces a [`Check`].

mod broadcast;
mod check;
mod cluster;
mod disk;
mod host;
mod latency;
mod nic;
mod process;
mod restart;
mod service;

use std::process::ExitCode;

use check::{Check, Level};
use eventstream_config::Config;
use eventstream_control::topology::Plan;
use eventstream_core::runtime::confine;
pub(crate) use process::permission_problems;
use service::Service;

use crate::options::{LayoutOptions, engine_configured, machine_of, planned};
use crate::print;

/// Exit code when at least one check reports a problem.
const PROBLEMS: u8 = 1;

#[derive(clap::Args)]
pub struct DoctorOptions {
    #[command(flatten)]
    layout: LayoutOptions,
    /// Print the checks as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(serde::Serialize)]
struct Findings {
    problems: usize,
    checks: Vec<Check>,
}

pub fn run(options: &DoctorOptions) -> Result<ExitCode, String> {
    let config = engine_configured(&options.layout)?;
    let config_file = options.layout.config.as_deref();
    let (service, chosen) = process::choose(config_file);
    let service = service.as_ref();
    if let Some(cpus) = service.map(Service::cpus).filter(|cpus| !cpus.is_empty()) {
        // The layout is derived from this thread's CPU affinity. If none of these CPUs exist, it uses the whole host.
        let _ = confine(&cpus);
    }
    let machine = machine_of(&config);
    let plan = planned(&config, &machine);
    let mut checks = vec![chosen];
    checks.extend(host::checks(&config, &plan, service));
    let is_root = service.is_none_or(|service| service.user() == "root")
        && config.process.user.is_none()
        && rustix::process::geteuid().is_root();
    checks.extend(nic::checks(&config, &machine, is_root));
    checks.extend(disk::checks(&config));
    checks.extend(cluster::check(&config));
    checks.extend(restart::checks(&config, service));
    checks.extend(plan.iter().flat_map(|plan| broadcast::checks(&config, plan)));
    checks.extend(layout(&config, &plan));
    // Switch user last, because the checks above can see more as root.
    checks.extend(process::assume(&config, config_file, service));
    checks.extend(host::capabilities(&config, service));
    let problems = checks.iter().filter(|check| check.level == Level::Problem).count();
    let findings = Findings { problems, checks };
    if options.json {
        print(serde_json::to_string_pretty(&findings).map_err(|error| error.to_string())?)?;
    } else {
        findings.checks.iter().try_for_each(print)?;
        let advice = findings.checks.iter().filter(|check| check.level == Level::Advice).count();
        print(format_args!("problems: {problems}, advice: {advice}"))?;
    }
    Ok(if problems == 0 { ExitCode::SUCCESS } else { ExitCode::from(PROBLEMS) })
}

/// Returns the broadcast buffers that no user could create, for `eventstream check`.
pub(crate) fn broadcast_problems(config: &Config, plan: &Plan) -> Vec<String> {
    broadcast::checks(config, plan).into_iter().map(|check| check.found).collect()
}

/// Reports the errors and warnings that the engine would print at startup.
fn layout(config: &Config, plan: &Result<Plan, String>) -> Vec<Check> {
    let warnings = config.warnings().into_iter().map(|warning| {
        let (costs, remedy) = match config.ineffective_settings().contains(&warning) {
            true => ("the setting is ignored", "remove the key, or set storage.directory"),
            false => ("see the warning for details", "change the configuration as described in the warning"),
        };
        Check::advice("configuration", warning, costs).with_fix(remedy)
    });
    let mut checks: Vec<Check> = warnings.collect();
    match plan {
        Err(reason) => {
            let refused = Check::problem("layout", reason.clone(), "the engine fails to start");
            checks.push(refused.with_fix("eventstream topology # shows the hardware; change the key named above"));
        }
        Ok(plan) => {
            let noted = |note: &String| {
                let costs = "these threads have lower throughput or higher latency";
                Check::advice("layout", note.clone(), costs)
                    .with_fix("eventstream topology # shows the CPUs; assign them in the layout section")
            };
            checks.extend(plan.notes.iter().map(noted));
        }
    }
    if checks.is_empty() {
        checks.push(Check::ok("layout", "the configuration has no errors or warnings"));
    }
    checks
}
