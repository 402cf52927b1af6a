//! Removes the event data that a client may not see from reports, overviews and findings.
//!
//! - **Thread**: a blocking thread of the admin port, once for each response.
//! - **Invariant**: totals, the ledger's counts and the set of active conditions stay complete, so that alerts work for
//!   every client.
//!
//! The patterns here list every field, so that a new one does not compile until it is redacted or marked as harmless.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use eventstream_config::Input;
use eventstream_control::engine::Control;
use eventstream_control::health::overview::{ExporterLoss, Overview};
use eventstream_dispatch::SAMPLED_TOPIC_BYTES;
use eventstream_metrics::{
    BacklogReport, BridgeReport, EventData, ExporterReport, Finding, HIDDEN, Report, Traffic, TrafficShare,
};

use super::{Viewer, filter_of, filters_of};

/// Applies a client's permissions to one response.
pub(crate) struct Redactor<'a> {
    viewer: &'a Viewer,
    control: &'a Control,
    /// The addresses in the client's list of senders.
    known_senders: OnceCell<BTreeSet<String>>,
}

impl<'a> Redactor<'a> {
    pub const fn new(viewer: &'a Viewer, control: &'a Control) -> Self {
        Self { viewer, control, known_senders: OnceCell::new() }
    }

    /// Returns the engine's current report, as the client may see it.
    pub fn report(&self) -> Report {
        let mut report = self.control.report();
        let Report {
            findings,
            traffic,
            backlog,
            exporters,
            ledger,
            overflowing_summaries,
            workers,
            bridges,
            lookup_tables,
            reload_error,
            reverse_dns_error,
            multicast_failures,
            run_id: _,
            seconds: _,
            state: _,
            state_seconds: _,
            state_transitions: _,
            alerts: _,
            down_parts: _,
            local_only_ports: _,
            ignores_allow_anonymous: _,
            certificates: _,
            queues: _,
            queues_below_require: _,
            interfaces: _,
            is_link_resetting: _,
            xdp_not_running: _,
            xdp_cut_packets: _,
            nic_drops: _,
            shared_ports: _,
            runners: _,
            napi_threads: _,
            memory: _,
            rates: _,
            latency_ns: _,
            latency_histogram: _,
            socket_latency_histogram: _,
            busy_ns_per_event: _,
            frames: _,
            dedup: _,
            hung_threads: _,
            unfinished_threads: _,
            shutdown_losses: _,
            stalled_links: _,
            disk_troubles: _,
            is_log_stalled: _,
            storage: _,
            cluster: _,
            counters: _,
            depths: _,
            capacities: _,
            ingest: _,
            pktgen: _,
            has_unsaved_templates: _,
            senders: _,
            sequence_losses: _,
            senders_save_error: _,
            missing_broadcast_files: _,
            application: _,
            restart: _,
            failed_takeovers: _,
            udp_buffer_bytes: _,
            data_path_allocations: _,
        } = &mut report;
        findings.iter_mut().for_each(|findings| self.redact_findings(findings));
        self.redact_traffic(traffic);
        self.redact_backlog(backlog);
        self.fold_exporters(exporters);
        for input in &mut ledger.inputs {
            if !self.may_see(&EventData::Pattern { input: input.name.clone(), pattern: input.topic.clone() }) {
                input.topic.clear();
            }
        }
        for summary in overflowing_summaries {
            let (topics, input) = EventData::of_summary(summary);
            if !self.may_see(&topics) {
                *summary = input.to_owned();
            }
        }
        for worker in workers {
            worker.unstored_topic.take_if(|topic| !self.viewer.may_read_topic(topic));
        }
        self.redact_bridges(bridges);
        self.redact_texts(lookup_tables.iter_mut().flat_map(|table| table.error.iter_mut().chain(&mut table.stale)));
        self.redact_texts(reload_error.iter_mut().chain(reverse_dns_error).chain(multicast_failures));
        report
    }

    pub fn redact_overview(&self, overview: &mut Overview) {
        let Overview {
            findings,
            traffic,
            exporter_losses,
            consumers,
            bridges,
            seconds: _,
            state: _,
            state_seconds: _,
            stages: _,
            bits_per_s: _,
            in_flight: _,
            dead_letters_held: _,
            latency_p50_ns: _,
            latency_p99_ns: _,
            latency_span: _,
            ingest: _,
            decoders: _,
            links: _,
            threads: _,
            disk_troubles: _,
            cluster: _,
        } = overview;
        self.redact_findings(findings);
        self.redact_traffic(traffic);
        self.fold_exporter_losses(exporter_losses);
        for consumer in consumers.iter_mut().filter(|consumer| !self.viewer.may_read_all(&consumer.filter)) {
            consumer.unseen_fields.clear();
        }
        self.redact_bridges(bridges);
    }

    /// Replaces the texts of the findings that reveal too much, and merges those that are then alike.
    pub fn redact_findings(&self, findings: &mut Vec<Finding>) {
        let mut redacted = BTreeSet::new();
        findings.retain_mut(|finding| {
            let hidden = finding.redaction.take_if(|redaction| !redaction.data.iter().all(|data| self.may_see(data)));
            let Some(redaction) = hidden else { return true };
            finding.subject = redaction.subject;
            finding.title = redaction.title;
            finding.detail = redaction.detail;
            redacted.insert((finding.condition.clone(), finding.subject.clone(), finding.title.clone()))
        });
    }

