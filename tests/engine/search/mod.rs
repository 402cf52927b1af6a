//! Searches of the event log, through the command, the Rust client and the admin port.

mod access;
mod command;
mod flow_sums;
mod incomplete;
mod page;
mod properties;
mod rows;
mod stopping;
mod words;

use std::process::Command;

use eventstream_client::{Endpoint, Message, Options, Publisher, SearchEnd, SearchError, SearchItem, Searcher};
use eventstream_tests::binaries;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::Engine;

fn address(engine: &Engine) -> String {
    format!("127.0.0.1:{}", engine.tcp_port())
}

fn publish(engine: &Endpoint, topic: &str, payloads: impl IntoIterator<Item: AsRef<[u8]>>) {
    let publisher = Publisher::connect(engine, Options::default()).unwrap();
    let receipts: Vec<_> =
        payloads.into_iter().map(|payload| publisher.publish(Message::new(topic, &payload))).collect();
    for receipt in receipts {
        assert!(receipt.unwrap().wait_for(WAIT_TIMEOUT).expect("an ack in time").unwrap().is_ok());
    }
}

/// Publishes more than the socket buffers hold, so that a search cannot finish while its client is not reading.
fn publish_bulk(engine: &Endpoint, topic: &str) -> u64 {
    const COUNT: usize = 400;
    publish(engine, topic, std::iter::repeat_n(&vec![b'x'; 60_000], COUNT));
    COUNT as u64
}

/// Reads the rest of a result, and returns its end.
fn end_of(searcher: Searcher) -> Result<SearchEnd, SearchError> {
    match searcher.last().expect("a result has an end")? {
        SearchItem::End(end) => Ok(end),
        other => panic!("{other:?} is the last item"),
    }
}

fn counter(engine: &Engine, name: &str) -> u64 {
    let metrics = eventstream_tests::http::get(engine.http_port(), "/metrics").unwrap().body;
    let value = metrics.lines().find_map(|line| line.strip_prefix(&format!("eventstream_{name}_total ")));
    value.unwrap_or_else(|| panic!("no {name} in {metrics}")).parse().unwrap()
}

#[derive(Debug, PartialEq, Eq)]
struct Printed {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

/// Runs `eventstream search`.
fn search(arguments: &[&str]) -> Printed {
    let output = Command::new(binaries::engine()).arg("search").args(arguments).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Printed { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}
