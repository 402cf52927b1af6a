//! Keeps the messages for a TCP or TLS receiver until they count as delivered, and resends them after a break.
//!
//! A receiver loses what it has not read or not yet stored when it stops, and a sender cannot tell how much that was. A
//! message therefore *settles* only once its connection has outlived it by `settle_ms`. While packets are unanswered,
//! the connection's life counts up to the last answer. With `confirm`, a message settles when the receiver has closed
//! the connection in order.
//!
//! Messages are sent and settle in small pieces, so a slow receiver makes progress within a batch and within a backlog.
//! While the receiver pushes back, the pieces that may still be in its buffer do not settle. A stopping bridge
//! has nothing to displace them with, so it closes its side, and waits for the receiver to read on to that close.
//!
//! - **Thread**: the lane's writer thread.
//! - **Overload**: sending does not wait for earlier messages to settle, unless they exceed [`BYTES_MAX`], or
//!   the bridge's share of a memory limit.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Stream;
use super::backpressure::{Backpressure, WAIT_MIN};
use crate::config::Link;
use crate::positions::{LogPosition, PositionSet};
use crate::stop::Stop;
use crate::targets::{Counts, Receipt};

const LOG_TARGET: &str = "eventstream_gateway::target::stream";

/// Maximum size of the kept messages. With the default `settle_ms`, this allows for 100 MB/s.
const BYTES_MAX: usize = 512 << 20;
/// Size from which a piece takes no further message. Linux frees a receive buffer in units of up to 17
/// writes, so a slow receiver's window reopens in half the time of that for writes of 16 KiB.
const PIECE_BYTES: usize = 4 << 10;
/// Maximum number of pieces in a write. The kernel accepts about this much at once anyway.
const WRITE_PIECES_MAX: usize = 15;
/// Number of bytes that a receiver must accept without a wait for each further piece in a write.
const BURST_BYTES_PER_PIECE: usize = 256 << 10;
/// How often an idle connection is checked, and settled messages are reported.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of connections in a row that must break, without a message settling, for an outage.
const BREAKS_FOR_OUTAGE: u32 = 2;
/// Maximum delay between connections during such an outage, each of which can create duplicates.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(5);
/// Time for which a stopping bridge waits for the receiver's close. Without a limit, one that never closes would block it.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time before its deadline at which a stopping bridge closes its side in any case, because `settle_ms` can be longer.
const CLOSE_MARGIN: Duration = Duration::from_secs(4);
/// Time before its deadline at which it gives up waiting, so that its acks are still sent.
const ACKS_MARGIN: Duration = Duration::from_secs(2);

/// Consecutive messages that settle together. With `confirm`, a piece is a whole batch.
struct Piece {
    log: Arc<str>,
    positions: PositionSet,
    frames: Vec<u8>,
    /// When the piece was last sent, or `None` if it never was.
    sent_at: Option<Instant>,
}

pub struct Unconfirmed {
    config: Arc<Link>,
    stream: Option<Stream>,
    pieces: VecDeque<Piece>,
    bytes: usize,
    bytes_max: usize,
    /// Number and size of the pieces that `stream` has transmitted.
    sent_count: usize,
    sent_bytes: usize,
    /// Number of further pieces that `stream` has had since `queued_at`. After a stall, it continues there, because
    /// starting again would cut off one message and repeat others.
    sending_count: usize,
    queued_at: Instant,
    backpressure: Backpressure,
    check_at: Instant,
    /// Number of connections that have broken since a message last settled.
    break_count: u32,
    last_break: Option<io::Error>,
    reconnect_at: Instant,
    /// Whether the last transfer succeeded.
    is_trusted: bool,
    /// Whether the receiver has ever closed a connection with unread data.
    has_discarded: bool,
    /// The signal, once the bridge is stopping. Nothing is then resent after a break.
    stop: Option<Arc<Stop>>,
    /// When a stopping bridge closed its side of `stream`.
    closed_at: Option<Instant>,
    /// Whether the receiver has followed with its own close, which confirms all pieces.
    is_closed_in_order: bool,
    pub counts: Counts,
}

