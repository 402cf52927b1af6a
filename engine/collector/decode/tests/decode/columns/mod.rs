//! A query gives the same matches, rows and warnings on columns as on the text of the payloads.

pub mod compare;
mod flows;

use eventstream_record::{PayloadQuery, QueryOptions, TextFilter, WordFilter};
use proptest::prelude::*;
use proptest::sample::select;

use self::compare::{assert_same_results, compare, summary};

const KEYS: [&str; 8] = ["a", "b", "bytes", "sampling_rate", "severity", "src_addr", "tags", "topic"];
const VALUES: [&str; 24] = [
    "0",
    "3",
    "443",
    "18446744073709551615",
    "3.0",
    "-1",
    "1e999",
    "true",
    "null",
    "[3]",
    r#""3""#,
    r#""err""#,
    r#""10.0.0.1""#,
    r#""10.0.1.255""#,
    r#""\u00310.0.0.1""#,
    r#""2001:db8::1""#,
    r#""::ffff:10.0.0.1""#,
    r#""2026-03-14T09:00:00Z""#,
    r#""2026-03-14T09:00:00.500Z""#,
    r#""2026-03-14T10:00:00+01:00""#,
    r#""env:prod,a""#,
    r#""a \"long\" message""#,
    r#""<3>a \"long\" message\n""#,
    r#""00:00:5e:00:53:01""#,
];
/// Starts of payloads, some of which look like a decoder's.
const STARTS: [&str; 4] = [
    r#"{"n": 1"#,
    r#"{"source":"192.0.2.1","format":"ipfix""#,
    r#"{"source":"192.0.2.1","facility":1"#,
    r#"{"start":"2026-03-14T09:00:00Z","end":"2026-03-14T09:00:01Z","count":1"#,
];
const LITERALS: [&str; 17] = [
    "3",
    "0",
    "443",
    "2.5",
    "true",
    r#""3""#,
    r#""err""#,
    r#""prod""#,
    "10.0.0.1",
    "10.0.0.0/24",
    r#""10.0.0.1""#,
    "::/0",
    "2001:db8::/32",
    "::1",
    "2026-03-14T09:00:00Z",
    "1960-01-01T00:00:00Z",
    "00:00:5e:00:53:01",
];

