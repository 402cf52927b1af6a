//! Flow templates survive a crash, and each exporter's losses are reported.

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use serde_json::json;

use super::decoding::{logged, netflow5, records, send, wait_for_messages};

/// An IPFIX template set that defines template 256 as a source address and a byte count.
const TEMPLATE: &[u8] = &[0, 2, 0, 16, 1, 0, 0, 2, 0, 8, 0, 4, 0, 1, 0, 4];
const DATA: &[u8] = &[1, 0, 0, 12, 10, 0, 0, 7, 0, 0, 0, 99];

fn ipfix(set: &[u8]) -> Vec<u8> {
    [&[0, 10, 0, 16 + set.len() as u8][..], &[0; 12], set].concat()
}

#[test]
fn templates_survive_a_crash_and_a_corrupt_file_is_ignored() {
    let ([port], dir) = (free_ports(), DataDir::new());
    let input = format!("inputs: [{{udp_port: {port}, decode: flow, topic: flows, name: routers}}]\n");
    let setup = Setup::default().config(&(dir.storage("") + &input));
    let file = dir.path().join("templates");
    let engine = setup.start();
    send(port, &ipfix(TEMPLATE));
    engine.wait_until("the saved templates", |_| file.exists());
    let listed = engine.ask(&["templates"]);
    assert!(listed.contains("routers: 127.0.0.1 ipfix") && listed.contains("template 256: 8[4] 1[4]"), "{listed}");
    engine.kill();

    let engine = setup.start();
    send(port, &ipfix(DATA));
    wait_for_messages(&engine, 0, 1);
    engine.drain().assert_balanced();
    let [(_, flow)] = &logged(&dir)[..] else { panic!("expected one event") };
    assert_eq!([&flow["src_addr"], &flow["bytes"]], [&json!("10.0.0.7"), &json!(99)]);

    std::fs::write(&file, "{\"routers\":[{").unwrap();
    let engine = setup.start();
    send(port, &ipfix(DATA));
    assert_eq!(records(&wait_for_messages(&engine, 0, 1), 0)["waiting_for_template"], 1);
    let exited = engine.drain();
    exited.assert_balanced();
    assert!(exited.log.iter().any(|line| line.contains("cannot read the flow templates")), "{:#?}", exited.log);
}

#[test]
fn data_without_a_template_survives_a_stop_or_is_reported_as_dropped() {
    let ([port], dir) = (free_ports(), DataDir::new());
    let input = format!("inputs: [{{udp_port: {port}, decode: flow, topic: flows}}]\n");
    let stored = dir.storage("") + &input;
    let run = |config: &str, set: &[u8]| {
        let engine = Setup::default().config(config).start();
        send(port, &ipfix(set));
        wait_for_messages(&engine, 0, 1);
        let exited = engine.drain();
        exited.assert_balanced();
        let counts = ["kept", "waiting_for_template", "dropped"].map(|key| records(&exited.report, 0)[key].clone());
        json!([counts, exited.log.iter().any(|line| line.contains("dropped flow data"))])
    };
    assert_eq!(run(&input, DATA), json!([[0, 0, {"no_template": 1}], true]));
    assert_eq!(run(&stored, DATA), json!([[0, 1, {}], false]));
    assert_eq!(run(&stored, TEMPLATE), json!([[1, 0, {}], false]));
    let [(_, flow)] = &logged(&dir)[..] else { panic!("expected one event") };
    assert_eq!(flow["bytes"], 99);
}

#[test]
fn a_file_in_a_newer_format_is_reported_and_kept() {
    const NEWER: &str = r##"{"#version 2":[],"routers":[7]}"##;
    let ([port], dir) = (free_ports(), DataDir::new());
    let file = dir.path().join("templates");
    std::fs::create_dir_all(dir.path()).and_then(|()| std::fs::write(&file, NEWER)).unwrap();
    let input = format!("inputs: [{{udp_port: {port}, decode: flow, topic: flows, name: routers}}]\n");
    let engine = Setup::default().config(&(dir.storage("") + &input)).start();
    send(port, &ipfix(TEMPLATE));
    engine.wait_until("the refused write", |report| report["has_unsaved_templates"] == true);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), NEWER);
    std::fs::remove_file(&file).unwrap();
    engine.wait_until("the saved templates", |report| file.exists() && report["has_unsaved_templates"] != true);
    let exited = engine.drain();
    exited.assert_balanced();
    let names_it = |line: &String| line.contains(file.to_str().unwrap()) && line.contains("format version 2");
    assert!(exited.log.iter().any(names_it), "{:#?}", exited.log);
}

#[test]
fn a_sequence_gap_is_reported_for_its_exporter() {
    let [port] = free_ports();
    let engine =
        Setup::default().config(&format!("inputs: [{{udp_port: {port}, decode: flow, keep: none}}]\n")).start();
    for (count, sequence) in (1..).zip([0, 10, 50]) {
        send(port, &netflow5(sequence, 0..10));
        wait_for_messages(&engine, 0, count);
    }
    let exited = engine.drain();
    exited.assert_balanced();
    let exporter = ["source", "lost", "lost_unit"].map(|key| &exited.report["exporters"][0][key]);
    assert_eq!(json!(exporter), json!(["127.0.0.1", 30, "records"]));
}

#[test]
fn running_totals_continue_after_a_restart_and_a_missing_rate_loses_no_flow() {
    let ([port], dir) = (free_ports(), DataDir::new());
    let rates = "default_sampling_rates: [{exporter: 127.0.0.0/8, rate: 10}]";
    let input = format!("inputs: [{{udp_port: {port}, decode: flow, topic: flows, {rates}}}]\n");
    let router = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    // The template has a sampler, whose rate never arrives, and a running total of bytes.
    let template = [0, 2, 0, 16, 1, 0, 0, 2, 0, 48, 0, 2, 0, 85, 0, 2];
    for total in [100, 130] {
        let engine = Setup::default().config(&(dir.storage("") + &input)).start();
        router.send_to(&ipfix(&[&template[..], &[1, 0, 0, 8, 0, 1, 0, total]].concat()), ("127.0.0.1", port)).unwrap();
        wait_for_messages(&engine, 0, 1);
        engine.drain().assert_balanced();
    }
    let flows =
        logged(&dir).into_iter().map(|(_, flow)| json!([flow["bytes"], flow["delta_bytes"], flow["sampling_rate"]]));
    assert_eq!(Vec::from_iter(flows), [json!([100, null, 10]), json!([130, 30, 10])]);
}
