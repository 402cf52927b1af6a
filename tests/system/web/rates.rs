//! The page shows the true rates of known traffic, whatever the exporter's active timeout is, or names the cause.

use std::time::UNIX_EPOCH;

use eventstream_search::time;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use serde_json::{Value, json};

use super::browser::Browser;
use super::{fetch_browser, figures, import, open};

const TIMEOUTS_S: [u64; 3] = [10, 60, 300];
/// The start and the end of each transfer in seconds before now, and its Mbit/s. The first is still running.
const TRANSFERS: [(u64, u64, u64); 3] = [(3890, 0, 100), (2207, 1807, 200), (2003, 1973, 400)];

/// Returns the reports of a firewall as lines for `log import`. It sees three quarters of the bytes as downloads.
fn reports(timeout_s: u64, now_s: u64) -> Vec<(u64, String)> {
    let mut reports = Vec::new();
    for (first, last, megabits) in TRANSFERS {
        for start_s in (now_s - first..now_s - last).step_by(timeout_s as usize) {
            let end_s = (start_s + timeout_s).min(now_s - last);
            let [start, end] = [start_s, end_s].map(|seconds| time::shown(seconds * 1_000_000_000));
            let bytes = megabits * 125_000 * (end_s - start_s) / 4;
            let flow = json!({
                "format": "ipfix", "domain": timeout_s, "start": start, "end": end, "bytes": bytes,
                "reverse_bytes": 3 * bytes,
            });
            let time_ns = (end_s + 1) * 1_000_000_000;
            let line = json!({"topic": "flows", "payload": flow.to_string(), "received_time_ns": time_ns});
            reports.extend((end_s < now_s).then(|| (end_s, format!("{line}\n"))));
        }
    }
    reports
}

/// Returns the reports of routers that each have one fault, or none. Each carries 100 Mbit/s, and exports once a minute.
fn doubtful_reports(now_s: u64) -> Vec<(u64, String)> {
    let ago = |minutes: u64| time::shown((now_s - 60 * minutes) * 1_000_000_000);
    // The router, the ages of its reports in minutes, and their fields.
    let records = [
        (1, 0..60, json!({"direction": 0, "out_copy": true})),
        (1, 0..60, json!({"direction": 1, "in_copy": true, "uncounted": true})),
        (2, 0..60, json!({"lost_flows": 0.25})),
        (3, 0..60, json!({"sampling_rate": null})),
        (4, 0..60, json!({"sampling_rate": 500_000, "bytes": 1500, "packets": 1})),
        (5, 0..60, json!({"direction": 0})),
        (5, 0..60, json!({"direction": 1})),
        (6, 0..60, json!({"in_doubt_bytes": 75_000_000, "out_doubt_bytes": 75_000_000})),
        // These faults are too small: 2 % of loss, 1 % of copies, and an idle session.
        (7, 0..60, json!({"lost_flows": 0.02, "in_doubt_bytes": 7_500_000})),
        (7, 50..51, json!({"start": ago(170), "long_duration": 7200, "bytes": 9000, "packets": 6})),
        // Each flow has 500 or 1,000 samples, although an interval of the chart has only a twelfth of them.
        (8, 0..60, json!({"sampling_rate": 1000, "bytes": 750_000, "packets": 500})),
        (8, 9..10, json!({"sampling_rate": 1000, "bytes": 1_500_000, "packets": 1000})),
        // An outage from 40 to 20 minutes ago, which the later exports report in halves.
        (9, 40..60, json!({})),
        (9, 19..20, json!({})),
        (9, 18..19, json!({"lost_flows": 10})),
        (9, 17..18, json!({"lost_flows": 5})),
        (9, 16..17, json!({"lost_flows": 2.5})),
        (9, 15..16, json!({"lost_flows": 1.25})),
        (9, 0..15, json!({})),
    ];
    let report = |router: u8, age: u64, fields: &Value| {
        let mut flow = json!({
            "format": "ipfix", "exporter": format!("192.0.2.{router}"), "start": ago(age + 1), "end": ago(age),
            "in_if": 1, "out_if": 2, "bytes": 750_000_000, "packets": 500_000, "sampling_rate": 1,
        });
        flow.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let end_s = now_s - 60 * age;
        let line = json!({"topic": "routers", "payload": flow.to_string(), "received_time_ns": end_s * 1_000_000_000});
        (end_s, format!("{line}\n"))
    };
    records.into_iter().flat_map(|(router, ages, fields)| ages.map(move |age| report(router, age, &fields))).collect()
}

/// Returns the only report of an input: a flood of 100 Mbit/s that has lasted a minute.
fn first_report(now_s: u64) -> (u64, String) {
    let [start, end] = [now_s - 60, now_s].map(|seconds| time::shown(seconds * 1_000_000_000));
    let flow = json!({
        "format": "ipfix", "exporter": "192.0.2.1", "start": start, "end": end, "in_if": 1, "out_if": 2,
        "bytes": 750_000_000, "packets": 500_000, "sampling_rate": 1,
    });
    (
        now_s,
        format!(
            "{}\n",
            json!({"topic": "new", "payload": flow.to_string(), "received_time_ns": now_s * 1_000_000_000})
        ),
    )
}

