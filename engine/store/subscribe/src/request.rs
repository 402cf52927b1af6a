//! Strictly parses and validates the request that opens a subscription.

use std::sync::Arc;
use std::time::Duration;

use eventstream_core::frame::Class;
use eventstream_storage::{Position, TopicFilter};
use serde::Deserialize;

use super::frames::Refusal;
use super::resume::ResumePositions;

/// The position at which a subscription starts.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StartFrom {
    Live,
    Earliest,
    /// The last record that matches the subscription.
    Latest,
    #[serde(skip)]
    At {
        stream: String,
        position: Position,
    },
    #[serde(skip)]
    Time(u64),
}

/// The policy for a subscriber that does not read fast enough.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Slow {
    #[default]
    Drop,
    Disconnect,
}

/// The options of a durable subscription or group member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerOptions {
    pub name: String,
    /// Whether this is a consumer group, which can have any number of members.
    pub is_group: bool,
    pub by_topic: bool,
    pub max_in_flight: u32,
    pub ack_wait: Duration,
    /// Number of failed deliveries after which a record is dead-lettered. 0 means no limit.
    pub max_deliveries: u8,
    /// Whether the member keys events by the ids in `$esc/runs`.
    pub wants_runs: bool,
    /// Time for which a healthy member may hold an event before it acknowledges it.
    pub hold_ms: u64,
    pub bridge: Option<BridgeClaim>,
}

/// Identifies a member as a bridge, whose position outlasts a change of its settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BridgeClaim {
    pub name: String,
    /// The number that an engine has given to the gateway of its own file.
    pub holder: Option<u64>,
    /// Requests only the replicated stream, or all other streams.
    pub replicated: Option<bool>,
    /// The UNIX time at which the selection was set, and the previous filter.
    pub since_ns: Option<u64>,
    pub former_filter: Option<String>,
    /// The latest filters that its group has had in this node's file.
    pub known_filters: Vec<String>,
    /// Its `where`, unless the engine evaluates that. It is empty if the bridge has none.
    pub condition: Option<String>,
    /// Whether it writes records before they are delivered to it. To acknowledge them when it stops, it must receive
    /// them whatever it holds in other streams, so `max_in_flight` then applies to each stream.
    pub writes_ahead: bool,
    /// Whether it skips the records that it has already written. It then needs to know its saved position, and the
    /// creation of its group counts as a move.
    pub has_journal: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    pub sub: u32,
    pub filter: TopicFilter,
    /// The text of the `where` filter. It is compiled later, because requests are parsed on a data thread.
    pub payload_filter: Option<Arc<str>>,
    /// The requested classes, or `None` if the request did not specify any.
    pub classes: Option<[bool; 3]>,
    pub from: StartFrom,
    /// Limits the subscription to this stream of the log.
    pub stream: Option<String>,
    pub kept: Option<ConsumerOptions>,
    pub slow: Slow,
    /// Whether to take a durable subscription over from the connection that holds it.
    pub take_over: bool,
    /// The positions that the client has stored, one per stream.
    pub resume: Option<ResumePositions>,
    /// Whether this is a bridge, or reads ahead of one. A bridge batches its writes, so it needs no prompt syncs.
    pub is_batching: bool,
}

/// The error for an invalid request, with its subscription number if that could be parsed.
pub type Refused = (Option<u32>, Refusal);

pub(super) fn bad(sub: Option<u32>, message: impl Into<String>) -> Refused {
    (sub, Refusal::new("bad_request", message))
}

