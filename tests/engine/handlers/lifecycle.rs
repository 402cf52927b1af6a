//! Handlers that are slow, wait for their own engine, or outlast their node's leadership.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use eventstream_client::{Error as PublishError, Message, Publisher, Status};
use eventstream_control::engine::{Control, Engine};
use eventstream_core::runtime::State;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::local::config;
use eventstream_tests::ports::free_ports;
use eventstream_worker::{EventView, Handler, HandlerContext, Outcome, handler_fn};

use super::{cluster, eventually, numbers, publish, sleep_ms, start};

fn send_datagram(control: &Control) {
    let sender = eventstream_client::UdpPublisher::new(&format!("127.0.0.1:{}", control.ports().udp)).unwrap();
    sender.publish(Message::new("in", "")).and_then(|()| sender.flush()).unwrap();
}

/// Makes node `id` the leader.
pub(super) fn lead(control: &Control, id: u64) {
    let node = control.cluster().unwrap();
    eventually(|| node.report().leader == Some(id) || node.transfer_lead(Some(id)).is_ok_and(|new| new == id));
}

#[test]
fn a_publisher_that_waits_for_its_own_thread_fails() {
    static OWN: OnceLock<Publisher> = OnceLock::new();
    let engine = start("", || {
        handler_fn(|event, _| {
            if event.topic() == "in" {
                let send = |_| OWN.wait().publish(Message::new("out", ""));
                let errors =
                    [send(0).unwrap().wait().err(), (0..1024).find_map(|n| send(n).err()), OWN.wait().flush().err()];
                assert_eq!(errors, [const { Some(PublishError::WouldDeadlock) }; 3]);
            }
            Outcome::Done
        })
    });
    OWN.set(engine.control().publisher().unwrap()).unwrap();
    assert_eq!(publish(&engine.control(), "in", &["1"])[0].status, Status::Processed);
    OWN.wait().flush().unwrap();
    let ledger = engine.drain().ledger;
    assert!(ledger.balanced && ledger.events.accepted == 1025, "{ledger:#?}");
}

#[test]
fn a_takeover_waits_for_the_queue_and_keeps_the_backoff() {
    static IS_STUCK: AtomicBool = AtomicBool::new(true);
    static CALLS: Mutex<Vec<Instant>> = Mutex::new(Vec::new());
    let retry = "retry: {max_attempts: 9, backoff_initial_ms: 60000, backoff_max_ms: 60000}";
    let engine = start(&format!("drain: {{timeout_ms: 600}}\n{retry}"), || {
        handler_fn(|_, _| {
            CALLS.lock().unwrap().push(Instant::now());
            eventually(|| !IS_STUCK.load(Relaxed));
            Outcome::Retry
        })
    });
    let control = engine.control();
    let is_refused_for = |cause| control.wait_for_takeover().is_some_and(|reason| reason.contains(cause));
    assert_eq!(control.wait_for_takeover(), None);
    send_datagram(&control);
    eventually(|| !CALLS.lock().unwrap().is_empty());
    assert!(is_refused_for("1 events that wait for the worker transactional-0"));
    IS_STUCK.store(false, Relaxed);
    eventually(|| is_refused_for("retries"));

    // A restart under systemd cannot be refused. It waits for a third of the timeout, and then tries once more.
    let (_descriptors, began) = (engine.commit_to_restart(), Instant::now());
    let ledger = engine.retire().report().ledger;
    assert!(ledger.balanced && ledger.dlq.held == 1, "{ledger:#?}");
    assert!(matches!(CALLS.lock().unwrap()[..], [_, last] if last - began >= Duration::from_millis(190)));
}

#[test]
fn a_takeover_waits_for_open_windows() {
    static IS_STUCK: AtomicBool = AtomicBool::new(true);
    let topics = "topics: [{name: in, class: batch, window: {max_events: 9, max_ms: 30000}}]";
    let engine = start(&format!("drain: {{timeout_ms: 600}}\n{topics}"), || {
        handler_fn(|_, _| {
            eventually(|| !IS_STUCK.load(Relaxed));
            Outcome::Done
        })
    });
    let control = engine.control();
    send_datagram(&control);
    eventually(|| control.wait_for_takeover().is_some());
    IS_STUCK.store(false, Relaxed);
    eventually(|| control.wait_for_takeover().is_none());
    let ledger = engine.drain().ledger;
    assert!(ledger.balanced && ledger.events.accepted == 1, "{ledger:#?}");
}

