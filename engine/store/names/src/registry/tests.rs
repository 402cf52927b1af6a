//! Tests a registry with one cursor. The cluster's simulator runs the same code under faults.

use super::*;
use crate::lease::{Lease, Outcome, Request, Subject};
use crate::pending::PendingDeliveries;
use crate::position::tests::random_position;
use crate::{Line, Run};

struct Stream;

impl ReplicatedStreams for Stream {
    fn end_offset(&self, _: &str) -> u64 {
        0
    }

    fn position_at(&self, _: &str, _: Destination) -> Result<SavedPosition, String> {
        Ok(SavedPosition::at(1, 0))
    }
}

fn definition() -> Definition {
    Definition { filter: TopicFilter::parse("a").unwrap(), payload_filter: None, classes: [true; 3], by_topic: false }
}

struct Leader {
    registry: Registry<()>,
    log: BTreeMap<String, Vec<u8>>,
    written_bytes: usize,
    now: Nanos,
}

impl Leader {
    fn new(log: BTreeMap<String, Vec<u8>>, term: u64) -> Self {
        let tenure = Tenure { log: 7, term, seed: term << 32, first_stream: "s".into() };
        Self { registry: Registry::load(tenure, log.clone().into_iter().collect(), 0), log, written_bytes: 0, now: 0 }
    }

    fn successor(&self) -> Self {
        Self::new(self.log.clone(), self.registry.term() + 1)
    }

    /// Passes a call and its reply through JSON, and commits everything.
    fn call(&mut self, json: &str) -> String {
        self.registry.handle((), serde_json::from_str(json).unwrap(), &Stream, self.now);
        self.now += SAVE_AFTER_NS;
        if let Some(batch) = self.registry.take_batch(self.now) {
            self.written_bytes += batch.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            self.log.extend(batch);
            self.log.retain(|_, value| !value.is_empty());
            self.registry.saved(true, self.now);
        }
        serde_json::to_string(&self.registry.take_replies().remove(0).1.unwrap()).unwrap()
    }

    fn position(&self) -> SavedPosition {
        self.registry.find(NameKind::Group, "g", "s").unwrap().position_with_replays()
    }
}

struct Node {
    id: u64,
    sequence: u64,
    lease: Lease,
    pending: PendingDeliveries,
}

impl Node {
    fn new(id: u64, position: &SavedPosition) -> Self {
        Self { id, sequence: 0, lease: Lease::default(), pending: PendingDeliveries::restored(false, position) }
    }

    fn claim(&mut self, leader: &mut Leader, is_wanted: bool, has_changed: bool) -> Option<Outcome> {
        let subject = Subject {
            kind: NameKind::Group,
            name: "g",
            stream: "s",
            definition: &definition(),
            owner: None,
            required_owner: None,
            created_ns: 0,
            is_exclusive: false,
            is_wanted,
            is_watched: true,
            is_stalled: false,
            has_changed,
            end_offset: 0,
        };
        self.sequence += 1;
        let asked_at = leader.now;
        let mut request = Request::new(self.id, self.sequence, asked_at);
        assert!(request.add((), &mut self.lease, &subject, &self.pending));
        let reply: Reply =
            serde_json::from_str(&leader.call(&serde_json::to_string(&request.finish(false).0).unwrap())).unwrap();
        self.lease.apply(reply.into_answers().pop(), &mut self.pending, asked_at, asked_at);
        self.lease.outcome()
    }

    /// Makes the next claim a whole one, as after a change of the leader.
    fn fail(&mut self) {
        self.lease.apply(None, &mut self.pending, 0, 0);
    }
}

const REPLAY: &str = r#"{"replay": [{"kind": "group", "name": "g", "stream": "s", "offset": 3, "topic": "a"}]}"#;

#[test]
fn saving_a_large_position_costs_what_has_changed() {
    let mut random = fastrand::Rng::with_seed(1);
    let retry =
        |offset: u64| (2 * offset, Run { retry_ms: random.u64(1 << 40..(1 << 40) + 3_600_000), ..Run::single(2) });
    let position = SavedPosition { open: (0..60_000).map(retry).collect(), ..SavedPosition::at(1, 120_000) };
    let mut leader = Leader::new(BTreeMap::new(), 1);
    let mut node = Node::new(1, &position);
    node.claim(&mut leader, true, false);
    assert!(std::mem::take(&mut leader.written_bytes) > 100_000);

    node.pending.set_next(130_000);
    node.claim(&mut leader, true, false);
    assert_eq!(leader.written_bytes, 0, "the cursor has only passed other topics");
    for round in 0..20 {
        (0..20).for_each(|index| assert!(node.pending.done((0, 0), 2 * (20 * round + index))));
        node.claim(&mut leader, true, true);
    }
    assert!(leader.written_bytes < 20 * 2048, "{} bytes", leader.written_bytes);
    assert_eq!(leader.successor().position(), node.pending.saved());
}

