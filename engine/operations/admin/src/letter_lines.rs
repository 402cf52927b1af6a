//! Streams a running engine's dead letters to a control socket client, one per line.
//!
//! - **Threads**: the log writer takes a snapshot of the stored dead letters. A blocking task reads them from the
//!   files, and the connection's task writes them to the socket.
//! - **Overload**: the two tasks are connected by a small, bounded queue of chunks, so a slow client pauses the reader.
//! - **Lines**: `{"letter": …}` for each dead letter, `{}` as a keepalive while nothing matches, and finally the
//!   response.

use eventstream_control::engine::Control;
use eventstream_storage::LetterControl;
use eventstream_storage::format::LetterQueue;
use eventstream_storage::letters::LetterFilter;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;

use super::control_socket::{IN_MEMORY, Which};
use super::record_line::{Row, whole};
use super::reply::{ControlError, ReplyCode};

/// Size at which a chunk is sent, in bytes.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks queued for the client.
const CHUNKS: usize = 4;
/// Number of bytes to scan without finding a match before sending a keepalive. Scanning this much takes less than a
/// second.
const KEEPALIVE_BYTES: usize = 16 << 20;

/// Specifies which dead letters to send, and in how much detail.
pub(super) struct Query {
    queue: Option<LetterQueue>,
    filter: LetterFilter,
    /// If set, selects only the dead letter at this offset.
    offset: Option<u64>,
    limit: u64,
    with_payloads: bool,
}

impl Query {
    pub(super) fn list(which: &Which, limit: Option<u64>, with_payloads: bool) -> Result<Self, ControlError> {
        let (queue, filter) = which.parse()?;
        Ok(Self { queue, filter, offset: None, limit: limit.unwrap_or(u64::MAX), with_payloads })
    }

    pub(super) fn one(queue: &str, offset: u64) -> Result<Self, ControlError> {
        let (queue, filter) = Which { queue: Some(queue.to_owned()), ..Which::default() }.parse()?;
        Ok(Self { queue, filter, offset: Some(offset), limit: 1, with_payloads: true })
    }
}

/// Sends the matching dead letters to the client, and returns how many were sent.
pub(super) async fn send(query: Query, control: &Control, write: &mut OwnedWriteHalf) -> Result<u64, ControlError> {
    let letters = control.dead_letters().ok_or_else(|| ReplyCode::Disabled.error(IN_MEMORY))?.clone();
    let (sender, mut chunks) = mpsc::channel(CHUNKS);
    let reading = tokio::task::spawn_blocking(move || read(&query, &letters, sender));
    while let Some(chunk) = chunks.recv().await {
        if write.write_all(chunk.as_bytes()).await.is_err() {
            break;
        }
    }
    // Stops the reader if the client has disconnected.
    drop(chunks);
    Ok(reading.await.map_err(|error| error.to_string())??)
}

fn read(query: &Query, letters: &LetterControl, chunks: mpsc::Sender<String>) -> Result<u64, String> {
    let mut chunk = String::new();
    // The bytes that have been read since the last chunk was sent.
    let mut scanned_bytes = 0;
    let mut sent = 0;
    for (queue, held) in letters.held()? {
        if query.queue.is_some_and(|wanted| wanted != queue) {
            continue;
        }
        let mut reader = held.reader_from(query.offset.unwrap_or(0)).map_err(|error| error.to_string())?;
        while sent < query.limit
            && let Some(letter) = reader.read().map_err(|error| error.to_string())?
            && query.offset.is_none_or(|offset| offset == letter.offset)
        {
            scanned_bytes += letter.frame.len();
            if query.filter.matches(&letter) {
                let shown = match query.with_payloads {
                    true => whole(queue, &letter).map_err(|error| error.to_string())?,
                    false => json!(Row::of(queue, &letter)),
                };
                chunk += &format!("{}\n", json!({ "letter": shown }));
                sent += 1;
            } else if scanned_bytes >= KEEPALIVE_BYTES && chunk.is_empty() {
                chunk += "{}\n";
            }
            if chunk.len() >= CHUNK_BYTES || scanned_bytes >= KEEPALIVE_BYTES {
                scanned_bytes = 0;
                if chunks.blocking_send(std::mem::take(&mut chunk)).is_err() {
                    return Ok(sent);
                }
            }
        }
    }
    // The client may have disconnected.
    let _ = chunks.blocking_send(chunk);
    Ok(sent)
}