impl Unconfirmed {
    pub fn new(config: Arc<Link>, memory_bytes: usize) -> Self {
        let now = Instant::now();
        Self {
            config,
            stream: None,
            pieces: VecDeque::new(),
            bytes: 0,
            bytes_max: BYTES_MAX.min(memory_bytes),
            sent_count: 0,
            sent_bytes: 0,
            sending_count: 0,
            queued_at: now,
            backpressure: Backpressure::default(),
            check_at: now,
            break_count: 0,
            last_break: None,
            reconnect_at: now,
            is_trusted: false,
            has_discarded: false,
            stop: None,
            closed_at: None,
            is_closed_in_order: false,
            counts: Counts::default(),
        }
    }

    /// Adds the `frames` of some messages. `ends` has each message's log position, and its end in `frames`.
    pub fn push(&mut self, log: &Arc<str>, frames: &[u8], mut ends: &[(LogPosition, usize)]) {
        let mut start = 0;
        while let Some(first) = ends.first() {
            let is_short = |(_, end): &&(LogPosition, usize)| end - start < PIECE_BYTES || self.config.confirm;
            let (piece, rest) = ends.split_at(ends.len().min(ends.iter().take_while(is_short).count() + 1));
            let frames = frames[start..piece.last().unwrap_or(first).1].to_vec();
            let positions = piece.iter().map(|(position, _)| *position).collect();
            (ends, start, self.bytes) = (rest, start + frames.len(), self.bytes + frames.len());
            self.pieces.push_back(Piece { log: log.clone(), positions, frames, sent_at: None });
        }
    }

    /// Keeps only the messages that are on the current connection, and returns them.
    pub fn stop(&mut self, stop: &Arc<Stop>) -> PositionSet {
        self.stop = Some(stop.clone());
        self.drop_unbegun();
        self.pieces.iter().flat_map(|piece| piece.positions.iter()).collect()
    }

    fn drop_unbegun(&mut self) {
        self.pieces.truncate(self.sent_count + self.sending_count);
        self.bytes = self.pieces.iter().map(|piece| piece.frames.len()).sum();
    }

    fn has_unsent(&self) -> bool {
        self.sent_count < self.pieces.len()
    }

    /// Returns when [`advance`](Self::advance) must be called.
    pub fn due_at(&self) -> Option<Instant> {
        let is_urgent = self.has_unsent() || self.bytes > self.bytes_max;
        let last_check = self.check_at.checked_sub(CHECK_INTERVAL).filter(|_| is_urgent);
        (!self.pieces.is_empty()).then(|| last_check.unwrap_or(self.check_at))
    }

    /// Returns the reason if connections keep breaking. A new connection proves nothing until a message settles.
    pub fn outage(&self) -> Option<String> {
        let error =
            self.last_break.as_ref().filter(|_| self.break_count >= BREAKS_FOR_OUTAGE && !self.config.confirm)?;
        Some(match error.kind() {
            io::ErrorKind::ConnectionAborted | io::ErrorKind::TimedOut => {
                format!("connections keep dying ({error}): check the firewalls and the MTU on the way to the receiver")
            }
            _ => format!(
                "connections keep closing ({error}): check that the receiver expects {}, and set `confirm: true` if it \
                 closes connections on purpose",
                self.config.expectations
            ),
        })
    }

