//! Monitors the state of the configured receive interfaces.
//!
//! - **Thread**: the control thread.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use eventstream_metrics::InterfaceReport;
use eventstream_nic::{LinkStatus, NicSetup};
use rustix::io::Errno;

const LOG_TARGET: &str = "eventstream::engine::shared::interface";

/// Interval between checks. Each check makes one netlink request per interface.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The last known status of each interface; `None` if it does not exist.
#[derive(Default)]
pub(crate) struct Links {
    known: BTreeMap<String, Option<LinkStatus>>,
    /// Whether the engine's own reset of a NIC explained a missing carrier at the last check.
    pub is_resetting: bool,
    next_check: Option<Instant>,
    /// The largest MTU of each XDP interface that its queues were set up for, or that has been reported.
    xdp_mtus: BTreeMap<String, u32>,
}

impl Links {
    pub fn check(&mut self, names: &BTreeSet<&str>, is_resetting: bool) {
        let now = Instant::now();
        if self.next_check.is_some_and(|next| now < next) {
            return;
        }
        self.next_check = Some(now + CHECK_INTERVAL);
        self.is_resetting = is_resetting;
        self.known.retain(|name, _| names.contains(name.as_str()));
        for name in names {
            let status = match LinkStatus::named(name) {
                Ok(status) => Some(status),
                Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => None,
                // The query failed, so the interface's state is unknown.
                Err(_) => continue,
            };
            if let (Some(Some(before)), Some(now)) = (self.known.get(*name), &status)
                && [before, now].map(|status| state(Some(status))) == ["up"; 2]
                && now.index == before.index
                && now.carrier_losses > before.carrier_losses
            {
                tracing::warn!(
                    target: LOG_TARGET, interface = %name,
                    "the interface briefly lost its carrier; datagrams may have been lost"
                );
            }
            self.known.insert((*name).to_owned(), status);
        }
    }

    /// Warns if the MTU of an XDP interface has outgrown the packet size that was chosen at startup.
    pub fn check_mtu(&mut self, nic: &NicSetup, frame_bytes: u32) {
        let interface = &nic.interface;
        let known = self.xdp_mtus.entry(nic.name().to_owned()).or_insert(interface.mtu);
        if interface.mtu > *known && interface.jumbo_packet_bytes(frame_bytes).is_some() {
            *known = interface.mtu;
            tracing::warn!(
                target: LOG_TARGET, interface = %interface.name, mtu = interface.mtu,
                "the MTU was raised; larger packets use the kernel socket, and native XDP may be unavailable, until \
                 you restart the engine"
            );
        }
    }

    pub fn reports(&self) -> Vec<InterfaceReport> {
        let report = |(name, status): (&String, &Option<LinkStatus>)| InterfaceReport {
            name: name.clone(),
            state: state(status.as_ref()).to_owned(),
        };
        self.known.iter().map(report).collect()
    }
}

const fn state(status: Option<&LinkStatus>) -> &'static str {
    match status {
        None => "missing",
        Some(LinkStatus { is_up: false, .. }) => "down",
        Some(LinkStatus { has_carrier: false, .. }) => "no_carrier",
        Some(_) => "up",
    }
}
