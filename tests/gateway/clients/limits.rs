//! Tests that request bodies are rejected before they are read, and that decompression respects the size limits.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use eventstream_tests::client::{WAIT_TIMEOUT, connect};
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use eventstream_tests::users::Users;
use flate2::Compression;
use flate2::write::GzEncoder;

/// Sends a request that declares a body of `length` bytes, followed by `body`.
pub fn begin(gateway: &Gateway, path: &str, headers: &str, length: usize, body: &[u8]) -> TcpStream {
    let mut client = connect(gateway.port());
    client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let head = format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n{headers}\r\n");
    client.write_all(&[head.as_bytes(), body].concat()).unwrap();
    client
}

pub fn status(client: TcpStream) -> u16 {
    let mut line = String::new();
    BufReader::new(client).read_line(&mut line).unwrap();
    line.split(' ').nth(1).unwrap_or_else(|| panic!("{line:?}")).parse().unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn a_request_is_refused_by_its_headers_before_its_body_is_read() {
    let users = Users::new();
    let known = format!("authorization: Bearer {}\r\n", users.add("press", &["--publish", "a"]));
    let engine = Setup::default().config(&users.section("")).start();
    let gateway = Gateway::start(&engine, "");
    for path in ["/v1/events?topic=a", "/v1/events/lines"] {
        for (headers, length, wanted) in [
            ("", 1000, 401),
            ("authorization: Bearer esc_0\r\n", 1000, 401),
            (&known, 32 << 20, 413),
            (&known, 1000, 100),
        ] {
            let headers = format!("{headers}expect: 100-continue\r\n");
            assert_eq!(status(begin(&gateway, path, &headers, length, b"")), wanted, "{path} {headers}");
        }
    }
    // A client that sends everything before it reads gets the status, and no reset.
    assert_eq!(status(begin(&gateway, "/v1/events/lines", &known, 32 << 20, &vec![0; 32 << 20])), 413);
    engine.drain().assert_balanced();
}

#[test]
fn stalled_uploads_of_one_user_leave_memory_for_others() {
    let users = Users::new();
    let [stalled, other] =
        ["stalled", "other"].map(|name| format!("authorization: Bearer {}\r\n", users.add(name, &["--publish", "a"])));
    let engine = Setup::default().config(&users.section("")).start();
    let limits = "limits: {payload_bytes: 1000, body_bytes: 1000, buffered_bytes: 2000}";
    let gateway = Gateway::start(&engine, &format!("status: {{address: '127.0.0.1:0'}}\n{limits}"));
    let publish = |user: &str, sent_bytes| begin(&gateway, "/v1/events?topic=a", user, 1000, &vec![0; sent_bytes]);
    let _unfinished = publish(&stalled, 999);
    super::wait_for_buffered(&gateway, |bytes| bytes == 999);
    assert_eq!((status(publish(&stalled, 1000)), status(publish(&other, 1000))), (503, 200));
    engine.drain().assert_balanced();
}

#[test]
fn gzip_is_decompressed_within_the_limits() {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "limits: {payload_bytes: 5000, body_bytes: 5000, buffered_bytes: 5000}");
    let mut subscriber = gateway.subscribe("/v1/events?filter=a", &[]);
    let (single, lines, small) = ("/v1/events?topic=a", "/v1/events/lines", gzip(b"23.5"));
    for (path, encoding, body, wanted) in [
        (single, "gzip", [gzip(b"23"), gzip(b".5")].concat(), 200),
        (lines, "GZIP", gzip(br#"{"topic":"a","payload":"line"}"#), 200),
        (single, "gzip", gzip(&[b'x'; 5000]), 200),
        (single, "gzip", gzip(&[b'x'; 5001]), 413),
        (lines, "gzip", gzip(&[b' '; 200_000]), 413),
        (single, "gzip", small[..small.len() - 1].to_vec(), 400),
        (single, "gzip", small[..12].to_vec(), 400),
        (single, "gzip", Vec::new(), 400),
        (single, "gzip", b"plain text, whatever the header says".to_vec(), 400),
        (single, "br", small.clone(), 415),
        (lines, "gzip, gzip", gzip(&small), 415),
    ] {
        let client = begin(&gateway, path, &format!("content-encoding: {encoding}\r\n"), body.len(), &body);
        assert_eq!(status(client), wanted, "{path}, {encoding}, {body:?}");
    }
    for payload in ["23.5", "line", &"x".repeat(5000)] {
        assert_eq!(subscriber.next().unwrap().data["payload"], payload);
    }
    let ended = engine.drain();
    assert_eq!(ended.processed(), 3);
    ended.assert_balanced();
}
