//! Questions about a week of traffic, answered from the summaries of the recipe `flow-history`.

use std::time::UNIX_EPOCH;

use eventstream_search::time;
use eventstream_tests::recipe::Recipe;
use eventstream_tests::skipped;
use serde_json::json;

use super::browser::Browser;
use super::{import, open};
use crate::bridges::full_run::is_full_run;

const WINDOW_S: u64 = 300;
const WEEK_WINDOWS: u64 = 7 * 288;

/// Returns the flows and the summary rows of a window. The uplink has the most traffic, but the branch is nearly full for
/// five minutes of each hour. Twelve other links were fuller still, but only once. The uplink got its name six days ago,
/// and another index three days ago.
fn window(start_s: u64, age: u64) -> Vec<String> {
    let [start, end] =
        [start_s, start_s + WINDOW_S].map(|seconds| time::shown(seconds * 1_000_000_000).replace(".000", ""));
    let branch = if start_s.is_multiple_of(3600) { ("10.9.9.9", 874) } else { ("10.1.1.1", 10) };
    let uplink = ("10.2.2.2", if age < WEEK_WINDOWS { 3000 } else { 2000 });
    let links = [
        (if age < 3 * 288 { 20 } else { 1 }, (age < 6 * 288).then_some("uplink".to_owned()), 10, uplink),
        (2, Some("branch <b>".to_owned()), 1, branch),
    ];
    let others =
        (3..15).map(|index| (index, Some(format!("port {index}")), 1, ("10.3.3.3", 950))).filter(|_| age == 30);
    let lines = links.into_iter().chain(others).flat_map(|(index, name, gigabits, (source, megabits))| {
        let details = name.map(|name| format!(r#","in_if_name":"{name}","in_if_speed":{gigabits}000000000"#));
        let link =
            format!(r#""exporter":"192.0.2.1","sampling_rate":1,"in_if":{index}{}"#, details.unwrap_or_default());
        let (times, bytes) = (format!(r#""start":"{start}","end":"{end}""#), megabits * 125_000 * WINDOW_S);
        let flow = format!(
            r#"{{"format":"ipfix",{times},{link},"src_addr":"{source}","dst_addr":"10.0.0.1","bytes":{bytes}}}"#
        );
        // The oldest rows are from the recipe's first release.
        let losses = if age < WEEK_WINDOWS + 288 { r#","lost_flows":0"# } else { "" };
        let row = format!(r#"{{{times},{link},"count":1,"bytes":{bytes}{losses}}}"#);
        [("default", "flows/192.0.2.1", flow, 1), ("summaries", "traffic/in_if", row, 2)].map(
            |(stream, topic, payload, delay)| {
                let time_ns = (start_s + delay * WINDOW_S) * 1_000_000_000;
                format!(
                    "{}\n",
                    json!({"stream": stream, "topic": topic, "payload": payload, "received_time_ns": time_ns})
                )
            },
        )
    });
    lines.collect()
}

/// Returns a column of the table.
fn column(browser: &mut Browser, name: &str) -> Vec<String> {
    browser.texts(&format!("#groups tbody td[data-label='{name}']"))
}

#[test]
fn which_link_was_fullest_last_week_and_who_filled_it() {
    const TEST: &str = "which_link_was_fullest_last_week_and_who_filled_it";
    if !is_full_run() {
        return skipped(TEST, "it imports two weeks of summaries, so only `cargo xtask verify --full` runs it");
    }
    let recipe = Recipe::install("flow-history");
    let newest = UNIX_EPOCH.elapsed().unwrap().as_secs() / WINDOW_S - 2;
    let windows = (0..2 * WEEK_WINDOWS).rev().flat_map(|age| window((newest - age) * WINDOW_S, age));
    import(&recipe.path("/var/lib/eventstream"), windows);
    let engine = recipe.engine().start();
    let Some(mut browser) = open(TEST, &engine, "") else { return };

    browser.click("#view-links");
    browser.wait_for_text("#groups tbody tr", "branch <b>");
    assert_eq!(column(&mut browser, "95th percentile")[..2], ["874 Mbit/s", "3 Gbit/s"]);
    assert_eq!(column(&mut browser, "peak utilization")[..2], ["87 %", "30 %"]);
    assert_eq!(column(&mut browser, "time without flows")[1..3], ["0 %", "100 %"]);
    assert_eq!(column(&mut browser, "average").len(), 14);
    let table_top = "document.querySelector('#groups').getBoundingClientRect().top + scrollY";
    browser.wait_for_text("#status", "The fullest");
    let with_caption = browser.evaluate(table_top).as_f64().unwrap();
    browser.evaluate("document.querySelector('.chart + .caption').textContent = ''");
    let shift = with_caption - browser.evaluate(table_top).as_f64().unwrap();
    assert!(shift.abs() < 1.0, "the chart's late caption moves the table by {shift} pixels");
    browser.click("#groups a");
    browser.wait_for_text("#groups .include", "10.9.9.9");
    assert_eq!(browser.click_count, 2);

    browser.click("#offered a[href*='traffic/in_if']");
    browser.wait_for_text("#groups", "uplink");
    assert_eq!(column(&mut browser, "95th percentile")[1..3], ["3 Gbit/s", "874 Mbit/s"]);
    browser.visit("explore?topic=traffic/in_if&range=7d&by=exporter&where=in_if+in+{1,20}");
    browser.click("#compare");
    browser.wait_for_text("#groups", "change");
    assert_eq!(column(&mut browser, "change")[0], "+50 %");
    assert_eq!(browser.texts("#notices"), [""]);
    browser.visit("explore?topic=traffic/in_if&range=10d&compare=1");
    browser.wait_for_text("#notices", "does not cover both periods");
    browser.visit("links?range=365d");
    browser.wait_for_text(".remarks", "no stored traffic before");
    browser.wait_for_text("#groups", "branch");
    assert_eq!(column(&mut browser, "95th percentile")[0], "874 Mbit/s ⚠");
    browser.wait_for_text("#notices", "from an earlier configuration");
    browser.visit("explore?topic=%23&range=8h&unit=bits&by=exporter");
    browser.wait_for_text("#groups", "192.0.2.1");
    assert!(column(&mut browser, "average")[0].starts_with("3."), "the rows are not added to their flows");
    // Only the flows have addresses.
    browser.visit("links?range=8h&where=src_addr==10.2.2.2");
    browser.wait_for_text("#status", "192.0.2.1 uplink");
    browser.click("#download-csv");
    let csv = browser.downloaded("links.csv");
    assert!(csv.contains("192.0.2.1,uplink,in,10000000000,") && csv.contains(",3000000000,3000000000,"), "{csv}");
    engine.drain().assert_balanced();
}
