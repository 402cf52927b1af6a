//! Errors, classified by how the caller handles them.
//!
//! Missing prerequisites have their own exit code, so that scripts can distinguish "run setup first" from a failure.
//! Missing privileges are separate because `run` falls back to the socket backend in that case.

use std::fmt;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug)]
pub enum Error {
    /// A prerequisite is missing. The message names it and the command that installs it.
    Prerequisites(String),
    /// The kernel or a system tool denied permission.
    NotPermitted(String),
    /// Any other failure.
    Failed(String),
    /// A failure that has already been reported.
    Reported,
}

impl Error {
    pub fn failed(text: impl Into<String>) -> Self {
        Error::Failed(text.into())
    }

    /// Classifies a system tool's failure by its stderr, because the tools have no exit code for "permission denied".
    pub fn of_tool(command: &str, stderr: &str) -> Self {
        match stderr.lines().find(|line| is_refusal(line)) {
            Some(line) => Error::NotPermitted(format!("`{command}`: {}", line.trim())),
            None => Error::Failed(format!("`{command}`: {}", last_lines(stderr, 3))),
        }
    }

    pub fn of_io(what: &str, error: &std::io::Error) -> Self {
        let text = format!("{what}: {error}");
        match error.kind() {
            std::io::ErrorKind::PermissionDenied => Error::NotPermitted(text),
            _ => Error::Failed(text),
        }
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Prerequisites(_) => 2,
            Error::NotPermitted(_) | Error::Failed(_) | Error::Reported => 1,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Prerequisites(text) | Error::NotPermitted(text) | Error::Failed(text) => out.write_str(text),
            Error::Reported => out.write_str("see above"),
        }
    }
}

impl std::error::Error for Error {}

fn is_refusal(line: &str) -> bool {
    let line = line.to_ascii_lowercase();
    ["not permitted", "permission denied", "access denied"].iter().any(|words| line.contains(words))
}

/// Joins the last `count` non-empty lines into one.
fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(count)..].join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_privileges_are_distinguished_from_failures() {
        let refused = Error::of_tool("ip link add", "RTNETLINK answers: Operation not permitted\n");
        assert!(matches!(refused, Error::NotPermitted(_)), "{refused}");
        let failed = Error::of_tool("ip link add", "RTNETLINK answers: File exists\n");
        assert!(matches!(failed, Error::Failed(_)), "{failed}");
        assert_eq!(failed.to_string(), "`ip link add`: RTNETLINK answers: File exists");
    }

    #[test]
    fn missing_prerequisites_exit_with_two() {
        assert_eq!(Error::Prerequisites(String::new()).exit_code(), 2);
        assert_eq!(Error::failed("x").exit_code(), 1);
    }
}
