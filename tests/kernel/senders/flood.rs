//! Tests that one flooding sender causes no loss for a hundred well-behaved senders.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use eventstream_core::runtime::confine;
use eventstream_tests::engine_process::sum;
use eventstream_tests::veth;
use rustix::thread::{CpuSet, sched_getaffinity};
use serde_json::Value;

use super::{INPUT, ReceivePath, SENDER, for_each_path, ip, sender, start};

const PACED_SENDERS: usize = 100;
/// Datagrams per second from each well-behaved sender.
const PACE: u32 = 1_000;
/// Datagrams per batch. Each sender sends 100 batches per second.
const BATCH: u32 = PACE / 100;
const ROUNDS: u32 = 300;
const DATAGRAM: &[u8] = b"one of the crowd";
const FLOODED: u16 = INPUT + 1;

/// Makes the kernel split each message into datagrams of `bytes` bytes. A batch then takes one system call, which
/// leaves more CPU for the flood.
fn send_in_segments(socket: &UdpSocket, bytes: i32) {
    let size = size_of_val(&bytes) as libc::socklen_t;
    let value = std::ptr::from_ref(&bytes).cast();
    // SAFETY: `value` points to a live integer of `size` bytes.
    let answer = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, value, size) };
    assert_eq!(answer, 0, "UDP_SEGMENT");
}

/// Sends a batch from each socket every 10 ms, catching up after delays. Returns the elapsed time.
fn send_at_pace(paced: &[UdpSocket]) -> Duration {
    let batch = DATAGRAM.repeat(BATCH as usize);
    let start = Instant::now();
    for round in 0..ROUNDS {
        let due = start + Duration::from_millis(10) * round;
        if let Some(early) = due.checked_duration_since(Instant::now()) {
            std::thread::sleep(early);
        }
        paced.iter().for_each(|socket| assert_eq!(socket.send(&batch).unwrap(), batch.len()));
    }
    start.elapsed()
}

/// Pins this thread, and any that it starts, to the last CPU. A veth queue holds 256 packets and is drained by a single
/// CPU. If that CPU pauses, a sender on another CPU overflows the queue, and the engine never sees those packets.
fn send_from_one_cpu() {
    let allowed = sched_getaffinity(None).unwrap();
    let last = (0..CpuSet::MAX_CPU).rfind(|cpu| allowed.is_set(*cpu)).unwrap();
    confine(&[last as u32]).unwrap();
}

/// Guard that stops the flood, even if the test fails.
struct StopFlood<'a>(&'a AtomicBool);

impl Drop for StopFlood<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn flood(socket: &UdpSocket, until: &AtomicBool) -> u64 {
    let mut sent = 0;
    while !until.load(Ordering::Relaxed) {
        // Ignore errors from full buffers, which only affect this sender.
        sent += u64::from(socket.send(b"as fast as it goes").is_ok());
    }
    sent
}

fn received(report: &Value, input: usize) -> u64 {
    report["ledger"]["inputs"][input]["datagrams"]["received"].as_u64().unwrap_or(0)
}

#[test]
fn a_flood_causes_no_loss_for_other_senders() {
    const TEST: &str = "a_flood_causes_no_loss_for_other_senders";
    let _turn = veth::turn();
    for_each_path(TEST, 2, |path, link| {
        let addresses: Vec<String> = (100..100 + PACED_SENDERS).map(|last| format!("198.18.0.{last}")).collect();
        for address in addresses.clone() {
            link.at_sender(move || ip(&format!("addr add {address}/24 dev {SENDER}")).unwrap());
        }
        let config = format!(
            "udp: {{rate_per_source: {}, burst_per_source: {PACE}}}\n\
             inputs: [{{udp_port: {INPUT}, format: datagram, topic: crowd}}, {{udp_port: {FLOODED}, format: datagram, topic: flood}}]\n",
            2 * PACE
        );
        let Some(engine) = start(TEST, path, &config) else { return };
        let paced: Vec<UdpSocket> = addresses.iter().map(|address| sender(link, address, INPUT)).collect();
        paced.iter().for_each(|socket| send_in_segments(socket, DATAGRAM.len() as i32));
        let flooder = sender(link, "198.18.0.2", FLOODED);
        let is_over = AtomicBool::new(false);
        send_from_one_cpu();
        let (lasted, flooded) = std::thread::scope(|scope| {
            let flooding = scope.spawn(|| flood(&flooder, &is_over));
            let end = StopFlood(&is_over);
            let lasted = send_at_pace(&paced);
            drop(end);
            (lasted, flooding.join().unwrap())
        });
        let sent = u64::from(ROUNDS * BATCH) * PACED_SENDERS as u64;
        let what = format!("{path:?}: {sent} datagrams from the paced senders, with a flood of {flooded}");
        engine.wait_until(&what, |report| received(report, 0) >= sent);
        let ended = engine.drain();
        let received = [received(&ended.report, 0), received(&ended.report, 1)];
        ended.assert_balanced();
        let datagrams = &ended.report["ledger"]["datagrams"];
        println!(
            "{path:?}: paced senders sent {sent} in {lasted:?}, {} received; flood sent {flooded}, {} received",
            received[0], received[1]
        );
        assert_eq!(received[0], sent, "{path:?}, with a flood of {flooded}: {datagrams:#}");
        assert!(received[1] < flooded / 4, "the flood did not exceed the rate limit by enough: {flooded} sent");
        assert_eq!(sum(&ended.report, "/events/lost"), 0);
        if path == ReceivePath::Xdp {
            assert!(ended.count("/datagrams/source_over_rate") > 0, "{datagrams:#}");
        }
    });
}
