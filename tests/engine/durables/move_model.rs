//! A seeded model: topics move between streams while consumers come and go. Each reader must receive all events of its
//! topics, in order. `MOVE_SEEDS=100` adds longer runs.

use std::collections::{BTreeMap, VecDeque};
use std::time::UNIX_EPOCH;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Engine;
use eventstream_tests::subscriber::Subscriber;
use fastrand::Rng;
use serde_json::{Value, json};

use super::moves::start;
use super::publish;

const TOPICS: [&str; 3] = ["a/1", "a/2", "b/1"];
const FILTERS: [&str; 5] = ["a/1", "a/2", "b/1", "a/#", "#"];

fn matches(filter: &str, topic: &str) -> bool {
    topic.starts_with(filter.trim_end_matches('#'))
}

struct Reader {
    request: Value,
    /// The rounds whose events are due, by topic.
    due: BTreeMap<&'static str, VecDeque<u8>>,
}

impl Reader {
    fn read(&mut self, engine: &Engine, count_max: usize) {
        let mut consumer = Subscriber::subscribed(engine.tcp_port(), &self.request);
        let is_named = !self.request["max_in_flight"].is_null();
        let mut count = count_max.min(self.due.values().map(VecDeque::len).sum());
        while count > 0 {
            let event = consumer.next_event().unwrap_or_else(|_| panic!("{} lacks {:?}", self.request, self.due));
            if let Some(due) = self.due.get_mut(&*event.topic) {
                assert_eq!(Some(event.payload[0]), due.pop_front(), "{} in {}", event.topic, self.request);
                count -= 1;
            }
            if is_named {
                consumer.ack(1, &[event.offset]).unwrap();
            }
        }
        consumer.unsubscribe(1);
    }
}

fn run(mut random: Rng, round_count: usize) {
    let (dir, mut times_ns, mut names) = (DataDir::new(), Vec::new(), Vec::<Reader>::new());
    for round in 0..round_count {
        let mut streams = ["x", "y", "z"].map(|name| (name, FILTERS[random.usize(..4)]));
        random.shuffle(&mut streams);
        let mut streams = streams[..random.usize(..=3)].to_vec();
        // A filter that an earlier one covers is an error.
        let mut earlier = Vec::new();
        streams.retain(|(_, filter)| {
            earlier.push(*filter);
            earlier.iter().filter(|other| matches(other, filter)).count() == 1
        });
        println!("round {round}: {streams:?}");
        let config =
            Vec::from_iter(streams.iter().map(|(name, filter)| format!("{{name: {name}, topics: ['{filter}']}}")));
        let engine = start(&dir, &config.join(", "));
        times_ns.push(UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64);
        TOPICS.iter().for_each(|topic| publish(&engine, topic, &[&[round as u8]]));
        names.iter_mut().flat_map(|name| name.due.values_mut()).for_each(|due| due.push_back(round as u8));

        let (filter, first) = (FILTERS[random.usize(..5)], random.usize(..=round) * random.usize(..2));
        let from = if first == 0 { json!("earliest") } else { json!({"time_ns": times_ns[first]}) };
        let mut request = json!({"sub": 1, "filter": filter, "start": from});
        let topics = TOPICS.into_iter().filter(|topic| matches(filter, topic));
        let due: BTreeMap<_, _> = topics.map(|topic| (topic, (first as u8..=round as u8).collect())).collect();
        Reader { request: request.clone(), due: due.clone() }.read(&engine, usize::MAX);

        request["max_in_flight"] = random.u32(1..20).into();
        if random.bool() {
            request["durable"] = round.to_string().into();
        } else {
            (request["group"], request["max_deliveries"]) = (round.to_string().into(), 0.into());
            request["key"] = random.bool().then_some("topic").into();
        }
        let mut consumer = Subscriber::connect(engine.tcp_port());
        assert_eq!(consumer.request("$esc/subscribe", &request).unwrap()["left_out"], Value::Null);
        consumer.unsubscribe(1);
        drop(consumer);
        names.push(Reader { request, due });

        if round + 1 == round_count {
            names.iter_mut().for_each(|name| name.read(&engine, usize::MAX));
        } else if random.u8(..4) == 0 {
            // No acks precede the crash, because it could repeat their events.
            engine.kill();
            continue;
        }
        (0..3).for_each(|_| names[random.usize(..=round)].read(&engine, random.usize(..12)));
        engine.drain().assert_balanced();
    }
}

#[test]
fn readers_receive_the_whole_history_of_moving_topics_in_order() {
    for seed in 0..std::env::var("MOVE_SEEDS").map_or(1, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        run(Rng::with_seed(seed), if seed == 0 { 8 } else { 24 });
    }
}
