//! A figure leads to its events, a preset changes no later view, and averages cover one period that has data.

use eventstream_search::time;
use serde_json::{Value, json};

use super::browser::Browser;

/// The topic of these flows, which needs an input.
pub const TOPIC: &str = "figures";

fn ago(now_s: u64, seconds: u64) -> String {
    time::shown((now_s - seconds) * 1_000_000_000)
}

/// Returns the flows of half an hour, each with the time at which it is stored, as lines for `log import`.
pub fn reports(now_s: u64) -> Vec<(u64, String)> {
    // The router, the ages of a flow's start, end and arrival, and its Mbit/s in both directions.
    let steady = (0..30).map(|age| (1, [60 * age + 60, 60 * age, 60 * age], [24, 80]));
    let exported_late = (2, [1260, 1200, 1185], [400, 0]);
    let flood = (3, [10, 0, 0], [900, 0]);
    let first_of_slow_clock = (4, [360, 300, 0], [100, 0]);
    let report = |(router, [start, end, stored], megabits): (u8, [u64; 3], [u64; 2])| {
        let [bytes, reverse_bytes] = megabits.map(|rate| rate * 125_000 * (start - end));
        let flow = json!({
            "format": "ipfix", "exporter": format!("192.0.2.{router}"), "src_addr": format!("10.0.0.{router}"),
            "dst_addr": "10.0.0.9", "start": ago(now_s, start), "end": ago(now_s, end), "in_if": 1, "out_if": 2,
            "bytes": bytes, "reverse_bytes": reverse_bytes, "packets": bytes / 1000, "sampling_rate": 1,
        });
        let time_ns = (now_s - stored) * 1_000_000_000;
        let line = json!({"topic": TOPIC, "payload": flow.to_string(), "received_time_ns": time_ns});
        (now_s - stored, format!("{line}\n"))
    };
    steady.chain([exported_late, flood, first_of_slow_clock]).map(report).collect()
}

/// Returns the average of each row of the next table, in Mbit/s.
fn averages(browser: &mut Browser) -> Vec<f64> {
    browser.wait_for("document.querySelector('#groups [data-label=average]') !== null");
    let cells = "[...document.querySelectorAll('#groups [data-label=average]')].map((it) => it.dataset.number / 1e6)";
    browser.evaluate(cells).as_array().unwrap().iter().filter_map(Value::as_f64).collect()
}

/// The page's clock must have stopped at `now_s`.
pub fn check(browser: &mut Browser, now_s: u64) {
    let range = |since, until| format!("topic={TOPIC}&since={}&until={}", ago(now_s, since), ago(now_s, until));
    for (view, row) in [("explore", "#groups .include"), ("links", "#groups a[href*=explore]")] {
        browser.visit(&format!("{view}?{}", range(1260, 1200)));
        browser.click(row);
        browser.wait_for_text("#status", "by src_addr");
        browser.wait_for("location.search.includes('where') && document.querySelector('#groups') !== null");
        browser.click("#to-events");
        browser.wait_for_text("#shown", "1 event on this page");
        assert_eq!(browser.texts("#events [data-label=src_addr]"), ["10.0.0.2"], "{view}");
    }
    // The steady flows before and after this minute are not behind its figures.
    browser.visit(&format!("explore?{}", range(1260, 1200)));
    browser.click("#to-events");
    browser.wait_for_text("#shown", "2 events on this page");

    browser.visit(&format!("explore?{}", range(900, 400)));
    assert_eq!(averages(browser).last().map(|all| all.round()), Some(104.0));
    browser.click("#chip-scanners");
    browser.wait_for_text("#groups", "distinct dst_addr");
    browser.click("#chip-src_addr");
    assert_eq!(averages(browser).last().map(|all| all.round()), Some(104.0), "after the preset");

    let tomorrow = time::shown((now_s + 86_400) * 1_000_000_000);
    browser.visit(&format!(
        "links?topic={TOPIC}&where=exporter==192.0.2.1&both=0&since={}&until={tomorrow}",
        ago(now_s, 2400)
    ));
    assert_eq!(averages(browser)[0].round(), 24.0);
    assert_eq!(browser.texts("#groups [data-label='95th percentile']")[0], "24 Mbit/s");

    browser.visit(&format!("explore?topic={TOPIC}&by=exporter&range=15m"));
    let shown = averages(browser);
    assert_eq!(
        Vec::from_iter(shown.iter().map(|rate| rate.round())),
        [104.0, 0.0, 0.0, 104.0],
        "steady, flood, slow clock and all"
    );
    browser.wait_for_text("#groups .doubt", "outside the period");
}
