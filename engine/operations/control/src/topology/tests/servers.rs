//! Tests for the `auto` layout with NIC queues, from small virtual machines to two-socket servers.

use std::collections::BTreeSet;

use super::*;

const SERVER: &str = "package:2 [numa(memory=128GB)] core:32 pu:2";
const STORED: &str = "storage: {directory: /data}";
const FLOWS: &str = "inputs: [{udp_port: 2055, decode: flow, topic: flows}]";

fn nic(queue_count: u32, node: u32) -> Nic {
    Nic { queues: (0..queue_count).collect(), node: Some(node), ..Nic::default() }
}

fn derive(text: &str, machine: &Machine, nic: &Nic) -> Plan {
    Plan::derive(&config(text), machine, nic).unwrap()
}

/// Returns the number of queues of each thread that has any.
fn queue_counts(plan: &Plan) -> Vec<usize> {
    let count = |runner: &RunnerPlan| runner.agents.iter().filter(|agent| agent.name.starts_with("xdp")).count();
    plan.runners.iter().map(count).filter(|count| *count > 0).collect()
}

fn assert_sensible(machine: &Machine, nic: &Nic, text: &str, data_node: u32) {
    let plan = derive(text, machine, nic);
    let cores = |cpus: &[u32]| cpus.iter().map(|cpu| machine.cpu(*cpu).unwrap().core).collect::<BTreeSet<_>>();
    let data: Vec<u32> = cpus(&plan).into_iter().flatten().collect();
    let is_near = |cpu: &u32| machine.cpu(*cpu).is_some_and(|cpu| cpu.is_usable && cpu.node == Some(data_node));
    assert!(data.iter().all(is_near), "{machine}{plan}");
    assert_eq!(cores(&data).len(), plan.runners.len(), "{machine}{plan}");
    let (core_count, control) = (cores(&machine.usable()).len(), cores(&plan.control_cpus));
    assert!(plan.control_cpus.iter().all(|cpu| !data.contains(cpu)), "{machine}{plan}");
    assert!(core_count == 1 || control.is_disjoint(&cores(&data)), "{machine}{plan}");
    assert!(control.len() >= core_count / 4, "{machine}{plan}");
    let counts = queue_counts(&plan);
    assert_eq!(counts.iter().sum::<usize>(), nic.queues.len(), "{machine}{plan}");
    assert!(counts.iter().all(|count| count.abs_diff(counts[0]) <= 1), "{machine}{plan}");
    if core_count >= 16 {
        assert!(is_near(&plan.log_cpu.unwrap()) && counts.len() >= nic.queues.len().min(3), "{machine}{plan}");
        assert!(plan.runners.iter().any(|runner| runner.name == "dispatcher-0"), "{machine}{plan}");
    }
}

#[test]
fn the_data_path_stays_on_the_nics_node_and_leaves_cores_for_storage() {
    for cpu_count in [2, 8, 32, 128] {
        for (sockets, smt) in [(1, 1), (1, 2), (2, 1), (2, 2)].into_iter().filter(|(a, b)| a * b <= cpu_count) {
            let cores = cpu_count / sockets / smt;
            let machine = machine(&format!("package:{sockets} [numa(memory=64GB)] core:{cores} pu:{smt}"));
            for node in 0..sockets {
                for (queue_count, text) in [(1, ""), (4, STORED), (8, FLOWS), (63, STORED), (128, FLOWS), (256, "")] {
                    assert_sensible(&machine, &nic(queue_count, node), text, node);
                }
            }
        }
    }
}

#[test]
fn a_cpuset_is_respected() {
    // The sets are: part of each node, only second hardware threads, only the far node, and one near core.
    for (range, step, data_node) in [(56..72, 1, 1), (1..128, 2, 1), (8..24, 1, 0), (48..66, 1, 0)] {
        let mut machine = machine(SERVER);
        for cpu in &mut machine.cpus {
            cpu.is_allowed = range.clone().step_by(step).any(|number| number == cpu.number);
            cpu.is_usable = cpu.is_allowed;
        }
        assert_sensible(&machine, &nic(64, 1), STORED, data_node);
    }
}

