//! `eventstream status`: prints the report of a running engine.

use std::io::IsTerminal as _;
use std::path::Path;
use std::process::ExitCode;

use eventstream_admin::{Request, json_for_stdout, status_page};
use eventstream_metrics::Report;

use crate::control_socket::ask;
use crate::print;

pub fn run(json: bool, config: Option<&Path>) -> Result<ExitCode, String> {
    let report: serde_json::Value = ask(&Request::Status, config)?;
    if json {
        print(json_for_stdout(report.to_string()))?;
    } else if std::io::stdout().is_terminal() {
        let report: Report =
            serde_json::from_value(report).map_err(|error| format!("cannot parse the engine's report: {error}"))?;
        print(status_page(&report))?;
    } else {
        print(format_args!("{report:#}"))?;
    }
    Ok(ExitCode::SUCCESS)
}
