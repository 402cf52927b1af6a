//! Tests of multi-buffer packets with fake rings.

use super::*;

const JUMBO_SLOT: usize = 16 << 10;
const LINES_PORT: u16 = 515;

fn jumbo_bench(jumbo_slots: usize) -> Bench {
    let mut bench = bench(256, 4096);
    let spec = PoolSpec { slot_bytes: JUMBO_SLOT, reliable: false };
    let pool = FramePool::new(1, Region::map(jumbo_slots * JUMBO_SLOT).unwrap(), &spec);
    bench.frames = Frames::new(&[&bench.intake.pool, &pool]);
    let config = format!("inputs: [{{udp_port: {LINES_PORT}, format: lines, topic: lines}}]");
    let cell = InputCell::new(&eventstream_config::Config::parse(&config, "test").unwrap().inputs);
    let inputs = InputReader::new(cell, 8082, bench.intake.parser.clone());
    bench.intake = bench.intake.with_jumbo_pool(pool).with_inputs(inputs);
    bench.backend = bench.backend.reassembling();
    bench.step();
    bench
}

fn packet_with_event(payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode(&mut frame, &FrameHeader::new(Priority::High), b"t", payload);
    packet(&frame)
}

impl Bench {
    /// Delivers a packet in as many frames as it needs.
    fn deliver_in_frames(&mut self, packet: &[u8]) {
        let frames = packet.chunks(SLOT - HEADROOM);
        let last = frames.len() - 1;
        for (index, frame) in frames.enumerate() {
            self.deliver(frame);
            self.rings.kernel.lock().unwrap().rx.back_mut().unwrap().continues = index < last;
        }
    }

    /// Runs until all packets are ingested, checks that no slot has leaked, and returns the events' payloads.
    fn payloads(&mut self) -> Vec<Vec<u8>> {
        let mut payloads = Vec::new();
        for _ in 0..100 {
            // The second cycle finds any slots still in use.
            self.step();
            self.step();
            let taken = self.take();
            payloads.extend(taken.iter().map(|event| self.frames.view(event).payload().to_vec()));
            self.release(taken);
        }
        for pool in [&mut self.intake.pool, self.intake.jumbo_pool.as_mut().unwrap()] {
            pool.reclaim();
            assert_eq!(pool.free() + pool.kernel(), pool.slots());
        }
        payloads
    }
}

#[test]
fn jumbo_packets_stay_in_order_across_batches_and_while_slots_are_short() {
    let mut bench = jumbo_bench(2);
    let sizes = [8_900, 10, 1_800, 16_000, 20].into_iter().cycle().take(30);
    let sent: Vec<Vec<u8>> =
        sizes.zip(0..).map(|(size, seed)| (0..size).map(|at| (at / 7 + seed) as u8).collect()).collect();
    sent.iter().for_each(|payload| bench.deliver_in_frames(&packet_with_event(payload)));
    assert!(bench.payloads() == sent);
    assert_eq!((bench.count(Counter::DATAGRAMS_CONSUMED), bench.count(Counter::DATAGRAMS_PARSED)), (30, 30));
}

#[test]
fn splitting_a_jumbo_datagram_resumes_in_the_jumbo_pool() {
    let mut bench = jumbo_bench(1);
    let mut lines: Vec<Vec<u8>> = (0..2_000).map(|number| number.to_string().into_bytes()).collect();
    lines.push(vec![b'x'; 5_000]);
    let mut packet = packet(&lines.join(&b'\n'));
    packet[36..38].copy_from_slice(&LINES_PORT.to_be_bytes());
    bench.deliver_in_frames(&packet);
    bench.deliver(&packet_with_event(b"after"));
    lines.push(b"after".to_vec());
    assert!(bench.payloads() == lines);
}

#[test]
fn an_incomplete_or_oversized_jumbo_packet_counts_once() {
    let mut bench = jumbo_bench(2);
    bench.deliver_in_frames(&packet_with_event(&[1; 8_000])[..7_000]);
    bench.deliver_in_frames(&packet_with_event(&[2; JUMBO_SLOT]));
    bench.deliver_in_frames(&packet_with_event(&[3; 60_000]));
    bench.deliver_in_frames(&packet_with_event(&[4; 3_000]));
    assert!(bench.payloads() == [[4; 3_000]]);
    assert_eq!(bench.count(Counter::datagram_malformed(MalformedReason::PacketHeaders)), 3);
    assert_eq!(bench.count(Counter::DATAGRAMS_CONSUMED), 4);
}
