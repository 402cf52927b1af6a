//! An operator's questions about the demo's scenes, answered from the overview in four clicks and without typing.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, UNIX_EPOCH};

use eventstream_search::time;
use eventstream_support::scenes::{INCIDENT, Router, SPIKE_SOURCE, incident_line};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::recipe::Recipe;
use serde_json::Value;

use super::browser::Browser;
use super::{fetch_browser, open, search, wait_until_stored};

const CLICKS_MAX: usize = 4;

fn parameter(browser: &mut Browser, name: &str) -> String {
    browser.evaluate(&format!("new URLSearchParams(location.search).get('{name}')")).as_str().unwrap().to_owned()
}

/// Compares Explore's table of sources in bit/s with `eventstream search`, for intervals of a second.
fn assert_same_as_search(browser: &mut Browser, engine: &Engine) {
    let [topic, since, until] = ["topic", "since", "until"].map(|name| parameter(browser, name));
    let common = [&topic, "--since", &since, "--until", &until, "--by", "src_addr", "--sum", "bytes"];
    let [totals, intervals] = [&["--top", "10"][..], &["--every", "1s", "--spread"]]
        .map(|more| search(engine, &[&common[..], more].concat()));
    let seconds =
        browser.evaluate(&format!("(Date.parse('{until}') - Date.parse('{since}')) / 1000")).as_f64().unwrap();
    let shown = browser.evaluate(
        "[...document.querySelectorAll('#groups tr:has(td)')].map(({cells: [key, ...rest]}) => \
         [key.querySelector('bdi')?.textContent ?? null, rest.slice(0, 4).map((cell) => Number(cell.dataset.number))])",
    );
    let shown: Vec<(Value, [f64; 4])> = serde_json::from_value(shown).unwrap();
    assert_eq!((shown.len(), totals.len()), (12, 11), "ten sources, `other`, and on the page `all`");
    for ((key, [average, peak, p95, total]), row) in shown.iter().zip(&totals) {
        assert_eq!((key, Some(*total)), (&row["src_addr"], row["bytes"].as_f64()));
        assert!((average - 8.0 * total / seconds).abs() < 1e-3, "{key}: {average}");
        let own = intervals.iter().filter(|interval| interval["src_addr"] == *key);
        let mut rates = Vec::from_iter(own.map(|interval| 8.0 * interval["bytes"].as_f64().unwrap()));
        rates.resize(seconds as usize, 0.0);
        rates.sort_by(f64::total_cmp);
        let expected = (rates[rates.len() - 1], rates[(95 * rates.len()).div_ceil(100) - 1]);
        assert!(key.is_null() || (*peak, *p95) == expected, "{key}: {peak} and {p95}, not {expected:?}");
    }
}

