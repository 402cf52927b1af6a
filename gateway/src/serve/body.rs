//! Collects what callers send, within the limit of one request and `limits.buffered_bytes` for all of them together.

use std::io::{self, Write};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::header::CONTENT_ENCODING;
use axum::http::{HeaderMap, HeaderName, StatusCode};
use flate2::write::MultiGzDecoder;
use http_body_util::BodyExt as _;

use super::memory::{Allowance, Share};
use super::problem::Problem;

/// Timeout for a body or a message, from its first byte.
pub const WITHIN: Duration = Duration::from_secs(30);
/// A subscriber's requests up to this size are not counted, so that other callers cannot keep it from acknowledging events.
pub const UNCOUNTED_BYTES: usize = 4 << 10;

/// Bytes, and their share of the memory for bodies.
pub struct Held {
    pub bytes: Bytes,
    pub share: Share,
}

/// The most bytes of one body, with the configuration key that sets them.
#[derive(Clone, Copy)]
pub struct Limit(pub &'static str, pub usize);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    /// Reads `Content-Encoding`, or its counterpart in gRPC.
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
                        let message =
                            format!("{name}: `{value}` is not supported; compress once with gzip, or not at all");
                        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_encoding", message));
                    }
                }
            }
        }
        Ok(found)
    }
}

impl Limit {
    /// Refuses a body of this size as it is sent.
    pub fn check(self, bytes: u64, encoding: Encoding) -> Result<(), Problem> {
        let Self(name, most) = self;
        // Gzip makes incompressible data a little longer.
        let overhead = if encoding == Encoding::Gzip { most / 64 + 1024 } else { 0 };
        if bytes > (most + overhead) as u64 {
            return Err(Problem::too_large(format!("the body has more than the {most} bytes of {name}")));
        }
        Ok(())
    }
}

/// The decoded bytes so far.
struct Buffer {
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
        // Most bodies come in one piece, which is not copied.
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

/// Collects the pieces of one body, and decompresses them as they arrive.
pub struct Collector(Pieces);

enum Pieces {
    Plain(Buffer),
    Gzip { decoder: Box<MultiGzDecoder<Buffer>>, sent_bytes: u64 },
}

impl Collector {
    pub fn new(share: Share, limit: Limit, encoding: Encoding) -> Self {
        let buffer = Buffer { first: Bytes::new(), rest: Vec::new(), share, limit, refusal: None };
        Self(match encoding {
            Encoding::Identity => Pieces::Plain(buffer),
            Encoding::Gzip => Pieces::Gzip { decoder: Box::new(MultiGzDecoder::new(buffer)), sent_bytes: 0 },
        })
    }

    pub fn push(&mut self, bytes: Bytes) -> Result<(), Problem> {
        match &mut self.0 {
            Pieces::Plain(buffer) => buffer.push(bytes),
            Pieces::Gzip { decoder, sent_bytes } => {
                *sent_bytes += bytes.len() as u64;
                decoder.get_ref().limit.check(*sent_bytes, Encoding::Gzip)?;
                decoder.write_all(&bytes).map_err(|error| decoder.get_mut().explain(&error))
            }
        }
    }

    pub fn finish(self) -> Result<Held, Problem> {
        let Buffer { first, rest, share, .. } = match self.0 {
            Pieces::Plain(buffer) => buffer,
            Pieces::Gzip { mut decoder, .. } => {
                decoder.try_finish().map_err(|error| decoder.get_mut().explain(&error))?;
                decoder.finish().map_err(|error| not_gzip(&error))?
            }
        };
        Ok(Held { bytes: if rest.is_empty() { first } else { rest.into() }, share })
    }
}

/// Returns the next piece of a body, or `None` at its end.
pub async fn next_piece(body: &mut Body) -> Result<Option<Bytes>, Problem> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Problem::invalid(format!("the body cannot be read: {error}")))?;
        if let Ok(bytes) = frame.into_data() {
            return Ok(Some(bytes));
        }
    }
    Ok(None)
}

/// The body of an HTTP request whose headers are acceptable. Nothing of it has been read, and `100 Continue` has not been sent.
pub struct Announced {
    body: Body,
    limit: Limit,
    encoding: Encoding,
}

impl Announced {
    pub fn check(headers: &HeaderMap, body: Body, limit: Limit) -> Result<Self, Problem> {
        let encoding = Encoding::of(headers, &CONTENT_ENCODING)?;
        limit.check(body.size_hint().lower(), encoding)?;
        Ok(Self { body, limit, encoding })
    }

    pub async fn read(mut self, memory: Allowance) -> Result<Held, Problem> {
        let read = async {
            let mut collector = Collector::new(Share::new(memory, 0), self.limit, self.encoding);
            while let Some(bytes) = next_piece(&mut self.body).await? {
                collector.push(bytes)?;
            }
            collector.finish()
        };
        tokio::time::timeout(WITHIN, read).await.unwrap_or_else(|_| Err(Problem::too_slow("the body", WITHIN)))
    }
}
