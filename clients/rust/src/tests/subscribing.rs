//! Tests for how a subscription resumes after its connection is lost.

use serde_json::{Value, json};

use super::fake::{
    Delivered, NOT_LOGGED, ack, all_delivered, control, delivered, features, grant, grant_at, greeting, refusal,
    unauthenticated_greeting,
};
use crate::endpoint::Secret;
use crate::error::{Error, Failure};
use crate::subscribing::Subscribing;
use crate::subscription::{Start, Subscription};
use crate::types::{Class, Delivery, Event, Gap, Position};
use crate::wire::{Decoder, Frame};

struct Core(Subscribing);

impl Core {
    fn new(request: Subscription) -> Self {
        Self(Subscribing::new(request).unwrap())
    }

    fn begin(request: Subscription) -> Self {
        let mut core = Self::new(request);
        core.connect();
        core
    }

    /// Connects, feeds in the given response, and returns the subscribe request.
    fn connect_and(&mut self, answer: &[u8]) -> Result<Value, Failure> {
        self.0.connection_made(None)?;
        self.0.receive(&greeting())?;
        let frames = Decoder::default().feed(&self.0.take_output())?;
        let [hello, .., read_subscribe] = &frames[..] else { panic!("{frames:?}") };
        assert_eq!((hello.topic.as_str(), read_subscribe.topic.as_str()), ("$esc/hello", "$esc/subscribe"));
        self.0.receive(answer)?;
        Ok(serde_json::from_slice(&read_subscribe.payload).unwrap())
    }

    /// Connects, and accepts the subscription at the position that it requests.
    fn connect(&mut self) -> Value {
        let request = self.connect_and(&[]).unwrap();
        let stream = request["stream"].as_str().unwrap_or("default");
        self.receive(&request.get("resume").map_or_else(grant, |resume| grant_at(stream, resume[stream].clone())));
        request
    }

    /// Reconnects and returns the subscribe request.
    fn reconnect(&mut self) -> Value {
        self.0.connection_lost();
        self.connect()
    }

    fn receive(&mut self, bytes: &[u8]) {
        self.0.receive(bytes).unwrap();
    }

    fn deliveries(&mut self) -> Vec<Delivery> {
        std::iter::from_fn(|| self.0.next_delivery()).collect()
    }

    fn events(&mut self) -> Vec<Event> {
        let event = |delivery| if let Delivery::Event(event) = delivery { Some(event) } else { None };
        self.deliveries().into_iter().filter_map(event).collect()
    }

    fn offsets(&mut self) -> Vec<u64> {
        self.events().iter().filter_map(|event| event.offset).collect()
    }

    /// Returns the offsets in the `$esc/done` frames of the pending output.
    fn done(&mut self) -> Vec<u64> {
        let frames = Decoder::default().feed(&self.0.take_output()).unwrap();
        let offsets = frames.iter().flat_map(|frame| frame.payload[4..].chunks(8));
        offsets.map(|offset| u64::from_be_bytes(offset.try_into().unwrap())).collect()
    }
}

fn subscription() -> Subscription {
    Subscription::new("a/#")
}

fn from_earliest() -> Subscription {
    subscription().start(Start::Earliest)
}

fn gap(stream: &str, from: u64, to: u64) -> Vec<u8> {
    let payload = json!({"sub": 1, "stream": stream, "epoch": 1, "from": from, "to": to, "count": to - from});
    control("$esc/gap", &payload)
}

#[test]
fn the_request_has_the_given_options() {
    let mut core = Core::new(subscription());
    assert_eq!(core.connect(), json!({"sub": 1, "filter": "a/#", "start": "live"}));
    assert!(core.0.is_granted());
    let full = subscription()
        .classes(&[Class::Batch, Class::Realtime])
        .start(Start::Time(5))
        .group("g")
        .by_topic()
        .max_in_flight(3)
        .ack_wait_ms(100)
        .max_deliveries(2)
        .disconnect_when_slow();
    let expected = json!({
        "sub": 1, "filter": "a/#", "classes": ["batch", "realtime"], "start": {"time_ns": 5}, "group": "g", "key": "topic",
        "max_in_flight": 3, "ack_wait_ms": 100, "max_deliveries": 2, "slow": "disconnect",
    });
    assert_eq!(Core::new(full).connect(), expected);
}

