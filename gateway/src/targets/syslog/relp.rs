//! RELP, in which the receiver acknowledges each message (<https://www.rsyslog.com/doc/relp.html>).
//!
//! A frame is `NUMBER COMMAND LENGTH[ DATA]` and a line feed. The receiver responds to each command with an `rsp` frame
//! that has the same number, and whose data starts with a status code. A whole request is sent without waiting.
//!
//! A timeout is reported, but the session stays open: a receiver that has only paused will still store what it was sent.
//!
//! If the receiver keeps closing the session at the same message, as rsyslog does with `oversizeMode="abort"`, that
//! message is rejected, provided that it is larger than 480 bytes and than any that the receiver has accepted.

use std::io::ErrorKind::{ConnectionAborted, InvalidData, TimedOut};
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashSet;

use super::is_redelivered;
use crate::config::Link;
use crate::item::Item;
use crate::positions::PositionSet;
use crate::targets::stream::{PROBATION, Stream};
use crate::targets::{Failure, Fault};

/// The highest transaction number.
const NUMBER_MAX: usize = 999_999_999;
const OFFERS: &[u8] = b"relp_version=0\nrelp_software=eventstream-gateway\ncommands=syslog";
const HEADER_BYTES_MAX: usize = 64;
/// The protocol's limit on the data in a frame.
const DATA_BYTES_MAX: usize = 128 << 10;
/// The message size that every receiver must accept (RFC 5424, section 6.1).
const ALWAYS_ACCEPTED_BYTES: usize = 480;
/// Time without a response after which a session is closed. It is the default `timeout` of rsyslog's omrelp.
const SESSION_TIMEOUT: Duration = Duration::from_secs(90);
/// Time that a request should take. Its acks count only when it is complete, and a stop waits for it.
const REQUEST_TIME: Duration = Duration::from_secs(2);
/// Initial and lowest limit on the number of messages in a request.
const REQUEST_COUNT_MIN: usize = 32;
/// Maximum ratio of the limit to the request that raises it, because a few quick acks do not show a receiver's rate.
const GROWTH_MAX: usize = 8;

/// The receiver's response to a command: `Err` with its text unless the status is 200.
type Reply = Result<(), String>;

struct OverdueBatch {
    replies: Vec<Option<Reply>>,
    /// The index and key of each event that had no reply at the timeout.
    keys: Vec<(usize, String)>,
}

pub struct Relp {
    config: Arc<Link>,
    session: Option<Session>,
    /// The messages that were sent without a response.
    unanswered: PositionSet,
    /// The session's last batch, if it has timed out.
    overdue: Option<OverdueBatch>,
    /// The keys of the events that were acknowledged after a timeout, until the policy retries them.
    acked_late: HashSet<String>,
    /// The largest message size that the receiver is known to accept.
    accepted_bytes: usize,
    /// Maximum number of messages in the next request.
    pub request_count_max: usize,
    pub resent_count: u64,
}

impl Relp {
    pub fn new(config: Arc<Link>) -> Self {
        let (unanswered, accepted_bytes) = (PositionSet::default(), ALWAYS_ACCEPTED_BYTES);
        Self {
            config,
            session: None,
            unanswered,
            overdue: None,
            acked_late: HashSet::default(),
            accepted_bytes,
            request_count_max: REQUEST_COUNT_MIN,
            resent_count: 0,
        }
    }

