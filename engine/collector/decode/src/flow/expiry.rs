//! Removes the unused exporters, ports and templates of a flow input, and those that exceed its limits.
//!
//! - **Thread**: any off the data path, with the store locked.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::quota::{Candidate, Quota};
use eventstream_record::time::SECOND_NS;

use super::interfaces::Interface;
use super::store::Store;
use super::{ExporterKey, FlowFormat};

/// Time after which an unused exporter, port or template is removed.
pub(super) const EXPIRY_NS: i64 = 2 * 3600 * SECOND_NS;
/// Time after which it makes room in a full table.
pub(super) const IDLE_NS: i64 = 600 * SECOND_NS;

impl Store {
    /// Returns whether anything was removed.
    pub(super) fn expire(&mut self, now_ns: i64) -> bool {
        let counts = |store: &Self| [&store.exporter_quota, &store.template_quota, &store.port_quota].map(Quota::count);
        let before = counts(self);
        self.remove_unused(now_ns);
        self.recount();
        if self.evict(now_ns - IDLE_NS) {
            self.recount();
        }
        self.remove_unused_interfaces();
        self.remove_unused_paths(now_ns);
        before != counts(self)
    }

    fn remove_unused(&mut self, now_ns: i64) {
        let is_active = |time_ns: &AtomicI64| now_ns - time_ns.load(Relaxed) < EXPIRY_NS;
        self.entries.retain(|key, entry| is_active(&entry.exporter.last_seen_ns) || self.held.count(*key) > 0);
        for entry in self.entries.values_mut() {
            let ports = &mut entry.exporter.sequences().ports;
            // After a long downtime all ports look idle, but their positions are still needed.
            if ports.iter().any(|port| is_active(&port.session.arrival_ns)) {
                ports.retain(|port| is_active(&port.session.arrival_ns));
            }
            entry.templates.retain(|_, template| is_active(&template.last_used_ns));
            entry.forgotten.take_if(|_| !ports.iter().any(|port| is_active(&port.session.reboot_ns)));
            entry.drops.retain(|key, _| ports.iter().any(|port| port.session.first_port.load(Relaxed) == key.0));
        }
    }

    /// Makes room in the full tables. Returns whether there were any.
    fn evict(&mut self, idle_since_ns: i64) -> bool {
        let templates = self.entries.iter().flat_map(|(key, entry)| {
            entry.templates.values().map(|shared| Candidate {
                key: (*key, shared.key()),
                sender: key.source,
                size: shared.template.fields.len(),
                used_ns: shared.last_used_ns.load(Relaxed),
            })
        });
        let templates = self.template_quota.evictions(templates, idle_since_ns);
        let exporters = self.entries.iter().map(|(&key, entry)| Candidate {
            key,
            sender: key.source,
            size: 0,
            used_ns: entry.exporter.last_seen_ns.load(Relaxed),
        });
        let exporters = self.exporter_quota.evictions(exporters, idle_since_ns);
        for (exporter, template) in &templates {
            self.entries.entry(*exporter).and_modify(|entry| _ = entry.templates.remove(template));
        }
        exporters.iter().for_each(|key| _ = self.entries.remove(key));
        !templates.is_empty() || !exporters.is_empty()
    }

    fn recount(&mut self) {
        [&mut self.exporter_quota, &mut self.template_quota, &mut self.port_quota].into_iter().for_each(Quota::clear);
        self.devices.values_mut().for_each(|device| device.drop_counter_count = 0);
        for (&ExporterKey { source, .. }, entry) in &self.entries {
            self.exporter_quota.add(source, 0);
            entry.templates.values().for_each(|shared| self.template_quota.add(source, shared.template.fields.len()));
            entry.exporter.sequences().ports.iter().skip(1).for_each(|_| self.port_quota.add(source, 0));
            self.devices.entry(source).and_modify(|device| device.drop_counter_count += entry.drops.len());
        }
        self.devices.retain(|source, _| self.exporter_quota.count_of(*source) > 0);
    }

    fn remove_unused_interfaces(&mut self) {
        self.interface_quota.clear();
        for (&source, device) in &mut self.devices {
            let is_in_use = |report: &Arc<Interface>| {
                let key = |format| ExporterKey { source, agent: source, format, domain: report.domain };
                let keys = [FlowFormat::Netflow9, FlowFormat::Ipfix].map(key);
                let mut entries = keys.iter().filter_map(|key| self.entries.get(key));
                entries.any(|entry| entry.exporter.sequences().index(report.port).is_some())
            };
            for reports in device.interfaces.values_mut() {
                let newest = reports.pop();
                reports.retain(is_in_use);
                reports.extend(newest);
                reports.iter().for_each(|report| self.interface_quota.add(source, report.text_bytes()));
            }
        }
    }
}
