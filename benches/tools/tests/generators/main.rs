//! The load generators send what they report.

mod reports;
mod stamping;
