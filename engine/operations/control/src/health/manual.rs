//! Generates each condition's alert and reference entry, and checks that the shipped files contain them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use eventstream_metrics::Severity;
use serde_json::json;

use super::conditions::{self, Alert, Condition};

/// The rest of a file after the line with this text is generated.
const MARKER: &str = "The rest of this file is generated from engine/operations/control/src/health/conditions";

fn alert_names(condition: &Condition) -> Vec<String> {
    let capitalized = |word: &str| word[..1].to_uppercase() + &word[1..];
    let names = match condition.alert {
        Alert::Rules(names) => names.iter().map(|name| (*name).to_owned()).collect(),
        Alert::AfterMinutes(_) => vec![condition.name.split('_').map(capitalized).collect::<String>()],
    };
    names.iter().map(|name| format!("EventStream{name}")).collect()
}

/// Returns the title without a subject.
fn summary(condition: &Condition) -> String {
    condition.title.replace(": {}", "").replace("{}", "NAME")
}

fn rule(condition: &Condition) -> Option<String> {
    let Alert::AfterMinutes(minutes) = condition.alert else { return None };
    let (name, alert) = (condition.name, alert_names(condition).concat());
    let severity = if condition.severity == Severity::Problem { "critical" } else { "warning" };
    let summary = json!(summary(condition) + ".");
    let description = json!(format!("{} `eventstream status` shows the details.", condition.remedy));
    Some(format!(
        r#"
      - alert: {alert}
        expr: eventstream_condition{{condition="{name}"}} == 1
        for: {minutes}m
        labels: {{severity: {severity}}}
        annotations:
          summary: {summary}
          description: {description}
"#
    ))
}

fn rule_test(condition: &Condition) -> Option<String> {
    let Alert::AfterMinutes(minutes) = condition.alert else { return None };
    let (name, alert) = (condition.name, alert_names(condition).concat());
    Some(format!(
        r#"
  - interval: 1m
    input_series:
      - {{series: 'eventstream_condition{{condition="{name}", instance="bad"}}', values: '1x{minutes}'}}
      - {{series: 'eventstream_condition{{condition="{name}", instance="good"}}', values: '0 1x{minutes}'}}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{{alertstate="firing"}})
        eval_time: {minutes}m
        exp_samples: [{{labels: '{{alertname="{alert}", instance="bad"}}', value: 1}}]
"#
    ))
}

fn entry(condition: &Condition) -> String {
    let Condition { name, remedy, .. } = condition;
    let reason = condition.unready_reason.map(|reason| format!("`{reason}`")).unwrap_or_default();
    let (summary, alerts) = (summary(condition), alert_names(condition).join("`, `"));
    format!("| `{name}` | {summary} | {remedy} | {reason} | `{alerts}` |\n")
}

#[test]
fn each_condition_has_an_alert_and_a_reference_entry() {
    let mut outdated = Vec::new();
    let mut generate = |file: &'static str, generated: String| {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(file);
        let shipped = fs::read_to_string(&path).unwrap();
        let marker = shipped.lines().position(|line| line.contains(MARKER)).expect("the file has the marker");
        let right = shipped.split_inclusive('\n').take(marker + 1).collect::<String>() + &generated;
        if shipped != right {
            fs::write(&path, &right).unwrap();
            outdated.push(file);
        }
        right
    };
    let rules = generate("configs/prometheus/alerts.yaml", conditions::all().filter_map(rule).collect());
    generate("configs/prometheus/alerts.test.yaml", conditions::all().filter_map(rule_test).collect());
    let head = "\n| condition | finding | fix | fails `/readyz` as | alert |\n|---|---|---|---|---|\n".to_owned();
    generate("docs/reference/conditions.md", head + &conditions::all().map(entry).collect::<String>());

    let mut names = BTreeSet::new();
    for condition @ Condition { name, title, remedy, .. } in conditions::all() {
        assert!(names.insert(name), "{name} is declared twice");
        let alerts = alert_names(condition);
        assert!(![*name, *title, *remedy].contains(&"") && !alerts.is_empty(), "the condition `{name}` is incomplete");
        for alert in alerts {
            assert_eq!(rules.matches(&format!("  - alert: {alert}\n")).count(), 1, "{name} needs one rule {alert}");
        }
    }
    assert!(outdated.is_empty(), "{outdated:?} were out of date, and have been regenerated");
}