#[test]
fn a_position_that_does_not_fit_only_repeats_records() {
    let whole = random_position(&mut fastrand::Rng::with_seed(1), 1_000_000, 16);
    let filler = ("owner filler".to_owned(), vec![0; (1 << 20) / 4 * 3 - 10_000]);
    let mut leader = Leader::new([filler].into(), 1);
    Node::new(1, &whole).claim(&mut leader, true, false);
    let part = leader.successor().position();
    let mut expected = whole.clone();
    expected.truncate(part.next);
    assert!(!part.open.is_empty() && part.next < whole.next);
    assert_eq!(part, expected);
}

#[test]
fn no_holder_undoes_a_replay() {
    for (case, away_ns, changes_leader) in
        [("renewing", 0, false), ("expired", 4, false), ("inherited", 0, true), ("expired and inherited", 4, true)]
    {
        let mut leader = Leader::new(BTreeMap::new(), 1);
        let mut node = Node::new(1, &SavedPosition::at(1, 10));
        node.claim(&mut leader, true, false);
        (0..2 * away_ns).for_each(|_| _ = leader.call(r#"{"owners": "g"}"#));
        assert_eq!(leader.call(REPLAY), r#"{"replayed":[true]}"#);
        if changes_leader {
            leader = leader.successor();
            node.fail();
        }
        (0..4).for_each(|_| _ = node.claim(&mut leader, true, true));
        assert!(node.pending.is_open(3) && leader.successor().position().first_open() == 3, "{case}");
    }
}

#[test]
fn replayed_neighbours_stay_acknowledged() {
    let mut leader = Leader::new(BTreeMap::new(), 1);
    let mut node = Node::new(1, &SavedPosition::at(1, 10));
    node.claim(&mut leader, false, false);
    ["3", "5", "4"].into_iter().for_each(|offset| _ = leader.call(&REPLAY.replace('3', offset)));
    node.claim(&mut leader, true, false);
    (3..6).for_each(|offset| assert!(node.pending.done((0, 0), offset)));
    node.claim(&mut leader, true, true);
    assert_eq!(leader.successor().position(), SavedPosition::at(1, 10));
}

#[test]
fn a_name_that_is_created_again_inherits_nothing() {
    let mut leader = Leader::new(BTreeMap::new(), 1);
    let mut old = Node::new(1, &SavedPosition::at(1, 10));
    assert_eq!(old.claim(&mut leader, false, false), Some(Outcome::Known { is_new: true }));
    assert_eq!(leader.call(r#"{"delete": {"kind": null, "name": "g"}}"#), r#"{"deleted":"group"}"#);
    assert_eq!(leader.log, BTreeMap::new());
    Node::new(2, &SavedPosition::at(1, 2)).claim(&mut leader, false, false);
    old.fail();
    assert_eq!(old.claim(&mut leader, true, false), Some(Outcome::Deleted));
    assert_eq!(leader.position().next, 2);
}

#[test]
fn a_node_of_the_previous_release_gets_its_lease() {
    let packed = Line::new(NameKind::Group, "g", "s", &definition(), &SavedPosition::at(1, 5)).pack();
    let mut leader = Leader::new(BTreeMap::new(), 1);
    let start = r#"{"start_of": ["group", "g@s"]}"#;
    assert_eq!(leader.call(start), "null");
    for was_held in [false, true] {
        let claim = serde_json::json!({"position": packed, "payload_filter": null, "owner": null, "required_owner": null,
            "start_ns": 0, "was_held": was_held, "is_wanted": true, "is_stalled": false, "takes_over": false, "end_offset": 0});
        assert_eq!(
            leader.call(&format!(r#"{{"node": 1, "claims": [{claim}]}}"#)),
            format!(r#"[{{"Granted":"{packed}"}}]"#)
        );
    }
    assert_eq!(leader.call(start), "1");
    assert!(leader.log.contains_key("group g@s"));
    leader.registry.handle((), serde_json::from_str(REPLAY).unwrap(), &Stream, leader.now);
    assert!(leader.registry.take_replies()[0].1.is_err(), "that node would ignore a replay");
}
