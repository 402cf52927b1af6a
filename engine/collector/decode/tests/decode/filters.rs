use eventstream_decode::*;
use eventstream_record::PayloadFilter;
use proptest::prelude::*;
use serde_json::json;

use crate::{Input, packets};

/// A filter's text, and its result for each value of the field: 0 to 9, then absent.
fn filter() -> impl Strategy<Value = (String, Vec<bool>)> {
    let case = |text: String, holds: &dyn Fn(u8) -> bool| {
        let holds_if_absent = text.contains("!=") || text.contains("not in");
        (text, Vec::from_iter((0..10).map(holds).chain([holds_if_absent])))
    };
    let comparison = (0..7_usize, 0..10_u8).prop_map(move |(operator, limit)| {
        match ["==", "!=", "<", "<=", ">", ">="].get(operator) {
            Some(text) => case(format!("a.n {text} {limit}"), &|n| {
                [n == limit, n != limit, n < limit, n <= limit, n > limit, n >= limit][operator]
            }),
            None => case("a.n".into(), &|_| true),
        }
    });
    let set = (prop::collection::vec((0..10_u8, 0..4_u8), 1..5), "(not )?in").prop_map(move |(ranges, operator)| {
        let items: Vec<_> = ranges.iter().map(|(low, more)| format!("{low}..{}", low + more)).collect();
        case(format!("a.n {operator} {{{}}}", items.join(", ")), &|n| {
            ranges.iter().any(|&(low, more)| (low..=low + more).contains(&n)) == (operator == "in")
        })
    });
    prop_oneof![comparison, set].prop_recursive(3, 20, 3, |inner| {
        (inner.clone(), inner.clone(), inner).prop_map(|(a, b, c)| {
            (format!("({} or not {} and {})", a.0, b.0, c.0), (0..=10).map(|n| a.1[n] || (!b.1[n] && c.1[n])).collect())
        })
    })
}

