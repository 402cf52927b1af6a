//! Regular expressions in filters and in extraction agree with the `regex` crate's own engine.

use eventstream_decode::*;
use eventstream_record::PayloadFilter;
use proptest::prelude::*;
use proptest::sample::select;
use regex_automata::nfa::thompson::pikevm::PikeVM;
use serde_json::json;

use crate::Input;

#[rustfmt::skip]
const ATOMS: &[&str] = &[
    "z", "k", "_", "ü", "Ж", "日", " ", ".", r"\w", r"\W", r"\d", r"\S", "[öz]", "[^ü]", "(?:ж|k1)", r"\p{Han}", r"\xfc",
    r"(?-u:\w)",
];
const ASSERTIONS: &[&str] = &["", "", "", "^", "$", r"\b", r"\B", r"\<", r"\>"];
/// The Kelvin sign folds to `k`, and `٣` is a digit.
const TEXT: &str = "[zyKk_1 \u{212a}üÜöжЖ日٣€😀\u{a0}]{0,5}[zж]";

fn pattern() -> impl Strategy<Value = String> {
    let part = (select(ASSERTIONS), select(ATOMS), select(&["", "", "+", "?", "*?", "{2}"][..]));
    let parts =
        prop::collection::vec(part.prop_map(|(assertion, atom, count)| [assertion, atom, count].concat()), 1..4);
    (r"(\(\?i\))?", parts, select(ASSERTIONS))
        .prop_map(|(flags, parts, end)| format!("{flags}(?<g>{}){end}", parts.concat()))
}

fn text_input(filter: Option<String>, pattern: &str) -> Input {
    let extract = vec![ExtractSpec::new(ExtractFormat::Regex(pattern.into()))];
    Input::new(Spec { filter, extract, ..Spec::new(Decoder::Text, "t") })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn expressions_match_characters(
        pattern in pattern(),
        // This alternative makes the expression too large for a DFA, which takes a while to find out.
        more in prop_oneof![5 => Just(""), 1 => Just("|q.{12}x")],
        texts in prop::collection::vec(TEXT, 40),
    ) {
        let model = PikeVM::new(&pattern).unwrap();
        let mut cache = model.create_cache();
        let mut input = text_input(None, &pattern);
        let mut filter = PayloadFilter::new(&format!("t matches '{pattern}{more}'")).unwrap();
        for text in texts {
            let payload = json!({"t": text}).to_string();
            prop_assert_eq!(filter.matches(payload.as_bytes()), model.is_match(&mut cache, &text), "{}", text);
            let event = input.send(&text).remove(0);
            let message = event["message"].as_str().unwrap();
            let expected = model.find(&mut cache, message).map(|found| &message[found.range()]);
            prop_assert_eq!(event["g"].as_str(), expected, "{}", text);
        }
    }
}

#[test]
fn invalid_bytes_are_read_as_in_the_event() {
    let mut input = text_input(Some(r"message matches '(?i)^ÜBER\b.{3}\w+$'".into()), r"(?<last>\w+)$");
    assert_eq!(input.send(b"\xfcber \xe2\x82M\xc3\xbcller")[0]["last"], "Müller");
    assert_eq!(input.send(b"\xfcber\xe4  M\xfcller").len(), 0);
}
