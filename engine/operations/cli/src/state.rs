//! `eventstream state`: prints or sets the state of a running engine.

use std::path::Path;
use std::process::ExitCode;

use clap::Subcommand;
use eventstream_admin::Request;

use crate::control_socket::ask;
use crate::print;

#[derive(Subcommand)]
pub enum StateAction {
    /// Prints the engine's current state.
    Get,
    /// Changes the engine's state.
    Set {
        /// The new state: running, paused, dropping or emergency.
        state: String,
    },
}

pub fn run(action: &StateAction, config: Option<&Path>) -> Result<ExitCode, String> {
    let request = match action {
        StateAction::Get => Request::State,
        StateAction::Set { state } => Request::SetState { state: state.clone() },
    };
    print(ask::<String>(&request, config)?)?;
    Ok(ExitCode::SUCCESS)
}
