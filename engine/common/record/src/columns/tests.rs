use proptest::prelude::*;

use super::parse::{ipv4, unsigned};
use super::*;
use crate::scalars::HourCache;
use crate::set::{RecordSet, rows_in};
use crate::value::{Address, Value};
use crate::vector::in_all_variants;
use crate::writer::Writer;

/// Returns the columns of `payloads`, and whether each was split.
fn written(writer: &mut ColumnWriter, payloads: &[impl AsRef<[u8]>]) -> (Vec<u8>, Vec<bool>) {
    let (mut bytes, split) = (Vec::new(), payloads.iter().map(|payload| writer.push(payload.as_ref())).collect());
    writer.finish(&[], Packing::Compressed, &mut bytes).unwrap();
    (bytes, split)
}

/// Checks that the split payloads are printed exactly, in two passes. Returns whether each was split.
fn round_trip(writer: &mut ColumnWriter, reader: &mut ColumnReader, payloads: &[impl AsRef<[u8]>]) -> Vec<bool> {
    let (bytes, split) = written(writer, payloads);
    reader.open(&[&bytes[..], &[0; 7]].concat(), payloads.len(), None).unwrap();
    let rows = Vec::from_iter(0..payloads.len() as u32);
    for step in [3, 1] {
        reader.print(&Vec::from_iter(rows.iter().copied().skip(step - 1).step_by(step))).unwrap();
    }
    for (row, (payload, is_split)) in rows.into_iter().zip(payloads.iter().zip(&split)) {
        assert_eq!(reader.is_split(row), *is_split);
        let expected = if *is_split { payload.as_ref() } else { b"" };
        assert_eq!(reader.payload(row).escape_ascii().to_string(), expected.escape_ascii().to_string());
    }
    split
}

fn split(payloads: &[impl AsRef<[u8]>]) -> Vec<bool> {
    round_trip(&mut ColumnWriter::new().unwrap(), &mut ColumnReader::default(), payloads)
}

/// Values that are, or nearly are, of each type.
const VALUE: &str = concat!(
    r#"[0-9]{1,9}|1844674407370955161[0-9]|-?[0-9]\.?[0-9]?([eE]-?[0-9])?|true|false|null|\[\]|\{"a":1\}|"#,
    r#""([0-9]{1,3}\.){3}[0-9]{0,4}"|"(1969|1970|2024|2262)-0[24]-(01|29|31)[Tt](00|23|24):[056][09]:[056]0"#,
    r#"(\.[01]{1,9})?(Z|Z|z|\+00:00)"|"([a ä]|\\["n\\x]|\\u00e4|\\ud800){0,5}"|"[ab]?0123456789abcdef(\\n)?""#,
);