fn payload() -> impl Strategy<Value = String> {
    (select(&STARTS[..]), prop::collection::btree_map(select(&KEYS[..]), select(&VALUES[..]), 0..5), 0..20).prop_map(
        |(start, members, end)| {
            let members = String::from_iter(members.iter().map(|(key, value)| format!(r#","{key}":{value}"#)));
            format!("{start}{members}{}", if end == 0 { "" } else { "}" })
        },
    )
}

/// Returns a filter, and the same with its conditions in the opposite order.
fn filters() -> impl Strategy<Value = [String; 2]> {
    let (field, literal) = (select([&KEYS[..], &["tags.env", "source"]].concat()), || select(&LITERALS[..]));
    let condition = prop_oneof![
        4 => (select(&["==", "!=", "<", "<=", ">", ">="][..]), literal()).prop_map(|(test, value)| format!("{test} {value}")),
        2 => ("(not )?in", literal(), literal()).prop_map(|(test, first, second)| format!("{test} {{{first}, {second}}}")),
        1 => ("[=!<]=|>", select(&KEYS[..])).prop_map(|(test, other)| format!("{test} `{other}`")),
        1 => select(&["", "in 1..443", r#"contains "0.0""#, r#"matches "long|Z$""#][..]).prop_map(String::from),
    ];
    let test = (field, condition).prop_map(|(field, condition)| [(); 2].map(|()| format!("{field} {condition}")));
    test.prop_recursive(2, 6, 2, |inner| {
        ("(not )?", inner.clone(), "and|or", inner).prop_map(|(not, left, join, right)| {
            [format!("{not}({} {join} {})", left[0], right[0]), format!("{not}({} {join} {})", right[1], left[1])]
        })
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn columns_give_the_same_results_as_text(
        payloads in prop::collection::vec(payload(), 0..40),
        [filter, _] in filters(),
        (by, sum, max) in (select(&["", "a", "src_addr/24 b", "topic", "tags.env"][..]), "bytes|a|", "bytes|b|"),
    ) {
        assert_same_results(&payloads, Some(&filter), None);
        for filter in [None, Some(&*filter)] {
            assert_same_results(&payloads, filter, Some(&summary(by, &sum, &max)));
        }
    }

    #[test]
    fn the_order_of_conditions_changes_neither_matches_nor_warnings(
        payloads in prop::collection::vec(payload(), 0..40),
        filters in filters(),
        word in prop::option::of(select(&["long", "10.0.0.1", "3"][..])),
    ) {
        // The first payload has every field and word. Its text makes the other fields cheap by comparison.
        let members = String::from_iter(KEYS.map(|key| format!(r#""{key}":"env:a","#)));
        let text = String::from_iter((0..400).map(|number| format!("{} ", number * number)));
        let first = format!(r#"{{{members}"source":0,"text":"long 10.0.0.1 3 {text}"}}"#);
        let payloads = [vec![first], payloads].concat();
        let [one, other] = filters.map(|filter| {
            let compile = || {
                let mut query = PayloadQuery::new(Some(&filter), None, 0).ok()?;
                query.set_words(word.into_iter().filter_map(WordFilter::new).collect());
                Some(query)
            };
            compare(&payloads, compile)
        });
        prop_assert_eq!(one, other);
    }
}

#[test]
fn text_in_frames_gives_the_same_results() {
    let mut random = fastrand::Rng::with_seed(1);
    let pieces = ["timeout", "TIMED out", r#"say \"hi\""#, r"\u0074imeout", "\u{212a}elvin", r"a\/b", "ok"];
    let line = |number| {
        let host = random.u32(..40).min(random.u32(..40));
        // Some messages are shared by several hosts, some are repeated in `raw`, and some rows have none.
        let serial = if random.u8(..5) == 0 { 0 } else { number };
        let message = format!("{} {serial:-<400}", random.choice(pieces).unwrap());
        let members = match random.u8(..10) {
            0 => r#""message":7"#.to_owned(),
            1 => r#""other":true"#.to_owned(),
            2 => format!(r#""message":"{message}","raw":"<3>{message}""#),
            _ => format!(r#""message":"{message}""#),
        };
        format!(r#"{{"app":"a{}","host":"h{host}",{members}}}"#, host % 3)
    };
    let payloads = Vec::from_iter((0..700).map(line));
    let filters = ["host == 'h30'", "message contains 'hi' and host == 'h1'", "app == 'a1' or message == 7"];
    let mut match_count = 0;
    for (filter, term) in filters.into_iter().flat_map(|it| ["timeout", "kelvin", "a/b"].map(|term| (it, term))) {
        for spec in [None, Some(summary("message", "", ""))] {
            let compile = || {
                let mut query = PayloadQuery::new(Some(filter), spec.as_ref(), 4 << 20).ok()?;
                query.set_words(vec![WordFilter::new(term)?]);
                Some(query)
            };
            match_count += compare(&payloads, compile).unwrap().0.len();
        }
    }
    assert!(match_count > 100, "{match_count}");
    for term in ["timeout", "\"hi\"", "kelvin"] {
        assert!(compare::assert_same_terms(&payloads, term).unwrap().len() > 50, "{term}");
    }
}

#[test]
fn a_sum_of_records_and_rows_causes_a_warning_even_if_the_first_record_has_null() {
    let payloads = [r#"{"a":null}"#.to_owned(), format!(r#"{},"a":0}}"#, STARTS[3]), r#"{"a":0.5}"#.to_owned()];
    let (_, results) = assert_same_results(&payloads, None, Some(&summary("", "a", ""))).unwrap();
    assert!(results.contains("mixes summary rows with records"), "{results}");
}

#[test]
fn a_filter_combines_words_and_texts_with_fields() {
    let payloads = [
        r#"{"app":"a","message":"Timeout of upstream"}"#,
        r#"{"app":"b","message":"timeouts denied"}"#,
        r#"{"app":"a","timeout":7}"#,
        "no JSON, but denied",
    ];
    for (filter, expected) in [
        ("not * has 'timeout'", &[1, 2, 3][..]),
        ("* has 'timeout' or * has 'DENIED'", &[0, 1, 3]),
        ("* has 'denied' or app == 'a'", &[0, 1, 2, 3]),
        ("* has 'denied' and app != 'a'", &[1]),
        ("* contains 'timeout'", &[1]),
        ("* icontains 'timeout' and not (* has 'upstream' or * has '7')", &[1]),
    ] {
        assert_eq!(assert_same_results(&payloads, Some(filter), None).unwrap().0, expected, "{filter}");
        assert_same_results(&payloads, Some(filter), Some(&summary("app", "", ""))).unwrap();
    }
    for (filter, error) in [("* == 1", "column 3: expected `has`"), ("* has '-'", "column 7: \"-\" has no letter")] {
        let message = PayloadQuery::new(Some(filter), None, 0).err().unwrap().message;
        assert!(message.starts_with(error), "{message}");
    }
    let on_subscription = eventstream_record::PayloadFilter::new("* has 'a'").unwrap_err();
    assert_eq!(on_subscription.to_string(), "column 1: only a search can test `*`; name a field");
}

#[test]
fn events_without_the_word_cause_no_warning_about_a_missing_field() {
    let compile = || {
        let mut query = PayloadQuery::new(Some("host == 'a'"), None, 0).ok()?;
        query.set_words(vec![WordFilter::new("segfault")?]);
        Some(query)
    };
    for (word, warns) in [("other", false), ("segfault", true)] {
        let (_, results) = compare(&[format!(r#"{{"message":"{word}"}}"#)], compile).unwrap();
        assert_eq!(results.contains(r#"["host"]"#), warns, "{results}");
    }
}

#[test]
fn a_value_of_the_wrong_type_causes_a_warning_unless_another_condition_decides() {
    let payloads = [r#"{"kind":"a","n":5}"#, r#"{"kind":"b","n":"five"}"#];
    for (filter, warns) in [
        ("n > 3 and kind == 'a'", false),
        ("n > 3 and kind == 'b'", true),
        ("n > 3 or kind == 'b'", false),
        ("not (n > 3 or kind == 'a')", true),
    ] {
        let (_, results) = assert_same_results(&payloads, Some(filter), None).unwrap();
        assert_eq!(results.contains("`n` is text in some records"), warns, "{filter}: {results}");
    }
}

#[test]
fn addresses_are_grouped_by_their_network() {
    let addresses = ["10.0.1.7", "10.0.1.200", "::ffff:10.0.2.1", "2001:db8:0:1::1", "2001:db8:0:2::1", "web-7"];
    let payloads = addresses.map(|address| format!(r#"{{"a":"{address}","b/2":5}}"#));
    for (by, expected) in [
        ("a/24", &[r#"10.0.1.0/24\",\"count\":2"#, "10.0.2.0/24", r#"2001:d00::/24\",\"count\":2"#, "web-7"][..]),
        ("a/16/64", &[r#"10.0.0.0/16\",\"count\":3"#, "2001:db8:0:1::/64", "2001:db8:0:2::/64"]),
        ("a/48", &["10.0.1.7/32", r#"2001:db8::/48\",\"count\":2"#]),
        // A field of this name takes precedence, and the last list has the fields that no payload had.
        ("b/2", &[r#"b/2\":5,\"count\":6}"] [] []"#]),
        ("c/24", &[r#"[] ["c"]"#]),
    ] {
        let (_, results) = assert_same_results(&payloads, None, Some(&summary(by, "", ""))).unwrap();
        assert!(expected.iter().all(|text| results.contains(text)), "{by}: {results}");
    }
}

#[test]
fn filters_know_families_times_integers_networks_and_topics() {
    let payloads = [
        r#"{"a":"10.0.1.7","t":"2026-03-14T10:30:00.000Z","n":-7316480925114302001}"#,
        r#"{"a":"2001:db8::1","t":"2026-03-14T10:30:00+01:00","n":-7316480925114302002,"topic":"own"}"#,
        r#"{"a":"::1","a/24":"10.0.2.0/24","t":"2026-03-15 or later","n":-1}"#,
        "not JSON",
    ];
    for (filter, expected) in [
        ("a in ::/0", &[1, 2][..]),
        ("a != ::/0", &[0]),
        ("a in {::/80, 10.0.0.0/24}", &[2]),
        ("a in {::/0, ::ffff:0:0/96}", &[0, 1, 2]),
        ("t >= '2026-03-14 10:00:00' and t < '2026-03-14 11:00'", &[0]),
        ("t == '2026-03-14 09:30:00.000 UTC'", &[1]),
        ("t >= '2026-03-15'", &[2]),
        ("n == -7316480925114302001", &[0]),
        ("n < -7316480925114302001", &[1]),
        ("a/24 in {10.0.1.0/24, 10.0.2.0/24}", &[0, 2]),
        ("a/24 == '10.0.2.0/24' or a/24/48 == '2001:db8::/48'", &[1, 2]),
        ("a/24 contains '.0/24'", &[0, 2]),
        ("topic == 't'", &[0, 2, 3]),
    ] {
        let (rows, rest) = assert_same_results(&payloads, Some(filter), None).unwrap();
        assert!(rows == expected && rest.starts_with("[] [] []"), "{filter}: {rows:?} {rest}");
    }
    let rows = |by| assert_same_results(&payloads, Some("not topic == 'own'"), Some(&summary(by, "n", "n"))).unwrap().1;
    assert_eq!(rows("n").matches(":-7316480925114302001").count(), 3, "{}", rows("n"));
    assert!(rows("").contains(":-7316480925114302002,"), "{}", rows(""));
}

#[test]
fn the_reverse_direction_is_a_record_of_its_own() {
    let payloads = [
        r#"{"format":"ipfix","src_as":1,"dst_as":2,"direction":0,"bytes":1,"reverse_bytes":20,"sampling_rate":10}"#,
        r#"{"format":"ipfix","src_as":1,"dst_as":2,"bytes":1,"reverse_bytes":0}"#,
        r#"{"format":"ipfix","src_as":1,"dst_as":2,"bytes":1,"reverse_bytes":90,"delta_reverse_bytes":30}"#,
        r#"{"format":"ipfix","src_as":2,"dst_as":1,"bytes":4}"#,
    ];
    for (filter, both_directions, expected) in [
        (None, true, "src_as:2,count:3,bytes:234}"),
        (Some("dst_as == 1"), true, "src_as:2,count:3,bytes:234}] [] []"),
        (Some("direction == 1"), true, "src_as:2,count:1,bytes:200}] [] []"),
        (Some("dst_as == 1"), false, "src_as:2,count:1,bytes:4}] [] []"),
        (None, false, "src_as:2,count:1,bytes:4}] [] []"),
    ] {
        let spec = eventstream_record::SummarySpec { both_directions, ..summary("src_as", "bytes", "") };
        let found = assert_same_results(&payloads, filter, Some(&spec)).unwrap().1.replace(['"', '\\'], "");
        assert!(found.contains(expected), "{filter:?}: {found}");
    }
}

#[test]
fn words_are_whole_in_values_and_in_any_case() {
    let payloads = [
        r#"{"message":"Timed out at 10.0.0.12:443\nZÜRICH","n":4430,"on":true}"#,
        r#"{"src":"10.0.0.1","port":443,"t":"2026-03-14T10:30:00Z","x":-1.5}"#,
        r#"{"a":{"b":["z\u00fcrich",443]},"timed":null}"#,
        r#"[warn] "port": timedout_a"#,
        r#"{"message":"a long enough text","raw":"<13>xa long enough texts"}"#,
    ];
    for (term, expected) in [
        ("timed", &[0][..]),
        ("TIMED OUT", &[0]),
        ("443", &[0, 1, 2]),
        ("10.0.0.1", &[1]),
        ("10.0.0", &[0, 1]),
        ("zürich", &[0, 2]),
        ("rich", &[]),
        ("port", &[3]),
        ("timedout", &[3]),
        ("2026-03", &[1]),
        ("xa", &[4]),
        ("texts", &[4]),
    ] {
        assert_eq!(compare::assert_same_terms(&payloads, term).unwrap(), expected, "{term}");
    }
    let (letters, mut random) = (Vec::from_iter(payloads.concat().chars()), fastrand::Rng::with_seed(1));
    for start in 0..letters.len() {
        let term = String::from_iter(letters[start..].iter().take(random.usize(1..9)));
        compare::assert_same_terms(&payloads, &term);
    }
}

#[test]
fn text_is_found_in_values_and_not_in_keys() {
    let payloads =
        [r#"{"error":0,"port443":"a"}"#, r#"{"a":"no error","b":4430}"#, r#"{"a":{"error":true}}"#, "error: x"];
    for (text, expected) in [("error", &[1, 3][..]), ("443", &[1]), ("rue", &[2]), (":", &[3]), ("\"a\"", &[])] {
        let compile = || {
            let mut query = PayloadQuery::new(None, None, 0).ok()?;
            query.set_text(TextFilter::new(text, false));
            Some(query)
        };
        assert_eq!(compare(&payloads, compile).unwrap().0, expected, "{text}");
    }
}

#[test]
fn text_that_is_a_number_is_compared_and_added_up() {
    let payloads = ["9", "010", "0x10", "-0.5", "100"].map(|text| format!(r#"{{"bytes":"{text}"}}"#));
    let (rows, results) =
        assert_same_results(&payloads, Some("bytes < 100"), Some(&summary("", "bytes", "bytes"))).unwrap();
    assert_eq!(rows, [0, 1, 2, 3]);
    assert!(results.replace(['"', '\\'], "").contains("bytes:34.5,max_bytes:16}] [] []"), "{results}");
}

#[test]
fn a_word_follows_an_escape_that_only_the_raw_text_has_whole() {
    let raw = "the text before it:#033[1;31malice, and the text after it";
    for (start, end) in (19..30).flat_map(|cut| [(cut, raw.len()), (0, cut)]) {
        let payload = format!(r#"{{"message":"{}","raw":"{raw}"}}"#, &raw[start..end]);
        assert_eq!(compare::assert_same_terms(&[&payload], "alice").unwrap(), [0], "{payload}");
    }
}

#[test]
fn a_bare_value_in_a_list_is_text_unless_it_has_another_type() {
    let values = [r#""bad.example""#, r#""/a?b=c&d""#, r#""CORP\\o'neil""#, r#""two words""#, "7", r#""10.0.0.1""#];
    for (field, list, expected, is_doubted) in [
        ("a", "bad.example # a comment\n/a?b=c&d\r\nCORP\\o'neil ; another", Some(&[0, 1, 2][..]), false),
        ("a", "*.example, 'two words' 5..9,10.0.0.0/8", Some(&[3, 4, 5]), false),
        ("hostname", "/a?b=c&d", Some(&[1]), false),
        ("domain", "bad.example", Some(&[0]), false),
        ("a", "10.0.0.1\n10.0.0.300", Some(&[5]), true),
        ("src_addr", "10.0.0.1\nbad.example", Some(&[0, 5]), true),
        ("dst_port", "7\nhttp", Some(&[4]), true),
        ("a", "two words", Some(&[]), true),
        ("a", "/a?b=c&d#top", Some(&[1]), true),
        ("a", "\"open", None, false),
        ("a", "one;two", None, false),
        ("a", "9 .. 5", None, false),
    ] {
        let result = compare::compare(&values.map(|value| format!(r#"{{"{field}":{value}}}"#)), || {
            let options = QueryOptions { lists: [("l".into(), list.into())].into(), ..QueryOptions::default() };
            PayloadQuery::with_options(Some(&format!("{field} in @l")), None, options, 0).ok()
        });
        assert_eq!(result.as_ref().map(|(rows, _)| &rows[..]), expected, "{list}");
        assert_eq!(result.is_some_and(|(_, warnings)| warnings.contains("list `l`: line")), is_doubted, "{list}");
    }
}
