//! A real OpenSearch server for the conformance suite.
//!
//! It is too heavy to start in tests. Start one on 127.0.0.1 with security disabled and
//! `http.max_content_length: 128kb`, and run the test `elasticsearch_conforms` with `BRIDGE_OPENSEARCH_PORT=9200`. The
//! test creates and deletes one index.

use eventstream_support::http;
use eventstream_tests::bridge::conformance::{Condition, Target};
use eventstream_tests::bridge::relay::Relay;
use serde_json::{Value, json};

pub struct OpenSearch {
    port: u16,
    index: String,
    relay: Relay,
}

impl OpenSearch {
    /// Creates an index on the server at this port of 127.0.0.1.
    pub fn at(port: u16) -> Self {
        let server = Self { port, index: format!("conformance-{:x}", fastrand::u64(..)), relay: Relay::to(port) };
        // Lucene rejects keywords longer than 32766 bytes, such as the poison event.
        server
            .request("PUT", "", &json!({"mappings": {"properties": {"payload": {"type": "keyword"}}}}).to_string())
            .unwrap();
        server
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Result<Value, ureq::Error> {
        let url = format!("http://127.0.0.1:{}/{}{path}", self.port, self.index);
        let request = ureq::http::Request::builder().method(method).uri(url).header("content-type", "application/json");
        Ok(serde_json::from_str(&http::agent().run(request.body(body)?)?.body_mut().read_to_string()?).unwrap())
    }
}

impl Target for OpenSearch {
    fn config(&self) -> String {
        format!("http: {{url: 'http://127.0.0.1:{}', format: elasticsearch, index: {}}}", self.relay.port, self.index)
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        let block = match condition {
            Condition::Down => return self.relay.set_cut(is_on),
            Condition::SmallRequests => return,
            // The block that a full disk causes, with status 429.
            Condition::Throttled => "index.blocks.read_only_allow_delete",
            Condition::Misconfigured => "index.blocks.write",
        };
        self.request("PUT", "/_settings", &json!({block: is_on.then_some(true)}).to_string()).unwrap();
    }

    fn relay(&self) -> Option<&Relay> {
        Some(&self.relay)
    }

    fn stored(&mut self) -> Vec<String> {
        self.request("POST", "/_refresh", "").unwrap();
        let found = self.request("POST", "/_search", r#"{"size": 10000, "sort": "_seq_no"}"#).unwrap();
        let hits = found["hits"]["hits"].as_array().unwrap();
        hits.iter().map(|hit| hit["_source"]["payload"].as_str().unwrap().to_owned()).collect()
    }
}

impl Drop for OpenSearch {
    fn drop(&mut self) {
        let _ = self.request("DELETE", "", "");
    }
}