    /// Sends unsent messages until the next check, or else waits for the next check. Returns the messages that have settled.
    pub fn advance(&mut self) -> Result<Option<Receipt>, String> {
        if !self.has_unsent() {
            std::thread::sleep(self.check_at.saturating_duration_since(Instant::now()));
        }
        let mut stream = self.connection()?;
        let transferred =
            if self.awaits_close() { self.check_for_close(&mut stream) } else { self.transfer(&mut stream) };
        self.is_trusted = matches!(transferred, Ok(Some(_)));
        match transferred {
            Ok(Some(now)) => {
                self.stream = (!self.config.confirm).then_some(stream);
                Ok(self.settle(now))
            }
            Ok(None) => {
                self.stream = Some(stream);
                if let Some(receipt) = self.settle(Instant::now()) {
                    return Ok(Some(receipt));
                }
                let what = if self.config.confirm {
                    "has not read the batch and closed the connection"
                } else {
                    "is not reading"
                };
                Err(format!("the receiver {what}"))
            }
            Err(error) => {
                (self.sent_count, self.sent_bytes, self.sending_count) = (0, 0, 0);
                if self.stop.is_some() {
                    self.drop_unbegun();
                }
                self.has_discarded |= error.kind() == io::ErrorKind::ConnectionReset;
                self.break_count = self.break_count.saturating_add(1);
                let explanation = self.explain(&error);
                self.last_break = Some(error);
                let delay = CHECK_INTERVAL * 2_u32.saturating_pow(self.break_count - 1);
                self.reconnect_at = Instant::now() + delay.min(RECONNECT_DELAY_MAX);
                Err(self.outage().unwrap_or(explanation))
            }
        }
    }

    /// Describes a break. A reset is the only sign that the receiver has discarded data, and it does not show how much.
    fn explain(&self, error: &io::Error) -> String {
        if error.kind() != io::ErrorKind::ConnectionReset || self.config.confirm {
            return error.to_string();
        }
        format!(
            "{error}; if the receiver was more than `settle_ms` behind, it has lost messages that are not sent again"
        )
    }

    fn connection(&mut self) -> Result<Stream, String> {
        // Receivers close idle connections, which loses nothing.
        let is_in_use = self.sent_count + self.sending_count > 0;
        if let Some(stream) =
            self.stream.take().and_then(|mut stream| (is_in_use || stream.is_open()).then_some(stream))
        {
            return Ok(stream);
        }
        self.backpressure = Backpressure::default();
        match self.outage().filter(|_| Instant::now() < self.reconnect_at) {
            Some(outage) => Err(outage),
            None => Stream::connect(&self.config, self.config.confirm && !self.is_trusted),
        }
    }

    /// Sends unsent pieces. Returns a time at which the connection was still open, or `None` if the receiver stalls.
    fn transfer(&mut self, stream: &mut Stream) -> io::Result<Option<Instant>> {
        while self.has_unsent() {
            if self.sending_count == 0 {
                self.queue(stream)?;
            }
            let is_sent = stream.transfer()?;
            let now = Instant::now();
            let sending = self.sent_count..self.sent_count + self.sending_count;
            let bytes = self.pieces.range(sending.clone()).map(|piece| piece.frames.len()).sum();
            let elapsed = (now - self.queued_at).max(if is_sent { Duration::ZERO } else { WAIT_MIN });
            self.backpressure.note_write(bytes, elapsed, now, self.config.settle_time);
            if !is_sent {
                return Ok(None);
            }
            self.pieces.range_mut(sending).for_each(|piece| piece.sent_at = Some(now));
            self.sent_count += std::mem::take(&mut self.sending_count);
            self.sent_bytes += bytes;
            if self.config.confirm {
                return Ok(Some(now));
            } else if now >= self.check_at {
                break;
            }
        }
        let now = Instant::now();
        stream.expect_open().map(|()| Some(now))
    }

