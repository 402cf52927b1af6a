//! Serializes a subscription's deliveries as blocks of text.

use axum::body::Bytes;
use axum::http::StatusCode;
use eventstream_client::{Class, Delivery, Position, Start, Subscription};
use serde::Deserialize;

use super::engine::feeds::{Listener, Topics};
use super::engine::upstream::Upstream;
use super::event_ids::EventIds;
use super::parameters::check_text;
use super::problem::Problem;
use super::text;

/// Maximum amount of text to generate at once. This bounds the memory used by a caller that stops reading, apart from
/// its socket buffer.
const BLOCKS_BYTES: usize = 64 << 10;
/// The default event log stream.
const STREAM: &str = "default";

pub enum Source {
    /// A live feed shared with other callers.
    Shared(Listener),
    Own {
        upstream: Box<Upstream>,
        /// Set to generate the ids of server-sent events.
        ids: Option<EventIds>,
        /// The status of the error that closed the subscription.
        ending: Option<StatusCode>,
    },
}

impl Source {
    pub fn own(upstream: Upstream, ids: Option<EventIds>) -> Self {
        Self::Own { upstream: Box::new(upstream), ids, ending: None }
    }

    /// Returns the status of the error that closed the subscription.
    pub fn ending(&self) -> Option<StatusCode> {
        match self {
            Self::Shared(listener) => listener.ending,
            Self::Own { ending, .. } => *ending,
        }
    }

    /// Returns the next blocks of text, or `None` once the subscription has closed. Any error is reported in the last
    /// block. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Bytes> {
        let (upstream, ids, ending) = match self {
            Self::Shared(listener) => return listener.next().await,
            Self::Own { ending: Some(_), .. } => return None,
            Self::Own { upstream, ids, ending } => (upstream, ids, ending),
        };
        let mut blocks = Vec::new();
        let mut append = |blocks: &mut Vec<u8>, delivery| match (&delivery, &mut *ids) {
            (Delivery::Event(event), Some(ids)) => {
                let id = ids.advance(event);
                text::append_event(blocks, event, id.as_deref());
                id.zip(ids.log.as_deref()).iter().for_each(|(id, log)| text::append_resume_id(blocks, id, log));
            }
            _ => text::append(blocks, &delivery),
        };
        match upstream.next().await {
            Ok(delivery) => append(&mut blocks, delivery),
            Err(problem) => {
                text::append_problem(&mut blocks, &problem);
                *ending = Some(problem.status);
                return Some(blocks.into());
            }
        }
        while blocks.len() < BLOCKS_BYTES
            && let Some(delivery) = upstream.ready()
        {
            append(&mut blocks, delivery);
        }
        Some(blocks.into())
    }
}

/// The options of a subscription, under the names of the WebSocket's query parameters.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionOptions {
    pub filter: String,
    #[serde(rename = "where")]
    pub payload_filter: Option<String>,
    pub start: Option<String>,
    pub stream: Option<String>,
    pub classes: Option<String>,
    pub durable: Option<String>,
    pub group: Option<String>,
    #[serde(default)]
    pub take_over: bool,
    pub max_in_flight: Option<u32>,
    pub ack_wait_ms: Option<u32>,
    pub max_deliveries: Option<u32>,
}

impl SubscriptionOptions {
    /// Returns whether a feed can serve the subscription, because it only selects live events.
    pub fn is_shareable(&self) -> bool {
        let is_logged = self.stream.is_some() || self.start.as_deref().is_some_and(|start| start != "live");
        let is_kept = self.durable.is_some() || self.group.is_some() || self.take_over;
        !is_logged && !is_kept && self.max_in_flight.or(self.ack_wait_ms).or(self.max_deliveries).is_none()
    }

    /// Returns the stream that a position refers to.
    pub fn stream(&self) -> &str {
        self.stream.as_deref().unwrap_or(STREAM)
    }

