//! Reads the messages of a gRPC call within the gateway's limits.
//!
//! tonic's own reader allocates a message's announced size before the gateway can apply any limit, and keeps that
//! buffer for the rest of the call. The framing is specified in
//! <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use std::time::Duration;

use axum::body::{Body, Bytes};
use futures_util::stream::{BoxStream, try_unfold};

use super::body::{BODY_TIMEOUT, BufferedBody, Collector, Encoding, Limit, next_piece};
use super::memory::{Allowance, Share};
use super::problem::Problem;

/// Size of a message's prefix: a compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;
/// How long a call waits for memory before it fails. Flow control pauses the sender in the meantime.
///
/// Waiting forever could deadlock, because the call's unread data may block other calls on the same connection, and
/// those calls may hold the memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

/// A cancel-safe stream of encoded messages.
pub type Messages = BoxStream<'static, Result<BufferedBody, Problem>>;

pub struct Reader {
    pub body: Body,
    pub memory: Allowance,
    pub limit: Limit,
    /// The encoding of messages that are flagged as compressed.
    pub encoding: Encoding,
}

impl Reader {
    /// Returns the messages. The first `uncounted_bytes` of each do not count against `limits.buffered_bytes`.
    pub fn messages(self, uncounted_bytes: usize) -> Messages {
        Box::pin(try_unfold((self, Bytes::new()), move |(mut reader, mut piece)| async move {
            if !reader.fill(&mut piece).await? {
                return Ok(None);
            }
            let message = tokio::time::timeout(BODY_TIMEOUT, reader.message(&mut piece, uncounted_bytes)).await;
            let message = message.map_err(|_| Problem::too_slow("the message", BODY_TIMEOUT))??;
            Ok(Some((message, (reader, piece))))
        }))
    }

    /// Waits until `piece` is not empty. Returns false at the end of the request stream.
    async fn fill(&mut self, piece: &mut Bytes) -> Result<bool, Problem> {
        while piece.is_empty() {
            // Frees the buffer that an empty piece still refers to.
            *piece = Bytes::new();
            let Some(next) = next_piece(&mut self.body).await? else { return Ok(false) };
            *piece = next;
        }
        Ok(true)
    }

    /// Returns between 1 and `most` bytes of a message.
    async fn take(&mut self, piece: &mut Bytes, most: usize) -> Result<Bytes, Problem> {
        if !self.fill(piece).await? {
            return Err(Problem::invalid("the request stream ended in the middle of a message"));
        }
        Ok(piece.split_to(most.min(piece.len())))
    }

    async fn message(&mut self, piece: &mut Bytes, uncounted_bytes: usize) -> Result<BufferedBody, Problem> {
        let (mut prefix, mut filled) = ([0; PREFIX_BYTES], 0);
        while filled < PREFIX_BYTES {
            let bytes = self.take(piece, PREFIX_BYTES - filled).await?;
            prefix[filled..filled + bytes.len()].copy_from_slice(&bytes);
            filled += bytes.len();
        }
        let [flag, length @ ..] = prefix;
        let mut left = u32::from_be_bytes(length) as usize;
        let encoding = match (flag, self.encoding) {
            (0, _) => Encoding::Identity,
            (1, Encoding::Gzip) => Encoding::Gzip,
            _ => return Err(Problem::invalid("the message is flagged as compressed, but grpc-encoding is not gzip")),
        };
        self.limit.check(left as u64, encoding)?;
        let mut share = Share::new(self.memory.clone(), uncounted_bytes);
        share.reserve(left.min(self.limit.1), MEMORY_TIMEOUT).await?;
        let mut collector = Collector::new(share, self.limit, encoding);
        while left > 0 {
            let bytes = self.take(piece, left).await?;
            left -= bytes.len();
            collector.push(bytes)?;
        }
        collector.finish()
    }
}
