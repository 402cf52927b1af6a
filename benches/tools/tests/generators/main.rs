//! Tests that the load generators send exactly what they report.

mod devices;
mod reports;
mod stamping;
