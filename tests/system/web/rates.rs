//! Explore shows the true rates of known traffic, whatever the active timeout of its exporter is.

use std::time::UNIX_EPOCH;

use eventstream::search::time;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use serde_json::json;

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

#[test]
fn rates_do_not_depend_on_the_active_timeout() {
    let dir = DataDir::new();
    let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut lines = TIMEOUTS_S.map(|timeout_s| reports(timeout_s, now_s)).concat();
    lines.sort();
    import(&dir.path(), lines.into_iter().map(|(_, line)| line));
    let engine = Setup::default().with_http().config(&dir.storage("")).start();
    let Some(mut browser) = open("rates_do_not_depend_on_the_active_timeout", &engine, "") else { return };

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
    engine.drain().assert_balanced();
}
