//! Generator of raw frames. It feeds the XDP program that multiplies packets, for one turn per line of stdin.
//!
//! During a turn, its thread has idle priority. A receiver on the same CPU therefore preempts it instead of being
//! overloaded, and the turn's duration covers the work of both.

use std::io;
use std::time::{Duration, Instant};

use super::packet_ring::{FRAME_COUNT, PacketRing};
use super::programs::COPY_COUNT;
use super::{during, flow_outcome};
use crate::link::Link;
use crate::mix::{Layout, Stamper, Tally};
use crate::output::print_line;
use crate::pace::Schedule;
use crate::packet::Headers;
use crate::report::Outcome;

/// Number of copies per system call, which is as many as a veth can queue.
const BURST_PACKETS: usize = FRAME_COUNT * COPY_COUNT as usize;

/// Sends to `feed` until stdin closes or the schedule is over. The outcome counts the copies.
pub fn turns(
    feed: &Link,
    turn: Duration,
    mut headers: Headers,
    layout: &Layout,
    schedule: impl FnOnce() -> Schedule,
) -> Result<(Outcome, Schedule), String> {
    let mut packet = [headers.bytes(), &layout.template()].concat();
    let payload_at = headers.bytes().len();
    let context = format!("--feed {}", feed.name());
    let ring = PacketRing::open(feed, packet.len()).map_err(during(&context))?;
    let mut stamper = Stamper::new(layout, 0);
    let mut schedule = schedule();
    let mut sent = Tally::default();
    let mut serve = |mut ring: PacketRing| -> Result<(), String> {
        print_line("READY").map_err(during("stdout"))?;
        while !schedule.is_over() && wait_for_line() {
            let before = sent.datagrams;
            set_policy(libc::SCHED_IDLE)?;
            let started = Instant::now();
            // Even the shortest turn has one burst.
            while let Some(due) = schedule.next(BURST_PACKETS) {
                let mut pending = sent;
                let write = |frame: &mut [u8]| {
                    let stamped = stamper.stamp(&mut packet[payload_at..], due.time_ns(0));
                    (0..COPY_COUNT).for_each(|_| pending.count(&stamped));
                    if stamped.devices.datagrams > 0 && headers.resize(stamped.bytes).is_some() {
                        packet[..payload_at].copy_from_slice(headers.bytes());
                    }
                    let packet = &mut packet[..payload_at + stamped.bytes];
                    headers.finish(packet);
                    frame[..packet.len()].copy_from_slice(packet);
                    packet.len()
                };
                ring = ring.send(due.count / usize::from(COPY_COUNT), write).map_err(during(&context))?;
                sent = pending;
                if started.elapsed() >= turn {
                    break;
                }
            }
            let seconds = started.elapsed().as_secs_f64();
            // On a busy machine, an idle thread would take seconds to report and to exit.
            set_policy(libc::SCHED_OTHER)?;
            let line = serde_json::json!({"turn_datagrams": sent.datagrams - before, "turn_seconds": seconds});
            print_line(&line.to_string()).map_err(during("stdout"))?;
        }
        Ok(())
    };
    let failure = serve(ring).err();
    schedule.stop();
    Ok((Outcome { flows: vec![flow_outcome("copies".to_owned(), &stamper, sent, None)], failure }, schedule))
}

/// Returns false if stdin closes or a signal arrives. The standard library's `read_line` would ignore the signal.
fn wait_for_line() -> bool {
    let mut byte = [0_u8];
    while rustix::io::read(io::stdin(), &mut byte[..]) == Ok(1) {
        if byte == *b"\n" {
            return true;
        }
    }
    false
}

fn set_policy(policy: libc::c_int) -> Result<(), String> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: `parameters` outlives the call, which only reads it.
    match unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) } {
        0 => Ok(()),
        _ => Err(format!("cannot change the scheduling policy: {}", io::Error::last_os_error())),
    }
}
