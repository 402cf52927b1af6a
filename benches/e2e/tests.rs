//! Smoke tests for the end-to-end benchmark. They check that every candidate receives traffic and produces result rows,
//! and ignore performance.

use eventstream_tests::{binaries, skipped, veth};

use super::*;

/// Runs one round of a case. Returns `None` if the test must be skipped on this machine.
fn rows(test: &str, name: &str) -> Option<(Vec<Row>, usize)> {
    let _turn = veth::turn();
    if allowed_cpus().len() < 2 {
        skipped(test, "needs two CPUs, one for the generator and one for the receiver");
        return None;
    }
    let programs = Programs {
        eventstream: binaries::engine().to_path_buf(),
        blast: binaries::blast().to_path_buf(),
        walk: binaries::walk().to_path_buf(),
        publish: binaries::publish().to_path_buf(),
    };
    let cases = &case::select(name)[..1];
    let run_length = RunLength { rounds: 1, seconds: 0.2 };
    let (rows, failures, _) = match measure(&programs, cases, run_length, &Stop::default()) {
        Ok(measured) => measured,
        Err(Error::NotPermitted(reason)) => {
            skipped(test, &reason);
            return None;
        }
        Err(error) => panic!("{error}"),
    };
    assert!(failures.is_empty(), "{failures:#?}");
    for row in &rows {
        let against = row.against.map(|against| [against.theirs.median, against.ratio.median]);
        let figures = against.iter().flatten().chain([&row.ours.median]).copied().collect::<Vec<_>>();
        assert!(figures.iter().all(|figure| figure.is_finite() && *figure > 0.0), "{row:?}");
    }
    Some((rows, cases[0].candidates.len() - 1))
}

#[test]
fn every_receiver_is_compared_with_the_engine() {
    let Some((rows, others)) = rows("every_receiver_is_compared_with_the_engine", "xdp_23ev") else { return };
    let of = |metric: &str| rows.iter().filter(|row| row.metric == metric).collect::<Vec<_>>();
    for metric in ["throughput", "delivered", "busy", "CPU"] {
        assert_eq!(of(metric).len(), others, "{metric}");
    }
    let theirs = |row: &Row| row.against.expect("built-in baselines are always available").theirs.median;
    assert!(of("delivered").iter().all(|row| row.ours.median <= 100.0 && theirs(row) <= 100.0));
}

#[test]
fn servers_that_are_installed_are_measured_over_tcp() {
    let Some((rows, others)) = rows("servers_that_are_installed_are_measured_over_tcp", "tcp_1conn") else { return };
    assert_eq!(rows.len(), 4 * others);
    for row in &rows {
        let program = format!("{}-server", row.baseline.to_lowercase());
        assert_eq!(row.against.is_some(), eventstream_support::process::find_program(&program).is_some(), "{row:?}");
    }
}

#[test]
fn connection_counts_are_compared_at_a_fixed_rate() {
    let Some((rows, others)) = rows("connection_counts_are_compared_at_a_fixed_rate", "tcp_10k") else {
        return;
    };
    assert_eq!(rows.len(), 3 * others, "a fixed-rate load has no throughput row");
}

#[test]
fn latency_is_measured_at_a_fixed_rate() {
    let Some((rows, others)) = rows("latency_is_measured_at_a_fixed_rate", "latency_10k") else { return };
    for metric in ["delivered", "busy", "CPU", "p50", "p99"] {
        assert_eq!(rows.iter().filter(|row| row.metric == metric).count(), others, "{metric}");
    }
}

fn round(throughput: Option<f64>, cpu: f64) -> Round {
    Round { throughput, delivered: 50.0, busy: 100.0, cpu, latency: None, records_per_sync: None }
}

#[test]
fn less_is_better_for_costs() {
    let case = case::by_name("topics_23ev");
    let rounds = [(30.0, 20.0), (10.0, 60.0), (60.0, 10.0)].map(|(rate, cpu)| vec![round(Some(rate), cpu)]);
    let rows = compare(case, &rounds);
    assert_eq!(rows.len(), 4 * 2, "no latencies");
    let ratio = |metric: &str, baseline: &str| {
        let row = rows.iter().find(|row| row.metric == metric && row.baseline == baseline).unwrap();
        row.against.unwrap().ratio.median
    };
    assert_eq!((ratio("throughput", "1 topic"), ratio("CPU", "1 topic")), (3.0, 3.0));
    assert_eq!((ratio("throughput", "1 k topics"), ratio("CPU", "1 k topics")), (0.5, 0.5));
    assert_eq!(ratio("delivered", "1 topic"), 1.0);
}

#[test]
fn a_server_in_several_cases_is_named_once() {
    let (all, one) = (others(&case::select("")), others(&case::select("tcp_1conn")));
    assert_eq!(one.len(), 2, "NATS and Redis");
    let messages = others(&case::select("syslog"));
    assert_eq!((all.len(), messages.len()), (4, 2), "{all:?}");
    assert!(one.iter().chain(&messages).all(|other| all.contains(other)), "{all:?}");
}

#[test]
fn absent_baselines_are_in_every_row_and_missing_figures_in_none() {
    let rows = compare(case::by_name("tcp_1conn"), &[vec![round(None, 20.0)], vec![], vec![round(None, 10.0)]]);
    assert_eq!(rows.len(), 3 * 2);
    assert!(rows.iter().all(|row| row.metric != "throughput"));
    assert!(rows.iter().all(|row| (row.baseline == "NATS") == row.against.is_none()), "{rows:?}");
}
