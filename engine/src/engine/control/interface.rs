//! The engine's interface while it runs: what the XDP program counts, and what becomes of addresses, link and queues.

use std::collections::BTreeMap;

use super::{Guarded, Shared, program};
use crate::nic::{NapiThreads, Switch};

const LOG_TARGET: &str = "eventstream::engine::shared::interface";

/// The XDP program's counters, summed over the queues.
#[derive(Clone, Debug, Default)]
pub(super) struct Steering {
    pub runs: u64,
    pub steered: u64,
    pub refused: u64,
    pub filtered: u64,
    pub source_refused: u64,
    pub source_over_rate: u64,
    pub passed: BTreeMap<String, u64>,
}

impl Shared {
    pub(super) fn switch(&self, guarded: &mut Guarded, switch: Switch) {
        if let Some(program) = program(guarded)
            && let Err(error) = program.set_switch(switch)
        {
            tracing::error!(target: LOG_TARGET, %error, "cannot switch the XDP program's steering; it stays as it was");
        }
    }

    /// Follows the host's addresses, and repairs what has happened to the interface.
    pub(super) fn follow_interface(&self, guarded: &mut Guarded) {
        if guarded.inputs.groups.keep(&guarded.config) {
            Self::wake_all(guarded);
        }
        let mut interfaces = guarded.inputs.groups.interfaces();
        interfaces.extend(guarded.config.xdp.interface.as_deref());
        guarded.links.check(&interfaces);
        let Some(nic) = &mut guarded.nic else { return };
        // `follow` and `keep` below compare states, so the events themselves are not needed.
        if let Err(error) = nic.watch.poll() {
            return tracing::error!(target: LOG_TARGET, %error, "cannot read netlink; changes of addresses and links go unnoticed");
        }
        if let Some(Err(error)) = nic.program.as_mut().map(|program| program.follow(&nic.watch)) {
            tracing::error!(
                target: LOG_TARGET, %error,
                "cannot tell the XDP program the host's new addresses; it steers by the old ones"
            );
        }
        let restore_napi = || {
            guarded.napi.take_if(|napi| napi.restore().is_ok());
            guarded.napi.is_none()
        };
        if nic.keep_with(restore_napi).is_back {
            guarded.has_other_napi = !guarded.config.layout.napi_cpus.is_empty();
        }
        if !nic.program.as_ref().is_some_and(|program| program.is_attached()) {
            return;
        }
        // Some drivers, veth's among them, refuse the switch while the interface is down, which it mostly is when it returns.
        if guarded.has_other_napi && nic.interface.is_up {
            guarded.has_other_napi = false;
            // First the old ones: they put the switch back.
            guarded.napi = None;
            let link = nic.program.as_ref().and_then(|program| program.link());
            match NapiThreads::pin_while_attached(&nic.interface, &guarded.config.layout.napi_cpus, link) {
                Ok(threads) => guarded.napi = Some(threads),
                Err(error) => {
                    tracing::warn!(
                        target: LOG_TARGET, %error,
                        "cannot pin the NAPI threads to layout.napi_cpus; the kernel chooses their CPUs"
                    )
                }
            }
        }
        if let Some(napi) = &mut guarded.napi {
            napi.keep(&nic.interface, &guarded.config.layout.napi_cpus);
        }
    }

    pub(super) fn read_steering(&self, guarded: &mut Guarded) -> Steering {
        if let Some(Ok(total)) = program(guarded).map(|program| program.total_verdicts()) {
            let passed = eventstream_steer::Verdict::PASSED.into_iter().filter(|verdict| total.count(*verdict) > 0);
            guarded.steering = Steering {
                runs: total.runs,
                steered: total.steered(),
                refused: total.refused(),
                filtered: total.filtered(),
                source_refused: total.source_refused(),
                source_over_rate: total.source_over_rate(),
                passed: passed.map(|verdict| (verdict.name().to_owned(), total.count(verdict))).collect(),
            };
        }
        guarded.steering.clone()
    }
}
