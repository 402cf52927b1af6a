//! Tests that consumers on a shared reader can sleep without missing records.

use super::*;

const NAMES: u64 = 6;
const ACK_WAIT_NS: Nanos = 5_000_000_000;

/// Creates one group per connection at the end of an empty log. Each group's topic is its connection number.
fn riding() -> World {
    let mut world = World::new(0, Vec::new());
    for name in 0..NAMES {
        let asked = format!(r#"{{"sub":1,"filter":"{name}","group":"g{name}","max_in_flight":2,"ack_wait_ms":5000}}"#);
        world.join(name, &asked).unwrap();
    }
    assert_eq!((world.step(), world.awake()), (0, 0));
    world
}

impl World {
    fn awake(&self) -> usize {
        self.names.agenda.awake.len()
    }

    fn offsets(&self) -> Vec<u64> {
        self.names.list(&self.streams).iter().map(|name| name.position.offset).collect()
    }
}

#[test]
fn sleeping_names_pass_the_records_of_others_in_the_list_and_on_disk() {
    let mut world = riding();
    append(&mut world.log, "other", 3);
    append(&mut world.log, "1", 1);
    append(&mut world.log, "other", 3);
    assert_eq!((world.step(), world.awake()), (1, 0));
    assert_eq!(world.offsets(), [7, 3, 7, 7, 7, 7]);
    world.now = world.names.due().unwrap();
    world.step();
    assert!(
        world.on_disk().iter().all(|saved| saved.next == 7 && saved.undone.len() == usize::from(saved.name == "g1"))
    );
}

#[test]
fn a_name_without_room_stays_behind_and_rides_again() {
    let mut world = riding();
    append(&mut world.log, "1", 3);
    append(&mut world.log, "2", 1);
    assert_eq!((world.step(), world.step(), world.awake()), (3, 0, 0));
    assert!(world.names.done((1, 1), &[0, 1], world.now));
    assert_eq!((world.step(), world.step(), world.awake()), (1, 0, 0));
    append(&mut world.log, "1", 1);
    assert_eq!((world.step(), world.offsets()), (1, vec![5, 2, 3, 5, 5, 5]));
}

#[test]
fn a_timer_wakes_a_sleeping_group() {
    let mut world = riding();
    append(&mut world.log, "1", 1);
    assert_eq!((world.step(), world.awake()), (1, 0));
    world.now += SAVE_AFTER_NS;
    assert_eq!((world.step(), world.names.due()), (0, Some(ACK_WAIT_NS)));
    world.now = ACK_WAIT_NS;
    assert_eq!(world.step(), 1, "the record is redelivered");
}

#[test]
fn a_name_whose_socket_has_filled_in_its_sleep_gets_its_record_later() {
    let mut world = riding();
    world.clients.get_mut(&1).unwrap().say(|out| out.push(0));
    append(&mut world.log, "1", 1);
    append(&mut world.log, "2", 1);
    assert_eq!((world.step(), world.offsets()), (1, vec![2, 0, 1, 2, 2, 2]));
    world.clients.get_mut(&1).unwrap().flush();
    assert_eq!((world.step(), world.step(), world.awake()), (1, 0, 0));
}

#[test]
fn a_name_whose_member_leaves_keeps_its_place() {
    let mut world = riding();
    append(&mut world.log, "other", 2);
    world.step();
    world.names.leave((1, 1), world.now);
    append(&mut world.log, "1", 1);
    assert_eq!((world.step(), world.offsets()), (0, vec![3, 2, 3, 3, 3, 3]));
    world.join(1, r#"{"sub":1,"filter":"1","group":"g1"}"#).unwrap();
    assert_eq!((world.step(), world.step()), (1, 0));
    append(&mut world.log, "1", 1);
    assert_eq!(world.step(), 1, "the filter must match only once after rejoining");
}

#[test]
fn every_sleeping_name_is_told_of_damage() {
    let mut world = riding();
    append(&mut world.log, "other", 1);
    append(&mut world.log, "1", 1);
    let files = std::fs::read_dir(world.folder.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
    let segment = files.into_iter().find(|path| path.extension().is_some_and(|ending| ending == "segment")).unwrap();
    let file = std::fs::File::options().write(true).open(segment).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"damage", crate::storage::format::HEADER_BYTES as u64 + 16)
        .unwrap();
    assert_eq!(world.step(), 0);
    assert!(world.clients.values().all(|client| client.waiting_bytes() > 0), "every socket has a buffered gap notice");
    world.clients.values_mut().for_each(|client| _ = client.flush());
    assert_eq!((world.step(), world.offsets()), (1, vec![2, 1, 2, 2, 2, 2]));
}
