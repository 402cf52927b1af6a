use eventstream_core::frame::{Limits, Transport};

use super::*;

fn parser() -> Parser {
    Parser::new(Limits { frame_bytes: 1 << 20, topic_bytes: 255 }, Transport::Tcp, Priority::Critical, 42)
}

fn entry(name: &str, class: Class) -> TopicEntry {
    TopicEntry { name: name.into(), class, dedup: false, strict: false, window: None }
}

fn word_of(table: &TopicTable, name: &str) -> u32 {
    table.find(parser().topic_hash(name.as_bytes()), || name.as_bytes()).expect("the topic is in the table").word
}

#[test]
fn finds_each_topic_and_no_other() {
    let entries: Vec<_> = (0..10_000).map(|i| entry(&format!("t/{i}"), Class::ALL[i % 3])).collect();
    let cell = TopicTableCell::new(&entries, UnlistedTopics::default(), parser());
    let (_, table) = cell.load();
    for (i, wanted) in entries.iter().enumerate() {
        let name = wanted.name.as_bytes();
        let found = table.find(parser().topic_hash(name), || name).unwrap();
        assert_eq!((found.word & topic_word::NUMBER, found.class()), (i as u32, wanted.class));
        assert_eq!(table.first_with(parser().topic_hash(name)).map(|record| record.word), Some(found.word));
    }
    assert_eq!(table.find(parser().topic_hash(b"t/x"), || b"t/x"), None);
    assert!(table.is_large() && table.first_with(parser().topic_hash(b"t/x")).is_none());
    table.fetch([0, u32::MAX, parser().topic_hash(b"t/x")].into_iter());
}

#[test]
fn names_of_every_length_are_compared_to_their_end() {
    let long: String = ('a'..='z').cycle().take(255).collect();
    let entries: Vec<_> = (1..=255).map(|length| entry(&long[..length], Class::Batch)).collect();
    let cell = TopicTableCell::new(&entries, UnlistedTopics::default(), parser());
    let (_, table) = cell.load();
    for (index, entry) in entries.iter().enumerate() {
        let (name, hash) = (entry.name.as_bytes(), parser().topic_hash(entry.name.as_bytes()));
        assert_eq!(table.find(hash, || name).map(|found| found.word & topic_word::NUMBER), Some(index as u32));
        for differs in 0..name.len() {
            let mut other = name.to_vec();
            other[differs] ^= 1;
            assert_eq!(table.find(hash, || &other), None, "byte {differs} of {}", name.len());
        }
    }
}

#[test]
fn equal_hashes_are_not_equal_topics() {
    let cell = TopicTableCell::new(&[entry("a", Class::Batch)], UnlistedTopics::default(), parser());
    let (_, table) = cell.load();
    assert_eq!(table.find(parser().topic_hash(b"a"), || b"b"), None);
}

#[test]
fn colliding_topics_are_found_across_buckets_and_wraparound() {
    let mut table = TopicTable::build(
        (&ReplicatedTopics::default(), &[]),
        &parser(),
        &mut HashMap::new(),
        &WindowProfiles::default(),
    );
    let names = *b"abcde";
    for (number, first) in (1..).zip(names) {
        let mut name = [0; NAME_BYTES];
        name[0] = first;
        let word = topic_word::NAMED | number;
        table.insert(Record { hash: u32::MAX, word, length: 1, lane: Lane::Class(Class::Batch), name });
    }
    for (number, name) in (1..).zip(&names) {
        let found = table.find(u32::MAX, || std::slice::from_ref(name));
        assert_eq!(found.map(|found| found.word & topic_word::NUMBER), Some(number));
    }
    assert_eq!(table.find(u32::MAX, || b"f"), None);
    assert_eq!(table.find(0, || b"a"), None, "hash zero must not match an empty record");
}

