//! The targets that store time series.
//!
//! ```text
//! record      reads the fields of a payload, and recognizes statsd rows
//! graphite    sends Graphite's plain text protocol; `paths` chooses the names and values, and `merge` adds up rows
//! influx      writes to InfluxDB; `points` formats records, and `lines` checks the line protocol of senders
//! ```
//!
//! **Invariant**: an event always gives the same series and times, so that a repeated write replaces the first one.

mod graphite;
mod influx;
mod lines;
mod merge;
mod paths;
mod points;
mod record;
mod remainders;
#[cfg(test)]
mod tests;

pub use self::graphite::Graphite;
pub use self::influx::Influx;
pub use self::lines::series_of_lines;
pub use self::merge::Merger;
pub use self::paths::Paths;
pub use self::points::append as append_points;
pub use self::record::ROW_FIELDS;
pub use self::remainders::Remainders;
