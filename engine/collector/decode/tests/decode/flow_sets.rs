//! Sends random flows through the path of columns and the path of rows, and compares all results.

use std::sync::Arc;
use std::time::Duration;

use eventstream_decode::{
    ColumnType, Counter, Counts, Decoder, Element, ElementType, Exporters, Keep, LookupSource, Plan, Processor,
    SharedTable, Shed, Spec, Step, TableBuilder, TableValue, events,
};
use eventstream_record::columns::{ColumnReader, ColumnWriter, Packing, TypedSet};
use eventstream_record::{SummarySpec, Window};
use fastrand::Rng;
use serde_json::Value;

use crate::lookups::{as_lookup, lookup};
use crate::packets::{ipfix, later, option, set, shorts, v5, v9_at};
use crate::{NOW_NS, printed, sender};

/// Element numbers with their usual lengths. Most templates have the common ones, and few have each of the others.
#[rustfmt::skip]
const COMMON: &[(u16, u16)] = &[
    (8, 4), (12, 4), (7, 2), (11, 2), (4, 1), (1, 8), (2, 4), (10, 4), (14, 4), (61, 1), (22, 4), (21, 4), (16, 4),
];
#[rustfmt::skip]
const RARE: &[(u16, u16)] = &[
    (27, 16), (28, 16), (15, 4), (62, 16), (9, 1), (13, 1), (29, 1), (30, 1), (130, 4), (131, 16), (6, 1), (5, 1),
    (32, 2), (139, 2), (176, 1), (177, 1), (85, 8), (86, 8), (231, 4), (232, 4), (299, 4), (23, 4), (24, 4), (17, 2),
    (56, 6), (80, 6), (58, 2), (152, 8), (153, 8), (150, 4), (151, 4), (156, 8), (157, 8), (160, 8), (161, 4), (48, 1),
    (34, 4), (305, 4), (306, 4), (312, 2), (195, 1), (89, 1), (233, 1), (230, 1), (225, 4), (226, 4), (281, 16),
    (282, 16), (227, 2), (228, 2), (180, 2), (182, 2), (900, 8),
];
const UPTIME_MS: u64 = 1_000_000;

fn pick<T: Clone>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())].clone()
}

fn random_template(random: &mut Rng) -> Vec<(u16, u16)> {
    let mut fields = vec![(901, 4)];
    fields.extend(COMMON.iter().filter(|_| random.u8(..8) > 0));
    fields.extend(RARE.iter().filter(|_| random.u8(..6) == 0));
    random.shuffle(&mut fields);
    if random.u8(..3) == 0 {
        fields[0].1 = random.u16(1..10);
    }
    fields
}

/// Most values repeat, so that flows continue each other, and share keys and interfaces.
fn random_value(random: &mut Rng, (element, length): (u16, u16), elapsed_ms: u64) -> Vec<u8> {
    let now_ms = NOW_NS as u64 / 1_000_000;
    let value = match element {
        _ if random.u8(..100) == 0 => random.u128(..),
        22 => (UPTIME_MS - pick(random, &[0, 40_000])).into(),
        21 => (UPTIME_MS + elapsed_ms - random.u64(..3000)).into(),
        152 => (now_ms - pick(random, &[0, 40_000])).into(),
        153 => (now_ms + elapsed_ms).into(),
        1 | 85 => pick(random, &[0, 1500, 1 << 40, elapsed_ms.into()]),
        4 => pick(random, &[1, 6, 6, 6, 58]),
        7 | 11 | 12 => 80,
        89 => pick(random, &[64, 130]),
        900 => u64::from_be_bytes(*pick(random, &[b"10.0.0.1", b"a\"\\\n\xe4\0\0\0", &[0; 8]])).into(),
        _ if length == 16 => pick(random, &[0, 0x2001_0db8 << 96, 0xffff_0a00_0001]),
        _ => random.u128(..4),
    };
    value.to_be_bytes()[16 - usize::from(length)..].to_vec()
}

