//! Group members that hang: they stay connected, but neither read nor acknowledge events.

use std::collections::HashMap;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_tests::client::{WAIT_TIMEOUT, connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, count};
use eventstream_tests::subscriber::{Incoming, Subscriber};
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use super::{publish, start};

fn group(more: &Value) -> Value {
    let mut asked = json!({"sub": 1, "filter": "jobs/#", "group": "workers"});
    more.as_object().expect("an object").iter().for_each(|(key, value)| asked[key] = value.clone());
    asked
}

/// This test allows only one delivery attempt, so each hung member loses just the event that it was processing.
#[test]
fn events_that_wait_behind_a_hung_member_reach_the_others_uncounted() {
    const EVENTS: u32 = 200;
    for key in [json!({}), json!({"key": "topic"})] {
        let dir = DataDir::new();
        let engine = start(&dir, "");
        // Use a long ack timeout, so that the healthy member does not time out if the machine stalls.
        let mut asked = group(&json!({"ack_wait_ms": 2000, "max_deliveries": 1}));
        key.as_object().unwrap().iter().for_each(|(key, value)| asked[key] = value.clone());
        let hung = [(); 2].map(|()| Subscriber::subscribed(engine.tcp_port(), &asked));
        let mut works = Subscriber::subscribed(engine.tcp_port(), &asked);
        let job = |number: u32| event(Priority::Medium, &format!("jobs/{}", number % 50), &number.to_be_bytes());
        let jobs: Vec<u8> = (0..EVENTS).flat_map(job).collect();
        connect(engine.tcp_port()).write_all(&jobs).unwrap();
        let mut done = std::collections::HashSet::new();
        let began = Instant::now();
        loop {
            while let Some(received) = works.received_within(Duration::from_millis(100)) {
                let Incoming::Event(event) = received else { continue };
                works.ack(1, &[event.offset]).unwrap();
                done.insert(event.payload);
            }
            let listed: Value = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
            if listed[0]["lag"] == 0 && listed[0]["late_members"] == 2 {
                break;
            }
            assert!(began.elapsed() < WAIT_TIMEOUT, "events remain unacknowledged: {listed}");
        }
        drop((hung, works));
        let ended = engine.drain();
        ended.assert_balanced();
        let dead = ended.count("/subscriptions/dead_lettered");
        assert!(dead <= 2, "{dead} dead letters, {} done, {asked}", done.len());
        assert_eq!(done.len() as u64 + dead, u64::from(EVENTS));
    }
}

#[test]
fn a_member_that_reports_its_work_gets_more_time() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    publish(&engine, "jobs/a", &[b"long"]);
    // Works for two ack timeouts. Returns whether the event came again, or `None` if a stall could justify that.
    let work = |ack_wait_ms: u64| {
        let ack_wait = Duration::from_millis(ack_wait_ms);
        let asked = json!({"group": format!("in-{ack_wait_ms}-ms"), "start": "earliest", "ack_wait_ms": ack_wait_ms});
        let mut extended = Instant::now();
        let mut member = Subscriber::subscribed(engine.tcp_port(), group(&asked));
        let offset = member.next_event().unwrap().offset;
        let received = Instant::now();
        while received.elapsed() < 2 * ack_wait {
            std::thread::sleep(ack_wait / 10);
            let previous = std::mem::replace(&mut extended, Instant::now());
            member.ask("$esc/working", &json!({"sub": 1, "offset": offset}).to_string());
            // The response shows that the engine has handled the previous request too.
            assert_eq!(member.refusal("$esc/working", json!({"sub": 2, "offset": 1})), "no_such_sub");
            if previous.elapsed() >= ack_wait * 3 / 4 {
                return None;
            }
        }
        Some(!member.is_silent(Duration::from_millis(1)))
    };
    assert_eq!([500, 2_000, 8_000].into_iter().find_map(work), Some(false));
    engine.drain().assert_balanced();
}

#[test]
fn a_member_rejects_one_event_and_completes_another() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let mut member = Subscriber::subscribed(engine.tcp_port(), group(&json!({})));
    publish(&engine, "jobs/a", &[b"bad", b"good"]);
    let [bad, good] = [(); 2].map(|()| member.next_event().unwrap());
    member.ask("$esc/reject", &json!({"sub": 1, "offset": bad.offset, "reason": "no such card"}).to_string());
    member.ack(1, &[good.offset]).unwrap();
    let counts = |status: &Value| ["/dlq/held", "/subscriptions/dead_lettered"].map(|path| count(status, path));
    engine.wait_until("a dead letter", |status| counts(status) == [1, 1]);
    let letter = engine.ask(&["dlq", "list", "--json"]);
    let letter: Value = serde_json::from_str(&letter).unwrap();
    assert_eq!((&letter["reason"], &letter["rejection"]), (&json!("consumer:workers"), &json!("no such card")));
    assert_eq!(member.refusal("$esc/reject", json!({"sub": 1})), "bad_request");
    drop(member);
    engine.drain().assert_balanced();
}

const MEMBERS: usize = 5;
const EVENTS_PER_S: u64 = 2_000;
const ACK_WAIT: Duration = Duration::from_secs(1);
const MAX_IN_FLIGHT: u64 = 100;
/// Minimum test duration needed to distinguish the engine's latency from system noise.
const LONG: Duration = Duration::from_secs(120);

