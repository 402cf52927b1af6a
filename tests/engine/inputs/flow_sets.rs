//! Flows that travel as one set are stored, delivered, shed and counted one by one.

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;
use serde_json::Value;

use super::decoding::{logged, netflow5, records, send};

#[test]
fn each_flow_of_a_set_has_its_own_outcome() {
    let [stored, live] = free_ports();
    let dir = DataDir::new();
    let config = format!(
        "topics: [{{name: live, class: realtime}}]\n\
         inputs: [{{udp_port: {stored}, decode: flow, topic: stored}}, {{udp_port: {live}, decode: flow, topic: live}}]\n"
    );
    let engine = Setup::default().config(&(dir.storage("") + &config)).start();
    let addresses = |count: u8| Vec::from_iter((0..count).map(|host| format!("10.0.0.{host}")));
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
    for port in [live, stored] {
        // The flow between the two sets travels as a row.
        [0..30, 30..31, 31..40].into_iter().for_each(|hosts| send(port, &netflow5(hosts.start.into(), hosts)));
        let flows = subscriber.events(40).into_iter().map(|it| serde_json::from_slice::<Value>(&it.payload).unwrap());
        assert_eq!(Vec::from_iter(flows.map(|flow| flow["src_addr"].clone())), addresses(40));
    }
    drop(subscriber);
    engine.set_state("emergency");
    send(stored, &netflow5(40, 40..60));
    engine.wait_until("20 dead letters", |report| report["ledger"]["dlq"]["held"] == 20);
    engine.set_state("running");
    engine.ask(&["dlq", "replay", "--reason", "shed_emergency"]);
    let exited = engine.drain();
    exited.assert_balanced();
    let paths = ["accepted", "processed/realtime", "dead_lettered/shed_emergency", "replayed"];
    assert_eq!(paths.map(|path| exited.count(&format!("/events/{path}"))), [100, 40, 20, 20]);
    assert_eq!([0, 1].map(|input| &records(&exited.report, input)["kept_in_sets"]), [59, 39]);
    assert_eq!(Vec::from_iter(logged(&dir).iter().map(|(_, flow)| flow["src_addr"].clone())), addresses(60));
}