#[test]
fn a_takeover_waits_behind_a_retried_window_or_several_retries() {
    let retry = "retry: {backoff_initial_ms: 60000, backoff_max_ms: 60000}";
    for topic in ["class: batch, order: strict, window: {max_events: 1}", "class: transactional"] {
        let yaml = format!("drain: {{timeout_ms: 600}}\n{retry}\ntopics: [{{name: in, {topic}}}]");
        let engine = start(&yaml, || handler_fn(|_, _| Outcome::Retry));
        let control = engine.control();
        (0..2).for_each(|_| send_datagram(&control));
        eventually(|| control.wait_for_takeover().is_some_and(|reason| reason.contains("behind a retry")));
    }
}

#[test]
fn steady_retries_do_not_prevent_a_takeover() {
    static DONE: AtomicUsize = AtomicUsize::new(0);
    let topics = "topics: [{name: in, class: transactional, order: strict}]";
    let engine = start(&format!("retry: {{max_attempts: 2, backoff_initial_ms: 10}}\n{topics}"), || {
        handler_fn(|event, _| {
            if event.attempt() == 1 {
                return Outcome::Retry;
            }
            DONE.fetch_add(1, Relaxed);
            Outcome::Done
        })
    });
    let (control, mut sent) = (engine.control(), 0);
    std::thread::scope(|scope| {
        let takeover = scope.spawn(|| {
            eventually(|| DONE.load(Relaxed) > 2);
            control.wait_for_takeover()
        });
        eventually(|| {
            // Ten events wait at all times, each for about 100 ms.
            while sent < DONE.load(Relaxed) + 10 {
                send_datagram(&control);
                sent += 1;
            }
            takeover.is_finished()
        });
        assert_eq!(takeover.join().unwrap(), None);
    });
}

/// Runs a closure in each tick.
struct Ticker<F>(F);

impl<F: FnMut(&mut HandlerContext<'_>) + Send> Handler for Ticker<F> {
    fn tick_interval(&self) -> Option<Duration> {
        Some(Duration::from_millis(2))
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        self.0(context);
    }
}

fn count_ticks(ticks: Arc<AtomicUsize>) -> impl Handler {
    Ticker(move |_: &mut HandlerContext<'_>| _ = ticks.fetch_add(1, Relaxed))
}

/// Waits for three housekeeping rounds of each data thread, which span a tick of [`Ticker`].
fn wait_for_rounds(control: &Control) {
    let before = control.data_thread_rounds();
    eventually(|| control.data_thread_rounds().iter().zip(&before).all(|(now, before)| now.1 >= before.1 + 3));
}

#[test]
fn an_engine_does_not_tick_before_it_serves() {
    let ticks = Arc::new(AtomicUsize::new(0));
    let builder = Engine::builder().config(config("")).handlers(|_, _| count_ticks(ticks.clone()));
    let engine = builder.hold_clients().start().unwrap();
    wait_for_rounds(&engine.control());
    assert_eq!(ticks.load(Relaxed), 0);
    engine.control().start_serving(None);
    eventually(|| ticks.load(Relaxed) > 0);
}

#[test]
fn a_paused_engine_does_not_tick() {
    let ticks = Arc::new(AtomicUsize::new(0));
    let engine = start("", || count_ticks(ticks.clone()));
    let control = engine.control();
    control.set_state(State::Paused).unwrap();
    wait_for_rounds(&control);
    ticks.store(0, Relaxed);
    wait_for_rounds(&control);
    assert_eq!(ticks.load(Relaxed), 0);
    control.set_state(State::Running).unwrap();
    eventually(|| ticks.load(Relaxed) > 0);
}

fn is_replicated_worker() -> bool {
    std::thread::current().name() == Some("cluster")
}

#[test]
fn the_output_of_a_tick_that_outlasts_its_leader_counts_as_lost() {
    static SHOULD_BLOCK: AtomicBool = AtomicBool::new(false);
    static IS_BLOCKED: AtomicBool = AtomicBool::new(false);
    let (dirs, ports) = ([DataDir::new(), DataDir::new()], free_ports::<2>());
    let engines = [0, 1].map(|node| {
        let cluster = cluster(node + 1, &ports).replace("node:", "election_timeout_ms: 300, node:");
        start(&(dirs[node].storage("") + &cluster), || {
            Ticker(move |context: &mut HandlerContext<'_>| {
                if node == 0
                    && is_replicated_worker()
                    && SHOULD_BLOCK.load(Relaxed)
                    && context.emit("app/tick", "").is_ok()
                {
                    IS_BLOCKED.store(true, Relaxed);
                    eventually(|| !SHOULD_BLOCK.load(Relaxed));
                }
            })
        })
    });
    let control = engines[0].control();
    SHOULD_BLOCK.store(true, Relaxed);
    eventually(|| {
        lead(&control, 1);
        IS_BLOCKED.load(Relaxed)
    });
    lead(&control, 2);
    SHOULD_BLOCK.store(false, Relaxed);
    eventually(|| control.ledger().events.lost.get("log_refused") == Some(&1));
    assert_eq!(control.ledger().events.returned, 0);
}

