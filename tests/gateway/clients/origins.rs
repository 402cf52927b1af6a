//! Cross-origin requests from browsers.

use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;

#[test]
fn only_pages_that_are_configured_may_use_the_gateway() {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "origins: ['https://dashboard.example']");
    let own = gateway.url("");
    let status = |headers: &[(&str, &str)]| gateway.post_with("/v1/events?topic=a", "", headers).status;
    assert_eq!(status(&[("origin", "https://dashboard.example")]), 200);
    assert_eq!(status(&[("origin", &own)]), 200);
    assert_eq!(status(&[("origin", "https://evil.example")]), 403);
    assert_eq!(status(&[("host", "evil.example")]), 403, "DNS rebinding is rejected");
    let (head, _) = gateway.get("/v1/openapi.json", &[("origin", "https://dashboard.example")]);
    assert!(head.contains("access-control-allow-origin: https://dashboard.example"), "{head}");
    let ended = engine.drain();
    assert_eq!(ended.processed(), 2);
}
