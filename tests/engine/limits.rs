//! Tests that a missing host resource only disables the affected feature and logs a message. Covers file descriptors,
//! IPv6 and large receive buffers.

use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_core::frame::Priority;
use eventstream_support::process::find_program;
use eventstream_tests::client::{event, publish};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::publisher::Publisher;
use eventstream_tests::skipped;
use serde_json::Value;

const IDLE_CLIENTS: usize = 300;

fn with_descriptors(limit: &str) -> Setup {
    let script = format!("ulimit {limit} 256; exec \"$@\"");
    Setup::default().wrapped_by(&["sh", "-c", &script, "sh"])
}

fn counter(report: &Value, name: &str) -> u64 {
    report["counters"][name].as_u64().unwrap_or(0)
}

fn idle_clients(engine: &Engine) -> Vec<TcpStream> {
    let port = engine.tcp_port();
    let clients = (0..IDLE_CLIENTS).map(|_| TcpStream::connect(("127.0.0.1", port)).expect("the kernel accepts"));
    let clients: Vec<TcpStream> = clients.collect();
    engine.wait_until("every connection to be accepted or refused", |report| {
        let [opened, refused] = ["opened", "refused"].map(|end| counter(report, &format!("tcp_connections_{end}")));
        opened + refused >= IDLE_CLIENTS as u64
    });
    clients
}

#[test]
fn idle_clients_leave_descriptors_to_the_event_log_and_to_operators() {
    let dir = DataDir::new();
    let config = dir.storage("fsync: always, segment_bytes: 1048576") + "limits: {frame_bytes: 65536}\n";
    let engine = with_descriptors("-n").config(&config).start();
    let mut publisher = Publisher::new(1, 0, &["log/a"]);
    let (acknowledged, port, stop) = (publisher.acknowledged(), engine.tcp_port(), AtomicBool::new(false));
    let (engine, clients) = std::thread::scope(|scope| {
        let publishing = scope.spawn(|| publisher.publish(port, &stop));
        engine.wait_until("the first client", |_| acknowledged.count() > 0);
        let clients = idle_clients(&engine);
        let segments = |report: &Value| counter(report, "log_segments_begun");
        let begun = segments(&engine.status());
        // Each new segment needs a file descriptor.
        engine.wait_until("new segments", |report| segments(report) > begun + 2);
        stop.store(true, Ordering::Relaxed);
        assert!(publishing.join().unwrap());
        (engine, clients)
    });
    let refused = counter(&engine.status(), "tcp_connections_refused");
    assert!(refused > IDLE_CLIENTS as u64 - 256 && refused < IDLE_CLIENTS as u64, "{refused}");
    drop(clients);
    engine.wait_until("free descriptors", |report| {
        counter(report, "tcp_connections_closed") == counter(report, "tcp_connections_opened")
    });
    publish(port, Priority::High, 10);
    let ended = engine.drain();
    ended.assert_balanced();
    let reported: Vec<_> = ended.log.iter().filter(|line| line.contains("refusing TCP clients")).collect();
    assert!(matches!(reported[..], [line] if line.contains("descriptor_limit=256")), "{:#?}", ended.log);
}

#[test]
fn a_low_soft_limit_is_raised() {
    let engine = with_descriptors("-Sn").start();
    let clients = idle_clients(&engine);
    assert_eq!(counter(&engine.status(), "tcp_connections_refused"), 0);
    drop(clients);
    engine.drain().assert_balanced();
}

/// A wrapper that makes IPv6 sockets fail, like systemd's `RestrictAddressFamilies`. It installs a seccomp filter,
/// which survives `exec`.
const WITHOUT_IPV6: &str = "
import ctypes, os, platform, struct, sys
libc = ctypes.CDLL(None, use_errno=True)
socket = {'x86_64': 41, 'aarch64': 198}[platform.machine()]
AF_INET6, EAFNOSUPPORT, ALLOW, ERRNO = 10, 97, 0x7fff0000, 0x00050000
steps = [(0x20, 0, 0, 0), (0x15, 0, 3, socket), (0x20, 0, 0, 16), (0x15, 0, 1, AF_INET6), (0x06, 0, 0, ERRNO | EAFNOSUPPORT), (0x06, 0, 0, ALLOW)]
code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *step) for step in steps))
program = ctypes.create_string_buffer(struct.pack('HxxxxxxQ', len(steps), ctypes.addressof(code)))
NO_NEW_PRIVILEGES, SECCOMP, FILTER = 38, 22, 2
assert libc.prctl(NO_NEW_PRIVILEGES, 1, 0, 0, 0) == 0 and libc.prctl(SECCOMP, FILTER, program) == 0, ctypes.get_errno()
os.execvp(sys.argv[1], sys.argv[1:])
";

#[test]
fn without_ipv6_events_come_over_ipv4() {
    if find_program("python3").is_none() {
        return skipped("without_ipv6_events_come_over_ipv4", "there is no python3 here");
    }
    let setup = Setup::default().wrapped_by(&["python3", "-c", WITHOUT_IPV6]).listen("tcp_address: \"::\"");
    let engine = setup.start();
    publish(engine.tcp_port(), Priority::High, 10);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(&event(Priority::High, "t", b""), ("127.0.0.1", engine.udp_port())).unwrap();
    engine.wait_until("the datagram", |report| count(report, "/datagrams/parsed") == 1);
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), 11);
    let reported = ended.log.iter().filter(|line| line.contains("the host has no IPv6")).count();
    assert_eq!(reported, 2, "one for UDP, one for TCP: {:#?}", ended.log);
}

#[test]
fn a_capped_receive_buffer_is_logged() {
    let limit = std::fs::read_to_string("/proc/sys/net/core/rmem_max").unwrap();
    let limit: u64 = limit.trim().parse().unwrap();
    if limit >= 1 << 30 {
        return skipped("a_capped_receive_buffer_is_logged", "this host cuts none");
    }
    // Root can exceed `rmem_max`, so drop CAP_NET_ADMIN.
    let setup = if rustix::process::geteuid().is_root() {
        Setup::default().wrapped_by(&["setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin"])
    } else {
        Setup::default()
    };
    let engine = setup.config("udp: {receive_buffer_bytes: 1073741824}\n").start();
    let ended = engine.drain();
    ended.assert_balanced();
    let reported: Vec<_> = ended.log.iter().filter(|line| line.contains("net.core.rmem_max")).collect();
    let granted = format!("granted={limit}");
    assert!(matches!(reported[..], [line] if line.ends_with(&granted)), "{limit}: {:#?}", ended.log);
}
