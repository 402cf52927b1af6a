//! `eventstream topology`: prints the machine's topology and the thread layout for a configuration.

use std::process::ExitCode;

use eventstream_control::topology::Described;

use crate::options::{LayoutOptions, engine_configured, machine_of, planned};
use crate::print;

/// Prints the machine and the layout. The exit code is 2 if the configuration cannot work on the machine.
pub fn run(layout: &LayoutOptions, json: bool) -> Result<ExitCode, String> {
    let config = engine_configured(layout)?;
    let machine = machine_of(&config);
    let plan = planned(&config, &machine);
    let described = Described::new(machine, plan);
    if json {
        print(serde_json::to_string_pretty(&described).map_err(|error| error.to_string())?)?;
    } else {
        print(&described)?;
    }
    Ok(if described.refused.is_none() { ExitCode::SUCCESS } else { ExitCode::from(2) })
}
