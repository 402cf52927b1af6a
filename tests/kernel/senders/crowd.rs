//! One sender at full speed takes nothing from a hundred well-behaved ones.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use eventstream::topology::confine;
use eventstream_tests::engine_process::sum;
use eventstream_tests::veth;
use rustix::thread::{CpuSet, sched_getaffinity};
use serde_json::Value;

use super::{INPUT, SENDER, Way, ip, over_each_way, sender, start};

const CROWD: usize = 100;
/// Datagrams a second of each.
const PACE: u32 = 1_000;
/// Of these many, a hundred times a second.
const BATCH: u32 = PACE / 100;
const ROUNDS: u32 = 300;
const DATAGRAM: &[u8] = b"one of the crowd";
const FLOODED: u16 = INPUT + 1;

/// Makes the kernel cut each message into datagrams of this size: a batch is one call, and what is left of the CPU is the flood's.
fn send_in_segments(socket: &UdpSocket, bytes: i32) {
    let size = size_of_val(&bytes) as libc::socklen_t;
    let value = std::ptr::from_ref(&bytes).cast();
    // SAFETY: the kernel reads `size` bytes, those of a live number.
    let answer = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, value, size) };
    assert_eq!(answer, 0, "UDP_SEGMENT");
}

/// Each hundredth of a second a batch from each of the crowd; a late round is made up for. Returns how long it took.
fn send_at_pace(crowd: &[UdpSocket]) -> Duration {
    let batch = DATAGRAM.repeat(BATCH as usize);
    let start = Instant::now();
    for round in 0..ROUNDS {
        let due = start + Duration::from_millis(10) * round;
        if let Some(early) = due.checked_duration_since(Instant::now()) {
            std::thread::sleep(early);
        }
        crowd.iter().for_each(|socket| assert_eq!(socket.send(&batch).unwrap(), batch.len()));
    }
    start.elapsed()
}

/// Keeps this thread, and those it starts, on the last CPU. A veth queue holds 256 packets, and the CPU that began to empty it goes on alone:
/// whenever that one pauses, a sender on another CPU overruns the link, and the engine never sees those packets.
fn send_from_one_cpu() {
    let allowed = sched_getaffinity(None).unwrap();
    let last = (0..CpuSet::MAX_CPU).rfind(|cpu| allowed.is_set(*cpu)).unwrap();
    confine(&[last as u32]).unwrap();
}

/// Ends the flood, also when the test fails.
struct EndOfFlood<'a>(&'a AtomicBool);

impl Drop for EndOfFlood<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn flood(socket: &UdpSocket, until: &AtomicBool) -> u64 {
    let mut sent = 0;
    while !until.load(Ordering::Relaxed) {
        // Full buffers on the way are this sender's own problem.
        sent += u64::from(socket.send(b"as fast as it goes").is_ok());
    }
    sent
}

fn received(report: &Value, input: usize) -> u64 {
    report["ledger"]["inputs"][input]["datagrams"]["received"].as_u64().unwrap_or(0)
}

#[test]
fn a_flood_takes_nothing_from_a_hundred_others() {
    const TEST: &str = "a_flood_takes_nothing_from_a_hundred_others";
    let _turn = veth::turn();
    over_each_way(TEST, 2, |way, link| {
        let addresses: Vec<String> = (100..100 + CROWD).map(|last| format!("198.18.0.{last}")).collect();
        for address in addresses.clone() {
            link.at_sender(move || ip(&format!("addr add {address}/24 dev {SENDER}")).unwrap());
        }
        let config = format!(
            "udp: {{rate_per_source: {}, burst_per_source: {PACE}}}\n\
             inputs: [{{udp_port: {INPUT}, format: datagram, topic: crowd}}, {{udp_port: {FLOODED}, format: datagram, topic: flood}}]\n",
            2 * PACE
        );
        let Some(engine) = start(TEST, way, &config) else { return };
        let crowd: Vec<UdpSocket> = addresses.iter().map(|address| sender(link, address, INPUT)).collect();
        crowd.iter().for_each(|socket| send_in_segments(socket, DATAGRAM.len() as i32));
        let flooder = sender(link, "198.18.0.2", FLOODED);
        let is_over = AtomicBool::new(false);
        send_from_one_cpu();
        let (lasted, flooded) = std::thread::scope(|scope| {
            let flooding = scope.spawn(|| flood(&flooder, &is_over));
            let end = EndOfFlood(&is_over);
            let lasted = send_at_pace(&crowd);
            drop(end);
            (lasted, flooding.join().unwrap())
        });
        let sent = u64::from(ROUNDS * BATCH) * CROWD as u64;
        let what = format!("{way:?}: {sent} datagrams of the crowd, with a flood of {flooded}");
        engine.wait_until(&what, |report| received(report, 0) >= sent);
        let ended = engine.drain();
        let received = [received(&ended.report, 0), received(&ended.report, 1)];
        ended.assert_balanced();
        let datagrams = &ended.report["ledger"]["datagrams"];
        println!(
            "{way:?}: crowd {sent} in {lasted:?}, of these received {}; flood {flooded}, of these received {}",
            received[0], received[1]
        );
        assert_eq!(received[0], sent, "{way:?}, with a flood of {flooded}: {datagrams:#}");
        assert!(received[1] < flooded / 4, "the flood was none: {flooded}");
        assert_eq!(sum(&ended.report, "/events/lost"), 0);
        if way == Way::Xdp {
            assert!(ended.count("/datagrams/source_over_rate") > 0, "{datagrams:#}");
        }
    });
}