    fn classes(&self) -> Result<Vec<Class>, Problem> {
        let Some(names) = &self.classes else { return Ok(Vec::new()) };
        let class = |name: &str| {
            let known = Class::ALL.into_iter().find(|class| class.as_str() == name);
            let message = || format!("classes: `{name}` is not one of realtime, transactional, batch");
            known.ok_or_else(|| Problem::invalid(message()))
        };
        names.split(',').map(class).collect()
    }

    pub fn start(&self) -> Result<Start, Problem> {
        let default = if self.durable.is_some() || self.group.is_some() { "earliest" } else { "live" };
        let text = self.start.as_deref().unwrap_or(default);
        Ok(match text {
            "live" => Start::Live,
            "earliest" => Start::Earliest,
            "latest" => Start::Latest,
            text => match position(text) {
                Some((epoch, offset)) => Start::At(Position { stream: self.stream().to_owned(), epoch, offset }),
                None => Start::Time(time_ns(text).ok_or_else(|| {
                    let message =
                        "is not live, earliest, latest, a position such as 3:17 or a time such as 2026-01-31T12:00:00Z";
                    Problem::invalid(format!("start: `{text}` {message}"))
                })?),
            },
        })
    }

    pub fn topics(&self) -> Result<Topics, Problem> {
        check_text("filter", &self.filter)?;
        check_text("where", self.payload_filter.as_deref().unwrap_or_default())?;
        Ok(Topics {
            filter: self.filter.clone(),
            payload_filter: self.payload_filter.clone(),
            classes: self.classes()?,
        })
    }

    pub fn subscription(&self) -> Result<Subscription, Problem> {
        let start = self.start()?;
        let has_one_stream = self.stream.is_some() || matches!(start, Start::At(_));
        let mut subscription = self.topics()?.subscription().start(start);
        if has_one_stream {
            subscription = subscription.stream(self.stream());
        }
        subscription = match (&self.durable, &self.group) {
            (Some(_), Some(_)) => return Err(Problem::invalid("durable and group are mutually exclusive")),
            (Some(name), None) => subscription.durable(name),
            (None, Some(name)) => subscription.group(name),
            (None, None) => subscription,
        };
        if self.take_over {
            subscription = subscription.take_over();
        }
        if let Some(count) = self.max_in_flight {
            subscription = subscription.max_in_flight(count);
        }
        if let Some(milliseconds) = self.ack_wait_ms {
            subscription = subscription.ack_wait_ms(milliseconds);
        }
        if let Some(count) = self.max_deliveries {
            subscription = subscription.max_deliveries(count);
        }
        Ok(subscription)
    }
}

/// Parses `epoch:offset`.
pub fn position(text: &str) -> Option<(u32, u64)> {
    let is_number = |text: &str| text.bytes().all(|digit| digit.is_ascii_digit());
    let (epoch, offset) = text.split_once(':').filter(|(epoch, offset)| is_number(epoch) && is_number(offset))?;
    Some((epoch.parse().ok()?, offset.parse().ok()?))
}

fn time_ns(text: &str) -> Option<u64> {
    let time = humantime::parse_rfc3339(text).ok()?;
    u64::try_from(time.duration_since(std::time::UNIX_EPOCH).ok()?.as_nanos()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starts_are_words_positions_or_times() {
        let start = |text: &str| {
            let wanted = SubscriptionOptions { start: Some(text.into()), ..SubscriptionOptions::default() };
            wanted.start().map_err(|problem| problem.message)
        };
        assert_eq!(start("3:17"), Ok(Start::At(Position { stream: STREAM.into(), epoch: 3, offset: 17 })));
        assert_eq!(start("1970-01-01T00:00:01.5Z"), Ok(Start::Time(1_500_000_000)));
        for text in ["", "now", "3:", "+3:1", "3:-1", "99999999999:1", "1969-01-01T00:00:00Z", "9999-01-01T00:00:00Z"] {
            assert!(start(text).is_err_and(|message| message.contains(text)), "{text}");
        }
    }
}