#[test]
fn conflicting_options_are_rejected_locally() {
    let long = "x".repeat(65);
    for wrong in [
        subscription().durable("no space"),
        subscription().group(&long),
        subscription().durable(""),
        subscription().by_topic(),
        subscription().durable(".hidden"),
        subscription().durable("d").by_topic(),
        subscription().durable("d").ack_wait_ms(100),
        subscription().max_deliveries(3),
        subscription().max_in_flight(3),
        subscription().take_over(),
        subscription().group("g").take_over(),
        subscription().start(Start::At(Position { stream: "orders".into(), epoch: 1, offset: 2 })).stream("default"),
    ] {
        assert!(matches!(Subscribing::new(wrong), Err(Error::Usage(_))));
    }
}

#[test]
fn a_refusal_has_the_engines_code_and_position() {
    let start = Start::At(Position { stream: "default".into(), epoch: 3, offset: 9 });
    let mut core = Core::new(subscription().start(start));
    let truncated = json!({"code": "truncated", "message": "why", "first_valid": {"epoch": 2, "offset": 8}});
    let refused = core.connect_and(&control("$esc/error", &truncated)).unwrap_err();
    let Failure::Final(error) = refused else { panic!("{refused:?}") };
    assert!(error.to_string().contains("first_valid"), "{error}");
    assert!(matches!(error, Error::SubscriptionRefused { first_valid: Some((2, 8)), .. }), "{error:?}");
    for code in ["durable_in_use", "no_log", "unheard_of"] {
        let refused = core.connect_and(&refusal(code));
        assert!(matches!(refused, Err(Failure::Final(Error::SubscriptionRefused { .. }))), "{refused:?}");
    }
}

#[test]
fn a_live_subscription_resumes_live_with_a_notice() {
    let mut core = Core::begin(subscription());
    let unlogged = Delivered { offset: NOT_LOGGED, epoch: 0, topic: b"a/b" }.bytes();
    core.receive(&[unlogged, control("$esc/dropped", &json!({"sub": 1, "count": 4}))].concat());
    assert_eq!(core.reconnect()["start"], "live");
    core.receive(&delivered(7));
    let all = core.deliveries();
    let [Delivery::Event(first), dropped, notice, Delivery::Event(second)] = &all[..] else { panic!("{all:?}") };
    assert_eq!((first.offset, second.offset), (None, Some(7)));
    assert_eq!((dropped, notice), (&Delivery::Dropped(4), &Delivery::Reconnected { is_truncated: false }));
    assert!(matches!(core.0.done(&[first]), Err(Error::Usage(_))));
}

#[test]
fn later_errors_close_the_connection_or_the_subscription() {
    let slow = control("$esc/error", &json!({"code": "slow_subscriber", "message": "slow", "fatal": true}));
    assert!(matches!(Core::begin(subscription()).0.receive(&slow), Err(Failure::Broken(_))));
    let dropped = control("$esc/dropped", &json!({"sub": 1}));
    for wrong in [refusal("no_such_sub"), grant(), dropped, ack(&[(1, 0, 0, [0; 16])])] {
        let ended = Core::begin(subscription()).0.receive(&wrong);
        assert!(matches!(ended, Err(Failure::Final(Error::Protocol(_)))), "{ended:?}");
    }
}

#[test]
fn a_logged_subscription_resumes_after_the_last_event() {
    let position = Start::At(Position { stream: "default".into(), epoch: 1, offset: 4 });
    for start in [Start::Earliest, Start::Latest, Start::Time(1), position] {
        let mut core = Core::begin(subscription().start(start));
        core.receive(&all_delivered([4, 6]));
        assert_eq!(core.reconnect()["resume"], json!({"default": [1, 7]}));
        core.receive(&delivered(7));
        core.receive(&Delivered { offset: 9, epoch: 2, topic: b"a/b" }.bytes());
        assert_eq!(core.offsets(), [4, 6, 7, 9]);
        assert_eq!(core.reconnect()["resume"], json!({"default": [2, 10]}));
        assert_eq!(core.deliveries(), []);
    }
}