fn random_datagram(random: &mut Rng, templates: &[Vec<(u16, u16)>], number: u32) -> Vec<u8> {
    let seconds = 3 * number;
    let elapsed_ms = u64::from(seconds) * 1000;
    let is_ipfix = number.is_multiple_of(2);
    let mut sets = Vec::new();
    for (id, fields) in (256..).zip(templates) {
        // Until its template arrives, a set is held.
        if random.u8(..4) > 0 {
            let specifiers = fields.iter().flat_map(|field| [field.0, field.1]);
            let body = Vec::from_iter([id, fields.len() as u16].into_iter().chain(specifiers));
            sets.push(set(if is_ipfix { 2 } else { 0 }, &shorts(&body)));
        }
        let all = fields.repeat(pick(random, &[1, 2, 3, 12, 32, 45]));
        let body = Vec::from_iter(all.into_iter().flat_map(|field| random_value(random, field, elapsed_ms)));
        sets.push(set(id, &body[..body.len() - pick(random, &[0, 0, 0, 1])]));
    }
    if is_ipfix && random.bool() {
        let scope = (pick(random, &[48, 10, 149]), random.u64(..3));
        sets.push(option(&[scope], &[(305, random.u64(1..3)), (306, random.u64(..100))]));
    }
    let sequence = 3 * number + random.u32(..2);
    let mut datagram = match random.u8(..6) {
        0 => v5(sequence, random.u16(..40)),
        _ if is_ipfix => later(seconds as i32, ipfix(1, sequence, &sets)),
        _ => v9_at(seconds as i32, (UPTIME_MS + elapsed_ms) as u32, sequence, &sets.concat()),
    };
    if random.u8(..6) == 0 {
        datagram.truncate(random.usize(1..datagram.len()));
    }
    datagram
}

fn interface_names(random: &mut Rng) -> LookupSource {
    let mut table = TableBuilder::new(None);
    for (index, name) in (1..).zip(["eth\"0", "192.0.2.1", &"long".repeat(250)]).take(random.usize(..4)) {
        let row = table.row(&[TableValue::Text(name)]).unwrap();
        table.insert(&[TableValue::Unsigned(index)], None, row, 1).unwrap();
    }
    let shared = Arc::new(SharedTable::default());
    shared.publish(table.finish().unwrap());
    LookupSource::Table(shared)
}

fn random_spec(random: &mut Rng) -> Spec {
    let names = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
    let filters = [None, None, Some("protocol != 1 or bytes > 0"), Some("not uncounted"), Some("not dst_uncounted")];
    let keys = ["", "exporter protocol", "in_if in_if_name sampling_rate", "src_addr/24 src_mac", "src_as icmp_type"];
    let summaries = Vec::from_iter((0..3).map(|_| SummarySpec {
        by: names(pick(random, &keys)),
        sum: names(pick(random, &["", "bytes packets", "lost_flows bytes", "packets reverse_bytes in_doubt_bytes"])),
        max: names(pick(random, &["", "end long_duration"])),
        distinct: names(pick(random, &["", "", "domain"])),
        filter: pick(random, &filters).map(Into::into),
        spread: (random.u8(..4) > 0).then_some(Duration::from_secs(60)),
        both_directions: random.bool(),
        max_keys: 1000,
        ..SummarySpec::new("sums", Duration::from_secs(pick(random, &[20, 300])))
    }));
    let table = interface_names(random);
    let name_of = |key, prefix| lookup(key, table.clone(), prefix, &[("name", ColumnType::Text)]);
    let mut lookups = vec![name_of("in_if", "in_if_"), name_of("out_if", "out_if_")];
    if summaries.iter().all(|summary| !summary.both_directions) {
        lookups.push(as_lookup("0.0.0.0", 31, 64_500).0);
    }
    let (name, element_type) = pick(
        random,
        &[("note", ElementType::String), ("tos", ElementType::Signed), ("reverse_bytes", ElementType::Unsigned)],
    );
    Spec {
        summaries,
        lookups,
        elements: vec![Element { name: name.into(), enterprise: 0, id: 900, element_type }],
        filter: pick(random, &filters[..3]).map(Into::into),
        keep: pick(random, &[Keep::All, Keep::All, Keep::All, Keep::None]),
        event_bytes_max: pick(random, &[4096, 65_000, 65_000]),
        default_sampling_rate: pick(random, &[None, Some(100)]),
        override_sampling_rate: pick(random, &[None, None, None, Some(7)]),
        external: pick(random, &[None, Some("in_if == 1")]).map(Into::into),
        correct_clocks: random.bool(),
        mark_copies: true,
        mark_doubts: true,
        ..Spec::new(Decoder::Flow, pick(random, &["flows", "flows/{source}", "flows/{exporter}/{domain}"]))
    }
}

/// The topic and payload of each event, the rows of the summaries, and the ledger.
struct Results(Vec<String>, Vec<Value>, Counts);

