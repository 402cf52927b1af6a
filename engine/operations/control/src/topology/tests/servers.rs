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
    }
    assert_eq!(plan.shards, plan.runners.len(), "{machine}{plan}");
    let shard_of = |name: &str| plan.runners.iter().position(|it| it.agents.iter().any(|agent| agent.name == name));
    for link in plan.links.iter().filter(|link| link.to != LOG && link.to != DEAD_LETTER && link.from != DEAD_LETTER) {
        assert_eq!(shard_of(&link.from), shard_of(&link.to), "{link:?}");
    }
    plan.with_jumbo_pools(&config(text), true).unwrap();
}

#[test]
fn the_data_path_stays_on_the_nics_node_and_leaves_cores_for_storage() {
    for cpu_count in [2, 8, 32, 128] {
        for (sockets, smt) in [(1, 1), (1, 2), (2, 1), (2, 2)].into_iter().filter(|(a, b)| a * b <= cpu_count) {
            let cores = cpu_count / sockets / smt;
            let machine = machine(&format!("package:{sockets} [numa(memory=64GB)] core:{cores} pu:{smt}"));
            for node in 0..sockets {
                for (queue_count, text) in [(1, ""), (4, STORED), (8, FLOWS), (63, STORED)] {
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
fn tcp_gets_a_shard_that_the_datagram_sources_can_spare() {
    for (core_count, queue_count, text, expected) in [
        (2, 2, "", &["xdp-0 xdp-1 udp-0 tcp-0"][..]),
        (3, 2, "", &["xdp-0", "xdp-1 udp-0 tcp-0"]),
        (4, 4, "", &["xdp-0 xdp-2", "xdp-1 xdp-3", "udp-0 tcp-0"]),
        (32, 0, "", &["udp-0", "tcp-0"]),
        (32, 0, "tcp: {agents: 2}", &["udp-0", "tcp-0", "tcp-1"]),
        (32, 1, "tcp: {enabled: false}", &["xdp-0 udp-0"]),
        (32, 0, "layout: {shards: 3}", &["udp-0", "tcp-0", ""]),
        (2, 0, "layout: {shards: 4}\nudp: {sockets: 4}", &["udp-0", "udp-1", "udp-2", "udp-3 tcp-0"]),
    ] {
        let plan = derive(text, &Machine::flat(0..core_count), &Nic { node: None, ..nic(queue_count, 0) });
        let sources = |shard: &RunnerPlan| {
            Vec::from_iter(shard.agents.iter().filter(|it| it.role.is_ingest()).map(|it| &*it.name)).join(" ")
        };
        assert_eq!(Vec::from_iter(plan.runners.iter().map(sources)), expected, "{core_count} cores, {text}");
        // The shards without a source or a core are not pinned, and cause a note.
        assert_eq!([cpus(&plan).contains(&None), !plan.notes.is_empty()], [text.contains("shards"); 2], "{plan}");
    }
}

#[test]
fn tcp_adds_no_queue_to_the_fullest_shard() {
    let machine = machine(SERVER);
    for (queue_count, fullest) in [(13, 1), (16, 1), (17, 2), (32, 2), (63, 4)] {
        let plan = derive("tcp: {agents: 4}", &machine, &nic(queue_count, 0));
        assert_eq!(queue_counts(&plan).into_iter().max(), Some(fullest), "{plan}");
    }
}

#[test]
fn pools_and_memory_limit_the_number_of_shards() {
    let plan = |text: &str, limit_bytes| {
        let mut config = config(text);
        config.shrink_default_buffers(0, limit_bytes);
        Plan::derive(&config, &machine(SERVER), &nic(64, 0)).unwrap()
    };
    let most = plan(STORED, 0);
    assert_eq!((most.shards, queue_counts(&most)), (16, vec![4; 16]));
    // The queues need 128 pools, the sockets and replays 23, and each shard 7.
    assert_eq!(plan(&format!("{STORED}\nudp: {{sockets: 20}}"), 0).shards, 14);
    assert!(matches!([512 << 20, 2 << 30].map(|limit_bytes| plan(STORED, limit_bytes).shards), [1, 2..16]));
}

#[test]
fn stages_share_an_l3_cache_and_give_idle_agents_no_core() {
    // The log takes a core of the first cache, which leaves it seven.
    let machine = machine("package:2 [numa(memory=64GB)] l3:4 core:8 pu:1");
    for (text, has_custom_handlers, queue_count, expected_cpus) in [
        ("", true, 0, 1..=4),
        (FLOWS, true, 64, 8..=15),
        ("dispatchers: 4\nworkers: {transactional: 4}", false, 64, 8..=15),
    ] {
        let mut config = config(text);
        config.places.has_custom_handlers = has_custom_handlers;
        let plan = Plan::derive(&config, &machine, &nic(queue_count, 0)).unwrap();
        assert_eq!((plan.shards, cpus(&plan)), (0, expected_cpus.map(Some).collect()), "{plan}");
        let threads =
            |wanted: fn(&AgentPlan) -> bool| plan.runners.iter().filter(move |it| it.agents.iter().any(wanted));
        assert_eq!(threads(|agent| agent.role == Role::Dispatcher).count(), config.dispatchers as usize, "{plan}");
        let mut with_workers = threads(|agent| matches!(agent.role, Role::Worker(_)));
        assert_eq!(with_workers.all(|thread| thread.agents.len() == 1), has_custom_handlers, "{plan}");
    }
}

#[test]
fn ids_keep_the_shards_and_the_lines_of_a_feed_share_one() {
    let machine = Machine::flat(0..32);
    let input = |port, topic, id| format!("{{udp_port: {port}, format: datagram, topic: {topic}, id: {id}}}");
    let inputs = [
        input(1, "alone", "{bytes: 8}"),
        input(2, "lines", "payload"),
        input(3, "lines", "payload"),
        input(4, "fleet", "{bytes: 8, scope: sender}"),
        input(5, "fleet", "{bytes: 8, scope: sender}"),
    ];
    let with_ids = config(&format!("gap_tracking: {{enabled: true}}\ninputs: [{}]", inputs.join(", ")));
    let without = config(&format!("inputs: [{}]", input(1, "plain", "null")));
    let [with_ids, without] = [with_ids, without].map(|mut config| {
        Plan::choose_defaults(&mut config, &machine);
        config
    });
    for nic in [Nic::default(), nic(8, 0)] {
        let [shards, expected] = [&with_ids, &without].map(|it| Plan::derive(it, &machine, &nic).unwrap().shards);
        assert!(shards == expected && shards > 1, "{shards} of {expected}");
    }
    let socket_count = |input| with_ids.socket_layout().count_for(input, &with_ids.inputs);
    assert_eq!(Vec::from_iter(with_ids.inputs.iter().map(socket_count)), [4, 1, 1, 4, 4]);
}

#[test]
fn a_small_cache_does_not_take_the_threads_of_handlers_and_decoders() {
    let machine = machine("package:1 [numa(memory=64GB)] l3:32 core:1 pu:1");
    // Each count includes the three workers.
    for (text, queue_count, threads) in [("", 64, 4), (FLOWS, 64, 7), ("udp: {sockets: 8}", 0, 11)] {
        let mut config = config(text);
        config.places.has_custom_handlers = true;
        assert_eq!(Plan::derive(&config, &machine, &nic(queue_count, 0)).unwrap().runners.len(), threads, "{text}");
    }
}

#[test]
fn only_added_workers_overflow_to_the_other_node() {
    let plan = derive("workers: {batch: 10}", &machine(TWO_SOCKETS), &nic(32, 0));
    let far = plan.runners.iter().filter(|runner| runner.cpu >= Some(16)).map(|runner| &runner.name);
    assert!(far.eq(["batch-6", "batch-7", "batch-8", "batch-9"]), "{plan}");
}

#[test]
fn interrupted_cores_are_avoided_and_the_advice_is_stable() {
    let machine = machine(SERVER);
    let with = |list| derive(STORED, &machine, &Nic { irq_cpus: check::parse_ranges(list), ..nic(64, 0) });
    let few = with("0-14,17");
    assert!(cpus(&few).iter().chain([&few.log_cpu]).all(|cpu| (18..64).contains(&cpu.unwrap())), "{few}");
    let napi = derive("layout: {napi_cpus: [2, 5]}", &machine, &nic(64, 0));
    assert_eq!(cpus(&napi)[0], Some(6));
    assert_eq!(cpus(&with("0-55"))[..5], [56, 58, 60, 62, 2].map(Some));

    let with = |list| derive(STORED, &machine, &Nic { irq_cpus: check::parse_ranges(list), ..nic(13, 0) });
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
        ("layout: {shards: 2}", 64, "ingest", "raise layout.shards"),
        ("workers: {transactional: 2}", 64, "dispatch", "raise dispatchers"),
        ("dispatchers: 2", 64, "workers", "raise workers.transactional"),
        (STORED, 64, "log", "faster disk"),
        (&statsd, 4, "ingest", "ethtool -L"),
        ("layout: {mode: shared}", 64, "ingest", "thread data runs 64 busy agents"),
    ] {
        let plan = derive(text, &machine, &nic(queue_count, 0));
        assert_eq!(serde_json::to_value(&plan).unwrap()["bottleneck"]["stage"], stage, "{text}");
        let shown = plan.to_string();
        assert!(shown.contains(&format!("limiting stage: {stage}")) && shown.contains(advice), "{shown}");
    }
}

#[test]
fn inputs_get_sockets_as_far_as_cores_shards_and_memory_allow() {
    let lines = "inputs: [{udp_port: 514, format: datagram, topic: t}]";
    let summed = "inputs: [{udp_port: 1, decode: flow, topic: t, summaries: [{topic: s, every: 5s, spread: 90s, \
                  by: [dst_addr]}]}]";
    for (core_count, limit_mib, inputs, keys, expected) in [
        (3, 0, FLOWS, "", 1),
        (4, 0, FLOWS, "", 2),
        (32, 0, FLOWS, "", 4),
        (32, 0, FLOWS, "udp: {sockets: 1}", 1),
        (32, 0, FLOWS, "udp: {sockets: 16}", 16),
        (32, 0, FLOWS, "layout: {shards: 2}", 2),
        (32, 0, FLOWS, "dispatchers: 2", 1),
        (32, 0, FLOWS, "xdp: {interface: eth0}", 1),
        (32, 0, "", "", 1),
        (32, 0, "inputs: [{udp_port: 8125, decode: statsd, topic: t}]", "", 1),
        (32, 0, "inputs: [{udp_port: 9, format: datagram, topic: t, multicast_groups: [239.0.0.1]}]", "", 1),
        (32, 128, lines, "", 1),
        (32, 2048, lines, "", 4),
        // An eighth of the limit holds two buffers, which the kernel doubles.
        (32, 4096, lines, "udp: {receive_buffer_bytes: 128MiB}", 2),
        // A second socket would lower `max_keys`.
        (32, 2048, summed, "", 1),
        (32, 2048, &summed.replace("spread: 90s, ", ""), "", 4),
    ] {
        let machine = Machine::flat(0..core_count);
        let mut written = config(&format!("{inputs}\n{keys}"));
        written.shrink_default_buffers(0, limit_mib << 20);
        let mut chosen = written.clone();
        Plan::choose_defaults(&mut chosen, &machine);
        let plan = Plan::derive(&chosen, &machine, &Nic::default()).unwrap();
        let readers = plan.runners.iter().filter(|runner| runner.agents.iter().any(|agent| agent.role == Role::Udp));
        let case = format!("{core_count} cores, {limit_mib} MiB, {inputs} {keys}");
        assert_eq!([plan.count(Role::Udp), readers.count()], [expected; 2], "{case}");
        let layout = chosen.socket_layout();
        let native_count = if keys.contains("sockets") { expected } else { 1 };
        assert_eq!((layout.is_by_address, layout.native_count()), (true, native_count), "{case}");
        assert!(eventstream_config::diff_reload(&chosen, &written).is_empty(), "{case}");
        for count in [1, expected].into_iter().filter(|_| keys.is_empty() && limit_mib == 0 && expected > 1) {
            let set = config(&format!("{inputs}\nudp: {{sockets: {count}}}"));
            assert_eq!(eventstream_config::diff_reload(&chosen, &set).restart, ["udp.sockets"], "{case}");
        }
    }
}