    fn may_see(&self, data: &EventData) -> bool {
        let viewer = self.viewer;
        match data {
            EventData::Topics(filter) => viewer.may_read_all(filter),
            EventData::Pattern { input, pattern } => {
                self.check_input(input, |input| viewer.may_read_all(&filter_of(pattern, input)))
            }
            EventData::InputSender { input, address } => {
                self.check_input(input, |input| viewer.may_know_sender(&filters_of(input), address))
            }
            // A client of the engine's own ports can publish to any topic.
            EventData::Sender(address) => self.may_see(&EventData::Any) || self.known_senders().contains(address),
            EventData::Any => viewer.may_read_all("#"),
        }
    }

    /// Applies `check` to the input `name`. If a reload has removed the input, its topics are unknown.
    fn check_input(&self, name: &str, check: impl FnOnce(&Input) -> bool) -> bool {
        let table = self.control.inputs();
        match table.with_frame_port().find(|entry| *entry.input.name == *name) {
            Some(entry) => check(&entry.input),
            None => self.may_see(&EventData::Any),
        }
    }

    fn known_senders(&self) -> &BTreeSet<String> {
        self.known_senders.get_or_init(|| {
            let senders = self.viewer.list(self.control).into_iter().flat_map(|listing| listing.senders);
            senders.map(|sender| sender.address).collect()
        })
    }

    fn redact_traffic(&self, traffic: &mut Traffic) {
        let Traffic { topics, senders, events_per_s: _, topic_count: _, sender_count: _ } = traffic;
        topics.retain(|topic| may_read_sampled_topic(self.viewer, &topic.name));
        self.redact_senders(senders);
    }

    fn redact_backlog(&self, backlog: &mut BacklogReport) {
        let BacklogReport {
            shed_senders,
            events: _,
            bytes: _,
            capacity_bytes: _,
            age_ns: _,
            shed_events_per_s: _,
            distorts_dedup: _,
        } = backlog;
        self.redact_senders(shed_senders);
    }

    fn redact_senders(&self, senders: &mut Vec<TrafficShare>) {
        senders.retain(|sender| self.may_see(&EventData::Sender(sender.name.clone())));
    }

    fn redact_bridges(&self, bridges: &mut [BridgeReport]) {
        for bridge in bridges {
            self.redact_texts(bridge.last_error.iter_mut());
            bridge.unseen_fields.retain(|_| self.may_see(&EventData::Any));
        }
    }

    fn redact_texts<'t>(&self, texts: impl Iterator<Item = &'t mut String>) {
        if !self.may_see(&EventData::Any) {
            texts.for_each(|text| HIDDEN.clone_into(text));
        }
    }

    /// Replaces the hidden exporters with one total for each input and protocol.
    fn fold_exporters(&self, exporters: &mut Vec<ExporterReport>) {
        let mut totals = BTreeMap::new();
        for one in exporters.extract_if(.., |one| !self.may_see(&EventData::input_sender(&one.input, &one.source))) {
            let ExporterReport {
                input,
                format,
                lost_unit,
                datagrams,
                lost,
                dropped,
                restarts,
                templates,
                waiting_sets,
                source: _,
                agent: _,
                domain: _,
            } = one;
            let key = (input.clone(), format.clone());
            let total = totals.entry(key).or_insert(ExporterReport { input, format, lost_unit, ..Default::default() });
            total.datagrams += datagrams;
            total.restarts += restarts;
            total.templates += templates;
            total.waiting_sets += waiting_sets;
            // The exporters choose these numbers.
            total.lost = total.lost.saturating_add(lost);
            for (kind, count) in dropped {
                let sum = total.dropped.entry(kind).or_default();
                *sum = sum.saturating_add(count);
            }
        }
        exporters.extend(totals.into_values());
    }

    /// Replaces the hidden exporters with one total for each input and unit.
    fn fold_exporter_losses(&self, losses: &mut Vec<ExporterLoss>) {
        let mut totals = BTreeMap::new();
        for one in losses.extract_if(.., |one| !self.may_see(&EventData::input_sender(&one.input, &one.source))) {
            let ExporterLoss { input, unit, lost, lost_per_s, name: _, source: _ } = one;
            let key = (input.clone(), unit.clone());
            let name = "other exporters".to_owned();
            let total = totals.entry(key).or_insert(ExporterLoss { name, input, unit, ..Default::default() });
            total.lost = total.lost.saturating_add(lost);
            total.lost_per_s += lost_per_s;
        }
        losses.extend(totals.into_values());
    }
}

/// Returns whether the client may read every topic that a sample can stand for. A truncated one can continue in any way.
fn may_read_sampled_topic(viewer: &Viewer, topic: &str) -> bool {
    let whole_levels = &topic[..topic.rfind('/').map_or(0, |position| position + 1)];
    viewer.may_read_topic(topic)
        && (topic.len() < SAMPLED_TOPIC_BYTES || viewer.may_read_all(&format!("{whole_levels}+/#")))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use eventstream_server::access::Identity;

    use super::*;

    #[test]
    fn a_truncated_topic_needs_permission_for_every_continuation() {
        let truncated = format!("a/{}", "b".repeat(SAMPLED_TOPIC_BYTES - 2));
        for (filter, topic, is_shown) in [("a/+", "a/b", true), ("a/+", &truncated, false), ("a/#", &truncated, true)] {
            let users = format!("users: [{{name: a, certificate: a, subscribe: ['{filter}']}}]");
            let user = eventstream_config::parse_users(&users, "").unwrap().remove(0);
            let viewer = Viewer::User(Arc::new(Identity::of(user)));
            assert_eq!(may_read_sampled_topic(&viewer, topic), is_shown, "{topic} for {filter}");
        }
    }
}
