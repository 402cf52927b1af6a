//! WebSocket subscriptions, including durable ones with explicit acks.

use std::io::Write as _;
use std::net::TcpStream;

use eventstream_tests::bridge::{engine, group};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use eventstream_tests::users::Users;
use serde_json::{Value, json};
use tungstenite::client::IntoClientRequest as _;
use tungstenite::handshake::HandshakeError;
use tungstenite::{Message, WebSocket};

use super::{lines, wait_for_buffered};

pub struct Socket(WebSocket<TcpStream>);

impl Socket {
    pub fn open(gateway: &Gateway, query: &str) -> Self {
        Self::open_as(gateway, query, None).unwrap()
    }

    /// Connects like a browser, which can send a token only as a subprotocol. Returns the HTTP status if the handshake
    /// is rejected.
    fn open_as(gateway: &Gateway, query: &str, token: Option<&str>) -> Result<Self, u16> {
        let stream = TcpStream::connect(("127.0.0.1", gateway.port())).unwrap();
        let url = format!("ws://127.0.0.1:{}/v1/socket?{query}", gateway.port());
        let mut request = url.into_client_request().unwrap();
        if let Some(token) = token {
            let protocols = format!("eventstream, {token}").parse().unwrap();
            request.headers_mut().insert("sec-websocket-protocol", protocols);
        }
        match tungstenite::client(request, stream) {
            Ok((socket, response)) => {
                let chosen = response.headers().get("sec-websocket-protocol").map(|name| name.to_str().unwrap());
                assert_eq!(chosen, token.map(|_| "eventstream"), "browsers require one of the offered subprotocols");
                Ok(Self(socket))
            }
            Err(HandshakeError::Failure(tungstenite::Error::Http(response))) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    pub fn next(&mut self) -> Value {
        loop {
            match self.0.read().unwrap() {
                Message::Text(text) => return serde_json::from_str(&text).unwrap(),
                Message::Close(frame) => return json!({"closed": frame.map(|frame| u16::from(frame.code))}),
                _ => {}
            }
        }
    }

    fn say(&mut self, request: &Value) {
        self.0.send(Message::text(request.to_string())).unwrap();
    }
}

#[test]
fn unacknowledged_events_are_redelivered() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    assert_eq!(gateway.post("/v1/events/lines", &lines((0..10).map(|number| number.to_string()))).status, 200);
    let query = "filter=orders/%23&durable=billing&start=earliest";
    let mut first = Socket::open(&gateway, query);
    assert_eq!(first.next()["subscribed"]["stream"], "default");
    let events: Vec<Value> = (0..10).map(|_| first.next()).collect();
    let offsets: Vec<&Value> = events.iter().map(|event| &event["offset"]).collect();
    first.say(&json!({"done": offsets[..6]}));
    first.say(&json!({"reject": {"offset": offsets[6], "reason": "no such card"}}));
    engine.wait_until("the dead letter", |_| engine.ask(&["dlq", "list"]).contains("no such card"));

    let mut second = Socket::open(&gateway, &format!("{query}&take_over=true"));
    assert_eq!(first.next()["error"]["code"], "taken_over");
    assert!(second.next()["subscribed"].is_object());
    let again: Vec<Value> = (0..3).map(|_| second.next()["payload"].clone()).collect();
    assert_eq!(again, ["7", "8", "9"]);

    second.say(&json!({"finished": [1]}));
    let problem = second.next()["error"]["message"].as_str().unwrap_or_default().to_owned();
    assert!(
        problem.contains("unknown variant `finished`") && problem.contains("{\"done\": [OFFSET, ...]}"),
        "{problem}"
    );
    assert_eq!(second.next()["closed"], 1008);
    engine.drain().assert_balanced();
}

#[test]
fn live_events_come_without_a_name() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    let mut socket = Socket::open(&gateway, "filter=orders/%23");
    assert_eq!(socket.next(), json!({"subscribed": {}}));
    assert_eq!(gateway.post("/v1/events?topic=orders/new", "1").status, 200);
    assert_eq!(socket.next()["payload"], "1");
    engine.drain().assert_balanced();
}

#[test]
fn a_browser_sends_its_token_as_a_subprotocol() {
    let users = Users::new();
    let token = users.add("shop", &["--publish", "orders/#", "--subscribe", "orders/#"]);
    let engine = Setup::default().config(&users.section("")).start();
    let gateway = Gateway::start(&engine, "");
    let mut socket = Socket::open_as(&gateway, "filter=orders/%23", Some(&token)).unwrap();
    assert_eq!(socket.next(), json!({"subscribed": {}}));
    let headers = [("authorization", &*format!("Bearer {token}"))];
    assert_eq!(gateway.post_with("/v1/events?topic=orders/new", "1", &headers).status, 200);
    assert_eq!(socket.next()["payload"], "1");
    for (token, status) in [(None, 401), (Some("esc_wrong"), 401)] {
        assert_eq!(Socket::open_as(&gateway, "filter=orders/%23", token).err(), Some(status));
    }
    assert_eq!(Socket::open_as(&gateway, "filter=%23", Some(&token)).err(), Some(403));
}

