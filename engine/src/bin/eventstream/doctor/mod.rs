//! `eventstream doctor`: what on this host costs events or speed, and the command that mends it. Changes nothing.
//!
//! ```text
//! configuration ─┬► host    kernel, rights, ports, limits, memory, clock
//!                ├► nic     queues, RSS, rings, offloads, MTU, interrupts
//!                ├► disk    sync time, space
//!                ├► process the user and files of the systemd service, or of this shell
//!                ├► cluster what the running node reports
//!                └► layout  what the plan refuses or notes
//! ```
//!
//! The facts are those that the engine itself starts with. Each check turns some of them into one [`Check`].

mod cgroup;
mod check;
mod cluster;
mod disk;
mod host;
mod nic;
mod process;
mod service;

use std::process::ExitCode;

use eventstream::config::Config;
use eventstream::topology::{Machine, Plan, confine};

use crate::options::{LayoutOptions, configured, machine_of, planned};
use crate::print;
use check::{Check, Level};
use service::Service;

/// Exit code when something is wrong.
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
    let config = configured(&options.layout)?;
    let config_file = options.layout.config.as_deref();
    let (service, chosen) = process::choose(config_file);
    let service = service.as_ref();
    if let Some(cpus) = service.map(Service::cpus).filter(|cpus| !cpus.is_empty()) {
        // The layout follows this thread's affinity. If none of these CPUs exists, the layout stays that of the whole host.
        let _ = confine(&cpus);
    }
    let machine = machine_of(&config);
    let plan = planned(&config, &machine);
    let mut checks = vec![chosen];
    checks.extend(host::checks(&config, &plan, service));
    checks.extend(nic::checks(&config, &machine));
    checks.extend(disk::checks(&config));
    checks.extend(cluster::check(&config));
    checks.extend(layout(&config, &plan));
    // Last, because the checks above see more as root.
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

/// What the engine would refuse or warn of when it starts.
fn layout(config: &Config, plan: &Result<Plan, String>) -> Vec<Check> {
    let in_vain = config.warnings().into_iter().map(|warning| {
        let (costs, remedy) = match warning.contains("has no effect") {
            true => ("what the setting was to bring", "remove the key, or set storage.directory"),
            false => ("see the warning", "change the configuration as the warning says"),
        };
        Check::advice("configuration", warning, costs).mended_by(remedy)
    });
    let mut checks: Vec<Check> = in_vain.collect();
    match plan {
        Err(reason) => {
            let refused = Check::problem("layout", reason.clone(), "the engine does not start");
            checks.push(refused.mended_by("eventstream topology # shows the machine; change the key that is named"));
        }
        Ok(plan) => {
            let noted = |note: &String| {
                let costs = "speed or latency of the threads that are named";
                Check::advice("layout", note.clone(), costs)
                    .mended_by("eventstream topology # shows the CPUs; the section layout chooses among them")
            };
            checks.extend(plan.notes.iter().map(noted));
        }
    }
    if checks.is_empty() {
        checks.push(Check::ok("layout", "the engine has nothing against the configuration"));
    }
    checks
}

/// The CPUs that data threads may have.
fn usable_cpus(machine: &Machine) -> u32 {
    u32::try_from(machine.usable().len()).unwrap_or(u32::MAX)
}