#[test]
fn a_topic_word_has_the_options_of_its_entry() {
    let entries = [(false, false), (true, false), (false, true), (true, true)];
    let entries = entries.map(|(dedup, strict)| TopicEntry { dedup, strict, ..entry("t", Class::Batch) });
    let named = entries.map(|entry| TopicEntry { name: format!("{entry:?}"), ..entry });
    let (_, table) = TopicTableCell::new(&named, UnlistedTopics::default(), parser()).load();
    for (index, entry) in named.iter().enumerate() {
        let word = word_of(&table, &entry.name);
        let actual = [topic_word::DEDUP, topic_word::STRICT, topic_word::NAMED].map(|flag| word & flag != 0);
        assert_eq!(actual, [entry.dedup, entry.strict, true]);
        assert_eq!(topic_word::strict_key(word), entry.strict.then_some(index as u32));
    }
}

#[test]
fn batch_topics_keep_their_window_numbers_over_reloads() {
    let limits = |max_events| Some(WindowLimits { max_events, max_bytes: 1 << 20, max_ns: 1 });
    let windowed = |name, class, max_events| TopicEntry { window: limits(max_events), ..entry(name, class) };
    let entries = [windowed("a", Class::Batch, 10), windowed("b", Class::Transactional, 10), entry("c", Class::Batch)];
    let cell = TopicTableCell::new(&entries, UnlistedTopics { window: limits(20), are_stored: false }, parser());
    let actual = |cell: &TopicTableCell, name| cell.windows().limits(word_of(&cell.load().1, name));
    assert_eq!(["a", "b", "c"].map(|name| actual(&cell, name)), [limits(10), None, None]);
    assert_eq!(cell.windows().limits(cell.unnamed_window()), limits(20));
    cell.publish(&[windowed("d", Class::Batch, 30), windowed("a", Class::Batch, 20)]);
    assert_eq!(["d", "a"].map(|name| actual(&cell, name)), [limits(30), limits(20)]);
    assert_eq!(cell.windows().limits(cell.unnamed_window()), limits(20));
}

#[test]
fn numbers_outlive_a_reload_and_old_tables_do_not() {
    let cell =
        TopicTableCell::new(&[entry("a", Class::Batch), entry("b", Class::Batch)], UnlistedTopics::default(), parser());
    let (version, old) = cell.load();
    cell.publish(&[entry("b", Class::Realtime)]);
    assert!(cell.newer_than(version));
    let (_, new) = cell.load();
    let found = new.find(parser().topic_hash(b"b"), || b"b").unwrap();
    assert_eq!((found.word & topic_word::NUMBER, found.class()), (1, Class::Realtime));
    assert_eq!(cell.retire(), 2, "a dispatcher still holds the old table");
    drop(old);
    assert_eq!(cell.retire(), 1);
}

#[test]
fn the_first_matching_entry_wins_and_other_topics_are_stored_at_any_priority() {
    let entries = [entry("a/b", Class::Batch), entry("a/+", Class::Realtime), entry("a/#", Class::Batch)];
    let cell = TopicTableCell::new(&entries, UnlistedTopics { window: None, are_stored: true }, parser());
    let critical = Shape::new(Priority::Critical as u8, 1);
    let class = |topic: &str| cell.class_of(parser().topic_hash(topic.as_bytes()), critical, topic.as_bytes());
    assert_eq!(
        ["a/b", "a/c", "a/b/c", "b"].map(class),
        [Class::Batch, Class::Realtime, Class::Batch, Class::Transactional]
    );
}

#[test]
fn replicated_topics_precede_the_entries_of_every_table() {
    let filters = ["orders/#", "stock"].map(|filter| TopicFilter::parse(filter).unwrap()).into();
    let replicated = ReplicatedTopics { filters, spares_realtime: false };
    let entries = ["orders/a", "stock", "other", "+/b"].map(|name| entry(name, Class::Realtime));
    let cell = TopicTableCell::in_cluster(replicated, &[], UnlistedTopics::default(), parser());
    assert_eq!(cell.publish(&entries), 4);
    let (_, table) = cell.load();
    let lane = |topic: &str| table.find(parser().topic_hash(topic.as_bytes()), || topic.as_bytes()).unwrap().lane;
    assert_eq!(["orders/a", "orders/b", "stock"].map(lane), [Lane::Replicated; 3]);
    assert_eq!(["other", "x/b"].map(lane), [Lane::Class(Class::Realtime); 2]);
}
