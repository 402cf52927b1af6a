//! Applies an exporter's reboot, and undoes it if the old sequence continues.
//!
//! An IPFIX exporter that numbers its options or templates separately seems to reboot when they follow a pause.
//!
//! - **Threads**: any, with the store and the exporter's sequences locked.
//!
//! NetFlow and sFlow exporters have rebooted if their uptime implies a new boot time that fits the pause since the last
//! datagram. An IPFIX exporter has if its options give a later boot time, or if its sequence falls to at most 100 after
//! a pause of 10 seconds, or below 1/256 of its value after 30. A lower uptime or sequence number alone is no reboot.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::options::Announcement;
use super::sequence::{Message, Sequences};
use super::session::Clock;
use super::store::{OPTIONS_PER_ADDRESS_MAX, SharedTemplate, Store};
use super::{FlowFormat, Origin};
use crate::counts::Counts;

/// Number of templates and of options that can be brought back.
const KEPT_MAX: usize = 64;

/// The state of a port before its exporter's latest reboot.
#[derive(Debug)]
pub(super) struct Forgotten {
    port: u16,
    reboot_ns: i64,
    position: Message,
    templates: Vec<Arc<SharedTemplate>>,
    options: Vec<Announcement>,
    drops: Vec<(Arc<AtomicU64>, u64)>,
}

impl Store {
    /// Starts the port at `index` afresh. `last` is its last message before the reboot.
    pub(super) fn reboot(
        &mut self,
        sequences: &mut Sequences,
        index: usize,
        origin: Origin,
        last: Clock,
        counts: &mut Counts,
    ) {
        let (Origin { key, port }, own) = (origin, &mut sequences.ports[index]);
        let Some((entry, device)) = self.entries.get_mut(&key).zip(self.devices.get(&key.source)) else { return };
        let reboot_ns = own.session.reboot_ns.swap(last.arrival_ns, Relaxed);
        let drops = entry.drops.iter().filter(|(key, _)| key.0 == own.session.first_port.load(Relaxed));
        let drops = drops.map(|(_, total)| (total.clone(), total.swap(0, Relaxed))).collect();
        let templates = entry.templates.values().filter(|shared| [0, port].contains(&shared.port));
        let options = device.options.iter().filter(|one| one.domain == key.domain && [0, port].contains(&one.port));
        entry.forgotten = own.position().filter(|_| key.format == FlowFormat::Ipfix).map(|position| Forgotten {
            port,
            reboot_ns,
            position,
            templates: templates.take(KEPT_MAX).cloned().collect(),
            options: options.take(KEPT_MAX).copied().collect(),
            drops,
        });
        own.before_reboot = Some(last);
        sequences.restart(index);
        self.forget(origin, i64::MAX, counts);
    }

    /// Brings back what the port at `index` has not announced again since its supposed reboot.
    pub(super) fn undo_reboot(&mut self, sequences: &mut Sequences, index: usize, Origin { key, port }: Origin) {
        let Some((entry, device)) = self.entries.get_mut(&key).zip(self.devices.get_mut(&key.source)) else { return };
        let Some(mut old) = entry.forgotten.take_if(|old| old.port == port) else { return };
        old.templates.retain(|shared| !entry.templates.contains_key(&(shared.template.id, port)));
        old.templates.retain(|shared| self.template_quota.admit(key.source, shared.template.fields.len()));
        entry.templates.extend(old.templates.into_iter().map(|shared| (shared.key(), shared)));
        old.options.retain(|old| !device.options.iter().any(|new| new.port == port && new.has_subject_of(old)));
        old.options.truncate(OPTIONS_PER_ADDRESS_MAX.saturating_sub(device.options.len()));
        device.options.splice(..0, old.options);
        old.drops.iter().for_each(|(total, value)| _ = total.compare_exchange(0, *value, Relaxed, Relaxed));
        sequences.ports[index].session.reboot_ns.store(old.reboot_ns, Relaxed);
        sequences.resume(index, old.position);
        self.note_change(key.source);
    }
}
