//! Counts the decoders' tables against a memory limit, and derives their default limits from it.
//!
//! The size of an entry covers its worst moment: it includes the rows and replies that are made from it, and its copies
//! while the state is saved. The tests in `tests/load/limits.rs` hold these sizes to a real limit.

use std::collections::BTreeMap;

use eventstream_decode::{Aggregation, Plan, Spec};
use eventstream_record::SummarySpec;

use super::{Config, Decoder, Decoding, Lookup};

/// The tables whose limits are not set get one part in this many of the memory limit.
const TABLES_SHARE: u64 = 4;
/// Memory for a key while its window closes: its merged measures, and its row as cells and as JSON.
const CLOSING_KEY_BYTES: usize = 768;
/// No default is reduced below this number of entries.
const ENTRIES_MIN: usize = 256;
/// Estimated memory for each byte of a lookup file, while a new version is built beside the old one.
pub(super) const CSV_FACTOR: u64 = 6;
const MMDB_FACTOR: u64 = 2;

/// A table that senders fill.
struct Table<'a> {
    /// `None` for a summary that can still grow into the spare memory.
    key: Option<String>,
    setting: &'a mut Option<usize>,
    limit: usize,
    limit_min: usize,
    entry_bytes: usize,
}

impl Table<'_> {
    fn bytes(&self) -> usize {
        self.limit * self.entry_bytes
    }
}

/// Returns the memory for one key of a summary in the tables of all agents.
fn key_bytes(aggregation: &Aggregation, agents: usize) -> usize {
    (aggregation.summary_bytes() * agents).div_ceil(aggregation.max_keys().max(1))
}

/// Returns the tables of the input at `index`, which `agents` ingest agents read.
fn tables(index: usize, decoding: &mut Decoding, spec: Spec, agents: usize) -> Vec<Table<'_>> {
    let table = |key: &str, setting, limit, entry_bytes| Table {
        key: Some(format!("inputs[{index}].{key}")),
        setting,
        limit,
        limit_min: ENTRIES_MIN,
        entry_bytes,
    };
    let flows = decoding.flow_limits();
    let plan = Plan::new(spec.clone()).ok();
    let aggregations = plan.as_ref().map_or(&[][..], |plan| plan.aggregations());
    let mut tables = match (decoding.decode, aggregations.last().filter(|last| last.is_statsd())) {
        (_, Some(series)) => {
            // Idle series have rows in addition to the active ones. A row waits as JSON until it is published.
            let row_count = agents + usize::from(!spec.repeat_idle.is_empty());
            let series_bytes = row_count * (768 + 24 * series.columns.len());
            vec![
                table("max_series", &mut decoding.max_series, spec.max_series, series_bytes),
                table("max_values", &mut decoding.max_values, spec.max_values, 160 * agents),
            ]
        }
        (Decoder::Flow, _) => vec![
            table("max_exporters", &mut decoding.max_exporters, flows.max_exporters, 2 << 10),
            table("max_templates", &mut decoding.max_templates, flows.max_templates, 8 << 10),
            table("max_held_bytes", &mut decoding.max_held_bytes, flows.max_held_bytes, 8),
            // A lower limit makes sums wrong, so the brief copies at shutdown are left to the budget's margin.
            table("max_flows", &mut decoding.max_flows, flows.max_flows, 92),
        ],
        _ => Vec::new(),
    };
    for (at, (summary, aggregation)) in decoding.summaries.iter_mut().zip(aggregations).enumerate() {
        let limit = aggregation.max_keys().min(summary.max_keys.unwrap_or(SummarySpec::KEYS));
        let limit_min = summary.top.unwrap_or(0).max(ENTRIES_MIN);
        let grows = summary.grows();
        let setting = if grows { &mut summary.fitting_keys } else { &mut summary.max_keys };
        let own = table(&format!("summaries[{at}].max_keys"), setting, limit, key_bytes(aggregation, agents));
        tables.push(Table { key: own.key.filter(|_| !grows), limit_min, ..own });
    }
    tables
}

