//! Tests authentication and permissions, with streams split at arbitrary points.

use eventstream_config::hex_of;

use super::acks::{TestClient, until_acked, with_flag};
use super::*;
use crate::access::{Directory, Token};

struct AuthBench {
    bench: Bench,
    access: Arc<AccessControl>,
    token: Token,
}

/// Creates a directory with one user that has the given permissions, such as `publish: [a]`.
pub(super) fn directory(token: &Token, permissions: &str) -> Directory {
    let users = format!("users: [{{name: a, token_sha256: '{}', {permissions}}}]", hex_of(&token.hash()));
    Directory::new(eventstream_config::parse_users(&users, "users").unwrap(), &eventstream_config::Access::default())
}

impl AuthBench {
    fn start(permissions: &str) -> Self {
        let token = Token::random().unwrap();
        let access = Arc::new(AccessControl::new(directory(&token, permissions)).unwrap());
        let bench = Setup { access: Some(access.clone()), ..Setup::default() }.start();
        Self { bench, access, token }
    }

    fn auth(&self) -> Vec<u8> {
        frame("$esc/auth", format!("{{\"token\":\"{}\"}}", self.token.as_str()).as_bytes())
    }

    /// Writes `bytes`, and steps the server until it has received all of them.
    fn write(&mut self, client: &mut TcpStream, bytes: &[u8]) {
        let before = self.bench.count(Counter::BYTES_RECEIVED);
        client.write_all(bytes).unwrap();
        self.bench
            .until("the written bytes", |bench| bench.count(Counter::BYTES_RECEIVED) == before + bytes.len() as u64);
    }
}

#[test]
fn permissions_are_checked_wherever_the_stream_is_split() {
    let mut guarded = AuthBench::start("publish: [a, 'b/+']");
    let events = ["a", "secret", "b/1", "b/1/2", "a"].map(|topic| with_flag(frame(topic, topic.as_bytes()))).concat();
    let stream = [guarded.auth(), events].concat();
    for at in 1..stream.len() {
        guarded.bench.taken.clear();
        let mut reading = TestClient::new(guarded.bench.connect());
        guarded.write(&mut reading.client, &stream[..at]);
        guarded.write(&mut reading.client, &stream[at..]);
        until_acked(&mut guarded.bench, &mut reading, 5);
        assert_eq!(guarded.bench.payloads(), ["a", "b/1", "a"], "cut at {at}");
        reading.answers.sort_by_key(|answer| answer.ordinal);
        let told = reading.answers.iter().map(|answer| (answer.ordinal, answer.status, answer.reason));
        assert_eq!(told.collect::<Vec<_>>(), [(0, 3, 0), (1, 5, 7), (2, 3, 0), (3, 5, 7), (4, 3, 0)], "cut at {at}");
        assert_eq!(reading.others[0].0, "$esc/ok");
    }
    let connections = stream.len() as u64 - 1;
    assert_eq!(guarded.bench.count(Counter::TCP_FRAMES_REFUSED), 2 * connections);
    assert_eq!(guarded.bench.count(Counter::TCP_FRAMES_ACCEPTED), 3 * connections);
}

#[test]
fn a_reload_applies_to_later_events() {
    let mut guarded = AuthBench::start("publish: [a]");
    let mut reading = TestClient::new(guarded.bench.connect());
    let event = |topic: &str| with_flag(frame(topic, topic.as_bytes()));
    let first = [guarded.auth(), event("a"), event("b")].concat();
    guarded.write(&mut reading.client, &first);
    until_acked(&mut guarded.bench, &mut reading, 2);
    guarded.access.reload(directory(&guarded.token, "publish: [b]"));
    guarded.write(&mut reading.client, &[event("a"), event("b")].concat());
    until_acked(&mut guarded.bench, &mut reading, 4);
    assert_eq!(guarded.bench.payloads(), ["a", "b"]);
    guarded.bench.check();

    // Once its user is removed, the client gets an error and is disconnected.
    let other = Token::random().unwrap();
    guarded.access.reload(directory(&other, "publish: [b]"));
    guarded.bench.until("EOF", |_| {
        reading.read();
        reading.ended
    });
    let (topic, error) = reading.others.last().unwrap();
    assert_eq!((topic.as_str(), error["code"].as_str()), ("$esc/error", Some("auth_required")));
}

#[test]
fn a_rate_limit_delays_events_except_during_a_drain() {
    let mut guarded = AuthBench::start("publish: ['#'], events_per_s: 10");
    let mut client = guarded.bench.connect();
    let stream = [guarded.auth(), numbered(0..200)].concat();
    client.write_all(&stream).unwrap();
    guarded.bench.until_taken(10);
    guarded.bench.settle();
    let taken = guarded.bench.taken.len();
    assert!((10..100).contains(&taken), "accepted {taken} events in less than 0.1 s of simulated time");
    guarded.bench.now += 1_000_000_000;
    guarded.bench.until("more", |bench| bench.taken.len() > taken);
    guarded.bench.set(State::Draining);
    guarded.bench.until_taken(200);
    assert_eq!(guarded.bench.payloads(), names(0..200));
}

#[test]
fn an_unauthenticated_client_times_out() {
    let mut guarded = AuthBench::start("publish: [a]");
    let timeout = eventstream_config::Access::default().auth_timeout.as_nanos() as u64;
    let mut silent = guarded.bench.connect();
    let mut reading = TestClient::new(guarded.bench.connect());
    let first = [guarded.auth(), with_flag(frame("a", b"1"))].concat();
    guarded.write(&mut reading.client, &first);
    until_acked(&mut guarded.bench, &mut reading, 1);
    guarded.bench.now += timeout / 2;
    guarded.bench.settle();
    assert_eq!(guarded.bench.count(Counter::TCP_CONNECTIONS_CLOSED), 0);
    guarded.bench.now += timeout;
    assert_eq!(expect_error(&mut guarded.bench, &mut silent)["code"], "auth_required");
    guarded.write(&mut reading.client, &with_flag(frame("a", b"2")));
    until_acked(&mut guarded.bench, &mut reading, 2);
}
