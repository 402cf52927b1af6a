//! A handler sees the same fields and payloads, whether a record reaches it as a typed row or as JSON.

use eventstream_subscribe::Subscription;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::ports::free_ports;
use eventstream_worker::{EventView, FieldKey, Handler, HandlerContext, Outcome};
use serde_json::Value;

use super::rules::{WINDOWED, read};
use super::{cluster, eventually, start};
use crate::inputs::decoding::{netflow5, send};

/// Emits each flow's source address, at the second attempt.
struct Sources(FieldKey);

impl Handler for Sources {
    fn reads_fields(&self) -> bool {
        true
    }

    fn handle_with(&mut self, event: &EventView<'_>, context: &mut HandlerContext<'_>) -> Outcome {
        let address = event.field(&self.0).unwrap().as_address().unwrap().to_string();
        assert_eq!(serde_json::from_slice::<Value>(event.payload()).unwrap()["src_addr"], address);
        if event.attempt() == 1 { Outcome::Retry } else { context.emit("app/out", address).into() }
    }
}

#[test]
fn fields_agree_with_the_payload_on_every_path() {
    for (storage, more, has_rows) in [
        (Some(""), String::new(), true),
        (None, String::new(), true),
        (Some("compression: none"), String::new(), false),
        (Some(""), format!("topics: [{{name: app/in, {WINDOWED}}}]\n"), false),
        (Some(""), cluster(1, &free_ports::<1>()), true),
    ] {
        let dir = DataDir::new();
        let [port] = free_ports();
        let storage = storage.map(|keys| dir.storage(keys)).unwrap_or_default();
        let yaml = format!("{storage}{more}inputs: [{{udp_port: {port}, decode: flow, topic: app/in}}]");
        let engine = start(&yaml, || Sources(FieldKey::new("src_addr")));
        let control = engine.control();
        assert_eq!(control.decoding().keeps_rows.load(std::sync::atomic::Ordering::Relaxed), has_rows, "{yaml}");
        eventually(|| control.cluster().ok().is_none_or(|node| node.report().leader.is_some()));
        let mut events = control.events(Subscription::to("app/#")).unwrap();
        send(port, &netflow5(0, 0..2));
        let mut payloads = read(&mut events, 4);
        payloads.sort();
        assert_eq!(payloads[..2], ["10.0.0.0", "10.0.0.1"], "{yaml}");
        assert!(payloads[2..].iter().all(|flow| flow.starts_with("{\"")), "{yaml}: {payloads:?}");
        drop(events);
        assert!(engine.drain().ledger.balanced, "{yaml}");
    }
}
