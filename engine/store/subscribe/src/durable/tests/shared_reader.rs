//! Tests that consumers on a shared reader can sleep without missing records.

use super::*;

const NAMES: u64 = 6;
const ACK_WAIT_NS: Nanos = 5_000_000_000;

/// Creates one group per connection at the end of an empty log. Each group's topic is its connection number.
fn shared_reader() -> Fixture {
    let mut fixture = Fixture::new(0, Vec::new());
    for name in 0..NAMES {
        let asked = format!(r#"{{"sub":1,"filter":"{name}","group":"g{name}","max_in_flight":2,"ack_wait_ms":5000}}"#);
        fixture.join(name, &asked).unwrap();
    }
    assert_eq!((fixture.step(), fixture.awake()), (0, 0));
    fixture
}

impl Fixture {
    fn awake(&self) -> usize {
        self.names.table.schedule.awake.len()
    }
}

#[test]
fn sleeping_consumers_advance_past_unrelated_records() {
    let mut fixture = shared_reader();
    fixture.wait_for_timer();
    append(&mut fixture.log, "other", 3);
    append(&mut fixture.log, "1", 1);
    append(&mut fixture.log, "other", 3);
    assert_eq!((fixture.step(), fixture.awake()), (1, 0));
    assert_eq!(fixture.offsets(), [7, 3, 7, 7, 7, 7]);
    fixture.wait_for_timer();
    let saved = Vec::from_iter(fixture.on_disk().iter().map(|position| position.next));
    assert_eq!(saved, [0, 7, 0, 0, 0, 0], "idle groups write nothing");
}

#[test]
fn a_full_consumer_detaches_and_reattaches() {
    let mut fixture = shared_reader();
    append(&mut fixture.log, "1", 3);
    append(&mut fixture.log, "2", 1);
    assert_eq!((fixture.step(), fixture.step(), fixture.awake()), (3, 0, 0));
    assert!(fixture.done((1, 1), &[0, 1]));
    assert_eq!((fixture.step(), fixture.step(), fixture.awake()), (1, 0, 0));
    append(&mut fixture.log, "1", 1);
    assert_eq!((fixture.step(), fixture.offsets()), (1, vec![5, 2, 3, 5, 5, 5]));
}

#[test]
fn a_timer_wakes_a_sleeping_group() {
    let mut fixture = shared_reader();
    append(&mut fixture.log, "1", 1);
    assert_eq!((fixture.step(), fixture.awake()), (1, 0));
    fixture.now += SAVE_AFTER_NS;
    assert_eq!((fixture.step(), fixture.names.due(fixture.now)), (0, Some(ACK_WAIT_NS)));
    fixture.now = ACK_WAIT_NS;
    assert_eq!(fixture.step(), 1, "the record is redelivered");
}

#[test]
fn a_sleeping_consumer_with_a_full_socket_gets_its_record_later() {
    let mut fixture = shared_reader();
    fixture.clients.get_mut(&1).unwrap().push_control(|out| out.push(0));
    append(&mut fixture.log, "1", 1);
    append(&mut fixture.log, "2", 1);
    assert_eq!((fixture.step(), fixture.offsets()), (1, vec![2, 0, 1, 2, 2, 2]));
    fixture.clients.get_mut(&1).unwrap().flush();
    assert_eq!((fixture.step(), fixture.step(), fixture.awake()), (1, 0, 0));
}

#[test]
fn a_consumer_keeps_its_position_when_its_member_leaves() {
    let mut fixture = shared_reader();
    append(&mut fixture.log, "other", 2);
    fixture.step();
    fixture.names.table.leave((1, 1), true);
    append(&mut fixture.log, "1", 1);
    assert_eq!((fixture.step(), fixture.offsets()), (0, vec![3, 2, 3, 3, 3, 3]));
    fixture.join(1, r#"{"sub":1,"filter":"1","group":"g1"}"#).unwrap();
    assert_eq!((fixture.step(), fixture.step()), (1, 0));
    append(&mut fixture.log, "1", 1);
    assert_eq!(fixture.step(), 1, "the filter must match only once after rejoining");
}

#[test]
fn every_sleeping_consumer_is_notified_of_corruption() {
    let mut fixture = shared_reader();
    append(&mut fixture.log, "other", 1);
    append(&mut fixture.log, "1", 1);
    let files = std::fs::read_dir(fixture.directory.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
    let segment = files.into_iter().find(|path| path.extension().is_some_and(|ending| ending == "segment")).unwrap();
    let file = std::fs::File::options().write(true).open(segment).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"broken", eventstream_storage::format::HEADER_BYTES as u64 + 16)
        .unwrap();
    assert_eq!(fixture.step(), 0);
    assert!(
        fixture.clients.values().all(|client| client.waiting_bytes() > 0),
        "every socket has a buffered gap notice"
    );
    fixture.clients.values_mut().for_each(|client| _ = client.flush());
    assert_eq!((fixture.step(), fixture.offsets()), (1, vec![2, 1, 2, 2, 2, 2]));
}
