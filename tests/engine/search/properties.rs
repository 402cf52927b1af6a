//! A search of plain and compressed segments returns what a naive scan of the same events returns.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use eventstream_client::{Search, SearchEnd, SearchItem};
use eventstream_core::frame::{Class, Priority};
use eventstream_core::log_options::{Fsync, LogOptions};
use eventstream_search::{Catalog, Limits, Plan};
use eventstream_storage::TopicFilter;
use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::Record;
use eventstream_storage::log::{EventLog, Item, Start, Survey, Trust, View};
use eventstream_tests::client::event;
use fastrand::Rng;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tempfile::TempDir;

const START_SECONDS: u64 = 1_700_000_000;
const SECOND_NS: u64 = 1_000_000_000;
const EVENT_COUNT: u64 = 3000;
const TOPICS: [&str; 5] = ["syslog/a", "syslog/b", "flows", "syslog/a/x", "$sys/a"];
const WORDS: [&str; 8] = ["timed out", "say \"hi\"", "C:\\tmp", "Zürich", "温度", "a/b", "line\nbreak", "ok"];

/// A filter, and the same condition in Rust.
type Condition = (&'static str, fn(&Stored) -> bool);
const CONDITIONS: [Condition; 7] = [
    ("port >= 2", |event| event.port >= Some(2)),
    ("not port == 1", |event| event.port.is_some_and(|port| port != 1)),
    (r#"port in {0, 3} or message contains "Zü""#, |event| {
        event.port.is_some_and(|port| port % 3 == 0 || event.message.contains("Zü"))
    }),
    (r#"port != 0 and topic == "syslog/a""#, |event| event.port > Some(0) && event.topic == "syslog/a"),
    ("absent != 1", |event| event.port.is_some()),
    (r#"message matches "(?i)\bZÜ\w+""#, |event| event.port.is_some() && event.message.contains("Zü")),
    (r#"message == "ok a/b""#, |event| event.port.is_some() && event.message == "ok a/b"),
];

struct Stored {
    time_ns: u64,
    topic: &'static str,
    payload: String,
    message: String,
    /// `None` if the payload is the bare message rather than JSON.
    port: Option<u64>,
    scaled_bytes: u64,
}

fn random_event(random: &mut Rng, time_ns: u64) -> Stored {
    // Topics come in runs, so that some blocks can be skipped.
    let topic = TOPICS[((time_ns / SECOND_NS / 100) as usize + random.usize(..2)) % TOPICS.len()];
    let message = [(); 2].map(|()| WORDS[random.usize(..WORDS.len())]).join(" ");
    let (port, bytes, rate) = (random.u64(..4), random.u64(..1500), random.u64(1..100));
    let mut fields = json!({"message": message, "port": port, "bytes": bytes, "sampling_rate": rate});
    let (payload, port, scaled_bytes) = match random.u8(..4) {
        0 => (message.clone(), None, 0),
        // Other encoders escape more than serde does.
        1 => {
            (fields.to_string().replace('ü', "\\u00fc").replace('温', "\\u6e29").replace('/', "\\/"), Some(port), bytes)
        }
        _ => {
            fields["format"] = "ipfix".into();
            (fields.to_string(), Some(port), bytes * rate)
        }
    };
    Stored { time_ns, topic, payload, message, port, scaled_bytes }
}

/// Spreads events over three streams. The first stays plain, the second is compressed, and the third is mixed.
fn store(scratch: &TempDir, events: &[Stored], random: &mut Rng) -> [EventLog; 3] {
    let mut logs = ["plain", "compressed", "mixed"].map(|name| {
        let options = LogOptions { segment_bytes: 16 << 10, fsync: Fsync::Never, ..LogOptions::new(name) };
        EventLog::open(Arc::new(RealDisk), &scratch.path().join(name), options).unwrap().0
    });
    for (index, stored) in events.iter().enumerate() {
        let frame = event(Priority::Medium, stored.topic, stored.payload.as_bytes());
        let log = &mut logs[random.usize(..3)];
        log.append(&Record::event(stored.time_ns, Class::Transactional, &frame)).unwrap();
        log.write(0).unwrap();
        if index == events.len() / 2 {
            logs[2].view().compress_closed().unwrap();
        }
    }
    logs[1].view().compress_closed().unwrap();
    logs
}

/// Opens a stream that is stored beside this file.
pub(super) fn fixture(name: &str) -> Arc<View> {
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/search").join(name);
    let survey = Survey::of(&RealDisk, &directory, "default", Trust::Nothing).unwrap();
    let (view, findings) = survey.into_view(Arc::new(RealDisk), directory, "default");
    assert!(!findings.is_damage(), "{findings}");
    Arc::new(view)
}

/// Returns a stream that a release has stored in the given segment format, and adds its events. They are like the
/// random ones, but some lack `bytes` or have it as text. In format 6, the messages are long enough for frames.
fn released(format: u32, events: &mut Vec<Stored>) -> Arc<View> {
    let view = fixture(&format!("format-{format}"));
    assert_eq!(view.end_offset(), 1000);
    let mut reader = view.reader(Start::Earliest, None).unwrap();
    while let Some(Item::Record(record)) = reader.read().unwrap() {
        let payload = String::from_utf8(record.event().payload().to_vec()).unwrap();
        let fields: Value = serde_json::from_str(&payload).unwrap_or_default();
        events.push(Stored {
            time_ns: record.time_ns,
            topic: TOPICS.into_iter().find(|topic| *topic == record.event().topic()).unwrap(),
            message: fields["message"].as_str().unwrap_or(&payload).to_owned(),
            port: fields["port"].as_u64(),
            scaled_bytes: fields["bytes"].as_u64().unwrap_or(0),
            payload,
        });
    }
    view
}

pub(super) fn run(catalog: &Catalog, search: &Search) -> (Vec<SearchItem>, SearchEnd) {
    let plan = Plan::new(search, Limits { memory_bytes: 64 << 20, max_results: u64::MAX }).unwrap();
    let mut items = Vec::new();
    let Ok(end) = plan.run::<Infallible>(catalog, &mut |item| {
        items.extend(Some(item).filter(|item| !matches!(item, SearchItem::Progress(_))));
        Ok(())
    });
    (items, end)
}

fn assert_events(catalog: &Catalog, search: &Search, expected: &[&Stored], is_complete: bool) {
    let (items, end) = run(catalog, search);
    let found = items.iter().map(|item| match item {
        SearchItem::Event(event) => (event.received_time_ns, &*event.topic, &*event.payload),
        other => panic!("{other:?}"),
    });
    assert!(
        found.eq(expected.iter().map(|event| (event.time_ns, event.topic, event.payload.as_bytes()))),
        "{search:?}"
    );
    assert_eq!((end.complete, end.matched), (is_complete, expected.len() as u64), "{search:?}");
}

fn assert_rows(catalog: &Catalog, search: Search, expected: &[&Stored], every_seconds: u64) {
    // Without a maximum, the rows are added up a column at a time.
    let (mut groups, has_max) = (BTreeMap::new(), every_seconds.is_multiple_of(4));
    for event in expected {
        let start_ns = event.time_ns - event.time_ns % (every_seconds * SECOND_NS);
        let [count, sum, max] = groups.entry((start_ns, event.topic.to_owned(), event.port)).or_insert([0; 3]);
        (*count, *sum, *max) =
            (*count + 1, *sum + event.scaled_bytes, event.scaled_bytes.max(*max) * u64::from(has_max));
    }
    let search =
        search.every(format!("{every_seconds}s")).by(["topic", "port"]).sum(["bytes"]).max(has_max.then_some("bytes"));
    let (items, end) = run(catalog, &search);
    let row = |item: SearchItem| {
        let SearchItem::Row(row) = item else { panic!("{item:?}") };
        let row = Value::from(row);
        let start_ns = eventstream_search::time::parse(row["start"].as_str().unwrap()).unwrap();
        let key = (start_ns, row["topic"].as_str().unwrap().to_owned(), row["port"].as_u64());
        (key, ["count", "bytes", "max_bytes"].map(|name| row[name].as_u64().unwrap_or_default()))
    };
    assert_eq!((end.complete, items.len()), (true, groups.len()), "{search:?}");
    assert_eq!(items.into_iter().map(row).collect::<BTreeMap<_, _>>(), groups, "{search:?}");
}

#[test]
fn results_equal_a_naive_scan() {
    let (scratch, seed) = (TempDir::new().unwrap(), fastrand::u64(..));
    println!("the events have the seed {seed}");
    let mut random = Rng::with_seed(seed);
    let time_ns = |index| (START_SECONDS + index) * SECOND_NS;
    let mut events: Vec<_> = (0..EVENT_COUNT).map(|index| random_event(&mut random, time_ns(index))).collect();
    let logs = store(&scratch, &events, &mut random);
    let catalog = Catalog::of_views(
        logs.iter().map(EventLog::view).chain([4, 5, 6].map(|format| released(format, &mut events))).collect(),
    );
    events.sort_by_key(|event| event.time_ns);

    let filters = prop::sample::select(&["#", "syslog/#", "syslog/+", "flows", "+/a", "$sys/#", "none"][..]);
    let texts = prop::sample::select(&["timed out", "\"hi\" ", "C:\\t", "Zür", "温", "a/b ok", "e\nb", "absent"][..]);
    let range = (prop::option::of(0..EVENT_COUNT), prop::option::of(1..EVENT_COUNT));
    let searches = (filters, prop::option::of(texts), prop::option::of(0..CONDITIONS.len()), range, 1..200_u64);
    let mut runner = TestRunner::new(ProptestConfig { cases: 64, failure_persistence: None, ..Default::default() });
    let checked = runner.run(&searches, |(filter, text, condition, (since, length), count)| {
        let (until, condition) = (length.map(|length| since.unwrap_or(0) + length), condition.map(|at| CONDITIONS[at]));
        let mut search = Search::new(filter);
        [search.since, search.until] = [since, until].map(|index| index.map(|index| format!("@{}", time_ns(index))));
        (search.text, search.condition) = (text.map(String::from), condition.map(|(text, _)| text.into()));
        let filter = TopicFilter::parse(filter).unwrap();
        let word = ["TIMED", "time", "zÜrich", "温度", "break", "message"].get(count as usize % 13);
        search.words.extend(word.map(|word| word.to_string()));
        let has = |text: &str, word: &str| {
            text.to_lowercase().split(|letter: char| !letter.is_alphanumeric()).any(|it| it == word.to_lowercase())
        };
        let is_match = |event: &&Stored| {
            (since.map_or(0, time_ns)..until.map_or(u64::MAX, time_ns)).contains(&event.time_ns)
                && filter.matches(event.topic.as_bytes())
                && text.is_none_or(|text| event.message.contains(text) || event.payload.contains(text))
                && word.is_none_or(|word| has(&event.message, word))
                && condition.is_none_or(|(_, holds)| holds(event))
        };
        let expected: Vec<_> = events.iter().filter(is_match).collect();
        let kept = expected.len().min(count as usize);
        assert_events(&catalog, &search, &expected, true);
        assert_events(&catalog, &search.clone().last(count), &expected[expected.len() - kept..], true);
        assert_events(&catalog, &search.clone().limit(count), &expected[..kept], kept == expected.len());
        assert_rows(&catalog, search, &expected, 10 * count);
        Ok(())
    });
    checked.unwrap();
}

/// The search is long enough to start threads, if the machine has several CPUs.
#[test]
fn a_long_search_of_a_flood_keeps_the_order_and_the_totals() {
    let (scratch, mut random) = (TempDir::new().unwrap(), Rng::with_seed(1));
    let time_ns = |index: u64| START_SECONDS * SECOND_NS + index * 1_000_000;
    let events: Vec<_> = (0..100_000).map(|index| random_event(&mut random, time_ns(index))).collect();
    let options = LogOptions { segment_bytes: 1 << 20, fsync: Fsync::Never, ..LogOptions::new("flood") };
    let (mut log, _) = EventLog::open(Arc::new(RealDisk), scratch.path(), options).unwrap();
    log.compress_floods();
    for (index, stored) in events.iter().enumerate() {
        let frame = event(Priority::Medium, stored.topic, stored.payload.as_bytes());
        log.append(&Record::event(stored.time_ns, Class::Transactional, &frame)).unwrap();
        if random.usize(..1500) == 0 || index + 1 == events.len() {
            log.write(0).unwrap();
        }
        if index == events.len() / 2 {
            log.view().compress_closed().unwrap();
        }
    }
    let (catalog, (condition, holds)) = (Catalog::of_views(vec![log.view()]), CONDITIONS[2]);
    let (search, expected) =
        (Search::new("#").matching(condition), Vec::from_iter(events.iter().filter(|it| holds(it))));
    assert_events(&catalog, &search, &expected, true);
    assert_events(&catalog, &search.clone().last(40_000), &expected[expected.len() - 40_000..], true);
    assert_rows(&catalog, search, &expected, 10);
    let expected = Vec::from_iter(events.iter().filter(|event| event.message.contains("Zürich")));
    assert_events(&catalog, &Search::new("#").text("zÜRICH").ignore_case(), &expected, true);
}