impl Config {
    /// Lowers the decoders' default limits to fit a share of `limit_bytes`, and adds a warning that lists them. Returns
    /// the memory that all tables need when they are full.
    pub fn shrink_default_tables(&mut self, limit_bytes: u64, datagram_agents: usize) -> u64 {
        self.fit_tables(limit_bytes, datagram_agents).0
    }

    /// Divides `spare_bytes` among the summaries without `top`, for their keys beyond those that they already have.
    pub fn grow_summaries(&mut self, spare_bytes: u64, datagram_agents: usize) {
        let mut growing = Vec::new();
        for (index, input) in self.inputs.iter_mut().enumerate() {
            let agents = if input.udp_port.is_some() { datagram_agents } else { self.tcp.agents as usize };
            let Some(Ok(plan)) = input.decoder_spec(&self.limits).map(Plan::new) else { continue };
            let summaries = input.decoding.iter_mut().flat_map(|decoding| &mut decoding.summaries);
            for (at, (summary, compiled)) in summaries.zip(plan.aggregations()).enumerate() {
                if summary.grows() && !summary.by.is_empty() {
                    let key = format!("inputs[{index}].summaries[{at}].max_keys");
                    growing.push((key, summary, key_bytes(compiled, agents.max(1))));
                }
            }
        }
        let share_bytes = spare_bytes as usize / growing.len().max(1);
        let mut lowered = Vec::new();
        for (key, summary, key_bytes) in growing {
            let further_keys = share_bytes / (key_bytes + CLOSING_KEY_BYTES);
            let count = summary.fitting_keys.unwrap_or(SummarySpec::KEYS) + further_keys;
            summary.fitting_keys = Some(count.min(SummarySpec::GROWING_KEYS));
            lowered.extend((count < SummarySpec::KEYS).then(|| format!("{key}: {count}")));
        }
        self.warn_of_reduced_defaults(self.places.memory_limit_bytes.unwrap_or_default(), &lowered);
    }