fn object() -> impl Strategy<Value = String> {
    let member = format!(r#" ?"([abc]|long_key_of_many_bytes[12]|\\u0061|)": {{0,2}}({VALUE})"#);
    prop::string::string_regex(&format!(r"\{{({member}(,{member}){{0,2}})?(\}}|\}}| \}}\n|\}}x|)")).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn any_payloads_round_trip(blocks in prop::collection::vec(prop::collection::vec(object(), 0..30), 1..3), noise: [(usize, u8); 3]) {
        let (mut writer, mut reader) = (ColumnWriter::new().unwrap(), ColumnReader::default());
        for block in blocks {
            let mut payloads = Vec::from_iter(block.iter().chain(&block).map(|text| text.clone().into_bytes()));
            for (payload, (position, byte)) in payloads.iter_mut().rev().zip(noise) {
                let position = position % payload.len();
                payload[position] = byte;
            }
            let split = round_trip(&mut writer, &mut reader, &payloads);
            // A query treats every split payload as valid JSON.
            let mut scanner = crate::json::Scanner::new(&crate::schema::Schema::json(), 0);
            for (payload, _) in payloads.iter().zip(split).filter(|(_, is_split)| *is_split) {
                prop_assert!(scanner.scan(payload, None).is_ok(), "{}", payload.escape_ascii());
            }
        }
    }

    #[test]
    fn numbers_and_addresses_parse_only_as_they_are_printed(text in "[0-9]{1,21}|[0-9]{1,4}(\\.[0-9]{0,3}){3}|(2[45][0-9]\\.){3}25[56]") {
        let whole = |end| end == text.len();
        let number = text.parse::<u64>().ok().filter(|number| number.to_string() == text);
        prop_assert_eq!(unsigned(text.as_bytes(), 0).filter(|found| whole(found.1)).map(|found| found.0), number);
        let address = text.parse::<std::net::Ipv4Addr>().ok().map(u32::from);
        prop_assert_eq!(ipv4(text.as_bytes(), 0).filter(|found| whole(found.1)).map(|found| found.0), address);
    }

    #[test]
    fn malformed_columns_cause_no_panic(payloads in prop::collection::vec(object(), 1..30), faults: [(usize, u8); 2]) {
        let mut bytes = written(&mut ColumnWriter::new().unwrap(), &payloads).0;
        let mut reader = ColumnReader::default();
        for (position, byte) in faults {
            let length = bytes.len();
            position.checked_rem(length).into_iter().for_each(|position| bytes[position] = byte);
            let rows = Vec::from_iter(0..payloads.len() as u32);
            let _ = reader.open(&bytes, payloads.len(), None).and_then(|()| reader.print(&rows));
            prop_assert!(reader.buffer_bytes() < 2 * JSON_BYTES_MAX);
        }
    }
}

#[test]
fn flat_objects_are_split_and_others_are_not() {
    let flat = [r#"{"a":1}"#, r#"{"a": 1, "b": -0.5}"#, "{ \"a\":\"\\n\" }\n", r#"{"a":null,"":"01.2.3.4"}"#];
    assert_eq!(split(&flat), [true; 4]);
    let others = [r#"{"a":[1]}"#, r#"{"a":1,"a":2}"#, r#"{"\u0061":1}"#, r#"{"a":01}"#, r#"{"a":1}}"#, "{}", "1", ""];
    assert_eq!(split(&others), [false; 8]);
}

#[test]
fn objects_beyond_a_limit_are_not_split_and_the_next_block_starts_afresh() {
    let (mut writer, mut reader) = (ColumnWriter::new().unwrap(), ColumnReader::default());
    let many_keys = Vec::from_iter((0..100).map(|key| format!(r#"{{"{key}":1}}"#)));
    let optional =
        |bits: u32| String::from_iter((0..11).filter(|key| bits >> key & 1 == 1).map(|key| format!(r#","{key}":1"#)));
    let many_shapes = Vec::from_iter((0..2048).map(|bits| format!(r#"{{"a":1{}}}"#, optional(bits))));
    let much_text = vec![format!(r#"{{"a":"{}"}}"#, "x".repeat(TEXT_BYTES_MAX / 3)); 3];
    for (payloads, split_count) in [(many_keys, 32), (many_shapes, SHAPES_MAX), (much_text, 2)] {
        let split = round_trip(&mut writer, &mut reader, &payloads);
        assert_eq!(split.iter().filter(|is_split| **is_split).count(), split_count);
    }
}

#[test]
fn a_repeated_message_is_stored_once() {
    let mut random = fastrand::Rng::with_seed(1);
    let messages = Vec::from_iter((0..500).map(|_| String::from_iter((0..80).map(|_| random.alphanumeric()))));
    let size = |render: fn(&String) -> String| {
        let payloads = Vec::from_iter(messages.iter().map(render));
        assert!(split(&payloads).iter().all(|is_split| *is_split));
        written(&mut ColumnWriter::new().unwrap(), &payloads).0.len()
    };
    let with_raw = size(|text| format!(r#"{{"message":"{text}","raw":"<13>app: {text}\n"}}"#));
    assert!(with_raw < size(|text| format!(r#"{{"message":"{text}"}}"#)) + 100, "{with_raw}");
}

/// Stored columns must print the same text in every later version, so these bytes must never change.
#[test]
fn stored_columns_keep_their_meaning() {
    let payloads = [
        r#"{"n":300,"ip":"10.0.0.1","t":"2026-12-20T10:30:00.250Z","x":1.5,"m":"0123456789abcdef","r":"<0123456789abcdef"}"#,
        "whole",
        r#"{"n":7,"ip":"192.0.2.255","t":"2026-12-20T10:30:01Z","x":1.5,"m":"a\"b"}"#,
    ];
    let stored = include_bytes!("stored.bin");
    let mut reader = ColumnReader::default();
    reader.open(stored, 3, None).and_then(|()| reader.print(&[0, 1, 2])).unwrap();
    assert_eq!([0, 1, 2].map(|row| reader.payload(row)), [payloads[0].as_bytes(), b"", payloads[2].as_bytes()]);
}

fn random_value<'t>(random: &mut fastrand::Rng, text: &'t mut Vec<u8>) -> Value<'t> {
    let pieces: [&[u8]; 9] =
        [b"a", b"\"", b"\\", b"\n", b"\t", b"\xe4", "ü".as_bytes(), b"10.0.0.1", b"0123456789abcdef"];
    let number = random.u64(..) >> random.u32(..64);
    match random.u8(..10) {
        0 => Value::Absent,
        1 => Value::Unsigned(number),
        2 => Value::integer((number as i64).wrapping_neg()),
        3 => Value::number(number as f64 / 7.0),
        4 => Value::Address(if random.bool() {
            Address::of_v4(number as u32)
        } else {
            Address(u128::from(number) << 40)
        }),
        5 => {
            if random.bool() {
                Value::Mac(number >> 16)
            } else {
                Value::Bool(random.bool())
            }
        }
        6 => {
            let time_ns = random.i64(..);
            Value::Time(time_ns - time_ns % 1000_i64.pow(random.u32(..4)))
        }
        _ => {
            *text = (0..random.usize(..5)).flat_map(|_| pieces[random.usize(..pieces.len())].to_vec()).collect();
            Value::Text(text)
        }
    }
}

/// Returns a typed row, and the JSON that the writer of summaries makes of the same values.
fn random_row(random: &mut fastrand::Rng, builder: &mut RowBuilder) -> (Vec<u8>, Vec<u8>) {
    let (mut json, mut bytes, mut text, hours) = ([0; 1024], [0; 1024], Vec::new(), &mut HourCache::default());
    let mut out = Writer::new(&mut json);
    builder.start(RowPrefix::default());
    builder.push(Key::of("domain"), Value::Unsigned(7));
    out.raw(br#"{"domain":7"#);
    for name in ["own", "bytes", "message"] {
        let value = random_value(random, &mut text);
        if name == "own" {
            builder.push_named(name.as_bytes(), value)
        } else {
            builder.push(Key::of(name), value)
        }
        out.member(format!(",\"{name}\":").as_bytes(), value, hours);
    }
    let raw = [b"<13>", &text[..], b"\n"].concat();
    builder.push_repetition(Key::of("raw"), &raw);
    out.member(br#","raw":"#, Value::Text(&raw), hours);
    out.raw(b"}");
    let (length, row) = (out.finish().unwrap(), builder.row().unwrap());
    assert_eq!((row.print(&mut bytes, hours), row.json_bytes()), (Some(length), length));
    assert_eq!(bytes[..length].escape_ascii().to_string(), json[..length].escape_ascii().to_string());
    let row_bytes = row.write(&mut bytes).unwrap();
    assert!(row_bytes.max(length) <= builder.bytes_max());
    (bytes[..row_bytes].to_vec(), json[..length].to_vec())
}

/// Returns the body of a block that was merged from small ones, and its payloads.
fn merged_rows(seed: u64) -> (Vec<u8>, Vec<Vec<u8>>) {
    let (mut random, mut builder, mut reader) =
        (fastrand::Rng::with_seed(seed), RowBuilder::new(1000), ColumnReader::default());
    let ([mut small, mut large], mut payloads, mut body) =
        ([(); 2].map(|()| ColumnWriter::new().unwrap()), Vec::new(), Vec::new());
    for count in [1, 300, 7, 90] {
        for _ in 0..count {
            let (row, json) = random_row(&mut random, &mut builder);
            assert!(if random.u8(..4) == 0 { small.push(&json) } else { small.push_row(&row).is_some() });
            payloads.push(json);
        }
        small.finish(&[], Packing::Quick, &mut body).unwrap();
        reader.open(&std::mem::take(&mut body), count, None).unwrap();
        assert_eq!(large.append(&mut reader, count, &mut Digest::default()), Some(true));
    }
    large.finish(&[], Packing::Compressed, &mut body).unwrap();
    (body, payloads)
}

/// Reads a body as a search does: the head first, and then each part.
fn read_in_parts(body: Vec<u8>, count: usize) -> Option<Vec<Vec<u8>>> {
    let (mut reader, rows, head) =
        (ColumnReader::default(), Vec::from_iter(0..count as u32), body.get(..head_bytes(&body)?)?.to_vec());
    let source: PartSource =
        Box::new(move |at, part| body.get(at..at + part.len()).map(|found| part.copy_from_slice(found)));
    reader.open(&head, count, Some(source)).and_then(|()| reader.print(&rows))?;
    Some(rows.iter().map(|row| reader.payload(*row).to_vec()).collect())
}

#[test]
fn typed_rows_print_the_same_in_every_form_and_corrupt_parts_are_refused() {
    for seed in 0..20 {
        let (mut body, payloads) = in_all_variants(|| merged_rows(seed));
        assert_eq!(in_all_variants(|| read_in_parts(body.clone(), payloads.len())).as_ref(), Some(&payloads), "{seed}");
        let position = body.len() * seed as usize / 20;
        body[position] ^= 4;
        assert_eq!(read_in_parts(body, payloads.len()), None, "{seed}");
    }
}

/// Returns the body of a block whose large dictionaries may have frames.
fn with_frames(payloads: &[String], topics: &[u64]) -> Vec<u8> {
    let mut writer = ColumnWriter::new().unwrap();
    let mut body = Vec::new();
    payloads.iter().for_each(|payload| assert!(writer.push(payload.as_bytes())));
    writer.use_frames(|| topics.to_vec());
    writer.finish(&[], Packing::Compressed, &mut body).unwrap();
    body
}

#[test]
fn the_lines_of_one_origin_share_few_frames() {
    // 3,000 lines of 200 bytes fill 19 frames. Each of 50 origins has a third of one.
    let mut random = fastrand::Rng::with_seed(1);
    let origins = Vec::from_iter((0..3000).map(|_| random.u64(..50)));
    type Members = fn(u64) -> String;
    let cases: [(&str, Members); 6] = [
        ("topic", |_| String::new()),
        ("sender", |origin| format!(r#""source":"10.0.0.{origin}","#)),
        ("host beside a finer label", |origin| format!(r#""user":"u{}","host":"h{origin}","#, fastrand::u8(..))),
        ("journald", |origin| format!(r#""_PID":"{}","_HOSTNAME":"h{origin}","#, fastrand::u8(..))),
        ("topic beside other meanings", |_| format!(r#""source":"a.go:{0}","host":"site{0}","#, fastrand::u8(..))),
        ("unknown key", |origin| format!(r#""method":"m{}","pod":"p{origin}","#, fastrand::u8(..8))),
    ];
    for (case, members) in cases {
        let line = |(number, origin): (usize, &u64)| format!(r#"{{{}"m":"{number:-<200}"}}"#, members(*origin));
        let payloads = Vec::from_iter(origins.iter().enumerate().map(line));
        let topics = Vec::from_iter(origins.iter().map(|origin| if case.starts_with("topic") { *origin } else { 0 }));
        let rows = Vec::from_iter((0..3000).filter(|row| origins[*row as usize] == 7));
        let mut reader = ColumnReader::default();
        reader.open(&with_frames(&payloads, &topics), 3000, None).and_then(|()| reader.print(&rows)).unwrap();
        assert!(rows.iter().all(|row| reader.payload(*row) == payloads[*row as usize].as_bytes()), "{case}");
        assert!(reader.text.len() < 3 * FRAME_BYTES, "{case}: {}", reader.text.len());
    }
}

#[test]
fn the_addresses_of_flows_get_no_frames() {
    let flow = |number: u64| format!(r#"{{"src_addr":"2001:db8:1234:5678:9abc:def0:1234:{number:x}"}}"#);
    let body = with_frames(&Vec::from_iter((0..8000).map(flow)), &Vec::from_iter((0..8000).map(|row| row % 2)));
    let mut reader = ColumnReader::default();
    reader.open(&body, 8000, None).unwrap();
    assert!(!reader.has_frames());
}

#[test]
fn malformed_frames_cause_no_panic() {
    let payloads = Vec::from_iter((0..140).map(|number| format!(r#"{{"m":"\"{:-<1000}"}}"#, number % 136)));
    let intact = with_frames(&payloads, &Vec::from_iter((0..140).map(|row| row % 4)));
    let mut reader = ColumnReader::default();
    assert!(reader.open(&intact, 140, None).is_some() && reader.has_frames());
    let clue = Clue::new(b"7", false);
    for position in 0..intact.len() {
        let mut body = intact.clone();
        body[position] ^= 1 << (position % 8);
        let _ = reader.open(&body, 140, None).and_then(|()| {
            reader.print(&[1, 139])?;
            let (column, _) = reader.used_columns().pop().filter(|(_, kind)| !kind.is_numeric())?;
            reader.candidates(column, &Vec::from_iter((0..140).step_by(4)), &clue)
        });
    }
}

#[test]
fn sets_keep_their_values_while_their_shapes_come_and_go() {
    let names = Vec::from_iter((0..12).map(|field| format!("f{field}")));
    let mut builder = SetBuilder::new(names.iter().map(String::as_str).enumerate());
    let mut set = RecordSet::new(names.len(), &[], Default::default());
    let mut writer = ColumnWriter::new().unwrap();
    let mut reader = ColumnReader::default();
    let mut random = fastrand::Rng::with_seed(1);
    let mut refused_count = 0;
    // The long block exceeds the limit on shapes. After a short one, the writer forgets those that it did not use.
    for set_count in [20, 1, 3, 400, 2, 20, 1, 5] {
        let mut payloads = Vec::new();
        for _ in 0..set_count {
            set.reset(8);
            for field in 0..names.len() {
                let rows = if field == 0 { u8::MAX } else { random.choice([0, u8::MAX, 0x0f, 0x55, 0x33]).unwrap() };
                rows_in(rows.into()).for_each(|row| set.set(field, row, Value::Unsigned(random.u64(..1000))));
            }
            let mut bytes = [0; 2048];
            let length = builder.write(&set, 0..8, &mut bytes, usize::MAX).unwrap();
            let typed = TypedSet::parse(&bytes[..length]).unwrap();
            if writer.push_set(typed).is_none() {
                refused_count += 1;
                continue;
            }
            payloads.extend((0..8).map(|row| {
                let mut json = [0; 512];
                let length = typed.print(row, &mut json, &mut HourCache::default()).unwrap();
                json[..length].to_vec()
            }));
        }
        let mut body = Vec::new();
        writer.finish(&[], Packing::Quick, &mut body).unwrap();
        let rows = Vec::from_iter(0..payloads.len() as u32);
        reader.open(&body, rows.len(), None).and_then(|()| reader.print(&rows)).unwrap();
        assert!(rows.iter().map(|row| reader.payload(*row)).eq(&payloads), "{set_count} sets");
    }
    assert!((1..400).contains(&refused_count), "{refused_count}");
}

/// Merges blocks of `block_rows` payloads, checks the result, and returns its digest.
fn digest_of_merged(writers: &mut [ColumnWriter; 2], payloads: &[String], block_rows: usize) -> Digest {
    let [small, large] = writers;
    let mut reader = ColumnReader::default();
    let mut body = Vec::new();
    let mut of_sources = Digest::default();
    for block in payloads.chunks(block_rows) {
        block.iter().for_each(|payload| assert!(small.push(payload.as_bytes())));
        let packing = if block_rows.is_multiple_of(2) { Packing::Quick } else { Packing::Compressed };
        small.finish(&[], packing, &mut body).unwrap();
        reader.open(&std::mem::take(&mut body), block.len(), None).unwrap();
        assert_eq!(large.append(&mut reader, block.len(), &mut of_sources), Some(true));
    }
    large.finish(&[], Packing::Compressed, &mut body).unwrap();
    reader.open(&body, payloads.len(), None).unwrap();
    let mut digest = Digest::default();
    digest.add_columns(&mut reader, payloads.len()).unwrap();
    assert_eq!(digest, of_sources);
    reader.print(&Vec::from_iter(0..payloads.len() as u32)).unwrap();
    (0..).zip(payloads).for_each(|(row, payload)| assert_eq!(reader.payload(row), payload.as_bytes()));
    digest
}

#[test]
fn columns_of_any_width_merge_and_only_their_contents_decide_the_digest() {
    let writers = &mut [(); 2].map(|()| ColumnWriter::new().unwrap());
    for seed in 0..150 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut payloads = Vec::new();
        for _ in 0..random.usize(1..4) {
            let base = random.choice([0, u64::from(u32::MAX) - 1, 1 << 40, u64::MAX - 300]).unwrap();
            let span = random.choice([0, 0, 3, 300, 1 << 31, 1 << 32]).unwrap();
            let unit_ns = 1000_u64.pow(random.u32(..4));
            let first_ns = random.choice([0, 1_700_000_000_000_000_000]).unwrap();
            let key = random.char('a'..='b');
            for _ in 0..40 {
                let step = random.u64(..=span);
                let mut time = [0; _];
                let length = HourCache::default().time(&mut time, (first_ns + step * unit_ns) as i64);
                let time = time[..length].escape_ascii();
                payloads.push(format!(r#"{{"n":{},"t":"{time}","{key}":"{step:x^30}"}}"#, base.wrapping_add(step)));
            }
        }
        let digest = in_all_variants(|| digest_of_merged(writers, &payloads, 40));
        assert_eq!(digest_of_merged(writers, &payloads, 17), digest, "{seed}");
        let other = random.usize(..payloads.len());
        payloads.swap(0, other);
        assert_eq!(digest_of_merged(writers, &payloads, 40) == digest, payloads[0] == payloads[other], "{seed}");
    }
}

#[test]
fn the_compression_of_a_plane_follows_its_contents() {
    let mut coder = plane_coder::PlaneCoder::new().unwrap();
    let mut size = |plane: &[u8]| coder.compress((0, 8), plane, &mut Vec::new()).unwrap();
    let mut random = fastrand::Rng::with_seed(1);
    let noise = Vec::from_iter((0..4096).map(|_| random.u8(..)));
    assert!(size(&noise) >= 4096);
    // Two values need one bit each, which a search for matches would spoil.
    let two_values = Vec::from_iter(noise.iter().map(|byte| byte % 2));
    let port_scan = Vec::from_iter((0..4096).map(|port| port as u8));
    for _ in 0..2 {
        assert!(size(&two_values) < 4096 / 8 + 50);
        assert!(size(&port_scan) < 256 + 50);
    }
    // This looks like noise until the next comparison.
    let repeated = noise[..1000].repeat(4);
    assert_eq!(size(&repeated), 4000);
    assert!((0..140).map(|_| size(&repeated)).min() < Some(1000 + 50));
}
