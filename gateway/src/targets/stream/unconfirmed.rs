//! Keeps the messages for a TCP or TLS receiver until they count as delivered, and resends them after a break.
//!
//! A receiver loses what it has not read or not yet stored when it stops, and a sender cannot tell how much that was. A
//! message therefore *settles* only once its connection has outlived it by `settle_ms`. With `confirm`, it settles when
//! the receiver has closed the connection in order.
//!
//! Messages are sent and settle in small pieces, so a slow receiver makes progress within a batch and within a backlog.
//!
//! - **Thread**: the lane's writer thread.
//! - **Overload**: sending does not wait for earlier messages to settle, unless they exceed [`BYTES_MAX`].

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Stream;
use crate::config::Link;
use crate::positions::{LogPosition, PositionSet};
use crate::targets::Receipt;

/// Maximum size of the kept messages. With the default `settle_ms`, this allows for 100 MB/s.
const BYTES_MAX: usize = 512 << 20;
/// Size from which a piece takes no further message. The kernel accepts about this much for each write anyway.
const PIECE_BYTES: usize = 60 << 10;
/// How often an idle connection is checked, and settled messages are reported.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of connections in a row that must break, without a message settling, for an outage.
const BREAKS_FOR_OUTAGE: u32 = 2;
/// Maximum delay between connections during such an outage, each of which can create duplicates.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(5);

/// Consecutive messages that settle together. With `confirm`, a piece is a whole batch.
struct Piece {
    log: Arc<str>,
    positions: Vec<LogPosition>,
    frames: Vec<u8>,
    /// When the piece was last sent, or `None` if it never was.
    sent_at: Option<Instant>,
}

pub struct Unconfirmed {
    config: Arc<Link>,
    stream: Option<Stream>,
    pieces: VecDeque<Piece>,
    bytes: usize,
    /// Number of pieces that `stream` has transmitted.
    sent_count: usize,
    /// Whether `stream` has a part of the next piece. After a stall, it continues there, because starting again would
    /// cut off one message and repeat others.
    is_sending: bool,
    check_at: Instant,
    /// Number of connections that have broken since a message last settled.
    break_count: u32,
    last_break: String,
    reconnect_at: Instant,
    /// Whether the last transfer succeeded.
    is_trusted: bool,
    /// Whether the bridge is stopping, so that nothing is resent after a break.
    is_stopping: bool,
    pub resent_count: u64,
}

impl Unconfirmed {
    pub fn new(config: Arc<Link>) -> Self {
        let now = Instant::now();
        Self {
            config,
            stream: None,
            pieces: VecDeque::new(),
            bytes: 0,
            sent_count: 0,
            is_sending: false,
            check_at: now,
            break_count: 0,
            last_break: String::new(),
            reconnect_at: now,
            is_trusted: false,
            is_stopping: false,
            resent_count: 0,
        }
    }

    /// Adds the `frames` of some messages. `ends` has each message's log position, and its end in `frames`.
    pub fn push(&mut self, log: &Arc<str>, frames: &[u8], ends: impl Iterator<Item = (LogPosition, usize)>) {
        let mut positions = Vec::new();
        let mut start = 0;
        let mut ends = ends.peekable();
        while let Some((position, end)) = ends.next() {
            positions.push(position);
            if ends.peek().is_none() || (end - start >= PIECE_BYTES && !self.config.confirm) {
                let positions = std::mem::take(&mut positions);
                let frames = frames[start..end].to_vec();
                self.bytes += frames.len();
                self.pieces.push_back(Piece { log: log.clone(), positions, frames, sent_at: None });
                start = end;
            }
        }
    }

    /// Keeps only the messages that are on the current connection, and returns them.
    pub fn stop(&mut self) -> PositionSet {
        self.is_stopping = true;
        self.pieces.truncate(self.sent_count + usize::from(self.is_sending));
        self.bytes = self.pieces.iter().map(|piece| piece.frames.len()).sum();
        self.pieces.iter().flat_map(|piece| piece.positions.iter().copied()).collect()
    }

    fn has_unsent(&self) -> bool {
        self.sent_count < self.pieces.len()
    }

    /// Returns when [`advance`](Self::advance) must be called.
    pub fn due_at(&self) -> Option<Instant> {
        let is_urgent = self.has_unsent() || self.bytes > BYTES_MAX;
        let last_check = self.check_at.checked_sub(CHECK_INTERVAL).filter(|_| is_urgent);
        (!self.pieces.is_empty()).then(|| last_check.unwrap_or(self.check_at))
    }