/// The calls of each node's handlers, and the ticks of its worker for replicated topics.
static HANDLED: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];
static TICKS: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];

/// The first node is slow, and cannot complete the event `retry`.
struct Node(usize);

impl Handler for Node {
    fn handle(&mut self, event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
        HANDLED[self.0].fetch_add(1, Relaxed);
        match (self.0, event.topic()) {
            (0, "app/retry") => return Outcome::Retry,
            (0, "app/slow") => sleep_ms(10),
            _ => {}
        }
        Outcome::Done
    }

    fn tick_interval(&self) -> Option<Duration> {
        Some(Duration::from_millis(20))
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        TICKS[self.0].fetch_add((is_replicated_worker() && context.emit("app/tick", "").is_ok()).into(), Relaxed);
    }
}

#[test]
fn only_the_leader_handles_retries_and_ticks() {
    let (dirs, ports) = ([DataDir::new(), DataDir::new()], free_ports::<2>());
    let retry = "retry: {backoff_initial_ms: 60000, backoff_max_ms: 60000}";
    let engines =
        [0, 1].map(|node| start(&(dirs[node].storage("") + &cluster(node + 1, &ports) + retry), || Node(node)));
    let control = engines[0].control();
    lead(&control, 1);
    eventually(|| TICKS[0].load(Relaxed) > 0);
    assert!(control.data_thread_rounds().iter().any(|(name, _)| *name == "cluster"), "a hang would be detected");
    let handled = || HANDLED[0].load(Relaxed);
    let at_transfer = std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(publish(&control, "app/retry", &["retry"])[0].status, Status::Durable));
        eventually(|| handled() == 1);
        // More batches than the leader keeps open overtake the retry.
        (0..40).for_each(|number| _ = publish(&control, "app/fast", &[format!("fast {number}")]));
        scope.spawn(|| publish(&control, "app/slow", &numbers(1000)));
        eventually(|| handled() > 41);
        lead(&control, 2);
        handled()
    });
    let ticks = || TICKS.each_ref().map(|count| count.load(Relaxed));
    let before = ticks();
    eventually(|| ticks()[1] > before[1] + 3);
    assert_eq!(ticks()[0], before[0]);
    let ledgers =
        std::thread::scope(|scope| engines.map(|it| scope.spawn(|| it.drain().ledger)).map(|it| it.join().unwrap()));
    assert!(handled() <= at_transfer + 32, "{} calls after {at_transfer}", handled());
    assert!(ledgers.iter().all(|ledger| ledger.balanced && ledger.dlq.held == 0), "{ledgers:#?}");
    assert_eq!(ledgers[0].events.forwarded, 1041);
}
