//! A search finds every word, with the filters of this version, with released ones, and with none.

use std::sync::Arc;

use eventstream_client::{Search, SearchItem};
use eventstream_core::frame::{Class, Priority};
use eventstream_core::log_options::{Fsync, LogOptions};
use eventstream_search::Catalog;
use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::Record;
use eventstream_storage::log::EventLog;
use eventstream_tests::client::event;
use fastrand::Rng;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::properties::{fixture, run};

const ESCAPES: &str =
    "#011|#012|#033|\\t|\\n|\\x09|\\u001b|\\011|%20|^I|\x1b[31m|\x1b[K|\x1b(B|#033[1;32m|\\u001b[0m|\\e[m";
const OTHER_JOINTS: [&str; 12] = [" ", ".", "\t", "\n", "#999", "\\T", "[5m", "用户", "ログ", "가", "İ", "é"];

/// Returns a payload whose words are nearly all unique, so that a filter that lacks one hides its block.
fn random_payload(random: &mut Rng) -> String {
    let joints = Vec::from_iter(ESCAPES.split('|').chain(OTHER_JOINTS));
    let text = [(); 3].map(|()| format!("{}{:X}", joints[random.usize(..joints.len())], random.u32(..))).concat();
    match random.u8(..4) {
        0 => text,
        1 => json!({"nested": [text]}).to_string(),
        _ => json!({"message": text}).to_string(),
    }
}

/// The text of a payload in lower case, and the positions at which a match can start and end.
#[derive(Default)]
struct Reading {
    text: String,
    starts: Vec<usize>,
    ends: Vec<usize>,
}

impl Reading {
    /// The released rule knows only runs of letters and digits.
    fn new(payload: &str, is_released: bool) -> Self {
        let fields: Value = serde_json::from_str(payload).unwrap_or_default();
        let text = fields["message"].as_str().or(fields["nested"][0].as_str()).unwrap_or(payload);
        let text = text.replace('İ', if is_released { "i\u{307}" } else { "i" });
        let script = |letter: char| letter.is_alphanumeric().then_some(!is_released && letter > '\u{3000}');
        let mut reading = Self { text: text.to_lowercase(), ..Self::default() };
        for at in (0..=text.len()).filter(|at| text.is_char_boundary(*at)) {
            let [before, after] = [text[..at].chars().last(), text[at..].chars().next()].map(|it| it.and_then(script));
            let is_edge = before.is_none() || before != after;
            let follows_escape = !is_released && ESCAPES.split('|').any(|escape| text[..at].ends_with(escape));
            reading.starts.extend((is_edge || follows_escape).then_some(at));
            reading.ends.extend(is_edge.then_some(at));
        }
        reading
    }

    fn has(&self, term: &str) -> bool {
        self.starts.iter().any(|at| self.text[*at..].starts_with(term) && self.ends.contains(&(at + term.len())))
    }

    /// Returns every word, a random phrase, and a random part of the first word.
    fn terms(&self, random: &mut Rng) -> Vec<&str> {
        let term =
            |start: usize, skipped| self.text.get(start..*self.ends.iter().filter(|at| **at > start).nth(skipped)?);
        let others =
            [term(self.starts[random.usize(..self.starts.len())], random.usize(1..6)), term(random.usize(..6), 0)];
        self.starts.iter().map(|start| term(*start, 0)).chain(others).flatten().collect()
    }
}

fn found(catalog: &Catalog, search: &Search) -> Vec<String> {
    let payload = |item| match item {
        SearchItem::Event(event) => String::from_utf8(event.payload.to_vec()).unwrap(),
        other => panic!("{other:?}"),
    };
    run(catalog, search).0.into_iter().map(payload).collect()
}

fn assert_finds_every_word(catalog: &Catalog, payloads: &[String], random: &mut Rng) {
    let readings = Vec::from_iter(payloads.iter().map(|payload| [true, false].map(|it| Reading::new(payload, it))));
    let terms = std::collections::BTreeSet::from_iter(readings.as_flattened().iter().flat_map(|it| it.terms(random)));
    for term in terms.into_iter().filter(|term| term.contains(char::is_alphanumeric)) {
        let dotless = term.replace("i\u{307}", "i");
        let expected = payloads.iter().zip(&readings).filter(|(_, [old, new])| old.has(term) || new.has(&dotless));
        let expected = Vec::from_iter(expected.map(|(payload, _)| payload.clone()));
        assert_eq!(found(catalog, &Search::new("words").word(term.to_uppercase())), expected, "{term:?}");
    }
}

#[test]
fn every_word_is_found_with_and_without_filters() {
    let (scratch, seed) = (TempDir::new().unwrap(), fastrand::u64(..));
    println!("the seed is {seed}");
    let mut random = Rng::with_seed(seed);
    let payloads = [(); 100].map(|()| random_payload(&mut random));
    let options = LogOptions { segment_bytes: 16 << 10, fsync: Fsync::Never, ..LogOptions::new("default") };
    let (mut log, _) = EventLog::open(Arc::new(RealDisk), scratch.path(), options).unwrap();
    // The padding closes the segment, and makes its block large enough for a selective filter.
    let padding = [(); 5].map(|()| String::from_iter((0..3000).map(|_| random.alphanumeric())));
    for (topic, payload) in payloads.iter().map(|it| ("words", it)).chain(padding.iter().map(|it| ("padding", it))) {
        let frame = event(Priority::Medium, topic, payload.as_bytes());
        log.append(&Record::event(1, Class::Transactional, &frame)).unwrap();
        log.write(0).unwrap();
    }
    let catalog = Catalog::of_views(vec![log.view()]);
    assert_finds_every_word(&catalog, &payloads, &mut random);
    log.view().compress_closed().unwrap();
    assert_finds_every_word(&catalog, &payloads, &mut random);
    let skips = |word| run(&catalog, &Search::new("words").word(word)).1.scanned < payloads.len() as u64;
    assert!("none of these words occurs anywhere".split(' ').any(skips), "the filter is used");
}

/// The engine of 8d0c0b7b has compressed this segment, whose payloads are like the random ones.
#[test]
fn a_released_filter_hides_no_word() {
    let catalog = Catalog::of_views(vec![fixture("filter-of-runs")]);
    let payloads = found(&catalog, &Search::new("words"));
    assert_eq!(payloads.len(), 100);
    assert_finds_every_word(&catalog, &payloads, &mut Rng::with_seed(1));
    assert_eq!(run(&catalog, &Search::new("words").word("an absent phrase")).1.scanned, 0, "the filter is used");
}