    /// Returns the reason if connections keep breaking. A new connection proves nothing until a message settles.
    pub fn outage(&self) -> Option<String> {
        (self.break_count >= BREAKS_FOR_OUTAGE && !self.config.confirm).then(|| {
            format!(
                "connections keep closing ({}): check that the receiver expects {}, and set `confirm: true` if it \
                 closes connections on purpose",
                self.last_break, self.config.expectations
            )
        })
    }

    /// Sends unsent messages until the next check, or else waits for the next check. Returns the messages that have settled.
    pub fn advance(&mut self) -> Result<Option<Receipt>, String> {
        if !self.has_unsent() {
            std::thread::sleep(self.check_at.saturating_duration_since(Instant::now()));
        }
        let mut stream = self.connection()?;
        let transferred = self.transfer(&mut stream);
        self.is_trusted = matches!(transferred, Ok(Some(_)));
        match transferred {
            Ok(Some(alive_at)) => {
                self.stream = (!self.config.confirm).then_some(stream);
                Ok(self.settle(alive_at))
            }
            Ok(None) => {
                self.stream = Some(stream);
                let what = if self.config.confirm {
                    "has not read the batch and closed the connection"
                } else {
                    "is not reading"
                };
                Err(format!("the receiver {what}"))
            }
            Err(error) => {
                (self.sent_count, self.is_sending) = (0, false);
                if self.is_stopping {
                    self.stop();
                }
                (self.break_count, self.last_break) = (self.break_count.saturating_add(1), error.to_string());
                let delay = CHECK_INTERVAL * 2_u32.saturating_pow(self.break_count - 1);
                self.reconnect_at = Instant::now() + delay.min(RECONNECT_DELAY_MAX);
                Err(self.outage().unwrap_or_else(|| error.to_string()))
            }
        }
    }

    fn connection(&mut self) -> Result<Stream, String> {
        // Receivers close idle connections, which loses nothing.
        let is_in_use = self.sent_count > 0 || self.is_sending;
        if let Some(stream) =
            self.stream.take().and_then(|mut stream| (is_in_use || stream.is_open()).then_some(stream))
        {
            return Ok(stream);
        }
        match self.outage().filter(|_| Instant::now() < self.reconnect_at) {
            Some(outage) => Err(outage),
            None => Stream::connect(&self.config, self.config.confirm && !self.is_trusted),
        }
    }

    /// Sends unsent pieces. Returns a time at which the connection still worked, or `None` if the receiver stalls.
    fn transfer(&mut self, stream: &mut Stream) -> io::Result<Option<Instant>> {
        let has_stalled = self.is_sending;
        while let Some(piece) = self.pieces.get_mut(self.sent_count) {
            if !std::mem::replace(&mut self.is_sending, true) {
                self.resent_count += piece.sent_at.replace(Instant::now()).map_or(0, |_| piece.positions.len() as u64);
                stream.queue(&piece.frames)?;
            }
            if !stream.transfer()? {
                return Ok(None);
            }
            let sent_at = *piece.sent_at.insert(Instant::now());
            self.sent_count += 1;
            self.is_sending = false;
            if self.config.confirm {
                return Ok(Some(sent_at));
            } else if sent_at >= self.check_at {
                break;
            }
        }
        let now = Instant::now();
        if has_stalled {
            // The earlier messages may have been unread until now.
            self.pieces.iter_mut().take(self.sent_count).for_each(|piece| piece.sent_at = Some(now));
        }
        stream.expect_open().map(|()| Some(now))
    }

    fn settle(&mut self, alive_at: Instant) -> Option<Receipt> {
        if alive_at < self.check_at && !self.config.confirm {
            return None;
        }
        self.check_at = alive_at + CHECK_INTERVAL;
        let settle_time = if self.config.confirm { Duration::ZERO } else { self.config.settle_time };
        let mut receipt = Receipt::new(self.pieces.front()?.log.clone());
        let has_settled = |piece: &&Piece| {
            piece.log == receipt.log && piece.sent_at.is_some_and(|sent_at| sent_at + settle_time <= alive_at)
        };
        let count = self.pieces.iter().take(self.sent_count).take_while(has_settled).count();
        for piece in self.pieces.drain(..count) {
            piece.positions.into_iter().for_each(|position| _ = receipt.positions.insert(position));
            (self.bytes, self.sent_count, self.break_count) = (self.bytes - piece.frames.len(), self.sent_count - 1, 0);
        }
        (count > 0).then_some(receipt)
    }
}
