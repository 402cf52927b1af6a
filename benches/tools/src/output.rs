//! Writes status lines and reports to stdout for the parent process.

use std::io::{self, Write};
use std::process::ExitCode;

use serde::Serialize;

/// Prints a line and flushes it. Unlike `println!`, this does not panic if stdout is closed.
pub fn print_line(line: &str) -> io::Result<()> {
    let mut output = io::stdout();
    writeln!(output, "{line}").and_then(|()| output.flush())
}

/// Prints the report as the last line of stdout, or the error to stderr, and returns the exit code.
pub fn print_report(program: &str, report: Result<impl Serialize, String>) -> ExitCode {
    let output = report.and_then(|report| {
        let text = serde_json::to_string(&report).map_err(|error| error.to_string())?;
        print_line(&text).map_err(|error| format!("cannot print the report: {error}"))
    });
    match output {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{program}: {error}");
            ExitCode::FAILURE
        }
    }
}