    /// Sends the message of each item, and returns the outcomes.
    pub fn send(&mut self, items: &[&Item<'_>], messages: &[&[u8]]) -> Vec<Result<(), Failure>> {
        if let Err(error) = self.finish_overdue() {
            return vec![Err(Fault::UNAVAILABLE.because(error.to_string())); messages.len()];
        } else if self.acked_late.is_empty() {
            return self.send_all(items, messages);
        }
        let is_acked =
            |item: &&Item<'_>| self.acked_late.remove(&item.key()) && self.unanswered.remove(item.position());
        let are_acked = Vec::from_iter(items.iter().map(is_acked));
        let (items, messages): (Vec<_>, Vec<_>) =
            (0..items.len()).filter(|index| !are_acked[*index]).map(|index| (items[index], messages[index])).unzip();
        let mut others = self.send_all(&items, &messages).into_iter();
        are_acked.iter().filter_map(|is_acked| if *is_acked { Some(Ok(())) } else { others.next() }).collect()
    }

    /// Returns the messages whose responses can still arrive after a timeout.
    pub fn awaited(&self) -> PositionSet {
        self.overdue.as_ref().map(|_| self.unanswered.clone()).unwrap_or_default()
    }

    /// Waits for the replies to a batch that has timed out. Fails if they can still arrive.
    fn finish_overdue(&mut self) -> io::Result<()> {
        let (Some(mut batch), Some(session)) = (self.overdue.take(), &mut self.session) else { return Ok(()) };
        match session.receive(&mut batch.replies) {
            Err(error) if session.may_respond(&error) => {
                self.overdue = Some(batch);
                return Err(error);
            }
            Err(_) => self.session = None,
            Ok(()) => {}
        }
        let acked = batch.keys.into_iter().filter(|(index, _)| batch.replies[*index] == Some(Ok(())));
        self.acked_late.extend(acked.map(|(_, key)| key));
        Ok(())
    }

    fn send_all(&mut self, items: &[&Item<'_>], messages: &[&[u8]]) -> Vec<Result<(), Failure>> {
        let open = self.session.take().and_then(|mut session| session.is_usable(messages.len()).then_some(session));
        let mut session = match open.map_or_else(|| Session::open(&self.config), Ok) {
            Ok(session) => session,
            Err(reason) => return vec![Err(Fault::UNAVAILABLE.because(reason)); messages.len()],
        };
        let mut replies = vec![None; messages.len()];
        let started_at = Instant::now();
        let error = session.request("syslog", messages, &mut replies).err();
        if !messages.is_empty() {
            let reply_count = replies.iter().flatten().count();
            self.request_count_max = next_limit(self.request_count_max, reply_count, started_at.elapsed());
        }
        self.overdue = error.as_ref().filter(|error| session.may_respond(error)).map(|_| {
            let missing = (0..items.len()).filter(|index| replies[*index].is_none());
            OverdueBatch { keys: missing.map(|index| (index, items[index].key())).collect(), replies: replies.clone() }
        });
        self.session = (error.is_none() || self.overdue.is_some()).then_some(session);

        // A receiver closes the session at a message above its size limit. Its last responses can be lost with the
        // connection, so the policy must find that message by bisection.
        let is_closed =
            error.as_ref().is_some_and(|error| ![TimedOut, InvalidData, ConnectionAborted].contains(&error.kind()));
        let stopped_at = replies.iter().position(Option::is_none).map(|index| items[index].position());
        let sizes = || messages.iter().map(|message| message.len()).zip(&replies);
        let accepted = sizes().filter(|(_, reply)| matches!(reply, Some(Ok(())))).map(|(size, _)| size);
        self.accepted_bytes = accepted.fold(self.accepted_bytes, usize::max);
        let may_be_too_large = sizes().any(|(size, reply)| reply.is_none() && size > self.accepted_bytes);
        let is_stuck =
            is_closed && may_be_too_large && stopped_at.is_some_and(|position| self.unanswered.contains(position));
        let reason = error.map(|error| error.to_string()).unwrap_or_default();
        let outcome = |((item, message), reply): ((&&Item<'_>, &&[u8]), Option<Reply>)| {
            self.resent_count += u64::from(self.unanswered.remove(item.position()) || is_redelivered(item));
            let Some(reply) = reply else {
                self.unanswered.insert(item.position());
                return Err(if is_stuck { closes_at(message) } else { Fault::UNAVAILABLE.because(&*reason) });
            };
            // RELP has one status for all errors, which may or may not be the message's fault.
            reply.map_err(|text| Fault::Unclear.because(format!("the receiver responded with {text:?}")))
        };
        items.iter().zip(messages).zip(replies).map(outcome).collect()
    }
}

/// Returns the limit on a request's messages, after one that got `reply_count` replies in `elapsed`.
fn next_limit(limit: usize, reply_count: usize, elapsed: Duration) -> usize {
    let fitting_count = (reply_count as f64 * REQUEST_TIME.div_duration_f64(elapsed)) as usize;
    fitting_count.clamp(REQUEST_COUNT_MIN, limit.max(GROWTH_MAX * reply_count))
}

fn closes_at(message: &[u8]) -> Failure {
    Fault::Content.because(format!(
        "the receiver keeps closing the session at this message of {} bytes; if that exceeds the receiver's limit, \
         raise the limit, or set `max_message_bytes` to it",
        message.len()
    ))
}

impl Drop for Relp {
    /// Ends the session. The receiver would otherwise log an error.
    fn drop(&mut self) {
        if let Some(session) = &mut self.session {
            session.timeout = PROBATION;
            let _ = session.request("close", &[b""], &mut [None]);
        }
    }
}

struct Session {
    stream: Stream,
    next_number: usize,
    timeout: Duration,
    /// The time of the last request or response.
    active_at: Instant,
}

impl Session {
    fn open(config: &Arc<Link>) -> Result<Self, String> {
        let timeout = Duration::from_millis(config.timeout_ms);
        let (mut session, mut reply) = (
            Self { stream: Stream::connect(config, false)?, next_number: 1, timeout, active_at: Instant::now() },
            [None],
        );
        let result = session.request("open", &[OFFERS], &mut reply).map_err(|error| error.to_string());
        let [reply] = reply;
        reply.unwrap_or(result).map(|()| session).map_err(|reason| {
            format!("cannot open a RELP session: {reason}; check that the port is for RELP, and whether it needs `tls`")
        })
    }

    /// Returns whether the session can take `count` more commands. An idle receiver only sends `serverclose`.
    fn is_usable(&mut self, count: usize) -> bool {
        self.stream.is_open() && self.stream.input.is_empty() && self.next_number + count < NUMBER_MAX
    }

    /// Sends a command for each element of `data`, and waits for all replies. After an error, `replies` has those that
    /// arrived.
    fn request(&mut self, command: &str, data: &[&[u8]], replies: &mut [Option<Reply>]) -> io::Result<()> {
        let (first_number, mut frames) = (self.next_number, Vec::new());
        for (number, data) in (first_number..).zip(data) {
            write!(frames, "{number} {command} {}{}", data.len(), if data.is_empty() { "" } else { " " })?;
            frames.extend_from_slice(data);
            frames.push(b'\n');
        }
        self.next_number += data.len();
        self.stream.queue(&frames)?;
        self.active_at = Instant::now();
        self.receive(replies)
    }

    fn may_respond(&self, error: &io::Error) -> bool {
        error.kind() == TimedOut && self.active_at.elapsed() < SESSION_TIMEOUT
    }

    /// Waits for the missing replies to the last request.
    fn receive(&mut self, replies: &mut [Option<Reply>]) -> io::Result<()> {
        let (first_number, mut deadline) = (self.next_number - replies.len(), Instant::now() + self.timeout);
        let mut missing_count = replies.iter().filter(|reply| reply.is_none()).count();
        while missing_count > 0 {
            if Instant::now() >= deadline {
                return Err(io::Error::new(TimedOut, "the receiver does not respond"));
            }
            let exchanged = self.stream.exchange(deadline);
            let mut rest = &self.stream.input[..];
            while let Some(frame) = Frame::take(&mut rest)? {
                if frame.command == b"serverclose" {
                    return Err(io::Error::other("the receiver closed the session"));
                }
                let slot = frame.number.checked_sub(first_number).and_then(|index| replies.get_mut(index));
                let slot = slot.filter(|slot| slot.is_none() && frame.command == b"rsp").ok_or_else(not_relp)?;
                let is_ok = frame.data.split(u8::is_ascii_whitespace).next() == Some(b"200");
                *slot = Some(if is_ok { Ok(()) } else { Err(String::from_utf8_lossy(frame.data).into_owned()) });
                self.active_at = Instant::now();
                (missing_count, deadline) = (missing_count - 1, self.active_at + self.timeout);
            }
            let used_bytes = self.stream.input.len() - rest.len();
            self.stream.input.drain(..used_bytes);
            exchanged?;
        }
        Ok(())
    }
}

fn not_relp() -> io::Error {
    io::Error::new(InvalidData, "the receiver's response is not valid RELP")
}

#[derive(Debug, PartialEq)]
struct Frame<'a> {
    number: usize,
    command: &'a [u8],
    data: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Removes the first frame from `input`. Returns `None` if it is incomplete.
    fn take(input: &mut &'a [u8]) -> io::Result<Option<Self>> {
        let mut words = input.splitn(4, |byte| b" \n".contains(byte));
        let (Some(number), Some(command), Some(length), Some(rest)) =
            (words.next(), words.next(), words.next(), words.next())
        else {
            return if input.len() > HEADER_BYTES_MAX { Err(not_relp()) } else { Ok(None) };
        };
        let parse = |digits| str::from_utf8(digits).ok()?.parse::<usize>().ok();
        let (number, length) =
            parse(number).zip(parse(length).filter(|length| *length <= DATA_BYTES_MAX)).ok_or_else(not_relp)?;
        // Without data, the line feed directly follows the length. Some receivers put a space between them.
        let is_complete = length == 0 && input[input.len() - rest.len() - 1] == b'\n';
        let (data, rest) = match rest.split_at_checked(length) {
            Some((data, rest)) if is_complete => (data, rest),
            Some((data, [b'\n', rest @ ..])) => (data, rest),
            Some((_, [_, ..])) => return Err(not_relp()),
            _ => return Ok(None),
        };
        *input = rest;
        Ok(Some(Self { number, command, data }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_limited_to_two_seconds_of_acks() {
        for (case, limit, reply_count, elapsed_ms, expected) in [
            ("40 per second", 1000, 1000, 25_000, 80),
            ("fast", 32, 32, 1, 256),
            ("a distant receiver", 32, 32, 500, 128),
            ("light traffic", 1000, 1, 1, 1000),
            ("silent", 1000, 0, 5000, 32),
        ] {
            assert_eq!(next_limit(limit, reply_count, Duration::from_millis(elapsed_ms)), expected, "{case}");
        }
    }

    #[test]
    fn a_frame_is_taken_only_when_it_is_complete() {
        for (text, number, data) in
            [("7 rsp 8 200 OK\na\n", 7, "200 OK\na"), ("0 rsp 0\n", 0, ""), ("1 rsp 0 \n", 1, "")]
        {
            for length in 0..text.len() {
                assert_eq!(Frame::take(&mut &text.as_bytes()[..length]).unwrap(), None, "{text:?} at {length}");
            }
            let text = format!("{text}8 r");
            let mut input = text.as_bytes();
            let frame = Frame::take(&mut input).unwrap();
            assert_eq!((frame, input), (Some(Frame { number, command: b"rsp", data: data.as_bytes() }), &b"8 r"[..]));
        }
        for text in ["HTTP/1.1 400 Bad Request\r\n", "1 rsp 2 200 OK\n", "1 rsp 999999999 ", &"x".repeat(65)] {
            assert!(Frame::take(&mut text.as_bytes()).is_err(), "{text}");
        }
    }
}
