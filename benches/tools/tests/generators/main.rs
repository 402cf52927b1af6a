//! Tests that the load generators send exactly what they report.

mod reports;
mod stamping;
