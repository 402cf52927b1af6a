//! Tests the recipes in `configs/recipes`. Those that need a third-party server are in `tests/system/recipes`.

mod ab_feed;
mod all;
mod firewalls;
mod fleet;
mod kafka;
mod statsd;
mod syslog_outputs;
mod traffic_alerts;
