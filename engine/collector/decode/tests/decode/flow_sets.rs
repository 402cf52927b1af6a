//! Sends random flows through the path of columns and the path of rows, and compares all results.

use std::sync::Arc;
use std::time::Duration;

use eventstream_decode::{
    ColumnType, Counter, Counts, Decoder, Element, ElementType, Exporters, Keep, LookupSource, Plan, Processor,
    SharedTable, Shed, Spec, Step, Table, TableBuilder, TableValue, events,
};
use eventstream_record::columns::{ColumnReader, ColumnWriter, Packing, TypedSet};
use eventstream_record::{SummarySpec, Window};
use fastrand::Rng;
use serde_json::Value;

use crate::lookups::{as_lookup, lookup};
use crate::packets::{frame, ipfix, later, option, sample, set, shorts, v5, v9_at, words};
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
/// An unknown element, the configured one, an application, a sampled frame, and a long unknown one.
const ODD: &[(u16, u16)] = &[(902, VARIABLE), (900, VARIABLE), (95, VARIABLE), (315, VARIABLE), (903, 200)];
const VARIABLE: u16 = u16::MAX;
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
    if random.bool() {
        let position = if random.bool() { fields.len() } else { random.usize(..fields.len()) };
        fields.insert(position, pick(random, ODD));
    }
    fields
}

/// Most values repeat, so that flows continue each other, and share keys and interfaces.
fn random_value(random: &mut Rng, (element, length): (u16, u16), elapsed_ms: u64) -> Vec<u8> {
    if length == VARIABLE {
        let content = if element == 315 { random_packet(random) } else { vec![b'a'; random.usize(..5)] };
        return [vec![content.len() as u8], content].concat();
    } else if length > 16 {
        return vec![1; length.into()];
    }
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

/// Returns the start of an Ethernet frame with IPv4 or IPv6.
fn random_packet(random: &mut Rng) -> Vec<u8> {
    let protocol = pick(random, &[1, 6, 17]);
    let ethernet = shorts(&[0, 0, random.u16(..3), 0, 0, 7, 0x0800]);
    let ipv4 = words(&[0x4500_0028, 0, protocol << 16, random.u32(..3), 9, 0x0800_0050, 0, 0, 0x5002_0000]);
    let mut packet = if random.bool() { frame() } else { [ethernet, ipv4].concat() };
    packet.truncate(pick(random, &[12, 36, 200, 200]));
    packet.resize(packet.len().next_multiple_of(4), 0);
    packet
}

fn random_sflow(random: &mut Rng, sequence: u32) -> Vec<u8> {
    const HEADER_BYTES: usize = 28;
    let count = pick(random, &[1, 2, 7, 32, 40]);
    let samples = (0..count).flat_map(|_| {
        let ends = [random.u32(1..4), 0, pick(random, &[1, 2, 0x4000_0101, 0x8000_0002])];
        sample(sequence, ends, &random_packet(random)).split_off(HEADER_BYTES)
    });
    words(&[5, 1, 0, 0, sequence, 1000, count]).into_iter().chain(samples).collect()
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
    }
    let (set_count, record_counts) =
        pick(random, &[(1, &[1, 12, 32, 45][..]), (2, &[1, 3, 12, 32]), (20, &[1, 1, 2, 5])]);
    let used_count = random.usize(1..=templates.len());
    for _ in 0..set_count {
        let index = random.usize(..used_count);
        let all = templates[index].repeat(pick(random, record_counts));
        let body = Vec::from_iter(all.into_iter().flat_map(|field| random_value(random, field, elapsed_ms)));
        sets.push(set(256 + index as u16, &body[..body.len() - usize::from(random.usize(..4 * set_count) == 0)]));
    }
    if random.u8(..4) == 0 {
        random.shuffle(&mut sets);
    }
    if is_ipfix && random.bool() {
        let scope = (pick(random, &[48, 10, 149]), random.u64(..3));
        let option = option(&[scope], &[(305, random.u64(1..3)), (306, random.u64(..100))]);
        sets.insert(random.usize(..=sets.len()), option);
    }
    let sequence = 3 * number + random.u32(..2);
    let mut datagram = match random.u8(..7) {
        0 => v5(sequence, random.u16(..40)),
        1 => random_sflow(random, sequence),
        _ if is_ipfix => later(seconds as i32, ipfix(1, sequence, &sets)),
        _ => v9_at(seconds as i32, (UPTIME_MS + elapsed_ms) as u32, sequence, &sets.concat()),
    };
    if random.u8(..6) == 0 {
        datagram.truncate(random.usize(1..datagram.len()));
    }
    datagram
}

