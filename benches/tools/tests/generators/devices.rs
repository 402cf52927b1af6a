//! Checks the traffic of simulated devices. The engine's tests check that it decodes to the reported totals.

use std::io::Read;
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use clap::Parser as _;
use eventstream_tools::devices::{DATAGRAM_BYTES_MAX, FlowFormat, Flows, Generator, Statsd, Syslog, Traffic};
use eventstream_tools::options::Cli;
use eventstream_tools::report::Report;
use eventstream_tools::run::run;

/// 2024-02-29T23:59:07.250Z
const NOW_NS: u64 = 1_709_251_147_250_000_000;

fn blast(arguments: &str) -> Result<Report, String> {
    let arguments = format!("blast {arguments} --dst 127.0.0.1 --quiet");
    run(&Cli::try_parse_from(arguments.split_ascii_whitespace()).unwrap())
}

#[test]
fn datagrams_follow_from_the_seed_and_fit_the_mtu() {
    let formats = [FlowFormat::Netflow5, FlowFormat::Netflow9, FlowFormat::Ipfix, FlowFormat::Sflow];
    let flows = formats.map(|format| Traffic::Flows(Flows { format, ..Flows::default() }));
    let statsd = Traffic::Statsd(Statsd { series: u32::MAX, lines: 100, has_tags: true });
    let varied = Traffic::Flows(Flows { ipv6_percent: 20, ..Flows::varied() });
    for traffic in flows.into_iter().chain([varied, Traffic::Syslog(Syslog::default()), statsd]) {
        let datagrams = |seed| {
            let mut devices = Generator::new(traffic, seed);
            Vec::from_iter((0..200).map(|_| devices.next(NOW_NS).0.to_vec()))
        };
        assert!(datagrams(1) == datagrams(1) && datagrams(1) != datagrams(2), "{traffic:?}");
        assert!(datagrams(1).iter().all(|datagram| datagram.len() <= DATAGRAM_BYTES_MAX), "{traffic:?}");
    }
}

#[test]
fn syslog_has_the_time_a_typical_length_and_the_share_of_debug_messages() {
    let mut hosts = Generator::new(Traffic::Syslog(Syslog { debug_percent: 90, ..Syslog::default() }), 1);
    let mut debug_count = 0;
    for _ in 0..10_000 {
        let (priority, rest) = std::str::from_utf8(&hosts.next(NOW_NS).0[1..]).unwrap().split_once('>').unwrap();
        assert!(rest.starts_with("Feb 29 23:59:07 ") || rest.starts_with("1 2024-02-29T23:59:07.250Z "), "{rest}");
        debug_count += u64::from(priority.parse::<u8>().unwrap() % 8 == 7);
    }
    let totals = hosts.totals();
    assert_eq!(totals.debug_records, debug_count);
    assert!((8_900..9_100).contains(&debug_count), "{totals:?}");
    assert!((130..139).contains(&(totals.payload_bytes / totals.records)), "{totals:?}");
}

#[test]
fn udp_sends_each_datagram_with_its_own_length() {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let report = blast(&format!("udp --devices statsd --count 50 --port {}", socket.local_addr().unwrap().port()));
    let (mut expected, mut buffer) = (Generator::new(Traffic::Statsd(Statsd::default()), 1), [0; 2_048]);
    for _ in 0..50 {
        let length = socket.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], expected.next(0).0);
    }
    assert_eq!(report.unwrap().devices, Some(expected.totals()));
}

#[test]
fn tcp_sends_lines() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let arguments = format!("tcp --devices syslog --count 500 --port {}", listener.local_addr().unwrap().port());
    let sender = std::thread::spawn(move || blast(&arguments));
    let mut text = String::new();
    listener.accept().unwrap().0.read_to_string(&mut text).unwrap();
    let totals = sender.join().unwrap().unwrap().devices.unwrap();
    assert_eq!(text.lines().filter(|line| line.starts_with('<')).count(), 500);
    assert_eq!((totals.records, totals.payload_bytes + 500), (500, text.len() as u64));
}

#[test]
fn generators_refuse_traffic_that_they_cannot_send() {
    for arguments in ["gso --devices syslog --count 0", "tcp --devices ipfix --count 0"] {
        assert!(blast(arguments).unwrap_err().starts_with("--devices"), "{arguments}");
    }
    assert!(blast("udp --devices sflow --count 0 --ipv6-percent 1").unwrap_err().starts_with("--ipv6-percent"));
    assert!(blast("udp --devices syslog --count 0 --malformed 0.1").unwrap_err().starts_with("--malformed"));
}
