//! Parses the requests of subscribers. [`request`] validates the one that opens a subscription.

use eventstream_metrics::BridgeReport;
use eventstream_protocol::control;
use eventstream_storage::format::rejection_text;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::request::{self, Refused, Subscribe, bad, sub_of};

pub const SUBSCRIBE: &[u8] = control::SUBSCRIBE.as_bytes();
pub const UNSUBSCRIBE: &[u8] = control::UNSUBSCRIBE.as_bytes();
pub const COUNT: &[u8] = control::COUNT.as_bytes();
pub const DONE: &[u8] = control::DONE.as_bytes();
pub const REJECT: &[u8] = control::REJECT.as_bytes();
pub const RETRY: &[u8] = control::RETRY.as_bytes();
pub const WORKING: &[u8] = control::WORKING.as_bytes();
pub const SEARCH: &[u8] = control::SEARCH.as_bytes();
pub const SEARCH_BYTES_MAX: usize = eventstream_client::Search::BYTES_MAX;
/// Maximum delay of a retry: one day.
const DELAY_MS_MAX: u32 = 86_400_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientRequest {
    Subscribe(Box<Subscribe>),
    Unsubscribe(u32),
    Count(u32),
    /// A response to records of a durable subscription or group.
    Respond(u32, Response),
    /// Reports the state of the bridge that holds the subscription.
    Bridge {
        sub: u32,
        report: Box<BridgeReport>,
    },
    /// Searches the event log. The payload is parsed later, off the data threads.
    Search(Box<[u8]>),
}

/// A member's response to records that it has received, which it identifies by their offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// Acknowledges records.
    Done(Vec<u64>),
    /// Dead-letters a single record.
    Reject { offset: u64, reason: String },
    /// Fails a record, and redelivers it after a delay.
    Retry { offset: u64, delay_ms: u32 },
    /// Restarts the ack timeout of a record.
    Working(u64),
}

impl ClientRequest {
    /// Returns the number of the subscription that the request refers to.
    pub fn sub(&self) -> u32 {
        match self {
            Self::Subscribe(subscribe) => subscribe.sub,
            Self::Unsubscribe(sub) | Self::Count(sub) | Self::Respond(sub, _) | Self::Bridge { sub, .. } => *sub,
            Self::Search(_) => control::SEARCH_SUB,
        }
    }
}

/// The optional notices that a client has announced support for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notices {
    /// Whether the client accepts `$esc/taken_over`, which is sent before another client takes over its subscription.
    pub taken_over: bool,
    /// Whether the client accepts `$esc/heartbeat`, which is sent once per second.
    pub heartbeat: bool,
}

impl Notices {
    /// Parses the `features` list of a `$esc/hello`. Ignores unknown names, which newer clients may send.
    pub fn of<'n>(features: impl IntoIterator<Item = &'n str>) -> Self {
        let mut notices = Self::default();
        for name in features {
            notices.taken_over |= name == "taken_over";
            notices.heartbeat |= name == "heartbeat";
        }
        notices
    }

    pub fn is_empty(self) -> bool {
        self == Self::default()
    }
}

/// Parses a subscription request. Returns `None` if `topic` is not a subscription topic.
pub fn read(topic: &[u8], payload: &[u8]) -> Option<Result<ClientRequest, Refused>> {
    Some(match topic {
        SUBSCRIBE => request::subscribe(payload).map(|subscribe| ClientRequest::Subscribe(Box::new(subscribe))),
        UNSUBSCRIBE => parse(topic, payload).map(|Sub { sub }| ClientRequest::Unsubscribe(sub)),
        COUNT => parse(topic, payload).map(|Sub { sub }| ClientRequest::Count(sub)),
        DONE => done(payload),
        REJECT => parse(topic, payload).map(|Reject { sub, offset, reason }| {
            ClientRequest::Respond(sub, Response::Reject { offset, reason: rejection_text(&reason) })
        }),
        RETRY => retry(payload),
        WORKING => parse(topic, payload)
            .map(|Working { sub, offset }| ClientRequest::Respond(sub, Response::Working(offset)))
            .or_else(|error| {
                let request = |WorkingBridge { sub, bridge }| ClientRequest::Bridge { sub, report: bridge };
                serde_json::from_slice(payload).map(request).map_err(|_| error)
            }),
        SEARCH => Ok(ClientRequest::Search(payload.into())),
        _ => return None,
    })
}

fn done(payload: &[u8]) -> Result<ClientRequest, Refused> {
    let (sub, offsets) = payload
        .split_first_chunk()
        .map(|(sub, rest)| (u32::from_be_bytes(*sub), rest))
        .ok_or_else(|| bad(None, "$esc/done: the payload must start with a 4-byte subscription number"))?;
    let (offsets, rest) = offsets.as_chunks::<8>();
    if offsets.is_empty() || !rest.is_empty() {
        return Err(bad(
            Some(sub),
            "$esc/done: the subscription number must be followed by one or more 8-byte offsets",
        ));
    }
    Ok(ClientRequest::Respond(sub, Response::Done(offsets.iter().map(|offset| u64::from_be_bytes(*offset)).collect())))
}

