//! Smoke tests for the end-to-end benchmarks. They check that every kind of receiver gets traffic and produces figures,
//! and ignore performance.

use std::net::SocketAddrV4;

use eventstream_tests::{binaries, skipped, veth};

use super::case::{Disturbance, Load, Overload, Payload};
use super::metric::Received;
use super::*;

const TINY: RunLength = RunLength { rounds: 1, seconds: 0.05 };

fn by_name(name: &str) -> &'static Case {
    case::CASES.iter().chain(overload::CASES).find(|case| case.name == name).expect("unknown case name")
}

/// Runs `work` on a dedicated link, or reports that the test cannot run on this machine.
fn on_link(test: &str, work: impl FnOnce(&Environment<'_>)) {
    if allowed_cpus().len() < 2 {
        return skipped(test, "needs two CPUs, one for the generator and one for the receiver");
    }
    let programs = Programs {
        eventstream: binaries::engine().to_path_buf(),
        blast: binaries::blast().to_path_buf(),
        walk: binaries::walk().to_path_buf(),
        publish: binaries::publish().to_path_buf(),
    };
    match with_environment(&programs, &Stop::default(), work) {
        Err(Error::NotPermitted(reason)) => skipped(test, &reason),
        result => result.unwrap(),
    }
}

/// Runs one round of a case, and checks that every installed candidate has a figure for each of `metrics`.
fn check(case: &Case, metrics: &[&str]) {
    on_link(case.name, |environment| {
        let rows = measure(environment, case, TINY).unwrap();
        for (metric, baseline) in
            metrics.iter().flat_map(|metric| case.candidates[1..].iter().map(move |one| (metric, one)))
        {
            let row = rows.iter().find(|row| row.metric == *metric && row.baseline == baseline.name).expect(metric);
            assert_eq!(row.against.is_some(), baseline.is_installed(), "{row:?}");
            let mut figures = row.against.iter().map(|against| against.theirs.median).chain([row.ours.median]);
            assert!(figures.all(|figure| figure.is_finite() && figure > 0.0), "{row:?}");
        }
    });
}

#[test]
fn raw_frames_reach_every_kind_of_receiver() {
    let _turn = veth::turn();
    let case = by_name("xdp_23ev");
    let Load::Raw(flood) = case.load else { panic!("{case:?}") };
    // The socket also verifies the checksums of all senders.
    let candidates = [case.candidates[0], case.candidates[2], case::DROP];
    // Such a turn is one burst of 256 datagrams, which fits into every queue however busy the machine is.
    let turns = Turns { count: 1, seconds: 1e-9 };
    on_link(case.name, |environment| {
        let rounds = raw::measure(environment, flood, &candidates, turns).unwrap();
        let outcomes = rounds.iter().flatten().map(|turn| (turn.received.events, turn.floor_ns.is_some()));
        assert_eq!(Vec::from_iter(outcomes), [(256 * 23, true), (256 * 23, true), (256 * 23, false)]);
    });
}

#[test]
fn syslog_in_raw_frames_is_decoded_and_stored() {
    let _turn = veth::turn();
    let case = by_name("xdp_syslog");
    let Load::Raw(flood) = case.load else { panic!("{case:?}") };
    // Such a turn is one burst of 256 datagrams.
    let turns = Turns { count: 1, seconds: 1e-9 };
    on_link(case.name, |environment| {
        let rounds = raw::measure(environment, flood, case.candidates, turns).unwrap();
        assert_eq!(Vec::from_iter(rounds.iter().flatten().map(|turn| turn.received.events)), [256; 3]);
    });
}

#[test]
fn collectors_store_every_message() {
    let _turn = veth::turn();
    check(by_name("syslog_disk_1k"), &["CPU", "kernel receive", "process CPU", "idle memory", "memory"]);
}

#[test]
fn decoded_records_match_the_senders_totals() {
    let _turn = veth::turn();
    on_link("decoded_records_match_the_senders_totals", |environment| {
        for case in
            case::CASES.iter().filter(|case| matches!(case.load, Load::Records { .. }) && !case.name.contains("10x"))
        {
            let Load::Records { work, .. } = case.load else { panic!("{case:?}") };
            // The engine with AF_XDP, and the first collector.
            for candidate in case.candidates[1..3].iter().filter(|candidate| candidate.is_installed()) {
                let round = environment.measure(Load::Records { work, per_s: 11_200 }, candidate, TINY.seconds);
                assert!(round.is_ok(), "{}, {}: {round:?}", case.name, candidate.name);
            }
        }
    });
}

#[test]
fn servers_are_measured_over_tcp() {
    let _turn = veth::turn();
    check(by_name("tcp_1conn"), &["throughput", "CPU"]);
}

#[test]
fn waiting_clients_get_durable_acks() {
    let _turn = veth::turn();
    check(by_name("waiting_32conn"), &["ack rate", "CPU", "p50"]);
}

#[test]
fn a_fleets_frames_are_stored() {
    let _turn = veth::turn();
    let load = Load::Datagrams { payload: Payload::Fleet(23), per_s: Some(1_000) };
    for name in ["stored_23ev", "stored_cluster"] {
        check(&Case { load, ..*by_name(name) }, &["process time", "CPU"]);
    }
}

#[test]
fn a_log_is_compressed_and_read_back() {
    on_link("a_log_is_compressed_and_read_back", |environment| {
        let case = by_name("log_1k");
        environment.measure(case.load, &case.candidates[0], TINY.seconds).unwrap();
    });
}

#[test]
fn a_quiet_sender_and_a_flood_are_counted_separately() {
    let _turn = veth::turn();
    let case = by_name("quiet_sender");
    let Load::Overload(overload) = case.load else { panic!("{case:?}") };
    let load = Load::Overload(Overload { disturbance: Disturbance::Flood { flows_per_s: 11_200 }, ..overload });
    on_link(case.name, |environment| {
        for candidate in case.candidates[1..].iter().filter(|candidate| candidate.is_installed()) {
            let round = environment.measure(load, candidate, TINY.seconds).unwrap();
            assert_eq!((round.received.events, round.flood), (5, Some((560, 560))), "{}", candidate.name);
        }
    });
}

#[test]
fn a_cluster_acknowledges_every_event() {
    on_link("a_cluster_acknowledges_every_event", |environment| {
        let case = by_name("cluster_single");
        let round = environment.measure(case.load, &case.candidates[0], TINY.seconds).unwrap();
        assert!(round.received.latency.is_some() && round.usage.is_some(), "{round:?}");
    });
}

#[test]
fn latency_is_measured_at_a_fixed_rate() {
    let _turn = veth::turn();
    check(&Case { load: Load::Timed { per_s: 10_000 }, ..*by_name("latency_100k") }, &["delivered", "p50", "p99"]);
}

#[test]
fn a_reader_in_c_gets_every_event() {
    let _turn = veth::turn();
    on_link("broadcast", |environment| {
        let rows = measure(environment, by_name("broadcast"), TINY).unwrap();
        assert!(rows.len() == 4 && rows.iter().all(|row| row.ours.median > 0.0), "{rows:?}");
    });
}

#[test]
fn two_hosts_measure_both_paths() {
    let _turn = veth::turn();
    on_link("two_hosts_measure_both_paths", |Environment { programs, link, cpus, stop, .. }| {
        let port = engine::free_tcp_port().unwrap();
        let receiver = nic::receiver::Receiver::listen(programs, &link.iface, port, None).unwrap();
        let sender = nic::sender::Sender {
            blast: &programs.blast,
            iface: &link.peer,
            destination: SocketAddrV4::new(link.engine_ip, port),
            dst_mac: None,
            owns_network: false,
            cpu: cpus.generator,
            packet_bytes: 64,
            seconds: TINY.seconds,
            steps: 0,
        };
        let report = std::thread::scope(|scope| {
            let served = scope.spawn(|| receiver.serve(stop));
            let report = link.in_namespace(|| sender.run(stop)).unwrap().inspect_err(|_| stop.request()).unwrap();
            served.join().unwrap().unwrap();
            report
        });
        let [xdp, socket] = &report.paths[..] else { panic!("{report}") };
        assert!(xdp.mode.starts_with("xdp-") && socket.mode == "socket", "{report}");
        for flood in [xdp.flood, socket.flood] {
            assert!(
                flood.received > 0 && flood.kernel_seconds > 0.0 && flood.cpu_seconds > flood.kernel_seconds,
                "{report}"
            );
        }
        let threaded = fs::read_to_string(format!("/sys/class/net/{}/threaded", link.iface)).unwrap();
        assert_eq!(threaded.trim(), "0", "the setting should be restored");
    });
}

#[test]
fn missing_baselines_have_rows_and_missing_metrics_have_none() {
    let round =
        |events| vec![Round { seconds: 1.0, received: Received { events, ..Received::default() }, ..Round::default() }];
    let rows = compare(by_name("tcp_1conn"), &[round(6_000_000), round(2_000_000), round(12_000_000), vec![]]);
    let ratios: Vec<_> = rows.iter().map(|row| row.against.map(|against| against.ratio.median)).collect();
    assert_eq!(ratios, [Some(3.0), Some(0.5), None]);
}

#[test]
fn targets_and_summaries_name_existing_figures() {
    for (case, metric, baseline) in ["e2e", "overload"].into_iter().flat_map(eventstream_harness::pages::quoted) {
        let case = by_name(case);
        assert!(case.metrics.iter().any(|known| known.name == metric), "{}: {metric}", case.name);
        assert!(case.candidates[1..].iter().any(|known| known.name.starts_with(baseline)), "{}: {baseline}", case.name);
    }
}