#[test]
fn the_number_of_ingest_threads_follows_the_work() {
    let machine = machine(SERVER);
    let threads = |(text, queue_count)| queue_counts(&derive(text, &machine, &nic(queue_count, 0))).len();
    assert_eq!([("", 16), ("", 64), ("", 256), ("dispatchers: 4", 64), (FLOWS, 64)].map(threads), [4, 8, 15, 16, 24]);
    assert_eq!([("layout: {mode: dedicated}", 64), ("layout: {mode: shared}", 64)].map(threads), [64, 1]);
}

#[test]
fn only_workers_overflow_to_the_other_node() {
    for (description, first_far) in [(TWO_SOCKETS, 16), ("package:4 [numa(memory=8GB)] core:3 pu:1", 3)] {
        let plan = derive("workers: {batch: 5}", &machine(description), &nic(32, 0));
        let far: Vec<_> = plan.runners.iter().filter(|runner| runner.cpu >= Some(first_far)).collect();
        assert_eq!(far.len(), 4, "{plan}");
        assert!(far.iter().flat_map(|runner| &runner.agents).all(|agent| agent.role > Role::Dispatcher), "{plan}");
    }
}

#[test]
fn decoders_on_a_small_node_use_its_whole_package() {
    let machine = machine("package:2 group:4 [numa(memory=32GB)] core:4 pu:1");
    let last_cpu = |text| cpus(&derive(text, &machine, &nic(32, 0))).into_iter().flatten().max();
    assert_eq!(["", FLOWS].map(last_cpu), [Some(3), Some(15)]);
}

#[test]
fn interrupted_cores_are_avoided_and_the_advice_is_stable() {
    let machine = machine(SERVER);
    let with = |list| derive(STORED, &machine, &Nic { irq_cpus: check::parse_ranges(list), ..nic(64, 0) });
    let few = with("0-14,17");
    assert!(cpus(&few).iter().chain([&few.log_cpu]).all(|cpu| (18..64).contains(&cpu.unwrap())), "{few}");
    let napi = derive("layout: {napi_cpus: [2, 5]}", &machine, &nic(64, 0));
    assert_eq!(cpus(&napi)[0], Some(6));
    let most = with("0-55");
    assert_eq!((most.runners[10].name.as_str(), most.runners[10].cpu), ("dispatcher-0", Some(56)));

    let all = with("0-127");
    assert_eq!(all.runners, with("").runners);
    assert!(all.notes[0].contains("to 30-63 "), "{all}");
    let advised = with("30-63");
    assert_eq!((advised.runners, advised.log_cpu, advised.notes), (all.runners, all.log_cpu, Vec::new()));
}

#[test]
fn the_limiting_stage_is_named_with_a_remedy() {
    let machine = machine(SERVER);
    let statsd = format!("{STORED}\ninputs: [{{udp_port: 8125, decode: statsd, topic: m}}]");
    for (text, queue_count, stage, advice) in [
        ("", 0, "ingest", "udp.sockets"),
        ("", 2, "kernel", "ethtool -L"),
        ("layout: {napi_cpus: [2]}", 64, "kernel", "over more cores"),
        ("", 64, "dispatch", "raise dispatchers"),
        ("dispatchers: 2", 64, "workers", "raise workers.transactional"),
        (STORED, 64, "log", "faster disk"),
        (&statsd, 4, "ingest", "ethtool -L"),
        ("layout: {mode: shared}", 64, "ingest", "thread data runs 66 busy agents"),
    ] {
        let plan = derive(text, &machine, &nic(queue_count, 0));
        assert_eq!(serde_json::to_value(&plan).unwrap()["bottleneck"]["stage"], stage, "{text}");
        let shown = plan.to_string();
        assert!(shown.contains(&format!("limiting stage: {stage}")) && shown.contains(advice), "{shown}");
    }
}
