//! Tests against a model of `pktgen_xmit` in the kernel's `net/core/pktgen.c`, with the options of `samples/pktgen`.

use eventstream_core::frame::{FrameView, Limits, Parser, Transport};
use eventstream_core::memory::Peer;
use eventstream_metrics::PktgenReport;

use super::*;

#[test]
fn header_and_datagram_form_a_frame() {
    for (seconds, micros, sent_ns) in [(1_700_000_000, 250_000, Some(1_700_000_000_250_000_000)), (0, 0, None)] {
        let payload = [MAGIC, 7, seconds, micros, 0].map(u32::to_be_bytes).concat();
        let (head, head_bytes) = head_for(&payload).unwrap();
        let frame = [&head[HEAD_BYTES - head_bytes..], &payload].concat();
        let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
        let mut frames = Vec::new();
        Parser::new(limits, Transport::Udp, Priority::Critical, 1).datagram(&frame, &mut frames).unwrap();
        let view = FrameView::new(&frame[4..], frames[0].shape);
        assert_eq!((frames.len(), view.topic_bytes(), view.payload()), (1, &b"pktgen"[..], &payload[..]));
        assert_eq!(view.sent_time_ns(), sent_ns);
    }
}

#[test]
fn other_datagrams_are_not_mistaken_for_pktgen() {
    assert_eq!(head_for(&MAGIC.to_be_bytes()), None, "too short for a timestamp");
    assert_eq!(head_for(&[0; 64]), None);
    assert_eq!(head_for(&[]), None);
}

struct Host {
    runs: Runs,
    queues: Vec<Recorder>,
    blocked_queue: Option<usize>,
    now: u64,
}

impl Host {
    fn new(queue_count: usize) -> Self {
        let mut runs = Runs::default();
        Self { queues: (0..queue_count).map(|_| runs.recorder()).collect(), runs, blocked_queue: None, now: 0 }
    }

    fn receive(&mut self, flow: u16, numbers: &[u32]) {
        let (host, port) = if flow < 61_440 { (flow >> 8, flow & 0xff) } else { (0, flow) };
        let peer = Peer { address: [host as u8; 16], port };
        let queue = usize::from(flow) % self.queues.len();
        for number in numbers {
            self.queues[queue].note(peer, [MAGIC, *number, 0, 0].map(u32::to_be_bytes).as_flattened(), self.now);
        }
    }

    fn after_ms(&mut self, ms: u64) -> PktgenReport {
        self.now += ms * 1_000_000;
        for (index, queue) in self.queues.iter_mut().enumerate() {
            queue.housekeeping(self.now, self.blocked_queue != Some(index));
        }
        self.runs.collect().unwrap()
    }

    /// Sends 1,000 packets from each thread, and returns the number lost. Each thread's first and last packets arrive.
    /// The network has three paths with different delays, and each flow takes one of them.
    fn run(&mut self, threads: u16, copies: u32, loss_percent: u8, flow_of: fn(u16) -> u16) -> u64 {
        let (mut next, mut lost) = (vec![1; threads.into()], 0);
        let delays = [(); 3].map(|()| fastrand::usize(..1 << fastrand::u8(..10)));
        let mut packets = Vec::new();
        while next.iter().any(|number| *number <= 1000) {
            let thread = fastrand::u16(..threads);
            let (number, flow) = (next[usize::from(thread)], flow_of(thread));
            // A full transmit queue cuts a burst short.
            let end = (number + if fastrand::u8(..8) == 0 { fastrand::u32(1..=copies) } else { copies }).min(1001);
            for sent in number..end {
                if sent > 1 && end <= 1000 && fastrand::u8(..100) < loss_percent {
                    lost += 1;
                } else {
                    packets.push((packets.len() + delays[usize::from(flow) % 3], flow, number));
                }
            }
            next[usize::from(thread)] = end;
        }
        packets.sort_unstable();
        for (_, flow, number) in packets {
            self.receive(flow, &[number]);
            if fastrand::u8(..) == 0 {
                self.after_ms(1);
            }
        }
        lost
    }
}

#[test]
fn the_loss_is_exact_unless_threads_share_flows() {
    type FlowOfThread = fn(u16) -> u16;
    let flows: [(&str, FlowOfThread); _] = [
        ("one flow", |_| 9),
        // On different paths, two ports with long bursts can look like two threads, one of which lost its start.
        ("two ports on one path", |_| 9 + 3 * fastrand::u16(..2)),
        ("random ports", |_| fastrand::u16(9..109)),
        ("random addresses", |_| fastrand::u16(..61_440)),
        ("flow per thread", |thread| thread << 8),
        ("block of ports per thread", |thread| 61_440 + 256 * thread + fastrand::u16(..256)),
    ];
    fastrand::seed(1);
    for (queues, copies) in [(1, 1), (1, 32), (7, 1), (7, 32), (64, 4)] {
        let (mut host, mut total, mut unknown) = (Host::new(queues), 0, 0);
        for (name, flow_of) in flows {
            for (threads, loss_percent) in [(1, 0), (2, 0), (1, 10), (4, 10), (2, 80), (1, 80)] {
                let lost = host.run(threads, copies, loss_percent, flow_of);
                let missing = (threads == 1 || name.ends_with("per thread")).then_some(lost);
                total += missing.unwrap_or(0);
                unknown += u64::from(missing.is_none());
                let report = host.after_ms(300);
                assert_eq!(
                    (report.received + lost, report.missing, report.missing_total, report.unknown_runs),
                    (u64::from(threads) * 1000, missing, total, unknown),
                    "{name}, {threads} threads, {copies} copies, {queues} queues, {loss_percent} % loss"
                );
            }
        }
    }
}

