//! A search holds its thread only while its client wants the result, and delays no other client.

use eventstream_client::{
    Delivery, Endpoint, Search, SearchError, SearchItem, SearchProgress, Searcher, Subscriber, Subscription,
};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;

use super::{address, counter, end_of, publish, publish_bulk};

/// Starts a search, and reads until it has a slot.
fn running(engine: &Endpoint) -> Searcher {
    let mut searcher = Searcher::connect(engine, &Search::new("bulk")).unwrap();
    assert!(searcher.any(|item| matches!(item.unwrap(), SearchItem::Event(_))));
    searcher
}

#[test]
fn a_client_that_goes_away_frees_its_slot() {
    let dir = DataDir::new();
    let engine = Setup::default().with_http().config(&(dir.storage("") + "search: {concurrent: 1}\n")).start();
    let endpoint = Endpoint::new(address(&engine));
    let count = publish_bulk(&endpoint, "bulk");
    let blocked = running(&endpoint);
    let mut waiting = Searcher::connect(&endpoint, &Search::new("bulk").count()).unwrap();
    assert_eq!(waiting.nth(1), Some(Ok(SearchItem::Progress(SearchProgress::default()))));

    let mut subscriber = Subscriber::connect(&endpoint, Subscription::new("live"), None).unwrap();
    publish(&endpoint, "live", ["1"]);
    assert!(matches!(subscriber.next_within(WAIT_TIMEOUT), Ok(Some(Delivery::Event(_)))));

    drop(blocked);
    assert_eq!(end_of(waiting).map(|end| (end.complete, end.matched)), Ok((true, count)));
    let counts = ["searches_started", "searches_complete", "searches_stopped"].map(|name| counter(&engine, name));
    assert_eq!(counts, [2, 1, 1]);

    let interrupted = running(&endpoint);
    drop(subscriber);
    engine.drain().assert_balanced();
    assert!(end_of(interrupted).is_err());
}

#[test]
fn a_client_that_stops_reading_gets_an_error() {
    let dir = DataDir::new();
    let engine = Setup::default().with_http().config(&(dir.storage("") + "search: {stall_ms: 100}\n")).start();
    let endpoint = Endpoint::new(address(&engine));
    publish_bulk(&endpoint, "bulk");
    let stalled = Searcher::connect(&endpoint, &Search::new("bulk")).unwrap();
    engine.wait_until("the search to stop", |_| counter(&engine, "searches_stopped") == 1);
    let error = end_of(stalled).unwrap_err();
    assert!(matches!(&error, SearchError::Refused { code, .. } if code == "stalled"), "{error}");
    engine.drain().assert_balanced();
}
