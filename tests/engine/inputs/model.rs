//! Random filters and summaries agree with a naive model, while several queues receive and the engine reloads.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, UdpSocket};

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;
use eventstream_tests::veth::Veth;
use fastrand::Rng;
use serde_json::{Value, json};

use super::decoding::{logged, records, wait_for_messages};

const CONFIGS: usize = 6;
/// Number of datagrams that are sent during each reload.
const DATAGRAMS: usize = 40;
const FLOWS_PER_DATAGRAM: usize = 10;
const PROTOCOLS: [(&str, u8); 3] = [("tcp", 6), ("udp", 17), ("sctp", 132)];

#[derive(Debug)]
struct Flow {
    host: u8,
    dst_port: u16,
    protocol: u8,
    bytes: u32,
}

/// A filter's text, and its meaning.
struct Filter(String, Box<dyn Fn(&Flow) -> bool>);

fn filter(random: &mut Rng, depth: u32) -> Filter {
    let (host, port, bytes, (name, protocol)) =
        (random.u8(..16), random.u16(..6), random.u32(..1000), PROTOCOLS[random.usize(..3)]);
    if depth == 0 {
        return match random.u8(..5) {
            0 => Filter(format!("src_addr in 10.0.0.{}/29", host & 8), Box::new(move |flow| flow.host / 8 == host / 8)),
            1 => Filter(format!("src_addr > 10.0.0.{host}"), Box::new(move |flow| flow.host > host)),
            2 => Filter(format!("protocol != {name}"), Box::new(move |flow| flow.protocol != protocol)),
            3 => Filter(format!("bytes <= {bytes}"), Box::new(move |flow| flow.bytes <= bytes)),
            _ => Filter(
                format!("dst_port in {{7, {port}..{}}}", port + 2),
                Box::new(move |flow| flow.dst_port == 7 || (port..=port + 2).contains(&flow.dst_port)),
            ),
        };
    }
    let [Filter(left_text, left), Filter(right_text, right)] = [(); 2].map(|()| filter(random, depth - 1));
    match random.u8(..3) {
        0 => Filter(format!("({left_text} and {right_text})"), Box::new(move |flow| left(flow) && right(flow))),
        1 => Filter(format!("({left_text} or {right_text})"), Box::new(move |flow| left(flow) || right(flow))),
        _ => Filter(format!("({left_text} or not {right_text})"), Box::new(move |flow| left(flow) || !right(flow))),
    }
}

/// Builds a NetFlow v5 datagram. The source port of each flow is its index in `flows`.
fn datagram(flows: &[Flow], first: usize) -> Vec<u8> {
    let mut datagram = [&[0, 5, 0, FLOWS_PER_DATAGRAM as u8][..], &[0; 20]].concat();
    for (index, flow) in flows.iter().enumerate().skip(first).take(FLOWS_PER_DATAGRAM) {
        let mut record = [0; 48];
        record[..4].copy_from_slice(&[10, 0, 0, flow.host]);
        record[20..24].copy_from_slice(&flow.bytes.to_be_bytes());
        record[32..36].copy_from_slice([index as u16, flow.dst_port].map(u16::to_be_bytes).as_flattened());
        record[38] = flow.protocol;
        datagram.extend(record);
    }
    datagram
}

/// The count, sum, minimum and maximum for each address and port.
#[derive(Debug, Default, PartialEq)]
struct Totals(BTreeMap<String, [u64; 4]>);

impl Totals {
    fn add(&mut self, row: &Value, [count, sum, min, max]: [u64; 4]) {
        let key = format!("{} {}", row["src_addr"], row["dst_port"]);
        let total = self.0.entry(key).or_insert([0, 0, u64::MAX, 0]);
        *total = [total[0] + count, total[1] + sum, total[2].min(min), total[3].max(max)];
    }
}

