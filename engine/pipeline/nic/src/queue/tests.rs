use super::super::fake::FakeRings;
use super::*;
use eventstream_core::memory::{PoolSpec, Region};

const SLOT: usize = 2048;

fn queue(slots: usize, fill_capacity: usize) -> (XskQueue<FakeRings>, FakeRings, FramePool) {
    let spec = PoolSpec { slot_bytes: SLOT, reliable: false };
    let pool = FramePool::new(0, Region::map(slots * SLOT).unwrap(), &spec);
    let rings = FakeRings::new(fill_capacity);
    (XskQueue::new(rings.clone(), &pool), rings, pool)
}

fn name(rings: &FakeRings, address: u64, length: u64, continues: bool) {
    rings.kernel.lock().unwrap().rx.push_back(Descriptor { address, length, continues });
}

#[test]
fn the_fill_ring_is_topped_up_to_its_capacity() {
    let (mut queue, rings, mut pool) = queue(256, 128);
    assert_eq!(queue.fill(&mut pool), 128);
    assert_eq!((pool.free(), pool.kernel()), (128, 128));
    assert!(!queue.lacks_frames());
    assert_eq!(queue.fill(&mut pool), 0);
    for _ in 0..FILL_BURST - 1 {
        rings.deliver(SLOT as u64, 256, 60).unwrap();
    }
    assert_eq!(queue.fill(&mut pool), 0, "fewer than a burst are not worth a write to the ring");
    rings.deliver(SLOT as u64, 256, 60).unwrap();
    assert_eq!(queue.fill(&mut pool), FILL_BURST);
}

#[test]
fn with_no_free_slot_it_starves_and_recovers() {
    let (mut queue, rings, mut pool) = queue(64, 64);
    assert_eq!(queue.fill(&mut pool), 64);
    assert!(!queue.is_starving(&pool));
    let mut batch = XskQueue::<FakeRings>::empty_batch();
    for _ in 0..64 {
        rings.deliver(SLOT as u64, 256, 60).unwrap();
    }
    let received: usize = (0..64 / BURST).map(|_| queue.receive(&mut pool, &mut batch).packets).sum();
    assert_eq!(received, 64);
    assert_eq!(queue.fill(&mut pool), 0);
    assert!(queue.is_starving(&pool) && queue.lacks_frames());
    batch.drain(..).for_each(|received| pool.give_back(received.slot));
    assert_eq!(queue.fill(&mut pool), 64);
    assert!(!queue.is_starving(&pool));
}

#[test]
fn a_refused_refill_returns_its_slots() {
    let (mut queue, rings, mut pool) = queue(64, 64);
    struct RejectingRings(FakeRings);
    // A ring that reports free entries but rejects every refill.
    impl Rings for RejectingRings {
        fn fill_room(&mut self, _wanted: u32) -> u32 {
            64
        }
        unsafe fn fill(&mut self, _slots: &[u32]) -> bool {
            false
        }
        fn needs_wakeup(&self) -> bool {
            false
        }
        fn wake(&mut self) -> io::Result<()> {
            self.0.wake()
        }
        fn receive(&mut self, limit: usize) -> usize {
            self.0.receive(limit)
        }
        fn descriptor(&self, index: usize) -> Descriptor {
            self.0.descriptor(index)
        }
        fn statistics(&self) -> io::Result<XskStatistics> {
            self.0.statistics()
        }
        fn file(&self) -> Option<BorrowedFd<'_>> {
            None
        }
    }
    let mut rejecting = XskQueue::new(RejectingRings(rings), &pool);
    assert_eq!(rejecting.fill(&mut pool), 0);
    assert_eq!(pool.free(), 64);
    assert_eq!(queue.fill(&mut pool), 64);
}

#[test]
fn invalid_descriptors_are_rejected() {
    let (mut queue, rings, mut pool) = queue(64, 32);
    queue.fill(&mut pool);
    let slot = *rings.kernel.lock().unwrap().fill.front().unwrap();
    let start = u64::from(slot) * SLOT as u64;
    let not_given = (0..64).find(|s| !rings.kernel.lock().unwrap().fill.contains(s)).unwrap();
    name(&rings, u64::MAX, 60, false);
    name(&rings, 64 * SLOT as u64, 60, false);
    name(&rings, u64::from(not_given) * SLOT as u64, 60, false);
    name(&rings, start + 256, SLOT as u64 - 255, false); // one byte beyond its slot
    name(&rings, start + 256, 60, false); // duplicate descriptor
    let mut batch = XskQueue::<FakeRings>::empty_batch();
    let receipt = queue.receive(&mut pool, &mut batch);
    assert_eq!(receipt, Receipt { packets: 0, in_pieces: 0, invalid: 5 });
    assert_eq!((pool.free(), pool.kernel()), (33, 31));
    let whole = u64::from(*rings.kernel.lock().unwrap().fill.back().unwrap()) * SLOT as u64;
    name(&rings, whole, SLOT as u64, false);
    assert_eq!(queue.receive(&mut pool, &mut batch).packets, 1);
    let received = batch.pop_front().unwrap();
    assert_eq!((received.offset, received.length), (0, SLOT));
    pool.give_back(received.slot);
}

