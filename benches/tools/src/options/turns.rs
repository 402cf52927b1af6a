//! Options of the generator of raw frames.

use std::net::IpAddr;

use clap::Args;

use super::{CommonArgs, DeviceArgs, RawArgs, parse_seconds};
use crate::send::programs::COPY_COUNT;

#[derive(Debug, Args)]
pub struct TurnsArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    pub raw: RawArgs,
    #[command(flatten)]
    pub devices: DeviceArgs,
    /// One end of a second veth pair, which carries each packet before it is copied.
    #[arg(long, value_name = "IF")]
    pub feed: String,
    /// The other end of that pair. It gets the XDP program that makes the copies.
    #[arg(long, value_name = "IF")]
    pub feed_peer: String,
    /// Send all copies from --src, instead of from 64 addresses that start there.
    #[arg(long)]
    pub one_sender: bool,
    /// Duration of each turn, in seconds. --seconds limits the whole run, including the time between turns.
    #[arg(long, value_name = "S", default_value_t = 0.05, value_parser = parse_seconds)]
    pub turn: f64,
}

impl TurnsArgs {
    /// Rejects options that do not work with copies.
    pub fn check(&self) -> Result<(), String> {
        if self.common.ids {
            return Err("--ids: the copies of a datagram would be duplicates; use afxdp".to_owned());
        }
        let source = self.raw.src;
        let highest = u8::MAX - (COPY_COUNT - 1);
        if self.one_sender || matches!(source, IpAddr::V4(first) if first.octets()[3] <= highest) {
            return Ok(());
        }
        Err(format!("--src {source}: use an IPv4 address that ends in at most {highest}, or add --one-sender"))
    }
}
