//! One sender fills each table of the decoders, with the default limits under 256 MiB of memory.

use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use eventstream_support::process::{capture, memory_bytes};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, http};

use crate::cgroup::Cgroup;
use crate::{eventually, run_or_skip};

const QUIET: &str = "127.0.0.2";
const FLOODER: &str = "127.0.0.3";
/// In each round, the flooder sends a batch of datagrams, and the quiet sender adds one entry to each table.
const ROUNDS: u32 = 100;
const BATCH: u32 = 20;

const STATSD: &str = "decode: statsd, flush: 3s";
const GRAPHITE: &str = "decode: statsd, flush: 3s, statistics: all, repeat_idle: [counter, gauge, timer, set]";
const FLOWS: &str = "decode: flow";

/// A table, the settings of its input, and the flooder's datagram with a given number.
type Case = (&'static str, &'static str, fn(u32) -> Vec<u8>);

const CASES: [Case; 8] = [
    ("gauges", STATSD, |number| lines(number, 150, |id| format!("job.{id:032x}.size:1|g"))),
    ("long names", STATSD, |number| lines(number, 10, |id| format!("job:1|g|#id:{id:02000}"))),
    ("idle timers", GRAPHITE, |number| lines(number, 150, |id| format!("job.{id:032x}.time:12|ms"))),
    ("set members", STATSD, |number| lines(number, 2500, |id| format!("u:{id:x}|s"))),
    ("templates", FLOWS, |number| ipfix(number % 200, (0..20).map(|at| template(number * 20 + at, 60)))),
    ("wide templates", FLOWS, |number| ipfix(number % 200, (0..5).map(|at| template(number * 5 + at, 500)))),
    ("data without a template", FLOWS, |number| ipfix(number % 200, [set(256, &[255; 10_000])])),
    ("running totals", FLOWS, running_totals),
];

fn lines(number: u32, count: u32, line: fn(u32) -> String) -> Vec<u8> {
    Vec::from_iter((number * count..).take(count as usize).map(line)).join("\n").into()
}

fn set(id: u16, content: &[u8]) -> Vec<u8> {
    [&id.to_be_bytes(), &(content.len() as u16 + 4).to_be_bytes(), content].concat()
}

/// Returns a template whose fields all count bytes.
fn template(number: u32, field_count: u16) -> Vec<u8> {
    let words = [vec![256 + number as u16, field_count], [1, 4].repeat(field_count.into())].concat();
    set(2, &Vec::from_iter(words.into_iter().flat_map(u16::to_be_bytes)))
}

fn ipfix(domain: u32, sets: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let header = [1_700_000_000, 0, domain].into_iter().flat_map(u32::to_be_bytes);
    set(10, &Vec::from_iter(header.chain(sets.into_iter().flatten())))
}

/// Returns new flows, each with an address and `octetTotalCount`, and a flood of templates that names their sender.
fn running_totals(number: u32) -> Vec<u8> {
    let flows = Vec::from_iter((number * 200..).take(200).flat_map(|id| [id, 9]).flat_map(u32::to_be_bytes));
    ipfix(0, [set(2, &[255, 0, 0, 2, 0, 8, 0, 4, 0, 85, 0, 4]), set(0xff00, &flows), template(number, 1)])
}

fn quiet_datagrams(settings: &str, round: u32) -> Vec<Vec<u8>> {
    match settings {
        FLOWS => vec![ipfix(1, [set(256 + round as u16, &7_u32.to_be_bytes())]), ipfix(1, [template(round, 1)])],
        _ => vec![format!("quiet.count{round}:1|c\nquiet.time{round}:1:100.3:900|h\nquiet.level:+1|g").into()],
    }
}

/// Waits until the values of the quiet sender's first `rounds` are stored exactly.
fn assert_exact(engine: &Engine, (table, settings, _): Case, rounds: u32) {
    let count = |filter: &str| {
        let address = format!("127.0.0.1:{}", engine.tcp_port());
        let search = ["search", "t", "--payload", "--where", filter, "--address", &address];
        capture(Command::new(binaries::engine()).args(search)).unwrap().lines().count() as u32
    };
    eventually(|| {
        let found = if settings == FLOWS {
            vec![count("bytes == 7")]
        } else {
            let page = http::get(engine.http_port(), "/metrics/statsd").unwrap().body;
            let counters = page.lines().filter(|line| line.starts_with("quiet_count") && line.ends_with(" 1"));
            let levels = count(&format!("name == \"quiet.level\" and value == {rounds}")).min(1) * rounds;
            vec![count("type == \"counter\" and value == 1"), count("p50 == 100.3"), counters.count() as u32, levels]
        };
        if found.iter().all(|count| *count == rounds) { Ok(()) } else { Err(format!("{table}: {found:?}")) }
    });
}

fn flood(case @ (table, settings, datagram): Case) -> Result<(), String> {
    let (cgroup, data, [port]) = (Cgroup::with_memory(256 << 20)?, DataDir::new(), free_ports());
    let config = format!("{}inputs: [{{udp_port: {port}, topic: t, {settings}}}]\n", data.storage(""));
    let setup = Setup::default().config(&config).with_http().wrapped_by(&cgroup.wrapper());
    let [quiet, flooder] = [QUIET, FLOODER].map(|address| UdpSocket::bind((address, 0)).unwrap());
    for (rounds, batch) in [(0..ROUNDS, BATCH), (ROUNDS..ROUNDS + 1, 0)] {
        let (engine, mut sent_count, mut is_named) = (setup.start(), 0, batch == 0);
        http::get(engine.http_port(), "/metrics/statsd").unwrap();
        let mut send = |socket: &UdpSocket, datagram: Vec<u8>| {
            socket.send_to(&datagram, ("127.0.0.1", port)).unwrap();
            sent_count += 1;
        };
        for round in rounds.clone() {
            (round * batch..).take(batch as usize).for_each(|number| send(&flooder, datagram(number)));
            quiet_datagrams(settings, round).into_iter().for_each(|datagram| send(&quiet, datagram));
            std::thread::sleep(Duration::from_millis(100));
            let findings = || http::get(engine.http_port(), "/report").unwrap().json()["findings"].to_string();
            is_named = is_named || findings().contains(&format!("most entries is {FLOODER}"));
        }
        assert!(is_named, "{table}: no finding names the flooder");
        for arguments in [&["status"][..], &["senders"], &["templates"], &["templates", "--json"], &["reload"]] {
            let ([shell, wrapper @ ..], command) = (cgroup.wrapper(), engine.command(arguments));
            capture(Command::new(shell).args(wrapper).arg(command.get_program()).args(command.get_args())).unwrap();
        }
        for path in ["/metrics", "/metrics/summaries", "/summaries", "/senders/data"] {
            assert_eq!(http::get(engine.http_port(), path).unwrap().status, 200, "{table}: {path}");
        }
        assert_exact(&engine, case, rounds.end);
        let [peak, files] = ["VmHWM:", "RssFile:"].map(|field| memory_bytes(engine.pid(), field).unwrap() >> 20);
        println!("{table}: at most {peak} MiB, including {files} of the binary");
        let exited = engine.drain();
        exited.assert_balanced();
        let received_count = exited.count("/inputs/0/records/messages");
        assert_eq!((received_count, cgroup.oom_kill_count()), (sent_count, 0), "{table}");
    }
    Ok(())
}

#[test]
fn a_sender_that_fills_a_table_harms_no_other_sender_command_or_restart() {
    run_or_skip(|| CASES.into_iter().try_for_each(flood));
}