#[test]
fn the_result_does_not_depend_on_when_tallies_are_collected() {
    let cases: [(&[u32], _); 7] = [
        (&[1, 1, 1, 4, 4, 7, 7, 7], Some(1)),
        (&[1, u32::MAX, 0, 2], Some(u64::from(u32::MAX) - 1)),
        // A late start, a single cloned packet, two threads in lockstep, and two restarts without a pause.
        (&[500, 501], None),
        (&[1, 1, 1], None),
        (&[1, 3, 3, 4, 9], None),
        (&[1, 2, 1, 9], None),
        (&[1, 3_000_000_000, 1, 2], None),
    ];
    for (numbers, missing) in cases {
        for split in 1..=numbers.len() {
            let mut host = Host::new(2);
            host.receive(0, &numbers[..split]);
            host.after_ms(1);
            host.receive(0, &numbers[split..]);
            assert_eq!(host.after_ms(300).missing, missing, "{numbers:?} at {split}");
        }
    }
}

#[test]
fn overtaking_is_distinguished_from_duplicates_and_other_threads() {
    // Each case follows the numbers 1 to 200 from the first port, and lists the offsets of ports and their numbers.
    let cases: [(_, &[(u16, u32)], _); _] = [
        ("overtaking at the end", &[(1, 203), (2, 201)], Some(1)),
        ("overtaking at a wraparound", &[(0, u32::MAX - 1), (1, 1), (2, u32::MAX), (0, 0)], Some((1 << 32) + 1 - 204)),
        ("a late duplicate", &[(1, 202), (0, 200)], None),
        ("a restart on another port", &[(0, 300), (1, 1)], None),
        ("a thread without a start on the same port", &[(0, 300), (0, 250)], None),
        ("a thread without a start in another block", &[(0, 300), (256, 250)], None),
    ];
    for (name, packets, missing) in cases {
        let mut host = Host::new(1);
        host.receive(61_440, &Vec::from_iter(1..=200));
        for (offset, number) in packets {
            host.receive(61_440 + offset, &[*number]);
            host.after_ms(1);
        }
        assert_eq!(host.after_ms(300).missing, missing, "{name}");
    }
}

#[test]
fn gaps_are_not_counted_live_once_flows_overtake() {
    let mut host = Host::new(1);
    for (flow, numbers, missing) in [(0, [1, 3], Some(1)), (0, [5, 9], Some(5)), (1, [4, 11], None)] {
        host.receive(flow, &numbers);
        assert_eq!(host.after_ms(1).missing, missing, "{numbers:?}");
    }
    assert_eq!(host.after_ms(1).missing_total, 5);
    assert_eq!(host.after_ms(300).missing, Some(5));
}

#[test]
fn overtaken_packets_fill_their_gaps_after_a_stall() {
    let mut host = Host::new(1);
    host.receive(61_440, &Vec::from_iter((1..=200).chain([203])));
    host.receive(61_441, &[201]);
    assert_eq!(host.after_ms(300).missing, Some(1));
    host.receive(61_441, &[202, 204]);
    let report = host.after_ms(300);
    assert_eq!((report.received, report.missing, report.missing_total), (204, Some(0), 0));
    host.receive(61_440, &[2, 3]);
    assert_eq!(host.after_ms(300).received, 2, "a restart that lost its first packet");
}

#[test]
fn a_second_thread_on_another_queue_does_not_fill_the_gaps() {
    let mut host = Host::new(2);
    host.receive(0, &[1, 2, 5]);
    host.receive(1, &[2, 3]);
    assert_eq!(host.after_ms(300).missing, None);
}

#[test]
fn packets_in_a_blocked_queue_are_not_missing() {
    let mut host = Host { blocked_queue: Some(1), ..Host::new(2) };
    host.receive(0, &[1, 3]);
    assert_eq!(host.after_ms(5000).missing, None);
    host.blocked_queue = None;
    host.receive(1, &[2]);
    assert_eq!(host.after_ms(300).missing, Some(0));
}

#[test]
fn a_run_on_one_queue_is_counted_live_and_across_pauses() {
    let mut host = Host::new(2);
    host.receive(0, &[1, 3]);
    assert_eq!(host.after_ms(200).missing, None);
    for (number, ms, missing) in [(5, 200, 2), (6, 1000, 2), (8, 1000, 3)] {
        host.receive(0, &[number]);
        let report = host.after_ms(ms);
        assert_eq!((report.missing, report.missing_total), (Some(missing), missing));
        assert_eq!(report.duration_ns, host.now - ms * 1_000_000);
    }
}

#[test]
fn runs_without_a_clear_start_are_not_merged() {
    let mut host = Host::new(1);
    let runs: [(&[u32], _); 5] =
        [(&[1, 2, 4], Some(1)), (&[2, 3], None), (&[1], None), (&[1, 3, 3], None), (&[1, 3, 3], Some(1))];
    for (numbers, missing) in runs {
        host.receive(0, numbers);
        let report = host.after_ms(300);
        assert_eq!((report.received, report.missing), (numbers.len() as u64, missing), "{numbers:?}");
    }
    host.receive(1, &[1]);
    host.receive(0, &[5]);
    assert_eq!(host.after_ms(300).missing, None, "one sender starts as another resumes");
}

#[test]
fn a_shutdown_completes_the_run() {
    let mut host = Host::new(2);
    for number in [1, 2, 4] {
        host.receive(0, &[number]);
        host.queues[0].housekeeping(0, true);
    }
    host.queues.into_iter().for_each(Recorder::close);
    assert_eq!(host.runs.collect().unwrap().to_string(), "pktgen: 1 of the run's first 4 packets missing");
}