fn interface_names(random: &mut Rng, interns: bool) -> Table {
    let mut table = if interns { TableBuilder::new(None) } else { TableBuilder::new(None).without_interning() };
    let long = "long".repeat(250);
    let names = ["transit", "zürich", "", "customer", "eth\"0", "192.0.2.1", &long];
    let names = &names[..pick(random, &[4, names.len()])];
    let extras = [TableValue::Unsigned(1 << 40), TableValue::Text("lag"), TableValue::Float(0.5), TableValue::Absent];
    for index in 0..random.u64(..5) {
        let row = table.row(&[pick(random, &extras), TableValue::Text(pick(random, names))]).unwrap();
        table.insert(&[TableValue::Unsigned(index)], None, row, 1).unwrap();
    }
    table.finish().unwrap()
}

fn random_spec(random: &mut Rng, table: LookupSource) -> Spec {
    let names = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
    let filters = [None, None, Some("protocol != 1 or bytes > 0"), Some("not uncounted"), Some("not dst_uncounted")];
    let keys = [
        "",
        "exporter protocol",
        "in_if in_if_name sampling_rate",
        "out_if_name",
        "src_addr/24 src_mac",
        "src_as icmp_type",
    ];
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
    let extra_type = pick(random, &[ColumnType::Any, ColumnType::Number, ColumnType::Text]);
    let default = pick(random, &[None, Some("7")]);
    let name_of = |key, prefix| {
        let mut spec = lookup(key, table.clone(), prefix, &[("extra", extra_type), ("name", ColumnType::Text)]);
        spec.fields.as_mut().unwrap()[0].default = default.map(Into::into);
        spec
    };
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
        external: pick(
            random,
            &[None, Some("none"), Some("in_if == 1"), Some("in_if_name matches '^t' or direction == 1")],
        )
        .map(Into::into),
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
    let table = Arc::new(SharedTable::default());
    let plan = Plan::new(random_spec(random, LookupSource::Table(table.clone()))).unwrap();
    let mut agent = Processor::new(&plan, &Exporters::default()).with_rows(true).with_sets(keeps_sets);
    let templates = [random_template(random), random_template(random)];
    let mut buffer = vec![0; pick(random, &[300, 2048, 2048, 65_536])];
    let mut writer = ColumnWriter::new().unwrap();
    let mut topics = Vec::new();
    let mut payloads = Vec::new();
    let start_ns = NOW_NS + pick(random, &[0, 0, 7_200_000_000_000]);
    for number in 0..10 {
        if number % 4 == 0 {
            table.publish(interface_names(random, keeps_sets || seed.is_multiple_of(2)));
        }
        let datagram = random_datagram(random, &templates, number);
        agent.start(sender(1), 0, start_ns + i64::from(number) * 3_000_000_000);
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
    reader.open(&block, payloads.len(), None).unwrap();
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
    let seed_count = std::env::var("PROPTEST_CASES").map_or(70, |count| count.parse().unwrap());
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

#[test]
fn a_datagram_fills_one_set_whatever_its_framing() {
    let definition = |id, last: [u16; 2]| set(2, &shorts(&[id, 2, 1, 2, last[0], last[1]]));
    let templates = [definition(256, [7, 2]), definition(257, [11, 2]), definition(258, [902, VARIABLE])];
    let framed = |ids: [u16; 2]| {
        let sets = (0..6).map(|number| set(ids[usize::from(number % 2)], &[0, number, 1, 9]));
        ipfix(1, 0, &Vec::from_iter(templates.iter().cloned().chain(sets)))
    };
    let samples = sample(0, [3, 0, 1], &frame()[..80]).split_off(28).repeat(6);
    let sflow = [words(&[5, 1, 0, 0, 0, 1000, 6]), samples].concat();
    let plan = Plan::new(Spec::new(Decoder::Flow, "flows")).unwrap();
    for datagram in [framed([256, 256]), framed([256, 257]), framed([258, 258]), framed([257, 258]), sflow] {
        let mut agent = Processor::new(&plan, &Exporters::default()).with_rows(true).with_sets(true);
        let mut buffer = [0; 4096];
        agent.start(sender(1), 0, NOW_NS);
        let (bytes, step) = agent.fill(&datagram, &mut buffer);
        let row_counts = Vec::from_iter(events(&buffer[..bytes]).map(|(_, payload)| printed(payload).len()));
        assert_eq!((row_counts, step), (vec![6], Step::Done(None)), "{datagram:?}");
    }
}
