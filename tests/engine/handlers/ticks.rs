//! The last tick, and the findings about output that is lost.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use eventstream_control::engine::{Control, Engine};
use eventstream_subscribe::Subscription;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::local::config;
use eventstream_tests::ports::free_ports;
use eventstream_worker::{EventView, Handler, HandlerContext, Outcome, handler_fn};

use super::lifecycle::lead;
use super::rules::read;
use super::{cluster, eventually, numbers, publish, sleep_ms, start, stored};
use crate::inputs::decoding::send;

/// Emits its number of events in the last tick, if it wants one.
struct Total {
    count: usize,
    wants_last_tick: bool,
}

const TOTAL: Total = Total { count: 0, wants_last_tick: true };

impl Handler for Total {
    fn handle(&mut self, _event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
        self.count += 1;
        Outcome::Done
    }

    fn wants_last_tick(&self) -> bool {
        self.wants_last_tick
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        assert!(context.is_last_tick() && context.discard_input().is_err());
        if self.count > 0 {
            context.emit("app/total", self.count.to_string()).unwrap();
        }
    }
}

#[test]
fn the_last_tick_follows_the_open_windows_if_the_handler_wants_it() {
    for wants_last_tick in [true, false] {
        let dir = DataDir::new();
        let [port] = free_ports();
        let topics = "topics: [{name: in, class: batch, window: {max_events: 9, max_ms: 30000}}]";
        let yaml = format!("{}{topics}\ninputs: [{{udp_port: {port}, format: lines, topic: in}}]", dir.storage(""));
        let engine = start(&yaml, || Total { wants_last_tick, ..TOTAL });
        send(port, b"a\nb\nc\n");
        eventually(|| engine.control().ledger().events.accepted == 3);
        let report = engine.drain();
        assert!(report.ledger.balanced && report.unfinished_threads.is_empty(), "{report:#?}");
        assert_eq!(stored(&dir, "app/"), wants_last_tick.then(|| ("total".into(), "3".into())).as_slice());
    }
}

/// Is slow until its last tick, and panics after it.
struct Slow {
    has_ticked: bool,
}

impl Handler for Slow {
    fn handle(&mut self, _event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
        assert!(!self.has_ticked);
        sleep_ms(10);
        Outcome::Done
    }

    fn wants_last_tick(&self) -> bool {
        true
    }

    fn handle_tick(&mut self, _context: &mut HandlerContext<'_>) {
        self.has_ticked = true;
    }
}

#[test]
fn no_event_follows_the_last_tick_of_a_drain_that_times_out() {
    let [port] = free_ports();
    let yaml = format!("drain: {{timeout_ms: 100}}\ninputs: [{{udp_port: {port}, format: lines, topic: in}}]");
    let engine = start(&yaml, || Slow { has_ticked: false });
    (0..4).for_each(|_| send(port, &b"a\n".repeat(50)));
    eventually(|| engine.control().ledger().events.accepted == 200);
    assert_eq!(engine.drain().counters.get("handler_panics").copied().unwrap_or(0), 0);
}

#[test]
fn a_live_subscriber_receives_the_last_tick() {
    let engine = start("", || TOTAL);
    let mut events = engine.control().events(Subscription::to("app/total")).unwrap();
    publish(&engine.control(), "in", &numbers(3));
    assert!(engine.drain().ledger.balanced);
    assert_eq!(read(&mut events, 1), ["3"]);
}

#[test]
fn a_leader_has_its_last_tick_while_it_can_still_commit() {
    for node_count in [1, 2] {
        let dirs = [DataDir::new(), DataDir::new()];
        let ports = &free_ports::<2>()[..node_count];
        let node = |index: usize| start(&(dirs[index].storage("") + &cluster(index + 1, ports)), || TOTAL);
        let mut engines = Vec::from_iter((0..node_count).map(node));
        lead(&engines[0].control(), 1);
        publish(&engines[0].control(), "app/in", &numbers(3));
        let ledger = engines.remove(0).drain().ledger;
        assert!(ledger.balanced && [ledger.events.emitted, ledger.events.processed.total()] == [1, 4], "{ledger:#?}");
    }
}

static FOLLOWER: Mutex<Option<Engine>> = Mutex::new(None);

/// Stops the follower during the last tick.
struct Deserted;

impl Handler for Deserted {
    fn wants_last_tick(&self) -> bool {
        true
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        if context.emit("app/total", "1").is_ok() {
            drop(FOLLOWER.lock().unwrap().take());
        }
    }
}

#[test]
fn a_last_tick_that_is_not_committed_fails_the_drain() {
    let dirs = [DataDir::new(), DataDir::new()];
    let ports = free_ports::<2>();
    let yaml = |index: usize| dirs[index].storage("") + &cluster(index + 1, &ports);
    let leader = start(&yaml(0), || Deserted);
    *FOLLOWER.lock().unwrap() = Some(start(&yaml(1), || TOTAL));
    lead(&leader.control(), 1);
    publish(&leader.control(), "app/in", &numbers(1));
    let report = leader.drain();
    assert!(report.unfinished_threads.contains(&"replicated".into()), "{report:#?}");
}

pub(super) fn finding(control: &Control, condition: &str) -> Option<String> {
    control.report().findings?.into_iter().find(|finding| finding.condition == condition).map(|finding| finding.detail)
}

static IS_BROKEN: AtomicBool = AtomicBool::new(true);

struct Fragile;

impl Handler for Fragile {
    fn tick_interval(&self) -> Option<Duration> {
        Some(Duration::from_millis(20))
    }

    fn wants_last_tick(&self) -> bool {
        true
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        assert!(!IS_BROKEN.load(Relaxed) && !context.is_last_tick(), "as requested");
    }
}

#[test]
fn a_failing_tick_is_a_finding_and_a_failing_last_one_fails_the_drain() {
    let engine = start("", || Fragile);
    eventually(|| finding(&engine.control(), "handler_tick_failing").is_some_and(|text| text.contains("batch-0")));
    IS_BROKEN.store(false, Relaxed);
    eventually(|| engine.control().report().workers.iter().all(|worker| !worker.is_tick_failing));
    let report = engine.drain();
    assert_eq!(report.unfinished_threads, ["batch-0", "realtime-0", "transactional-0"]);
    assert!(report.counters["handler_tick_panics"] > 3);
}

#[test]
fn a_realtime_emit_to_a_logged_topic_is_a_finding_until_a_reload_fixes_it() {
    let dir = DataDir::new();
    let storage = dir.storage("streams: [{name: kept, topics: ['kept/#']}]");
    let yaml = |class| format!("{storage}topics: [{{name: in, class: realtime}}, {{name: out, class: {class}}}]");
    let engine = start(&yaml("batch"), || {
        handler_fn(|event, context| context.emit(str::from_utf8(event.payload()).unwrap(), "").into())
    });
    let control = engine.control();
    publish(&control, "in", &["unlisted", "out", "kept/a"]);
    eventually(|| finding(&control, "emitted_not_stored").is_some_and(|text| text.contains("topic out,")));
    control.reload(config(&yaml("realtime"))).unwrap();
    publish(&control, "in", &["out"]);
    eventually(|| finding(&control, "emitted_not_stored").is_none());
    assert_eq!(engine.drain().counters["events_emitted_unstored"], 2);
}