fn compare_with_the_model(setup: Setup, senders: &[UdpSocket], address: Ipv4Addr) {
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let (random, [port], dir) = (&mut Rng::with_seed(seed), free_ports(), DataDir::new());
    let flow = |_| Flow {
        host: random.u8(..16),
        dst_port: random.u16(..8),
        protocol: PROTOCOLS[random.usize(..3)].1,
        bytes: random.u32(1..1000),
    };
    let flows: Vec<Flow> = (0..CONFIGS * DATAGRAMS * FLOWS_PER_DATAGRAM).map(flow).collect();
    let filters: Vec<[Filter; 2]> = (0..CONFIGS).map(|_| [filter(random, 2), filter(random, 1)]).collect();
    // The topics show which configuration handled a record.
    let config = |index: usize| {
        let [Filter(input, _), Filter(summary, _)] = &filters[index];
        let summary = json!({"topic": format!("rows/{index}"), "every": "100ms", "where": summary,
            "by": ["src_addr", "dst_port"], "sum": ["bytes"], "min": ["bytes"], "max": ["bytes"]});
        let input = json!({"udp_port": port, "decode": "flow", "topic": format!("kept/{index}"), "where": input,
            "summaries": [summary]});
        format!("{}udp: {{sockets: 3}}\ninputs: [{input}]\n", dir.storage(""))
    };
    let engine = setup.config(&config(0)).start();
    let Filter(text, is_subscribed) = filter(random, 2);
    let mut consumer = Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": "kept/#", "where": text}));
    for index in 0..CONFIGS {
        engine.rewrite_config(&config(index));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in index * DATAGRAMS..(index + 1) * DATAGRAMS {
                    let datagram = datagram(&flows, number * FLOWS_PER_DATAGRAM);
                    senders[number % senders.len()].send_to(&datagram, (address, port)).unwrap();
                    std::thread::sleep(std::time::Duration::from_millis(2));
                }
            });
            engine.ask(&["reload"]);
        });
        wait_for_messages(&engine, 0, ((index + 1) * DATAGRAMS) as u64);
    }
    let report = engine.wait_until("the subscription to see every kept record", |report| {
        records(report, 0)["kept"] == count(report, "/subscriptions/matched") + count(report, "/subscriptions/filtered")
    });
    let index_of = |record: &Value| record["src_port"].as_u64().unwrap() as usize;
    let events = (0..count(&report, "/subscriptions/matched")).map(|_| consumer.next_event().unwrap());
    let delivered: Vec<usize> =
        events.map(|event| index_of(&serde_json::from_slice(&event.payload).unwrap())).collect();
    let exited = engine.drain();
    exited.assert_balanced();

    let (mut kept, mut summaries) = (Vec::new(), [(); CONFIGS].map(|()| [Totals::default(), Totals::default()]));
    for (topic, event) in logged(&dir) {
        let index: usize = topic[5..].parse().unwrap();
        let ([Filter(text, is_kept), Filter(_, is_summarized)], [actual, expected]) =
            (&filters[index], &mut summaries[index]);
        if topic.starts_with("rows") {
            actual.add(&event, ["count", "bytes", "min_bytes", "max_bytes"].map(|key| event[key].as_u64().unwrap()));
            continue;
        }
        let flow = &flows[index_of(&event)];
        assert!(is_kept(flow), "{text} kept {flow:?}");
        kept.push(index_of(&event));
        if is_summarized(flow) {
            expected.add(&event, [1, flow.bytes, flow.bytes, flow.bytes].map(u64::from));
        }
    }
    summaries.iter().for_each(|[actual, expected]| assert_eq!(actual, expected));
    assert_eq!(delivered, Vec::from_iter(kept.iter().copied().filter(|index| is_subscribed(&flows[*index]))), "{text}");
    let unique = BTreeSet::from_iter(kept.iter().copied());
    for (index, flow) in flows.iter().enumerate().filter(|(index, _)| !unique.contains(index)) {
        let new = index / (DATAGRAMS * FLOWS_PER_DATAGRAM);
        assert!(filters[new.saturating_sub(1)..=new].iter().any(|[input, _]| !input.1(flow)), "lost {index}: {flow:?}");
    }
    let counted = ["kept", "filtered"].map(|term| &records(&exited.report, 0)[term]);
    assert_eq!(counted, [unique.len(), flows.len() - unique.len()]);
}

/// Binds enough source ports to reach all of the engine's queues.
fn senders(address: Ipv4Addr) -> [UdpSocket; 20] {
    [(); 20].map(|()| UdpSocket::bind((address, 0)).unwrap())
}

#[test]
fn filters_and_summaries_agree_with_a_model_over_kernel_sockets() {
    compare_with_the_model(Setup::default(), &senders(Ipv4Addr::LOCALHOST), Ipv4Addr::LOCALHOST);
}

#[test]
fn filters_and_summaries_agree_with_a_model_over_af_xdp() {
    let Some(link) = Veth::create("filters_and_summaries_agree_with_a_model_over_af_xdp") else { return };
    let senders = link.in_namespace(|| senders(link.peer_ip)).unwrap();
    compare_with_the_model(Setup::default().interface(&link.iface), &senders, link.engine_ip);
}