    /// Like [`shrink_default_tables`](Self::shrink_default_tables). Also returns each table's limit, unless that is
    /// still the default.
    pub(super) fn fit_tables(&mut self, limit_bytes: u64, datagram_agents: usize) -> (u64, Vec<Option<usize>>) {
        let factor = |lookup: &Lookup| if lookup.mmdb.is_none() { CSV_FACTOR } else { MMDB_FACTOR };
        let files = BTreeMap::from_iter(self.lookups().filter_map(|lookup| Some((lookup.path()?, factor(lookup)))));
        let lookup_bytes: u64 =
            files.iter().map(|(path, factor)| path.metadata().map_or(0, |it| it.len() * factor)).sum();
        self.places.fitted_agent_count = Some(datagram_agents);
        // Of all the sockets, only the first receives statsd.
        let queue_count = datagram_agents.saturating_sub(self.udp.sockets as usize);
        let statsd_agents = if self.xdp.is_on() { queue_count + 1 } else { 1 };
        let mut all = Vec::new();
        for (index, input) in self.inputs.iter_mut().enumerate() {
            let agents = match input.udp_port {
                Some(_) if input.is_statsd() => statsd_agents,
                Some(_) => datagram_agents,
                None => self.tcp.agents as usize,
            };
            let Some((spec, decoding)) = input.decoder_spec(&self.limits).zip(input.decoding.as_mut()) else {
                continue;
            };
            all.extend(tables(index, decoding, spec, agents.max(1)));
        }
        // Small tables come first, and leave the rest of their shares to the others.
        let mut unset = Vec::from_iter(all.iter_mut().filter(|table| table.setting.is_none()));
        unset.sort_by_key(|table| table.bytes());
        let (mut left_bytes, mut lowered) = ((limit_bytes / TABLES_SHARE) as usize, Vec::new());
        for (left_count, table) in (1..=unset.len()).rev().zip(unset) {
            let fitting = (left_bytes / left_count / table.entry_bytes.max(1)).max(table.limit_min);
            if fitting < table.limit {
                (table.limit, *table.setting) = (fitting, Some(fitting));
                lowered.extend(table.key.as_ref().map(|key| format!("{key}: {fitting}")));
            }
            left_bytes = left_bytes.saturating_sub(table.bytes());
        }
        let bytes = all.iter().map(Table::bytes).sum::<usize>() as u64;
        let limits = all.iter().map(|table| *table.setting).collect();
        lowered.sort();
        self.warn_of_reduced_defaults(limit_bytes, &lowered);
        (bytes + lookup_bytes, limits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_limits_share_a_quarter_of_the_memory_and_set_ones_are_counted() {
        let fitted = |keys: &str, limit_bytes| {
            let inputs = "{udp_port: 1, decode: flow, topic: f}, {udp_port: 2, decode: statsd, topic: s";
            let mut config = Config::parse(&format!("xdp: {{interface: a}}\ninputs: [{inputs}{keys}}}]"), "").unwrap();
            (
                config.shrink_default_tables(limit_bytes, 2) >> 20,
                config.inputs.pop().unwrap().decoding.unwrap().max_series,
            )
        };
        assert!(matches!(fitted("", 256 << 20), (63..=64, Some(1000..10_000))));
        assert!(matches!(fitted(", max_series: 100000", 256 << 20), (256.., Some(100_000))));
        assert_eq!(fitted("", 8 << 30).1, None);
    }

    #[test]
    fn a_summary_without_top_grows_within_the_spare_memory() {
        let max_keys = |keys: &str, spare_bytes| {
            let summary = format!("{{topic: s, every: 1m, by: [src_addr], sum: [bytes]{keys}}}");
            let text = format!("inputs: [{{udp_port: 1, decode: flow, topic: f, summaries: [{summary}]}}]");
            let mut config = Config::parse(&text, "").unwrap();
            config.grow_summaries(spare_bytes, 1);
            Plan::new(config.inputs[0].decoder_spec(&config.limits).unwrap()).unwrap().aggregations()[0].max_keys()
        };
        assert_eq!(max_keys("", 0), SummarySpec::KEYS);
        // A key takes about 150 bytes in each of 12 tables, and more while its window closes.
        assert!((100_000..150_000).contains(&max_keys("", 256 << 20)));
        assert_eq!(max_keys("", 64 << 30), SummarySpec::GROWING_KEYS);
        assert_eq!(max_keys(", top: 10", 64 << 30), SummarySpec::KEYS);
        assert_eq!(max_keys(", max_keys: 50", 64 << 30), 50);
    }

    #[test]
    fn a_summary_that_exceeds_its_share_of_the_tables_still_grows() {
        let summary = "{topic: s, every: 10s, by: [src_addr], sum: [bytes]}";
        let text = format!("inputs: [{{udp_port: 1, decode: flow, topic: f, summaries: [{summary}]}}]");
        for (spare_bytes, is_lowered) in [(0, true), (200 << 20, false)] {
            let mut config = Config::parse(&text, "").unwrap();
            config.shrink_default_tables(512 << 20, 1);
            config.grow_summaries(spare_bytes, 1);
            let max_keys = config.inputs[0].decoder_spec(&config.limits).unwrap().summaries[0].max_keys;
            assert_eq!(max_keys < SummarySpec::KEYS, is_lowered, "{max_keys}");
            assert_eq!(config.places.warnings.concat().contains("max_keys"), is_lowered);
        }
    }

    #[test]
    fn sockets_do_not_divide_the_limits_of_statsd() {
        let [one, many] = [1, 16].map(|count| {
            let text = format!("udp: {{sockets: {count}}}\ninputs: [{{udp_port: 2, decode: statsd, topic: s}}]");
            let mut config = Config::parse(&text, "").unwrap();
            config.shrink_default_tables(256 << 20, count);
            config.inputs.pop().unwrap().decoding.unwrap().max_series.unwrap()
        });
        assert_eq!(one, many);
    }
}