/// This is also the test of the recipe `flow-history`, whose summaries have no addresses.
#[test]
fn who_caused_that_spike() {
    fetch_browser();
    let recipe = Recipe::install("flow-history");
    let engine = recipe.engine().start();
    let mut router = Router::new(Ipv4Addr::LOCALHOST, recipe.port(2055)).unwrap();
    // The flows start with a second, so that a range can have no time without them.
    let since_s = UNIX_EPOCH.elapsed().unwrap().as_secs() + 1;
    std::thread::sleep(Duration::from_secs(since_s).saturating_sub(UNIX_EPOCH.elapsed().unwrap()));
    for tick in 0..30 {
        router.send_usual().unwrap();
        if (10..15).contains(&tick) {
            router.send_spike().unwrap();
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    wait_until_stored(&engine, "flows/#", router.flow_count.into());
    let until_s = UNIX_EPOCH.elapsed().unwrap().as_secs() + 1;
    // The flows are from an earlier run.
    engine.drain().assert_balanced();
    let engine = recipe.engine().start();
    let Some(mut browser) = open("who_caused_that_spike", &engine, "") else { return };

    // The first findings move the links down.
    browser.wait_for_text("#summary", "running for");
    browser.wait_for_text("#shortcuts .legend", &SPIKE_SOURCE.to_string());
    browser.click("#shortcuts a[href*='by=src_addr']");
    browser.wait_for_text("#status", "1,050 events");
    // The chart shows at least 30 seconds. The end is rounded up to the next second.
    browser.drag(".u-over", 0.01, 0.9999);
    browser.wait_for("location.search.includes('since') && document.querySelector('#groups') !== null");
    assert_eq!(browser.texts("#groups .include")[0], SPIKE_SOURCE.to_string());
    browser.click("#groups .include");
    browser.wait_for_text("#status", "150 events");
    browser.click(".chip[href*='by=service_port,protocol']");
    browser.wait_for_text("#groups", "udp");
    assert_eq!(browser.texts("#groups .include"), ["11211", "udp"]);
    assert!(browser.click_count <= CLICKS_MAX);

    // The average leaves out the newest intervals, so this range ends right after the flows, well before now.
    let [since, until] = [since_s, until_s].map(|seconds| time::shown(seconds * 1_000_000_000));
    std::thread::sleep(Duration::from_secs(1));
    browser.visit(&format!("explore?since={since}&until={until}"));
    browser.wait_for_text("#groups", "other");
    assert_same_as_search(&mut browser, &engine);
    browser.click("#groups .exclude");
    browser.wait_for_text("#status", "900 events");
    browser.click("#spread");
    browser.wait_for("location.search.includes('spread') && document.querySelector('#groups') !== null");
    browser.wait_for_text("#status", "900 events");

    browser.visit("explore?by=*_addr");
    browser.wait_for_text("#status", "by *_addr · 1,050 events");
    assert_eq!(browser.texts("#groups .include")[..2], ["203.0.113.10".to_owned(), SPIKE_SOURCE.to_string()]);
    browser.visit("explore?by=dst_port&distinct=src_addr");
    browser.wait_for_text("#groups", "distinct src_addr");
    assert_eq!(browser.texts("#groups .include"), ["443", "11211"]);
    browser.visit("events?topic=flows/%2B&sort=bytes");
    browser.wait_for_text("#events tbody tr", "1308000");
    browser.evaluate(
        "((files) => { const others = Array.from({length: 9999}, (_, n) => `2001:db8::${n}`); \
         files.items.add(new File([[...others, '10.77.0.1'].join('\\r\\n')], 'my list.txt')); \
         Object.assign(document.querySelector('#list'), {files: files.files}).dispatchEvent(new Event('change')); \
         })(new DataTransfer())",
    );
    let listed = search(&engine, &["flows/#", "--where", "src_addr == 10.77.0.1"]).len();
    browser.wait_for_text("#status", &format!("{listed} events with the largest bytes"));
    assert_eq!(parameter(&mut browser, "where"), "*_addr in @my_list");
    engine.drain().assert_balanced();
}

#[test]
fn what_did_this_host_log_around_that_error() {
    fetch_browser();
    const MARKUP: &str = "<img src=x onerror=document.title='run'>";
    let (dir, [port]) = (DataDir::new(), free_ports());
    // Each severity has its own topic, so the surrounding lines are not on the topic of the error.
    let input = "decode: syslog, topic: 'syslog/{severity}', summaries: [{topic: words, every: 1s, by: [message]}]";
    let engine = Setup::default()
        .with_http()
        .config(&format!("{}inputs: [{{udp_port: {port}, {input}}}]\n", dir.storage("")))
        .start();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let send = |line: &str| socket.send_to(line.as_bytes(), ("127.0.0.1", port)).unwrap();
    for (index, line) in (1..).zip(INCIDENT) {
        send(&incident_line(line));
        // Together, these fill more than a page.
        (0..50).for_each(|_| _ = send(&format!("<14>1 - web-7 nginx - - - {MARKUP}")));
        wait_until_stored(&engine, "syslog/#", 51 * index);
    }
    let Some(mut browser) = open("what_did_this_host_log_around_that_error", &engine, "") else { return };
    browser.wait_for_text("#findings", "Nothing is wrong");
    browser.click("#shortcuts a[href*=severity]");
    browser.wait_for_text("#status", "1 event");
    browser.click("#events .around a");
    browser.wait_for_text("#events tr[aria-current]", "journal has aborted");
    assert!(browser.click_count <= CLICKS_MAX);
    let mut shown = browser.texts("#events td.wide");
    shown.reverse();
    assert_eq!(shown, INCIDENT.map(|(.., text)| text));
    let stored = search(&engine, &["syslog/#", "--where", &parameter(&mut browser, "where")]);
    let message =
        |line: &Value| serde_json::from_str::<Value>(line["payload"].as_str().unwrap()).unwrap()["message"].clone();
    assert_eq!(Vec::from_iter(stored.iter().map(message)), shown);

    // A summary's chart leads to the records behind it.
    browser.click("#view-engine");
    browser.wait_for_text("#summaries", MARKUP);
    assert_eq!(browser.evaluate("document.images.length"), 0);
    browser.click("#summaries .u-over");
    browser.wait_for_text("#status", "events/s by message · 459 events");
    assert_eq!(browser.texts("#groups .include")[0], MARKUP);
    // A message without a host name has its sender's address.
    send("<187>52: *Mar  1 10:00:01.123: %LINK-3-UPDOWN: Interface Gi0/1, changed state to down");
    wait_until_stored(&engine, "syslog/#", 460);
    browser.visit("events?topic=syslog/%23");
    browser.wait_for_text("#events", "Gi0/1");
    assert_eq!(browser.texts("#events td[data-label=hostname]")[..2], ["127.0.0.1", "web-7"]);
    browser.click("#view-overview");
    engine.set_state("paused");
    browser.wait_for_text("#findings", "The engine is paused");
    engine.drain().assert_balanced();
    browser.wait_for_text("#engine", "No connection");
}
