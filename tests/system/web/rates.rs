//! The page shows the true rates of known traffic, whatever the exporter's active timeout is, or names the cause.

use std::time::UNIX_EPOCH;

use eventstream::search::time;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use serde_json::{Value, json};

use super::browser::Browser;
use super::{import, open};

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
    let records = [
        (1, json!({"direction": 0, "out_copy": true})),
        (1, json!({"direction": 1, "in_copy": true, "uncounted": true})),
        (2, json!({"lost_flows": 0.25})),
        (3, json!({"sampling_rate": null})),
        (4, json!({"sampling_rate": 500_000, "bytes": 1500, "packets": 1})),
        (5, json!({"direction": 0})),
        (5, json!({"direction": 1})),
    ];
    let report = |end_s: u64, (router, fields): &(u8, Value)| {
        let [start, end] = [end_s - 60, end_s].map(|seconds| time::shown(seconds * 1_000_000_000));
        let mut flow = json!({
            "format": "ipfix", "exporter": format!("192.0.2.{router}"), "start": start, "end": end, "in_if": 1,
            "out_if": 2, "bytes": 750_000_000, "packets": 500_000, "sampling_rate": 1,
        });
        flow.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let line = json!({"topic": "routers", "payload": flow.to_string(), "received_time_ns": end_s * 1_000_000_000});
        (end_s, format!("{line}\n"))
    };
    (0..20).flat_map(|minute| records.iter().map(move |record| report(now_s - 60 * minute, record))).collect()
}

fn assert_doubts_are_named(browser: &mut Browser) {
    let expected = [
        "100 Mbit/s",
        "100 Mbit/s ⚠ lost exports",
        "100 Mbit/s ⚠ unknown sampling rate",
        "100 Mbit/s ⚠ few samples",
        "200 Mbit/s ⚠ may count twice",
    ];
    for (view, status, rows_each) in [
        ("explore?unit=bits&by=exporter&sort-groups=exporter", "by exporter", 1),
        ("links?sort-groups=router", "10 links", 2),
    ] {
        browser.visit(&format!("{view}&topic=routers&range=15m"));
        browser.wait_for_text("#status", status);
        let shown = browser.texts("#groups tbody td[data-label=average]");
        assert_eq!(shown, expected.map(|text| vec![text; rows_each]).concat(), "{view}");
        let notices = browser.texts("#notices").concat();
        assert!(notices.contains("too low for 192.0.2.2 (about 20 %)"), "{notices}");
        // Only Explore adds up the routers.
        assert_eq!(notices.contains("at each router"), rows_each == 1, "{notices}");
    }
}

#[test]
fn rates_are_true_or_name_the_cause() {
    let dir = DataDir::new();
    let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut lines = TIMEOUTS_S.map(|timeout_s| reports(timeout_s, now_s)).concat();
    lines.extend(doubtful_reports(now_s));
    lines.sort();
    import(&dir.path(), lines.into_iter().map(|(_, line)| line));
    let engine = Setup::default().with_http().config(&dir.storage("")).start();
    let Some(mut browser) = open("rates_are_true_or_name_the_cause", &engine, "") else { return };

    let [since, until] = [2500, 1500].map(|ago| time::shown((now_s - ago) * 1_000_000_000));
    // In the last 15 minutes, the slowest exporter has not yet reported a third of the traffic.
    for (range, truth) in
        [(format!("since={since}&until={until}"), [192.0, 700.0, 300.0]), ("range=15m".into(), [100.0; 3])]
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
    assert_doubts_are_named(&mut browser);
    engine.drain().assert_balanced();
}
