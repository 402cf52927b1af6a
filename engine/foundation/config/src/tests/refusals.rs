//! Tests every validation rule with an invalid configuration and its expected error message.

use super::parse;

#[test]
fn every_error_has_its_location_and_the_allowed_values() {
    let table = include_str!("refusals.txt");
    for case in table.split("\n\n") {
        let lines = case.lines().filter(|line| !line.starts_with("# "));
        let (text, expected): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.starts_with("> "));
        if text.is_empty() {
            continue;
        }
        let text: String = text.iter().map(|line| format!("{}\n", &line[2..])).collect();
        let refused = parse(&text).expect_err(&text);
        let refused: Vec<&str> = refused.lines().map(|line| line.trim_start_matches("c.yaml:")).collect();
        assert_eq!(refused, expected, "{text}");
    }
}