/// Extracts the subscription number from a request that is otherwise invalid.
pub(super) fn sub_of(payload: &[u8]) -> Option<u32> {
    #[derive(Deserialize)]
    struct Sub {
        sub: u32,
    }
    serde_json::from_slice::<Sub>(payload).ok().map(|Sub { sub }| sub)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wire {
    sub: u32,
    filter: String,
    #[serde(rename = "where")]
    payload_filter: Option<String>,
    classes: Option<Vec<ClassName>>,
    start: Option<Start>,
    stream: Option<String>,
    durable: Option<String>,
    group: Option<String>,
    key: Option<KeyName>,
    max_in_flight: Option<u32>,
    ack_wait_ms: Option<u32>,
    max_deliveries: Option<u8>,
    slow: Option<Slow>,
    #[serde(default)]
    runs: bool,
    #[serde(default)]
    hold_ms: u64,
    bridge: Option<BridgeClaim>,
    #[serde(default)]
    take_over: bool,
    resume: Option<ResumePositions>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
enum ClassName {
    Realtime = Class::Realtime as u8,
    Transactional = Class::Transactional as u8,
    Batch = Class::Batch as u8,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum KeyName {
    Topic,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Start {
    Word(StartFrom),
    At(At),
    Time(Time),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct At {
    epoch: u32,
    offset: u64,
    #[serde(default)]
    stream: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Time {
    time_ns: u64,
}

/// Parses the payload of `$esc/subscribe`.
pub fn subscribe(payload: &[u8]) -> Result<Subscribe, Refused> {
    let wire: Wire =
        serde_json::from_slice(payload).map_err(|error| bad(sub_of(payload), format!("$esc/subscribe: {error}")))?;
    let sub = wire.sub;
    let refuse = |message: String| bad(Some(sub), message);
    let filter = TopicFilter::parse(&wire.filter)
        .map_err(|error| (Some(sub), Refusal::new("bad_filter", format!("filter `{}`: {error}", wire.filter))))?;
    let classes = wire.classes.as_ref().map(|named| {
        let mut classes = [false; 3];
        for class in named {
            classes[*class as usize] = true;
        }
        classes
    });
    if classes == Some([false; 3]) {
        return Err(refuse("classes: must list at least one class".into()));
    }
    let from = match &wire.start {
        None if wire.durable.is_some() || wire.group.is_some() => StartFrom::Earliest,
        None => StartFrom::Live,
        Some(Start::Word(word)) => word.clone(),
        Some(Start::At(At { epoch, offset, stream })) => {
            let stream = stream.as_ref().or(wire.stream.as_ref());
            let stream = stream.cloned().unwrap_or_else(|| eventstream_storage::DEFAULT_STREAM.to_owned());
            StartFrom::At { stream, position: Position { epoch: *epoch, offset: *offset } }
        }
        Some(Start::Time(Time { time_ns })) => StartFrom::Time(*time_ns),
    };
    let kept = kept(&wire).map_err(refuse)?;
    let only = wire.stream.as_deref().or(kept.as_ref().map(|_| eventstream_storage::DEFAULT_STREAM));
    if let StartFrom::At { stream, .. } = &from
        && only.is_some_and(|only| only != stream)
    {
        return Err(refuse("start: the position's stream differs from the subscription's stream".into()));
    }
    let asks_realtime = classes.is_some_and(|classes| classes[Class::Realtime as usize]);
    if asks_realtime && (kept.is_some() || from != StartFrom::Live || wire.stream.is_some()) {
        let message = "realtime events are not logged, so they can only be received live; do not set a stream, a start \
         position, `durable` or `group`";
        return Err((Some(sub), Refusal::new("realtime_not_logged", message)));
    }
    if wire.take_over && wire.durable.is_none() {
        return Err(refuse("take_over requires a durable subscription: set `durable`".into()));
    }
    if wire.resume.is_some() && (kept.is_some() || (from == StartFrom::Live && wire.stream.is_none())) {
        return Err(refuse(
            "`resume` requires `start` or `stream`, and cannot be combined with `durable` or `group`".into(),
        ));
    }
    let is_batching = kept.as_ref().map_or(wire.hold_ms > 0, |options| options.wants_runs);
    let Wire { stream, take_over, resume, .. } = wire;
    let slow = wire.slow.unwrap_or_default();
    let payload_filter = wire.payload_filter.map(Arc::from);
    Ok(Subscribe { sub, filter, payload_filter, classes, from, stream, kept, slow, take_over, resume, is_batching })
}

/// Validates and returns the options of a durable subscription or group, if the request specifies one.
fn kept(wire: &Wire) -> Result<Option<ConsumerOptions>, String> {
    if wire.bridge.as_ref().is_some_and(|claim| !wire.runs || (claim.replicated.is_some() && wire.stream.is_some())) {
        return Err("`bridge` requires `runs`, and its `replicated` cannot be combined with `stream`".into());
    }
    let has_group_keys = wire.ack_wait_ms.is_some() || wire.max_deliveries.is_some() || wire.key.is_some();
    let (name, is_group) = match (&wire.durable, &wire.group) {
        (Some(_), Some(_)) => return Err("`durable` and `group` cannot be combined".into()),
        (Some(name), None) => (name, false),
        (None, Some(name)) => (name, true),
        (None, None) if wire.runs => return Err("`runs` requires a durable subscription or a group".into()),
        (None, None) if has_group_keys || wire.max_in_flight.is_some() => {
            let keys = "`max_in_flight`, `ack_wait_ms`, `max_deliveries` and `key`";
            return Err(format!("{keys} require a durable subscription or a group"));
        }
        (None, None) => return Ok(None),
    };
    eventstream_protocol::check_durable_name(name).map_err(|rule| format!("a name must consist of {rule}"))?;
    if !is_group && has_group_keys {
        return Err("`ack_wait_ms`, `max_deliveries` and `key` apply only to groups".into());
    }
    let within = |key: &str, value: Option<u32>, default: u32, range: std::ops::RangeInclusive<u32>| match value {
        None => Ok(default),
        Some(value) if range.contains(&value) => Ok(value),
        Some(value) => Err(format!("{key}: {value} is not between {} and {}", range.start(), range.end())),
    };
    let max_deliveries = wire.max_deliveries.map(u32::from);
    Ok(Some(ConsumerOptions {
        name: name.clone(),
        is_group,
        by_topic: wire.key.is_some(),
        max_in_flight: within("max_in_flight", wire.max_in_flight, 1_024, 1..=65_536)?,
        ack_wait: Duration::from_millis(within("ack_wait_ms", wire.ack_wait_ms, 30_000, 100..=86_400_000)?.into()),
        max_deliveries: within("max_deliveries", max_deliveries, 5, 0..=255)? as u8,
        wants_runs: wire.runs,
        hold_ms: wire.hold_ms,
        bridge: wire.bridge.clone(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(payload: &str) -> Result<Subscribe, Refused> {
        subscribe(payload.as_bytes())
    }

    fn code(payload: &str) -> (Option<u32>, &'static str) {
        let (sub, refusal) = ask(payload).unwrap_err();
        (sub, refusal.code)
    }

    #[test]
    fn missing_keys_have_their_defaults() {
        let wanted = Subscribe {
            sub: 7,
            filter: TopicFilter::parse("a/+").unwrap(),
            payload_filter: None,
            classes: None,
            from: StartFrom::Live,
            stream: None,
            kept: None,
            slow: Slow::Drop,
            take_over: false,
            resume: None,
            is_batching: false,
        };
        assert_eq!(ask(r#"{"sub":7,"filter":"a/+"}"#), Ok(wanted));
        let kept = ask(r#"{"sub":7,"filter":"a","group":"g"}"#).unwrap().kept.unwrap();
        assert_eq!((kept.max_in_flight, kept.ack_wait.as_secs(), kept.max_deliveries), (1024, 30, 5));
    }

    #[test]
    fn starts_are_words_positions_or_times() {
        let from = |start: &str| match ask(&format!(r#"{{"sub":1,"filter":"a","start":{start}}}"#)) {
            Ok(subscribe) => Ok(subscribe.from),
            Err((_, refusal)) => Err(refusal.code),
        };
        let position = Position { epoch: 2, offset: 3 };
        assert_eq!(from("\"earliest\""), Ok(StartFrom::Earliest));
        assert_eq!(from(r#"{"epoch":2,"offset":3}"#), Ok(StartFrom::At { stream: "default".into(), position }));
        assert_eq!(from(r#"{"epoch":2,"offset":3,"stream":"s"}"#), Ok(StartFrom::At { stream: "s".into(), position }));
        assert_eq!(from(r#"{"epoch":2,"offset":3},"stream":"s""#), Ok(StartFrom::At { stream: "s".into(), position }));
        assert_eq!(from(r#"{"time_ns":5}"#), Ok(StartFrom::Time(5)));
        for start in ["\"first\"", "5", r#"{"epoch":2}"#, r#"{"epoch":2,"offset":3,"more":1}"#, "-1"] {
            assert_eq!(from(start), Err("bad_request"), "{start}");
        }
    }

    #[test]
    fn invalid_requests_are_refused_with_the_key() {
        for (payload, wanted) in [
            ("{", (None, "bad_request")),
            (r#"{"sub":7,"filter":"a","more":1}"#, (Some(7), "bad_request")),
            (r#"{"sub":7,"filter":"a/#/b"}"#, (Some(7), "bad_filter")),
            (r#"{"sub":7,"filter":"a","classes":[]}"#, (Some(7), "bad_request")),
            (r#"{"sub":7,"filter":"a","classes":["realtime"],"start":"earliest"}"#, (Some(7), "realtime_not_logged")),
            (r#"{"sub":7,"filter":"a","classes":["realtime"],"durable":"d"}"#, (Some(7), "realtime_not_logged")),
            (r#"{"sub":7,"filter":"a","durable":"d","group":"g"}"#, (Some(7), "bad_request")),
            (r#"{"sub":7,"filter":"a","durable":"../d"}"#, (Some(7), "bad_request")),
            (r#"{"sub":7,"filter":"a","durable":".d"}"#, (Some(7), "bad_request")),
            (r#"{"sub":7,"filter":"a","max_in_flight":1}"#, (Some(7), "bad_request")),
            (r#"{"sub":7,"filter":"a","durable":"d","key":"topic"}"#, (Some(7), "bad_request")),
            (r#"{"sub":7,"filter":"a","durable":"d","max_in_flight":0}"#, (Some(7), "bad_request")),
            (r#"{"sub":7,"filter":"a","group":"d","ack_wait_ms":1}"#, (Some(7), "bad_request")),
            (
                r#"{"sub":7,"filter":"a","durable":"d","start":{"epoch":1,"offset":2,"stream":"s"}}"#,
                (Some(7), "bad_request"),
            ),
            (r#"{"sub":7,"filter":"a","classes":["realtime"],"stream":"s"}"#, (Some(7), "realtime_not_logged")),
        ] {
            assert_eq!(code(payload), wanted, "{payload}");
        }
    }
}
