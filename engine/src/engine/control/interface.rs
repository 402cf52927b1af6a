//! The engine's interface while it runs: what the XDP program counts, and what becomes of addresses, link and queues.

use std::collections::BTreeMap;

use super::{Guarded, Shared, program};
use crate::nic::{NapiThreads, NetEvent, Switch};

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
        let Some(nic) = &mut guarded.nic else { return };
        let events = match nic.watch.poll() {
            Ok(events) => events,
            Err(error) => {
                return tracing::error!(target: LOG_TARGET, %error, "cannot read netlink; changes of addresses and links go unnoticed");
            }
        };
        for event in events {
            let name = &nic.interface.name;
            match event {
                // `follow` below handles these.
                NetEvent::AddressesChanged => {}
                NetEvent::LinkDown => tracing::warn!(target: LOG_TARGET, interface = %name, "the interface is down"),
                NetEvent::LinkUp => tracing::info!(target: LOG_TARGET, interface = %name, "the interface is up"),
                // `keep` below handles this, and the interface's return.
                NetEvent::LinkRemoved => {}
            }
        }
        if let Some(Err(error)) = nic.program.as_mut().map(|program| program.follow(&nic.watch)) {
            tracing::error!(
                target: LOG_TARGET, %error,
                "cannot tell the XDP program the host's new addresses; it steers by the old ones"
            );
        }
        if nic.keep().is_back {
            let index = nic.interface.index;
            if let Err(error) = guarded.memberships.join_again(index).and_then(|()| guarded.inputs.join_again(index)) {
                tracing::error!(
                    target: LOG_TARGET, %error,
                    "cannot join the multicast groups on the new interface; their events are not received until a restart"
                );
            }
            guarded.has_other_napi = guarded.napi.is_some();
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
        let read = guarded.nic.as_ref().and_then(|nic| {
            let program = nic.program.as_ref()?;
            let mut steering = Steering::default();
            for queue in 0..=u64::from(nic.interface.queue_count) {
                // The row after the last collects queues beyond what the maps have room for.
                let verdicts = program.verdicts(queue as u32).ok()?;
                steering.runs += verdicts.runs;
                steering.steered += verdicts.steered();
                steering.refused += verdicts.refused();
                steering.filtered += verdicts.filtered();
                steering.source_refused += verdicts.source_refused();
                steering.source_over_rate += verdicts.source_over_rate();
                for verdict in eventstream_steer::Verdict::PASSED {
                    let count = verdicts.count(verdict);
                    if count > 0 {
                        *steering.passed.entry(verdict.name().to_owned()).or_default() += count;
                    }
                }
            }
            Some(steering)
        });
        if let Some(steering) = read {
            guarded.steering = steering;
        }
        guarded.steering.clone()
    }
}
