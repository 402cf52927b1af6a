//! Classifies ClickHouse's errors by the code at the start of the message, because the HTTP status does not distinguish
//! an invalid value from an invalid query. `SELECT errorCodeToName(6)` prints the name of a code.

use std::time::Duration;

use crate::targets::{Failure, Fault};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The server is unreachable or busy.
    Outage,
    /// The server refuses the statement, whatever the rows are.
    Statement,
    /// A row is invalid.
    Value,
    /// The batch exceeds a fixed limit.
    Size,
    /// The batch took too much memory or time. It is too large, or the server was busy.
    Overload,
    /// The gateway or a proxy stopped waiting for the response. The server may still complete the request.
    Timeout,
}

#[derive(Debug)]
pub struct Error {
    pub cause: Cause,
    pub reason: String,
    /// Whether a materialized view failed. The table and the other views may then have stored the rows.
    pub is_in_view: bool,
    pub retry_after: Option<Duration>,
}

impl From<String> for Error {
    fn from(reason: String) -> Self {
        Self { cause: Cause::Outage, reason, is_in_view: false, retry_after: None }
    }
}

impl Error {
    pub fn of_response(status: u16, body: &str, reason: String) -> Self {
        Self { cause: cause(status, body), is_in_view: body.contains("while pushing to view"), ..reason.into() }
    }

    /// Returns whether repeating the request is pointless.
    pub fn is_permanent(&self) -> bool {
        !matches!(self.cause, Cause::Outage | Cause::Overload | Cause::Timeout)
    }

    /// Replaces a permanent error with an empty result.
    pub fn or_default<T: Default>(self) -> Result<T, Self> {
        if self.is_permanent() { Ok(T::default()) } else { Err(self) }
    }

    /// Returns whether the request exceeded its own memory limit, rather than that of the user or the server.
    pub fn is_over_query_memory(&self) -> bool {
        ["Query memory limit", "Memory limit (for query)"].iter().any(|phrase| self.reason.contains(phrase))
    }

    /// Returns a failure that makes the policy repeat the request.
    pub fn into_outage(self) -> Failure {
        Fault::Target { retry_after: self.retry_after }.because(self.reason)
    }
}

fn cause(status: u16, body: &str) -> Cause {
    let code = body.split_once("Code: ").and_then(|(_, rest)| rest.split(['.', ',']).next()?.parse::<u32>().ok());
    let Some(code) = code else {
        // The response is from a proxy.
        return match status {
            413 => Cause::Size,
            408 | 504 => Cause::Timeout,
            414 | 431 | 500 => Cause::Statement,
            _ => Cause::Outage,
        };
    };
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| body.contains(phrase));
    match code {
        // CANNOT_PARSE_* and CANNOT_READ_*: text, escapes, dates, numbers, collections, UUIDs, booleans and addresses.
        6 | 25..=27 | 32 | 38 | 41 | 72 | 130 | 376 | 441 | 467 | 563 | 632 | 675 | 676 => Cause::Value,
        // A value that is out of bounds, too long, an overflow, a zero divisor or index, or not in an enum.
        12 | 69 | 128 | 131 | 135 | 153 | 321 | 407 | 691 => Cause::Value,
        // A value of the wrong type or shape, or an unexpected null.
        36 | 53 | 70 | 117 | 120 | 190 | 349 | 366 => Cause::Value,
        // `throwIf`, and a violated constraint.
        395 | 469 => Cause::Value,
        // ClickHouse 18 reports an invalid enum value as a logical error.
        49 if mentions(&["Unknown element"]) => Cause::Value,
        252 if mentions(&["Too many partitions for single INSERT"]) => Cause::Size,
        // Limits on rows, bytes, sets and partitions.
        39 | 158 | 191 | 229 | 307 | 396 | 565 => Cause::Size,
        // Limits on time and memory.
        159 | 160 | 173 | 209 | 241 => Cause::Overload,
        // Quotas, concurrency, the network, cancellation, disk space, parts, replicas and Keeper.
        201..=203 | 210 | 236 | 242 | 243 | 252 | 279 | 285 | 286 | 319 | 394 | 439 | 473 | 745 | 999 => Cause::Outage,
        // A missing table, dictionary or privilege, which a function can report too.
        60 | 81 | 156 | 497 | 516 => Cause::Statement,
        // Functions and parsers have many more codes, and each release adds some. The context identifies them.
        _ if mentions(&["while executing 'FUNCTION", "(at row ", "(CANNOT_PARSE_"]) => Cause::Value,
        _ => Cause::Statement,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_decides_and_the_context_covers_unknown_codes() {
        for (status, body, expected) in [
            (400, "Code: 467. DB::Exception: Cannot parse boolean value here: 'maybe'", Cause::Value),
            (500, "Code: 49, e.displayText() = DB::Exception: Unknown element 'a' for type Enum8", Cause::Value),
            (500, "Code: 427. DB::Exception: cannot compile: while executing 'FUNCTION match(a, b)", Cause::Value),
            (500, "Code: 241. DB::Exception: memory limit exceeded: while executing 'FUNCTION a()", Cause::Overload),
            (500, "Code: 252. DB::Exception: Too many partitions for single INSERT block", Cause::Size),
            (500, "Code: 252. DB::Exception: Too many parts (3001)", Cause::Outage),
            (404, "Code: 47. DB::Exception: Unknown expression identifier", Cause::Statement),
            (413, "<html>", Cause::Size),
            (502, "<html>", Cause::Outage),
            (504, "<html>", Cause::Timeout),
        ] {
            assert_eq!(cause(status, body), expected, "{body}");
        }
    }
}
