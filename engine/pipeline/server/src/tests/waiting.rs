//! Tests when the connections of inputs are read on a timer, and what ends their wait.

use eventstream_core::runtime::DrainStatus;
use eventstream_core::runtime::agent::Blocking;
use eventstream_handover::connections::WantedConnections;
use eventstream_ingest::Changes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::*;
use crate::{Admission, LineListener, TcpChange, TcpRestartStep};

const WAIT_NS: u64 = 100_000_000;
/// Ten messages per wait.
const BUSY_GAP_NS: u64 = WAIT_NS / 10;

/// Returns a bench with one input, and a sender that is connected to it.
fn with_input(keys: &str) -> (Bench, TcpStream) {
    let mut bench = Setup { coalesce_ns: WAIT_NS, slots: 64, ..Setup::default() }.start();
    let text = format!("inputs: [{{tcp_port: 1, format: lines, topic: t, {keys}}}]");
    let mut input = eventstream_config::Config::parse(&text, "").unwrap().inputs.remove(0);
    input.tcp_port = Some(0);
    let admission = Admission::default();
    admission.open();
    let listener =
        LineListener::open(&Default::default(), &input, Ipv4Addr::LOCALHOST.into(), 1, &admission).unwrap().remove(0);
    let sender = TcpStream::connect((Ipv4Addr::LOCALHOST, listener.listener.port())).unwrap();
    sender.set_nodelay(true).unwrap();
    bench.backend.change(TcpChange::Add(listener), &mut bench.intake);
    (bench, sender)
}

/// Sends `message` for 1.5 s of simulated time, and then once more. Returns whether that last one is held back.
fn waits_after(bench: &mut Bench, sender: &mut TcpStream, message: &[u8], gap_ns: u64) -> bool {
    let count = (1_500_000_000 / gap_ns) as usize;
    for _ in 0..count {
        sender.write_all(message).unwrap();
        bench.now += gap_ns;
        bench.step();
    }
    bench.now = (bench.now + 1).next_multiple_of(WAIT_NS);
    bench.step();
    bench.until_taken(count);
    bench.taken.clear();
    sender.write_all(message).unwrap();
    bench.settle_briefly();
    bench.taken.is_empty()
}

/// Returns a bench in which one line is waiting.
fn waiting() -> (Bench, TcpStream) {
    let (mut bench, mut sender) = with_input("");
    assert!(waits_after(&mut bench, &mut sender, b"line\n", BUSY_GAP_NS));
    (bench, sender)
}

#[test]
fn a_steady_sender_is_read_at_the_next_multiple_of_its_wait() {
    let (mut bench, mut sender) = waiting();
    let due_ns = bench.now.next_multiple_of(WAIT_NS);
    assert_eq!(bench.backend.blocking(), Blocking::Until(due_ns));
    bench.now = due_ns;
    bench.until_taken(1);

    bench.now += 1_000_000_000;
    bench.step();
    assert_eq!(bench.backend.blocking(), Blocking::Allowed, "a silence stops the timer");
    sender.write_all(b"after the silence\n").unwrap();
    bench.until_taken(2);
}

#[test]
fn slow_senders_realtime_inputs_and_native_clients_never_wait() {
    let (mut bench, mut sender) = with_input("");
    assert!(!waits_after(&mut bench, &mut sender, b"line\n", WAIT_NS / 2), "two messages per wait");
    let (mut bench, mut sender) = with_input("priority: high");
    assert!(!waits_after(&mut bench, &mut sender, b"line\n", BUSY_GAP_NS), "realtime");
    let mut client = bench.connect();
    bench.taken.clear();
    assert!(!waits_after(&mut bench, &mut client, &frame("t", b"x"), BUSY_GAP_NS), "native");
}

#[test]
fn a_burst_a_hangup_a_drain_and_a_reload_do_not_wait_for_the_timer() {
    type End = fn(&mut Bench, &mut TcpStream);
    let cases: [(&str, End); 4] = [
        ("burst", |_, sender| sender.write_all(&[[b'x'; 999].as_slice(), b"\n"].concat().repeat(66)).unwrap()),
        ("hangup", |_, sender| sender.shutdown(std::net::Shutdown::Write).unwrap()),
        ("drain", |bench, _| bench.set(State::Draining)),
        ("reload", |bench, _| {
            bench.backend.restart_steps().push((TcpRestartStep::ReadWaiting, DrainStatus::default()))
        }),
    ];
    for (case, end) in cases {
        let (mut bench, mut sender) = waiting();
        let due_ns = bench.now.next_multiple_of(WAIT_NS);
        end(&mut bench, &mut sender);
        bench.until(case, |bench| !bench.taken.is_empty());
        assert!(bench.now < due_ns, "{case}");
    }
}

#[test]
fn a_connection_that_passes_to_another_process_reports_every_byte_again() {
    let (mut bench, _sender) = waiting();
    let (wanted, detached) = (WantedConnections::all(), Changes::default());
    bench.backend.restart_steps().push((TcpRestartStep::Detach(wanted, detached.clone()), DrainStatus::default()));
    bench.step();
    let socket = detached.take().remove(0).socket;
    assert_eq!(poll(&mut [PollFd::new(&socket, PollFlags::IN)], Some(&Timespec::default())), Ok(1));
}