proptest! {
    #[test]
    fn filters_agree_with_a_model((text, expected) in filter()) {
        let mut filter = PayloadFilter::new(&text).unwrap();
        for (n, expected) in expected.into_iter().enumerate() {
            let number = (n < 10).then_some(n);
            for value in [json!(number), json!(number.map(|n| n.to_string()))] {
                let payload = json!({"n": 3, "a": {"m": [{"n": 4}], "n": value}});
                prop_assert_eq!(filter.matches(payload.to_string().as_bytes()), expected, "{}", payload);
            }
        }
    }

    #[test]
    fn text_conditions_agree_with_a_model_on_records_and_their_json(
        app in prop::option::of("[ab]{1,3}"),
        text in "[ab]{1,2}",
        operator in 0..6_usize,
        (severity, limit) in (0..8_usize, 0..8_usize),
    ) {
        let name = ["emerg", "alert", "crit", "err", "warning", "notice", "info", "debug"][limit];
        let condition = ["== '", "!= '", "< '", ">= '", "contains '", "matches '^"][operator];
        let filter = format!("app {condition}{text}' and source in 192.0.2.0/24 or not severity <= {name}");
        let holds = |app: &String| {
            [*app == text, *app != text, *app < text, *app >= text, app.contains(&text), app.starts_with(&text)][operator]
        };
        let expected = app.as_ref().map_or(operator == 1, holds) || severity > limit;
        let message = format!("<{severity}>1 - host {} - - - text", app.as_deref().unwrap_or("-"));
        let mut input = Input::new(Spec { filter: Some(filter.clone()), ..Spec::new(Decoder::Syslog, "t") });
        prop_assert_eq!(input.send(&message).len(), usize::from(expected), "{}", filter);
        let payload = Input::of(Decoder::Syslog).send(&message)[0].to_string();
        prop_assert_eq!(PayloadFilter::new(&filter).unwrap().matches(payload.as_bytes()), expected, "{}", filter);
    }

    #[test]
    fn json_validation_agrees_with_serde(text in r#"(\{"k":|\}|\[|\]|,|"a\\n"|"\\x"|-|0|1\.|5|true|null| |"){0,6}"#) {
        let is_valid = serde_json::from_str::<serde_json::Value>(&text).is_ok();
        prop_assert_eq!(PayloadFilter::new("not x").unwrap().matches(text.as_bytes()), is_valid);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn expressions_that_are_too_large_for_a_dfa_match_like_small_ones(
        pattern in r"((a|b|\.|\[ab\]|\(a\|b \)| )(|\*|\?|\{1,2\})|\^|\$|\\b|\\B|\|){1,6}",
        texts in prop::collection::vec("[ab ]{0,6}", 30),
    ) {
        let [mut small, mut large] =
            ["", "|z.{12}y"].map(|more| PayloadFilter::new(&format!("t matches '{pattern}{more}'")).unwrap());
        for payload in texts.iter().map(|text| json!({"t": text}).to_string()) {
            prop_assert_eq!(large.matches(payload.as_bytes()), small.matches(payload.as_bytes()), "{}", payload);
        }
    }
}

#[test]
fn json_values_are_compared_by_type() {
    let payload = br#"{"mac":"00:00:5E:00:53:0A","text":"error on a disk","ip":"10.1.2.3","t":"2026-03-14T10:00:00+01:00","m":"a\u00e4\ud83d\ude00 42","severity":3,"x.y":-1.5,"ok":false,"nine":"9","ten":"010"}"#;
    for (text, expected) in [
        ("ip in {\"x\", 5, 10.0.0.0/8}", true),
        ("ip not in 10.1.0.0/16", false),
        ("t == 2026-03-14T09:00:00Z", true),
        ("m contains 'ä😀'", true),
        (r#"m matches "(?i)^Aä.* \d+$""#, true),
        (r#"m matches "\b4\b""#, false),
        ("severity <= warning && `x.y` < -1 && ok == false", true),
        ("severity == \"3\"", false),
        ("x.y < severity and text != `m` and severity != `ip` and t == `t`", true),
        ("severity <= `x.y` or severity == `ip` or severity == `absent` or x.y < ip", false),
        ("severity != `absent` and absent != `severity` and *_port != 53 and *_addr not in 10.0.0.0/8", true),
        ("nine < ten and nine > severity and nine has 8 and ten == 10 and ten == '010' and ten in {'x', 10}", true),
        ("ten == '10' or text > 0 or text == 0", false),
        ("mac == 00:00:5e:00:53:0a and mac in {00-00-5E-00-53-0A}", true),
        ("text matches 'error.{0,100}disk' and text matches '(?i)E.{10}D'", true),
        ("text matches 'error.{0,5}disk' or text matches 'e.{11}d'", false),
    ] {
        assert_eq!(PayloadFilter::new(text).unwrap().matches(payload), expected, "{text}");
    }
}

#[test]
fn an_input_filters_on_typed_fields() {
    let filter = Some("src_addr in 2001:db8::/32 and protocol == tcp and src_mac == 00:00:5E:00:53:02".into());
    let mut input = Input::new(Spec { filter, ..Spec::new(Decoder::Flow, "flows") });
    assert_eq!((input.send(packets::sflow()).len(), input.send(packets::v5(0, 2)).len()), (1, 0));
    assert_eq!(input.counts().get(Counter::Filtered), 2);
}

#[test]
fn two_fields_compare_the_same_on_an_input_and_in_its_events() {
    let events = Input::of(Decoder::Flow).send(packets::v5(0, 2));
    let mut counts = Vec::new();
    for text in
        ["src_addr < dst_addr", "src_addr >= dst_addr", "bytes > packets and start <= end", "bytes == `packets`"]
    {
        let mut input = Input::new(Spec { filter: Some(text.into()), ..Spec::new(Decoder::Flow, "flows") });
        let mut stored = PayloadFilter::new(text).unwrap();
        counts.push(events.iter().filter(|event| stored.matches(event.to_string().as_bytes())).count());
        assert_eq!(counts.last(), Some(&input.send(packets::v5(0, 2)).len()), "{text}");
    }
    assert_eq!([counts[0] + counts[1], counts[2], counts[3]], [2, 2, 0]);
}

#[test]
fn json_conditions_that_could_never_match_are_errors() {
    let fields = Vec::from_iter((0..64).map(|field| format!("f{field}"))).join(" or ");
    for (text, advice) in [
        ("ip in '10.0.0.0/8'", "`in 10.0.0.0/8`"),
        (".a == 1", "`a`"),
        ("$.a.b == 1", "`a.b`"),
        ("a != null", "`not a` or `a`"),
        (&fields, "limit of 63"),
        ("a == b", "did you mean \"b\"?"),
    ] {
        assert!(PayloadFilter::new(text).unwrap_err().message.contains(advice), "{text}");
    }
    assert!(PayloadFilter::new("`.a` and $schema and prefix == '10.0.0.0/8'").is_ok());
}

#[test]
fn errors_have_a_column_and_advice() {
    for (text, column, advice) in [
        ("app == 'ä' and sevrity < 3", 16, "did you mean `severity`?"),
        ("severity < inf", 12, "did you mean `info`?"),
        ("app = 'x'", 5, "did you mean `==`?"),
        ("app == cron", 8, "did you mean \"cron\"?"),
        ("app == 100", 8, "did you mean \"100\"?"),
        ("message > 100", 11, "`extract` it"),
        ("message in 1..100", 12, "`extract` it"),
        ("app contain 'x'", 5, "did you mean `contains`?"),
        (&format!("app matches '{}'", String::from_iter(('一'..).take(129))), 13, "too many different characters"),
        (&format!("app matches '(?i){}'", r"[\s\S]".repeat(17)), 13, "more than 16 large classes"),
        ("app == severity", 8, "have different types"),
        ("app == null", 8, "`not app`"),
        ("(app", 5, "expected `)`"),
        ("severity in 5..3", 13, "range is empty"),
        ("app matches '('", 13, "unclosed group"),
        ("app matches '(a|b)*a(a|b){200}'", 13, "needs more than"),
        (&"(".repeat(4000), 34, "nested"),
        (&"app or ".repeat(70), 449, "more than 64 conditions"),
        (&" ".repeat(5000), 4097, "limit is 4096"),
    ] {
        let error = Plan::new(Spec { filter: Some(text.into()), ..Spec::new(Decoder::Syslog, "t") }).unwrap_err();
        assert!(error.message.starts_with(&format!("column {column}:")) && error.message.contains(advice), "{error}");
    }
}