#[test]
fn a_reconnect_before_the_first_event_uses_the_original_start() {
    let mut core = Core::begin(subscription().start(Start::Latest));
    assert_eq!((core.reconnect()["start"].clone(), core.deliveries()), (json!("latest"), vec![]));
}

#[test]
fn a_subscription_resumes_after_a_gap() {
    let mut core = Core::begin(from_earliest());
    core.receive(&[delivered(2), gap("default", 3, 8)].concat());
    assert_eq!(core.reconnect()["resume"], json!({"default": [1, 8]}));
    let expected = Gap { stream: "default".into(), epoch: 1, start: 3, end: 8, count: 5 };
    assert_eq!(core.deliveries()[1..], [Delivery::Gap(expected)]);
}

#[test]
fn a_truncated_log_is_reported() {
    let mut core = Core::begin(from_earliest());
    core.receive(&delivered(5));
    core.0.connection_lost();
    let streams = json!([{"name": "default", "position": [2, 5], "truncated": true}]);
    core.connect_and(&control("$esc/ok", &json!({"sub": 1, "streams": streams}))).unwrap();
    core.receive(&Delivered { offset: 5, epoch: 2, topic: b"a/b" }.bytes());
    let all = core.deliveries();
    assert_eq!((all.len(), &all[1]), (3, &Delivery::Reconnected { is_truncated: true }));
}

#[test]
fn only_unacknowledged_events_are_redelivered() {
    for request in [from_earliest().durable("d"), from_earliest().group("g")] {
        let mut core = Core::begin(request);
        core.receive(&all_delivered(0..4));
        let mut next = || core.0.next_delivery();
        let (Some(Delivery::Event(first)), Some(Delivery::Event(second))) = (next(), next()) else {
            panic!("no events")
        };
        core.0.done(&[&first]).unwrap();
        assert_eq!(core.done(), [0]);
        core.0.connection_lost();
        assert_eq!(core.deliveries(), []);
        core.0.done(&[&second]).unwrap();
        assert_eq!(core.0.take_output(), b"");
        assert_eq!(core.connect()["start"], "earliest");
        core.receive(&all_delivered(0..4));
        // Acks that the engine missed are sent again.
        assert_eq!((core.done(), core.offsets()), (vec![0, 1], vec![2, 3]));
    }
}

#[test]
fn acks_are_batched_until_they_outnumber_unacknowledged_events() {
    let mut core = Core::begin(subscription().durable("d"));
    core.0.take_output();
    core.receive(&all_delivered(0..4000));
    let events = core.events();
    let mut sent = Vec::new();
    for event in &events {
        core.0.done(&[event]).unwrap();
        assert!(core.0.has_pending_acks());
        if core.0.should_flush_acks() {
            let frames = Decoder::default().feed(&core.0.take_output()).unwrap();
            assert_eq!(frames.len(), 1);
            sent.push(frames[0].payload[4..].len() / 8);
        }
    }
    assert_eq!(sent, [1024, 1024, 976, 488, 244, 122, 61, 31, 15, 8, 4, 2, 1]);
    assert!(!core.0.has_pending_acks());
}

#[test]
fn the_same_offset_of_another_topic_is_another_record() {
    let mut core = Core::begin(subscription().durable("d"));
    core.receive(&delivered(1));
    let first = core.events();
    core.0.done(&[&first[0]]).unwrap();
    core.receive(&Delivered { offset: 1, epoch: 1, topic: b"a/other" }.bytes());
    core.receive(&Delivered { offset: 1, epoch: 2, topic: b"a/b" }.bytes());
    assert_eq!(core.offsets(), [1, 1]);
}

#[test]
fn remembered_acks_are_limited_to_max_in_flight() {
    let mut core = Core::begin(subscription().durable("d").max_in_flight(2));
    core.receive(&all_delivered(0..3));
    let events = core.events();
    core.0.done(&events.iter().collect::<Vec<_>>()).unwrap();
    core.receive(&all_delivered(0..3));
    assert_eq!(core.offsets(), [0]);
}