    fn is_near_deadline(&self, margin: Duration) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.is_near_deadline(margin))
    }

    /// Returns whether only the receiver's close can still confirm the remaining pieces of a stopping bridge.
    fn awaits_close(&self) -> bool {
        let Some(sent_at) = self.pieces.back().and_then(|piece| piece.sent_at) else { return false };
        let may_be_unread = sent_at.elapsed() >= self.config.settle_time && self.unread_bytes(sent_at) > 0;
        let needs_close = self.closed_at.is_some() || may_be_unread || self.is_near_deadline(CLOSE_MARGIN);
        self.stop.is_some() && !self.has_unsent() && needs_close
    }

    /// Closes our side, and checks whether the receiver has closed the other. If time runs out first, its buffer counts
    /// as read unless it is known to discard data, because most receivers would get those messages twice.
    fn check_for_close(&mut self, stream: &mut Stream) -> io::Result<Option<Instant>> {
        let now = Instant::now();
        if self.closed_at.is_none() {
            stream.close_output()?;
        }
        let is_late = now >= *self.closed_at.get_or_insert(now) + CLOSE_TIMEOUT || self.is_near_deadline(ACKS_MARGIN);
        self.is_closed_in_order = stream.has_closed_in_order()?;
        if is_late && !self.is_closed_in_order && self.unread_bytes(now) > 0 {
            if self.has_discarded {
                return Err(io::Error::other("the receiver is still reading"));
            }
            tracing::warn!(
                target: LOG_TARGET, address = self.config.address,
                "the receiver may still be reading the last messages; they count as delivered, and are not sent again"
            );
            self.backpressure = Backpressure::default();
        }
        Ok(Some(now))
    }

    /// Returns how many of the last transmitted bytes may be unread. For a stopping bridge, waiting does not reduce them.
    fn unread_bytes(&self, now: Instant) -> usize {
        let last_sent_at = self.pieces.back().and_then(|piece| piece.sent_at).filter(|_| self.stop.is_some());
        self.backpressure.unread_bytes(last_sent_at.unwrap_or(now))
    }

    /// Starts the next write. It has one piece, unless the receiver has proven to be fast.
    fn queue(&mut self, stream: &mut Stream) -> io::Result<()> {
        let extra_count = if self.config.confirm { 0 } else { self.backpressure.burst_bytes / BURST_BYTES_PER_PIECE };
        self.queued_at = Instant::now();
        for piece in self.pieces.range_mut(self.sent_count..).take(WRITE_PIECES_MAX.min(1 + extra_count)) {
            let is_resent = piece.sent_at.replace(self.queued_at).is_some();
            *(if is_resent { &mut self.counts.resent } else { &mut self.counts.begun }) += piece.positions.len();
            self.sending_count += 1;
            stream.queue(&piece.frames)?;
        }
        Ok(())
    }

    fn settle(&mut self, now: Instant) -> Option<Receipt> {
        if now < self.check_at && !self.config.confirm {
            return None;
        }
        self.check_at = now + CHECK_INTERVAL;
        let is_confirmed = self.config.confirm || self.is_closed_in_order;
        let alive_at = self.stream.as_ref().filter(|_| !is_confirmed).map_or(now, Stream::alive_at);
        let settle_time = if is_confirmed { Duration::ZERO } else { self.config.settle_time };
        let unread_bytes = if is_confirmed { 0 } else { self.unread_bytes(alive_at) };
        let mut receipt = Receipt { log: self.pieces.front()?.log.clone(), positions: PositionSet::default() };
        while let Some(piece) = self.pieces.pop_front_if(|piece| {
            self.sent_count > 0
                && self.sent_bytes >= piece.frames.len() + unread_bytes
                && piece.log == receipt.log
                && piece.sent_at.is_some_and(|sent_at| sent_at + settle_time <= alive_at)
        }) {
            receipt.positions.insert_all(&piece.positions);
            self.bytes -= piece.frames.len();
            self.sent_bytes -= piece.frames.len();
            self.sent_count -= 1;
            self.break_count = 0;
        }
        if self.pieces.is_empty() {
            self.backpressure.burst_bytes = 0;
        }
        (!receipt.positions.is_empty()).then_some(receipt)
    }
}