/// Returns the 15 minutes before `now_s`. With `range=15m`, the result would depend on how long the test has taken.
fn last_15_minutes(now_s: u64) -> String {
    let [since, until] = [now_s - 900, now_s].map(|seconds| time::shown(seconds * 1_000_000_000));
    format!("since={since}&until={until}")
}

/// Returns the causes that each row of a view names.
fn marks(browser: &mut Browser, view: &str, topic: &str) -> Value {
    browser.visit(&format!("{view}&topic={topic}&unit=bits"));
    browser.wait_for("document.querySelector('#groups td') !== null");
    browser.evaluate(
        "[...document.querySelectorAll('#groups tbody tr')].map((row) => \
         [...row.querySelectorAll('.doubt')].map((mark) => mark.textContent.replace('⚠', '').trim()).join(''))",
    )
}

fn assert_doubts_are_named(browser: &mut Browser, now_s: u64) {
    let expected =
        ["", "lost exports", "unknown sampling rate", "few samples", "may count twice", "unmatched copies", "", "", ""];
    for (view, rows_each) in [("explore?by=exporter&sort-groups=exporter", 1), ("links?sort-groups=router", 2)] {
        let shown = marks(browser, &format!("{view}&{}", last_15_minutes(now_s)), "routers");
        assert_eq!(shown, json!(expected.map(|text| vec![text; rows_each]).concat()), "{view}");
        let notices = browser.texts("#notices .finding");
        assert!(notices.len() == 5 && notices.concat().contains("too low for 192.0.2.2 (about 20 %)."), "{notices:?}");
        // Only Explore adds up the routers.
        assert_eq!(browser.texts(".advice:not([open])").concat().contains("at each router"), rows_each == 1);
    }
    for (case, routers, ages, cause) in [
        ("before the outage", "9", [55, 41], ""),
        ("into the outage", "9", [45, 35], "lost exports"),
        ("out of the outage", "1,192.0.2.9", [25, 15], "lost exports"),
        ("after the outage", "9", [20, 15], ""),
        ("a minute later", "9", [18, 15], ""),
        ("small faults of several routers", "1,192.0.2.7", [59, 1], ""),
    ] {
        let [since, until] = ages.map(|age| time::shown((now_s - 60 * age) * 1_000_000_000));
        let view = format!("explore?by=none&where=exporter in {{192.0.2.{routers}}}&since={since}&until={until}");
        assert_eq!(marks(browser, &view, "routers"), json!([cause]), "{case}");
        assert_eq!(browser.texts("#notices .finding").len(), usize::from(!cause.is_empty()), "{case}");
    }
}

#[test]
fn rates_are_true_or_name_the_cause() {
    fetch_browser();
    let dir = DataDir::new();
    let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut lines = TIMEOUTS_S.map(|timeout_s| reports(timeout_s, now_s)).concat();
    lines.extend(doubtful_reports(now_s));
    lines.push(first_report(now_s));
    lines.extend(figures::reports(now_s));
    lines.sort();
    import(&dir.path(), lines.into_iter().map(|(_, line)| line));
    let [port] = free_ports();
    let input = format!("inputs: [{{udp_port: {port}, decode: flow, topic: {}}}]\n", figures::TOPIC);
    let engine = Setup::default().with_http().config(&(dir.storage("") + &input)).start();
    let Some(mut browser) = open("rates_are_true_or_name_the_cause", &engine, "") else { return };

    let [since, until] = [2500, 1500].map(|ago| time::shown((now_s - ago) * 1_000_000_000));
    // In the last 15 minutes, the slowest exporter has not yet reported a third of the traffic.
    for (range, truth) in
        [(format!("since={since}&until={until}"), [192.0, 700.0, 300.0]), (last_15_minutes(now_s), [100.0; 3])]
    {
        browser.evaluate("document.querySelector('#groups')?.remove()");
        browser.visit(&format!("explore?topic=flows&unit=bits&by=domain&{range}"));
        browser.wait_for_text("#groups", "all");
        let shown = browser.evaluate(
            "[...document.querySelectorAll('#groups tr:has(bdi)')]\
             .map(({cells}) => [1, 2, 3].map((at) => cells[at].dataset.number / 1e6))",
        );
        let shown: [[f64; 3]; 3] = serde_json::from_value(shown).unwrap();
        let mut errors = shown.iter().flat_map(|rates| rates.iter().zip(truth).map(|(rate, truth)| rate / truth - 1.0));
        assert!(errors.all(|error| error.abs() < 0.05), "average, peak and percentile: {shown:?}, not {truth:?}");
        assert_eq!(browser.texts("#notices"), [""]);
    }
    assert_doubts_are_named(&mut browser, now_s);
    // The page takes the time from the engine. The newest flows must stay new, however long the test has taken.
    browser.evaluate(&format!(
        "Response.prototype.json = ((json) => async function () {{ \
         return {{...await json.call(this), now_ms: {now_s}001}}; }})(Response.prototype.json)"
    ));
    for view in ["explore?by=exporter&range=15m", "explore?by=exporter&range=24h", "links?range=7d"] {
        assert_eq!(marks(&mut browser, view, "new")[0], "", "{view}");
        let average = browser.evaluate("document.querySelector('#groups [data-label=average]').dataset.number / 1e6");
        assert!((95.0..105.0).contains(&average.as_f64().unwrap()), "{view}: {average}");
    }
    figures::check(&mut browser, now_s);
    engine.drain().assert_balanced();
}