#[test]
fn a_multi_frame_packet_counts_once_and_leaks_no_frames() {
    let (mut queue, rings, mut pool) = queue(64, 32);
    queue.fill(&mut pool);
    let slots: Vec<u32> = rings.kernel.lock().unwrap().fill.iter().copied().collect();
    for (slot, continues) in slots.iter().zip([true, true, false, false]) {
        name(&rings, u64::from(*slot) * SLOT as u64 + 256, 60, continues);
    }
    let mut batch = XskQueue::<FakeRings>::empty_batch();
    let receipt = queue.receive(&mut pool, &mut batch);
    assert_eq!(receipt, Receipt { packets: 1, in_pieces: 1, invalid: 0 });
    assert_eq!(batch[0].slot.index(), slots[3]);
    assert_eq!(pool.free(), 32 + 3);
    batch.drain(..).for_each(|received| pool.give_back(received.slot));
}

#[test]
fn the_kernel_is_woken_only_on_request() {
    let (mut queue, rings, mut pool) = queue(64, 64);
    queue.fill(&mut pool);
    assert!(!queue.wake_if_asked());
    rings.kernel.lock().unwrap().needs_wakeup = true;
    assert!(queue.wake_if_asked());
    assert!(!queue.wake_if_asked());
    assert_eq!(rings.kernel.lock().unwrap().calls, ["fill", "fill", "wake"]);
}

#[test]
fn rings_are_replaced_after_the_old_ones_are_drained() {
    let (mut queue, old, mut pool) = queue(64, 64);
    queue.fill(&mut pool);
    old.kernel.lock().unwrap().statistics.rx_dropped = 5;
    let mut batch = XskQueue::<FakeRings>::empty_batch();
    assert!(queue.receive(&mut pool, &mut batch).is_empty());
    // This packet was steered just before the socket was closed, after the poll above.
    old.deliver(SLOT as u64, 256, 60).unwrap();
    let new = FakeRings::new(64);
    new.kernel.lock().unwrap().statistics.rx_dropped = 2;
    let renewal = queue.renewals().next().unwrap();
    renewal.offer(new.clone());
    assert!(!queue.renew(&mut pool));
    assert_eq!(queue.receive(&mut pool, &mut batch).packets, 1);
    assert!(!queue.renew(&mut pool), "the old ring may hold more packets");
    assert!(queue.receive(&mut pool, &mut batch).is_empty());
    assert!(queue.renew(&mut pool) && !renewal.is_offered());
    // The control thread attaches the program right away, so the kernel must own every slot except the one in use.
    assert_eq!((new.kernel.lock().unwrap().fill.len(), pool.kernel()), (63, 63));
    assert_eq!(queue.statistics().unwrap().rx_dropped, 7);
    assert_eq!(renewal.rounds(), 3);
    batch.drain(..).for_each(|received| pool.give_back(received.slot));
    assert!(!queue.renew(&mut pool));
}

#[test]
#[should_panic(expected = "belongs to another queue")]
fn a_pool_over_other_memory_is_refused() {
    let (mut queue, _rings, _pool) = queue(64, 64);
    let spec = PoolSpec { slot_bytes: SLOT, reliable: false };
    let mut other = FramePool::new(0, Region::map(64 * SLOT).unwrap(), &spec);
    queue.fill(&mut other);
}

#[test]
fn a_zero_copy_socket_keeps_frames_for_the_nic_however_many_the_engine_holds() {
    let (_, rings, mut pool) = queue(1024, 1024);
    rings.kernel.lock().unwrap().is_zero_copy = true;
    let (mut queue, mut held) = (XskQueue::new(rings.clone(), &pool), Batch::new());
    queue.keep_for_copies();
    let rx_ring = zero_copy_rx_ring(1024, 256) as usize;
    for _ in 0..100 {
        queue.fill(&mut pool);
        while rings.kernel.lock().unwrap().rx.len() < rx_ring {
            rings.deliver(SLOT as u64, 256, 60).unwrap();
        }
        assert!(rings.kernel.lock().unwrap().fill.len() >= 256);
        queue.receive(&mut pool, &mut held);
    }
    assert!(queue.is_throttled() && queue.is_starving(&pool));
    held.drain(..).for_each(|received| pool.give_back(received.slot));
    queue.fill(&mut pool);
    assert_eq!(queue.receive(&mut pool, &mut held).packets, BURST);
    held.drain(..).for_each(|received| pool.give_back(received.slot));
}

#[test]
fn sockets_that_share_a_pool_take_turns_and_keep_their_own_frames() {
    // The last UMEM of the pool has no socket.
    let (_, _, mut pool) = queue(3 * 128, 0);
    let all = [FakeRings::new(128), FakeRings::new(128), FakeRings::new(128)];
    let (mut queue, mut batch) = (XskQueue::sharing(128, &pool), Batch::new());
    all[..2].iter().for_each(|rings| queue.add(rings.clone(), &mut pool));
    all[..2].iter().for_each(|rings| (0..2 * BURST).for_each(|_| _ = rings.deliver(SLOT as u64, 256, 60).unwrap()));
    (0..4).for_each(|_| _ = queue.receive(&mut pool, &mut batch));
    let turns: Vec<u32> = batch.iter().step_by(BURST).map(|received| received.slot.index() / 128).collect();
    assert_eq!(turns, [1, 0, 1, 0]);
    batch.drain(..).for_each(|received| pool.give_back(received.slot));

    queue.renewals().nth(1).unwrap().offer(all[2].clone());
    assert!(!queue.renew(&mut pool) && queue.receive(&mut pool, &mut batch).is_empty() && queue.renew(&mut pool));
    for (rings, slots) in [(&all[0], 0..128), (&all[2], 128..256)] {
        let mut filled = Vec::from(rings.kernel.lock().unwrap().fill.clone());
        filled.sort_unstable();
        assert!(filled.into_iter().eq(slots));
    }
}