/// Returns the load duration, the interval between member stalls, and the stall duration. For a longer run, set
/// `GROUP_STOPS=300,30,20`.
fn stops() -> [Duration; 3] {
    let text = std::env::var("GROUP_STOPS").unwrap_or_else(|_| "24,12,6".into());
    let seconds: Vec<u64> = text.split(',').filter_map(|part| part.parse().ok()).collect();
    let seconds: [u64; 3] = seconds.try_into().expect("GROUP_STOPS: three numbers of seconds");
    seconds.map(Duration::from_secs)
}

/// The latency of each event's first delivery, as seen by the members.
struct Seen {
    began: Instant,
    late: Mutex<HashMap<u64, Duration>>,
    is_over: AtomicBool,
}

impl Seen {
    fn late(&self) -> std::sync::MutexGuard<'_, HashMap<u64, Duration>> {
        self.late.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a member that acks each event immediately, except while `stopped` is set.
    fn member(&self, mut consumer: Subscriber, stopped: &AtomicBool) {
        while !self.is_over.load(Ordering::Relaxed) {
            if stopped.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(5));
                continue;
            }
            let Some(Incoming::Event(event)) = consumer.received_within(Duration::from_millis(20)) else { continue };
            let sent = Duration::from_nanos(u64::from_be_bytes(event.payload[8..16].try_into().unwrap()));
            let number = u64::from_be_bytes(event.payload[..8].try_into().unwrap());
            self.late().entry(number).or_insert_with(|| self.began.elapsed().saturating_sub(sent));
            consumer.ack(1, &[event.offset]).expect("the write succeeds");
        }
    }
}

/// Publishes at a steady rate, optionally stalling the members in turn. Returns a histogram of the time from sending
/// each event until a member first reads it, in microseconds.
fn run(engine: &Engine, length: Duration, stop: Option<(Duration, Duration)>) -> Histogram<u64> {
    let seen = Seen { began: Instant::now(), late: Mutex::default(), is_over: AtomicBool::new(false) };
    let stopped: [AtomicBool; MEMBERS] = Default::default();
    let asked = group(&json!({"ack_wait_ms": ACK_WAIT.as_millis() as u64, "max_in_flight": MAX_IN_FLIGHT}));
    let total = length.as_secs() * EVENTS_PER_S;
    std::thread::scope(|scope| {
        for stopped in &stopped {
            let consumer = Subscriber::subscribed(engine.tcp_port(), &asked);
            let seen = &seen;
            scope.spawn(move || seen.member(consumer, stopped));
        }
        let mut stream = connect(engine.tcp_port());
        for number in 0..total {
            let now = seen.began.elapsed();
            let due = Duration::from_secs_f64(number as f64 / EVENTS_PER_S as f64);
            std::thread::sleep(due.saturating_sub(now));
            if let Some((every, pause)) = stop {
                let (round, within) = (now.as_millis() / every.as_millis(), now.as_millis() % every.as_millis());
                let is_stopped = within >= (every - pause).as_millis();
                for (index, stopped) in stopped.iter().enumerate() {
                    stopped.store(is_stopped && round as usize % MEMBERS == index, Ordering::Relaxed);
                }
            }
            let sent = seen.began.elapsed().as_nanos() as u64;
            let payload = [number.to_be_bytes(), sent.to_be_bytes()].concat();
            stream.write_all(&event(Priority::Medium, "jobs/a", &payload)).expect("the write succeeds");
        }
        let deadline = Instant::now() + 5 * ACK_WAIT;
        while (seen.late().len() as u64) < total && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        seen.is_over.store(true, Ordering::Relaxed);
    });
    let late = seen.late();
    assert_eq!(late.len() as u64, total, "events that no member has seen");
    let mut histogram = Histogram::new_with_max(60_000_000, 3).unwrap();
    late.values().for_each(|late| histogram.saturating_record(late.as_micros() as u64));
    histogram
}

#[test]
fn members_that_stop_in_turn_delay_few_events_and_lose_none() {
    let [length, every, pause] = stops();
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let quiet = run(&engine, length.min(Duration::from_secs(60)) / 2, None);
    let stopped = run(&engine, length, Some((every, pause)));
    let shown = |of: &Histogram<u64>| [0.5, 0.99, 0.999].map(|quantile| of.value_at_quantile(quantile));
    println!(
        "us at p50, p99, p99.9: {:?} without stops, {:?} with; latest {}",
        shown(&quiet),
        shown(&stopped),
        stopped.max()
    );
    assert!(stopped.max() < 2 * ACK_WAIT.as_micros() as u64, "an event was {} us late", stopped.max());
    // Only the events in flight to a member when it stalls should wait for the ack timeout.
    let late = stopped.count_between(ACK_WAIT.as_micros() as u64 * 6 / 10, stopped.max());
    let rounds = length.as_secs() / every.as_secs();
    assert!(late <= rounds * (MAX_IN_FLIGHT + MAX_IN_FLIGHT / 2), "{late} late events in {rounds} rounds");
    if length >= LONG {
        let [quiet, stopped] = [quiet, stopped].map(|of| of.value_at_quantile(0.99));
        assert!(stopped <= 2 * quiet, "p99 {stopped} us with stops, {quiet} without");
    }
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/subscriptions/dead_lettered"), 0);
}

#[test]
fn the_only_member_stays_late_while_its_events_become_dead_letters() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let _hung = Subscriber::subscribed(engine.tcp_port(), group(&json!({"ack_wait_ms": 100, "max_deliveries": 1})));
    connect(engine.tcp_port()).write_all(&event(Priority::Medium, "jobs/1", b"")).unwrap();
    engine.wait_until("a late member without lag", |_| {
        let listed: Value = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
        listed[0]["lag"] == 0 && listed[0]["late_members"] == 1
    });
    engine.drain().assert_balanced();
}