#[test]
fn durable_in_use_is_retried_after_a_reconnect() {
    let mut core = Core::begin(subscription().durable("d"));
    core.0.connection_lost();
    assert!(matches!(core.connect_and(&refusal("durable_in_use")), Err(Failure::Broken(_))));
    core.reconnect();
    assert!(core.0.is_granted());
}

/// Returns the topics and payloads of the frames that the client sends before and after a greeting.
fn sent_frames(core: &mut Core, greeting: &[u8]) -> Vec<(String, Value)> {
    core.0.connection_made(None).unwrap();
    let before = core.0.take_output();
    core.receive(greeting);
    let frames = Decoder::default().feed(&[before, core.0.take_output()].concat()).unwrap();
    frames.into_iter().map(|frame| (frame.topic, serde_json::from_slice(&frame.payload).unwrap())).collect()
}

fn topics(sent_frames: &[(String, Value)]) -> Vec<&str> {
    sent_frames.iter().map(|(topic, _)| topic.as_str()).collect()
}

#[test]
fn unknown_notices_are_ignored() {
    let mut core = Core::begin(subscription().durable("d"));
    core.receive(&[control("$esc/news", &json!({"more": [2]})), delivered(1)].concat());
    assert_eq!(core.offsets(), [1]);
    let wrong = core.0.receive(&super::fake::frame(4, b"", b"a/b", b"no notice, and not delivered"));
    assert!(matches!(wrong, Err(Failure::Final(Error::Protocol(_)))), "{wrong:?}");
}

#[test]
fn a_durable_subscription_announces_that_it_understands_takeovers() {
    let mut core = Core::new(subscription().durable("d"));
    let sent_frames = sent_frames(&mut core, &greeting());
    assert_eq!(topics(&sent_frames), ["$esc/hello", "$esc/hello", "$esc/subscribe"]);
    assert_eq!(sent_frames[0].1, json!({"version": 1, "client": "eventstream-rust"}));
    assert_eq!(sent_frames[1].1["features"], json!(["taken_over"]));
    // The engine also replies to the second greeting, either before or after accepting the subscription.
    core.receive(&[greeting(), grant(), delivered(1), greeting()].concat());
    assert_eq!(core.offsets(), [1]);
}

#[test]
fn an_engine_that_lacks_a_feature_is_not_sent_a_subscription() {
    for missing in features() {
        let listed = Vec::from_iter(features().into_iter().filter(|feature| *feature != missing));
        let mut core = Core::new(subscription());
        core.0.connection_made(None).unwrap();
        let result = core.0.receive(&control("$esc/ok", &json!({"version": 1, "features": listed})));
        assert_eq!(result, Err(Failure::Final(Error::Unsupported(missing.into()))));
        assert!(!String::from_utf8_lossy(&core.0.take_output()).contains("subscribe"));
    }
}

#[test]
fn a_filtered_subscription_resumes_at_the_reported_position() {
    let mut core = Core::new(subscription().start(Start::Earliest).where_("a > 1"));
    assert_eq!(sent_frames(&mut core, &greeting())[1].1["where"], "a > 1");
    core.receive(&control("$esc/ok", &json!({"sub": 1, "streams": [{"name": "default"}]})));
    core.receive(&control("$esc/position", &json!({"sub": 1, "stream": "default", "epoch": 2, "offset": 90})));
    core.0.connection_lost();
    assert_eq!(sent_frames(&mut core, &greeting())[1].1["resume"], json!({"default": [2, 90]}));
}

#[test]
fn a_name_is_taken_over_by_the_first_connection_only() {
    let mut core = Core::new(subscription().durable("d").take_over());
    let sent_frames = sent_frames(&mut core, &greeting());
    assert_eq!(topics(&sent_frames), ["$esc/hello", "$esc/hello", "$esc/subscribe"]);
    assert_eq!(sent_frames[2].1["take_over"], true);
    core.receive(&grant());
    core.0.connection_lost();
    assert_eq!(core.connect().get("take_over"), None);
    let taken = core.0.receive(&control("$esc/taken_over", &json!({"sub": 1, "name": "d"})));
    assert!(matches!(taken, Err(Failure::Final(Error::SubscriptionRefused { code, .. })) if code == "taken_over"));
}

