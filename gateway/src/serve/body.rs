//! Reads request bodies, enforcing both the per-request limit and the global `limits.buffered_bytes`.

use std::io::{self, Write};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::header::CONTENT_ENCODING;
use axum::http::{HeaderMap, HeaderName, StatusCode};
use flate2::write::MultiGzDecoder;
use http_body_util::BodyExt as _;

use super::Gateway;
use super::caller::Caller;
use super::memory::Share;
use super::problem::Problem;

/// Timeout for receiving a body or a message, measured from its first byte.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Size up to which a subscriber's request is exempt from the memory limit. This keeps other callers from blocking a
/// subscriber's acks by using up the memory.
pub const UNCOUNTED_BYTES: usize = 4 << 10;

/// A body, together with its reservation against the memory limit.
pub struct BufferedBody {
    pub bytes: Bytes,
    pub share: Share,
}

/// A body size limit: the configuration key that sets it, and its value in bytes.
#[derive(Clone, Copy)]
pub struct Limit(pub &'static str, pub usize);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    /// Parses `Content-Encoding` or its gRPC equivalent.
    pub fn of(headers: &HeaderMap, name: &HeaderName) -> Result<Self, Problem> {
        let mut found = Self::Identity;
        for value in headers.get_all(name) {
            let value = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
            for coding in value.split(',').map(str::trim) {
                match coding {
                    "" | "identity" => {}
                    // RFC 9110, 8.4.1.3.
                    "gzip" | "x-gzip" if found == Self::Identity => found = Self::Gzip,
                    _ => {
                        let message = format!(
                            "{name}: `{value}` is not supported; send the body uncompressed, or compress it once \
                             with gzip"
                        );
                        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_encoding", message));
                    }
                }
            }
        }
        Ok(found)
    }
}

impl Limit {
    /// Checks the encoded size of a body against the limit.
    pub fn check(self, bytes: u64, encoding: Encoding) -> Result<(), Problem> {
        let Self(name, most) = self;
        // Gzip makes incompressible data a little longer.
        let overhead = if encoding == Encoding::Gzip { most / 64 + 1024 } else { 0 };
        if bytes > (most + overhead) as u64 {
            return Err(Problem::too_large(format!("the body exceeds the limit of {most} bytes ({name})")));
        }
        Ok(())
    }
}

/// Accumulates the decoded bytes of a body.
pub struct Buffer {
    first: Bytes,
    rest: Vec<u8>,
    share: Share,
    limit: Limit,
    /// Why the last write was refused.
    refusal: Option<Box<Problem>>,
}

fn not_gzip(error: &io::Error) -> Problem {
    Problem::invalid(format!("the body is not valid gzip: {error}"))
}

impl Buffer {
    fn admit(&mut self, more_bytes: usize) -> Result<(), Problem> {
        let total = self.first.len() + self.rest.len() + more_bytes;
        self.limit.check(total as u64, Encoding::Identity)?;
        self.share.cover(total)
    }

    fn push(&mut self, bytes: Bytes) -> Result<(), Problem> {
        self.admit(bytes.len())?;
        // Most bodies arrive in a single chunk, which does not need to be copied.
        if self.first.is_empty() && self.rest.is_empty() {
            self.first = bytes;
        } else {
            self.rest.extend_from_slice(&std::mem::take(&mut self.first));
            self.rest.extend_from_slice(&bytes);
        }
        Ok(())
    }

    fn explain(&mut self, error: &io::Error) -> Problem {
        self.refusal.take().map_or_else(|| not_gzip(error), |problem| *problem)
    }
}

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Err(problem) = self.admit(bytes.len()) {
            self.refusal = Some(Box::new(problem));
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.rest.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Collects the chunks of a body, decompressing them as they arrive.
pub enum Collector {
    Plain(Buffer),
    Gzip { decoder: Box<MultiGzDecoder<Buffer>>, sent_bytes: u64 },
}

impl Collector {
    pub fn new(share: Share, limit: Limit, encoding: Encoding) -> Self {
        let buffer = Buffer { first: Bytes::new(), rest: Vec::new(), share, limit, refusal: None };
        match encoding {
            Encoding::Identity => Self::Plain(buffer),
            Encoding::Gzip => Self::Gzip { decoder: Box::new(MultiGzDecoder::new(buffer)), sent_bytes: 0 },
        }
    }

    pub fn push(&mut self, bytes: Bytes) -> Result<(), Problem> {
        match self {
            Self::Plain(buffer) => buffer.push(bytes),
            Self::Gzip { decoder, sent_bytes } => {
                *sent_bytes += bytes.len() as u64;
                decoder.get_ref().limit.check(*sent_bytes, Encoding::Gzip)?;
                decoder.write_all(&bytes).map_err(|error| decoder.get_mut().explain(&error))
            }
        }
    }

    pub fn finish(self) -> Result<BufferedBody, Problem> {
        let Buffer { first, rest, share, .. } = match self {
            Self::Plain(buffer) => buffer,
            Self::Gzip { mut decoder, .. } => {
                decoder.try_finish().map_err(|error| decoder.get_mut().explain(&error))?;
                decoder.finish().map_err(|error| not_gzip(&error))?
            }
        };
        Ok(BufferedBody { bytes: if rest.is_empty() { first } else { rest.into() }, share })
    }
}

/// Returns the next chunk of a body, or `None` at the end.
pub async fn next_piece(body: &mut Body) -> Result<Option<Bytes>, Problem> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Problem::invalid(format!("the body cannot be read: {error}")))?;
        if let Ok(bytes) = frame.into_data() {
            return Ok(Some(bytes));
        }
    }
    Ok(None)
}

impl Gateway {
    /// Reads an HTTP request body. `100 Continue` is sent only once the headers are valid and the caller is accepted.
    pub async fn read_body(
        &self,
        caller: &Caller,
        headers: &HeaderMap,
        mut body: Body,
        limit: Limit,
    ) -> Result<BufferedBody, Problem> {
        let encoding = Encoding::of(headers, &CONTENT_ENCODING)?;
        limit.check(body.size_hint().lower(), encoding)?;
        self.engine.authenticate(caller).await?;
        let read = async {
            let mut collector = Collector::new(Share::new(self.memory.of(caller), 0), limit, encoding);
            while let Some(bytes) = next_piece(&mut body).await? {
                collector.push(bytes)?;
            }
            collector.finish()
        };
        tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(|_| Problem::too_slow("the body", BODY_TIMEOUT))?
    }
}