fn run(seed: u64, keeps_sets: bool) -> Results {
    let random = &mut Rng::with_seed(seed);
    let plan = Plan::new(random_spec(random)).unwrap();
    let mut agent = Processor::new(&plan, &Exporters::default()).with_rows(true).with_sets(keeps_sets);
    let templates = [random_template(random), random_template(random)];
    let mut buffer = vec![0; pick(random, &[300, 2048, 2048, 65_536])];
    let mut writer = ColumnWriter::new().unwrap();
    let mut topics = Vec::new();
    let mut payloads = Vec::new();
    let start_ns = NOW_NS + pick(random, &[0, 0, 7_200_000_000_000]);
    for number in 0..10 {
        let datagram = random_datagram(random, &templates, number);
        agent.start(sender(1), start_ns + i64::from(number) * 3_000_000_000);
        agent.shed(*[Shed::Events, Shed::Records].get(random.usize(..20)).unwrap_or(&Shed::Nothing));
        let mut step = Step::Full;
        while step == Step::Full {
            let bytes;
            (bytes, step) = agent.fill(&datagram, &mut buffer);
            let oversized = if bytes == 0 { agent.take_pending() } else { None };
            for (topic, payload) in events(&buffer[..bytes]).chain(oversized) {
                match TypedSet::parse(payload) {
                    Some(set) => writer.push_set(set).unwrap(),
                    None => assert!(writer.push(printed(payload)[0].as_bytes())),
                }
                payloads.extend(printed(payload));
                topics.resize(payloads.len(), topic.escape_ascii().to_string());
            }
        }
    }
    assert_stored(writer, &payloads);
    let counts = agent.take_counts();
    let mut rows = Vec::new();
    for (aggregation, mut partial) in plan.aggregations().iter().zip(agent.into_partials()) {
        let mut merger = aggregation.merger();
        assert!(merger.absorb(&mut partial));
        let reports = merger.finish(Window::at(start_ns, aggregation.every), true);
        rows.extend(reports.flat_map(|report| report.rows).map(|row| rounded(&row.payload)));
    }
    rows.sort_by_cached_key(Value::to_string);
    Results(topics.iter().zip(payloads).map(|(topic, json)| format!("{topic} {json}")).collect(), rows, counts)
}

/// Parses a summary's row. Sums of fractions depend slightly on their order, and distinct counts on a random seed.
fn rounded(row: &[u8]) -> Value {
    let mut row: Value = serde_json::from_slice(row).unwrap();
    for (name, value) in row.as_object_mut().unwrap() {
        if name == "distinct_domain" {
            *value = (value.as_u64() > Some(0)).into();
        } else if let Some(number) = value.as_f64() {
            *value = ((number + 0.123_456) as f32).into();
        }
    }
    row
}

fn assert_stored(mut writer: ColumnWriter, payloads: &[String]) {
    let mut block = Vec::new();
    writer.finish(&[], Packing::Quick, &mut block).unwrap();
    let mut reader = ColumnReader::default();
    reader.open(&block, payloads.len()).unwrap();
    reader.print(&Vec::from_iter(0..payloads.len() as u32)).unwrap();
    for (row, payload) in (0..).zip(payloads) {
        assert_eq!(String::from_utf8_lossy(reader.payload(row)), *payload);
    }
}

/// Returns all counts, except the one that tells the paths apart.
fn ledger(counts: &Counts) -> Vec<u64> {
    let plain = Counter::ALL.iter().filter(|it| **it != Counter::KeptInSets).map(|it| counts.get(*it));
    let dropped = eventstream_decode::Dropped::ALL.iter().map(|it| counts.dropped(*it));
    let undecodable = eventstream_decode::Undecodable::ALL.iter().map(|it| counts.undecodable(*it));
    plain.chain(dropped).chain(undecodable).chain(counts.lookups().concat()).collect()
}

#[test]
fn sets_and_rows_give_the_same_events_summaries_and_ledger() {
    let seed_count = std::env::var("PROPTEST_CASES").map_or(100, |count| count.parse().unwrap());
    let mut kept_count = 0;
    let mut in_sets_count = 0;
    for seed in 0..seed_count {
        let [rows, sets] = [false, true].map(|keeps_sets| run(seed, keeps_sets));
        assert_eq!(rows.0.iter().zip(&sets.0).find(|(a, b)| a != b), None, "seed {seed}");
        assert_eq!(rows.1.iter().zip(&sets.1).find(|(a, b)| a != b), None, "seed {seed}");
        assert_eq!((rows.0.len(), rows.1.len()), (sets.0.len(), sets.1.len()), "seed {seed}");
        assert_eq!(ledger(&rows.2), ledger(&sets.2), "seed {seed}");
        assert!(sets.2.is_balanced() && sets.2.get(Counter::Kept) == sets.0.len() as u64, "seed {seed}");
        assert_eq!(rows.2.get(Counter::KeptInSets), 0);
        kept_count += sets.2.get(Counter::Kept);
        in_sets_count += sets.2.get(Counter::KeptInSets);
    }
    assert!(2 * in_sets_count > kept_count, "only {in_sets_count} of {kept_count} flows were in sets");
}