#[test]
fn a_rejection_is_repeated_and_the_event_is_not_delivered() {
    let mut core = Core::new(subscription().group("g"));
    sent_frames(&mut core, &greeting());
    core.receive(&[grant(), all_delivered([1, 2])].concat());
    let events = core.events();
    core.0.working(&[&events[1]]).unwrap();
    core.0.reject(&events[0], "no card").unwrap();
    let frames = Decoder::default().feed(&core.0.take_output()).unwrap();
    let payload = |index: usize| serde_json::from_slice::<Value>(&frames[index].payload).unwrap();
    assert_eq!((frames[0].topic.as_str(), payload(0)), ("$esc/working", json!({"sub": 1, "offset": 2})));
    let rejection = json!({"sub": 1, "offset": 1, "reason": "no card"});
    assert_eq!((frames[1].topic.as_str(), payload(1)), ("$esc/reject", rejection.clone()));
    core.0.connection_lost();
    core.0.working(&[&events[1]]).unwrap();
    sent_frames(&mut core, &greeting());
    core.receive(&[grant(), all_delivered([1, 2])].concat());
    let again = Decoder::default().feed(&core.0.take_output()).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&again[0].payload).unwrap(), rejection);
    assert_eq!((again.len(), core.offsets()), (1, vec![2]));
}

#[test]
fn the_response_lists_the_stream_and_the_omitted_streams() {
    let mut core = Core::new(subscription().durable("d").stream("orders"));
    let answer = control("$esc/ok", &json!({"sub": 1, "stream": "default", "left_out": ["orders"]}));
    assert_eq!(core.connect_and(&answer).unwrap()["stream"], "orders");
    assert_eq!((core.0.stream, core.0.left_out), (Some("default".to_owned()), vec!["orders".to_owned()]));
}

#[test]
fn a_live_subscription_to_one_stream_resumes_by_position() {
    let mut core = Core::begin(subscription().stream("orders"));
    assert_eq!(core.reconnect()["start"], "live");
    core.receive(&delivered(7));
    assert_eq!(core.reconnect()["resume"], json!({"orders": [1, 8]}));
    let all = core.deliveries();
    assert_eq!((all.len(), &all[0]), (2, &Delivery::Reconnected { is_truncated: false }));
}

#[test]
fn the_token_is_sent_before_subscribing_if_the_engine_requires_it() {
    for asks in [true, false] {
        let mut core = Core::new(subscription());
        core.0.connection_made(Some(Secret("t".into()))).unwrap();
        let topics = |frames: Vec<Frame>| frames.into_iter().map(|frame| frame.topic).collect::<Vec<_>>();
        let frames = Decoder::default().feed(&core.0.take_output()).unwrap();
        assert_eq!(topics(frames), ["$esc/hello"]);
        if asks {
            core.receive(&unauthenticated_greeting());
            let frames = Decoder::default().feed(&core.0.take_output()).unwrap();
            assert_eq!(
                (frames.len(), frames[0].topic.as_str(), &frames[0].payload[..]),
                (1, "$esc/auth", &br#"{"token":"t"}"#[..])
            );
        }
        core.receive(&greeting());
        let frames = Decoder::default().feed(&core.0.take_output()).unwrap();
        assert_eq!(topics(frames), ["$esc/subscribe"]);
        core.receive(&grant());
        assert!(core.0.is_granted());
    }
}

#[test]
fn an_unauthenticated_subscriber_gets_access_refused() {
    for code in ["auth_required", "auth_failed"] {
        let mut core = Core::new(subscription());
        core.0.connection_made(None).unwrap();
        core.receive(&unauthenticated_greeting());
        let Err(Failure::Final(error)) = core.0.receive(&refusal(code)) else {
            panic!("{code} should be a final error")
        };
        assert_eq!(error, Error::AccessRefused { code: code.into(), message: "why".into() });
    }
}