fn retry(payload: &[u8]) -> Result<ClientRequest, Refused> {
    let Retry { sub, offset, delay_ms } = parse(RETRY, payload)?;
    if delay_ms > DELAY_MS_MAX {
        return Err(bad(Some(sub), format!("$esc/retry: delay_ms is {delay_ms}, but may be at most {DELAY_MS_MAX}")));
    }
    Ok(ClientRequest::Respond(sub, Response::Retry { offset, delay_ms }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Sub {
    sub: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reject {
    sub: u32,
    offset: u64,
    #[serde(default)]
    reason: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Retry {
    sub: u32,
    offset: u64,
    #[serde(default)]
    delay_ms: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Working {
    sub: u32,
    offset: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkingBridge {
    sub: u32,
    bridge: Box<BridgeReport>,
}

fn parse<T: DeserializeOwned>(topic: &[u8], payload: &[u8]) -> Result<T, Refused> {
    let refuse = |error| bad(sub_of(payload), format!("{}: {error}", String::from_utf8_lossy(topic)));
    serde_json::from_slice(payload).map_err(refuse)
}

#[cfg(test)]
mod tests {
    use eventstream_storage::format::REJECTION_BYTES_MAX as REASON_BYTES_MAX;

    use super::*;

    fn ask(topic: &[u8], payload: &str) -> Result<ClientRequest, Refused> {
        read(topic, payload.as_bytes()).unwrap()
    }

    #[test]
    fn a_reason_is_truncated_to_one_line() {
        let reject = |reason: &str| ask(REJECT, &format!(r#"{{"sub":7,"offset":9,"reason":"{reason}"}}"#)).unwrap();
        let reason = "no\u{20}such card".to_owned();
        assert_eq!(reject(r"no\nsuch card"), ClientRequest::Respond(7, Response::Reject { offset: 9, reason }));
        let ClientRequest::Respond(_, Response::Reject { reason, .. }) = reject(&"ä".repeat(300)) else {
            panic!("expected a reject request")
        };
        assert!(reason.len() <= REASON_BYTES_MAX && reason.len() > REASON_BYTES_MAX - 2);
        assert_eq!(ask(REJECT, r#"{"sub":7,"offset":9}"#).unwrap().sub(), 7);
        assert_eq!(ask(WORKING, r#"{"sub":7,"offset":9}"#), Ok(ClientRequest::Respond(7, Response::Working(9))));
        for bad in [r#"{"sub":7}"#, r#"{"sub":7,"offset":-1}"#, r#"{"sub":7,"offset":1,"reasons":""}"#] {
            assert_eq!(ask(REJECT, bad).unwrap_err().0, Some(7), "{bad}");
        }
    }

    #[test]
    fn only_a_durable_name_can_be_taken_over() {
        let taken = ask(SUBSCRIBE, r#"{"sub":1,"filter":"a","durable":"d","take_over":true}"#);
        assert!(matches!(taken, Ok(ClientRequest::Subscribe(asked)) if asked.take_over));
        let joined = ask(SUBSCRIBE, r#"{"sub":1,"filter":"a","durable":"d","take_over":false}"#);
        assert!(matches!(joined, Ok(ClientRequest::Subscribe(asked)) if !asked.take_over));
        for name in ["", r#","group":"g""#] {
            let (sub, refusal) =
                ask(SUBSCRIBE, &format!(r#"{{"sub":1,"filter":"a","take_over":true{name}}}"#)).unwrap_err();
            assert_eq!((sub, refusal.code), (Some(1), "bad_request"));
        }
    }

    #[test]
    fn only_a_client_that_keeps_its_position_can_resume() {
        let resume = |keys: &str| ask(SUBSCRIBE, &format!(r#"{{"sub":1,"filter":"a","resume":{{"s":[1,2]}}{keys}}}"#));
        assert!(
            matches!(resume(r#","start":"earliest""#), Ok(ClientRequest::Subscribe(asked)) if asked.resume.is_some())
        );
        for keys in ["", r#","start":"earliest","group":"g""#] {
            assert!(resume(keys).unwrap_err().1.message.starts_with("`resume` "), "{keys}");
        }
    }

    #[test]
    fn done_has_a_binary_payload() {
        let ask = |payload: &[u8]| read(DONE, payload).unwrap();
        assert_eq!(ask(&[0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 9]), Ok(ClientRequest::Respond(7, Response::Done(vec![9]))));
        for bad in [&[][..], &[0, 0, 0, 7], &[0, 0, 0, 7, 1], &[0; 13]] {
            assert!(ask(bad).is_err(), "{bad:?}");
        }
        assert!(read(b"$esc/hello", b"").is_none());
    }

    #[test]
    fn unknown_features_are_ignored() {
        assert!(Notices::of(["news", ""]).is_empty());
        assert_eq!(Notices::of(["news", "taken_over"]), Notices { taken_over: true, heartbeat: false });
    }
}