#[test]
fn connections_over_the_limit_get_503() {
    let engine = Setup::default().start();
    let gateway = Gateway::start(&engine, "limits: {connections: 1}");
    let mut socket = Socket::open(&gateway, "filter=a");
    assert_eq!(socket.next(), json!({"subscribed": {}}));
    let (head, _) = gateway.get("/livez", &[]);
    assert!(head.contains(" 503 ") && head.contains("retry-after: 1"), "{head}");
    drop(socket);
    engine.wait_until("a free connection slot", |_| gateway.get("/livez", &[]).0.contains(" 200 "));
}

#[test]
fn acks_before_a_close_count_and_the_close_is_answered() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    assert_eq!(gateway.post("/v1/events/lines", &lines((0..500).map(|number| number.to_string()))).status, 200);
    for number in 0..10 {
        let mut socket = Socket::open(&gateway, "filter=orders/%23&durable=billing&start=earliest");
        let (_, event) = (socket.next(), socket.next());
        assert_eq!(event["payload"], number.to_string());
        socket.0.write(Message::text(json!({"done": [event["offset"]]}).to_string())).unwrap();
        socket.0.close(None).unwrap();
        while socket.next().get("closed").is_none() {}
        engine.wait_until("the name to be free", |_| {
            engine.ask(&["subscriptions", "list", "--json"]).replace(' ', "").contains("\"members\":0")
        });
    }
    engine.drain().assert_balanced();
}

#[test]
fn a_subscriber_is_notified_when_its_access_is_revoked() {
    let (users, dir) = (Users::new(), DataDir::new());
    let [removed, narrowed] =
        [("removed", "a"), ("narrowed", "b")].map(|(name, topic)| users.add(name, &["--subscribe", topic]));
    let engine = Setup::default().config(&(users.section("") + &dir.storage(""))).start();
    let gateway = Gateway::start(&engine, "");
    let cases = [
        (&removed, "filter=a", "auth_"),
        (&removed, "filter=a&group=g", "auth_"),
        (&narrowed, "filter=b", "not_allowed"),
    ];
    let sockets = cases.map(|(token, query, code)| (Socket::open_as(&gateway, query, Some(token)).unwrap(), code));
    users.run(&["remove", "removed"]);
    std::fs::write(users.file(), std::fs::read_to_string(users.file()).unwrap().replace("\"b\"", "\"c\"")).unwrap();
    engine.ask(&["reload"]);
    for (mut socket, code) in sockets {
        let (_, last) = (socket.next(), socket.next());
        assert!(last["error"]["code"].as_str().unwrap().starts_with(code), "{last}");
        assert_eq!(socket.next()["closed"], 1008);
    }
    engine.drain().assert_balanced();
}

#[test]
fn messages_count_against_the_limits_while_they_arrive() {
    let engine = Setup::default().start();
    let config = "status: {address: '127.0.0.1:0'}\nlimits: {body_bytes: 60000, buffered_bytes: 60000}";
    let gateway = Gateway::start(&engine, config);
    let begin = |length: u16, sent_bytes: usize| {
        let mut socket = Socket::open(&gateway, "filter=a");
        socket.next();
        // A text frame with a mask of zeros.
        let frame = [&[0x81, 0xfe][..], &length.to_be_bytes(), &[0; 4], &vec![b' '; sent_bytes]].concat();
        socket.0.get_mut().write_all(&frame).unwrap();
        socket
    };
    let ending = |mut socket: Socket| json!([socket.next()["error"]["code"], socket.next()["closed"]]);
    assert_eq!(ending(begin(60_001, 0)), json!(["too_large", 1009]));
    let unfinished = begin(60_000, 50_000);
    wait_for_buffered(&gateway, |bytes| bytes > 45_000);
    assert_eq!(ending(begin(60_000, 50_000)), json!(["busy", 1013]));
    drop(unfinished);
    wait_for_buffered(&gateway, |bytes| bytes == 0);
}

#[test]
fn an_event_comes_again_after_a_retry_and_a_move() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let gateway = Gateway::start(&engine, "");
    assert_eq!(gateway.post("/v1/events?topic=orders/new", "x").status, 200);
    let mut socket = Socket::open(&gateway, "filter=orders/%23&group=billing&start=earliest");
    assert!(socket.next()["subscribed"].is_object());
    let offset = socket.next()["offset"].clone();
    socket.say(&json!({"retry": {"offset": offset, "delay_ms": 10}}));
    assert_eq!(socket.next()["delivery"], 2);
    engine.ask(&["subscriptions", "move", "billing", "--to", "earliest"]);
    assert_eq!(socket.next()["delivery"], 1);
    socket.say(&json!({"done": [offset]}));
    engine.wait_until("the ack", |_| group(&engine)["lag"] == 0);
    socket.say(&json!({"retry": {"offset": offset, "delay_ms": 86_400_001}}));
    assert_eq!(socket.next()["error"]["code"], "invalid");
}
