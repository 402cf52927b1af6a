//! Runs a search over a connection of its own. A search does not reconnect, because it cannot be resumed.

use std::io::{ErrorKind, Read as _, Write as _};
use std::time::Duration;

use eventstream_protocol::control::{ERROR, FOUND, OK, SEARCH};

use crate::connection::{Connection, Target};
use crate::endpoint::{Endpoint, Secret};
use crate::error::{Error, Failure};
use crate::greeting::{self, Auth};
use crate::heartbeat::Watch;
use crate::search::{Search, SearchError, SearchItem};
use crate::wire::{self, Decoder, Frame};

const READ_BYTES: usize = 64 << 10;
const ONE_OF_SEVERAL: &str = "only the first engine that responded was searched, and it is in no cluster with the other \
                              addresses; search each collector separately";

/// The search protocol without any socket, thread or clock.
///
/// Call [`next_item`](Self::next_item). Whenever it returns `None`, send the bytes from
/// [`take_output`](Self::take_output), then read from the connection and pass the bytes to [`receive`](Self::receive).
#[derive(Debug)]
pub struct SearchSession {
    /// The request, until it has been sent.
    request: Option<Vec<u8>>,
    /// The token, until it has been sent.
    token: Option<Secret>,
    decoder: Decoder,
    output: Vec<u8>,
}

impl SearchSession {
    /// Time without data after which the engine is considered dead. It reports progress several times a second.
    pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

    /// Creates a session. The token is sent if the engine requires authentication.
    pub fn new(search: &Search, token: Option<&str>) -> Result<Self, SearchError> {
        let request = serde_json::to_vec(search).map_err(|error| Error::Usage(error.to_string()))?;
        if request.len() > Search::BYTES_MAX {
            let message =
                format!("the search has {} bytes with its lists; the limit is {}", request.len(), Search::BYTES_MAX);
            return Err(SearchError::refused("bad_request", message));
        }
        let mut output = Vec::new();
        wire::encode_hello(&mut output)?;
        let token = token.map(|token| Secret(token.to_owned()));
        Ok(Self { request: Some(request), token, decoder: Decoder::default(), output })
    }

    /// Takes the bytes to send.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Buffers received bytes.
    pub fn receive(&mut self, data: &[u8]) {
        self.decoder.append(data);
    }

    /// Returns the next buffered item. The session cannot be used after an error.
    pub fn next_item(&mut self) -> Result<Option<SearchItem>, SearchError> {
        while let Some(frame) = self.decoder.next_frame()?.map(Frame::into_owned) {
            if let Some(item) = self.handle(frame)? {
                return Ok(Some(item));
            }
        }
        Ok(None)
    }

    fn handle(&mut self, frame: Frame) -> Result<Option<SearchItem>, SearchError> {
        if let Some(metadata) = frame.metadata {
            return Ok(Some(SearchItem::Event(metadata.with(frame.topic, frame.payload))));
        }
        match frame.topic.as_str() {
            FOUND => serde_json::from_slice(&frame.payload)
                .map(Some)
                .map_err(|error| Error::protocol(format!("received an invalid search result: {error}")).into()),
            OK => self.greeted(&frame.payload).map(|()| None),
            ERROR => {
                let (code, message) = wire::code_and_message(&wire::decode_json(&frame.payload)?);
                Err(match code.as_str() {
                    "auth_required" | "auth_failed" | "too_many_attempts" => {
                        Error::AccessRefused { code, message }.into()
                    }
                    "tls_required" => Error::of_refusal(&code, &message).into(),
                    _ => SearchError::Refused { code, message },
                })
            }
            _ => Ok(None),
        }
    }

    fn greeted(&mut self, payload: &[u8]) -> Result<(), SearchError> {
        let auth = greeting::check(&wire::decode_json(payload)?)?;
        if let Some(Secret(token)) = self.token.take().filter(|_| auth != Auth::Off) {
            return Ok(wire::encode_auth(&mut self.output, &token)?);
        }
        if let Some(request) = self.request.take() {
            wire::encode_control(&mut self.output, SEARCH, &request)?;
        }
        Ok(())
    }
}

/// An iterator over the result of a search. Its last item is [`SearchItem::End`] or an error. Dropping it stops the
/// search.
///
/// ```no_run
/// use eventstream_client::{Endpoint, Search, SearchItem, Searcher};
///
/// let search = Search::new("syslog/#").since("1h").text("timed out");
/// for item in Searcher::connect(&Endpoint::new("127.0.0.1:8081"), &search)? {
///     match item? {
///         SearchItem::Event(event) => println!("{}", String::from_utf8_lossy(&event.payload)),
///         SearchItem::End(end) if !end.complete => eprintln!("incomplete: {:?}", end.incomplete),
///         _ => {}
///     }
/// }
/// # Ok::<(), eventstream_client::SearchError>(())
/// ```
#[derive(Debug)]
pub struct Searcher {
    session: SearchSession,
    connection: Connection,
    buffer: Vec<u8>,
    /// The first item, which was read to learn whether the engine accepts the search.
    first: Option<SearchItem>,
    is_finished: bool,
    /// Whether the other addresses belong to engines with events of their own.
    omits_others: bool,
}

impl Searcher {
    /// Starts a search, and blocks until the engine accepts it. With several addresses, it uses the first node that
    /// responds.
    pub fn connect(engine: &Endpoint, search: &Search) -> Result<Self, SearchError> {
        let (target, token) = engine.checked()?;
        let token = token.map(|token| token.read()).transpose().map_err(Error::Usage)?;
        let attempt = || Self::start(&target, SearchSession::new(search, token.as_ref().map(|token| &*token.0))?);
        for _ in 1..target.addresses().map_or(1, |addresses| addresses.iter().count()) {
            match attempt() {
                Err(SearchError::Client(Error::Socket(_))) => {}
                result => return result,
            }
        }
        attempt()
    }

    fn start(target: &Target, session: SearchSession) -> Result<Self, SearchError> {
        let connection = target.connect().map_err(failed)?;
        connection.set_read_timeout(Some(target.connect_timeout())).map_err(failed)?;
        let mut searcher = Self {
            session,
            connection,
            buffer: vec![0; READ_BYTES],
            first: None,
            is_finished: false,
            omits_others: false,
        };
        searcher.first = Some(searcher.read()?);
        searcher.omits_others = target.watch() == Watch::SeveralAddresses
            && matches!(&searcher.first, Some(SearchItem::Start(start)) if start.standalone);
        searcher.connection.set_read_timeout(Some(SearchSession::IDLE_TIMEOUT)).map_err(failed)?;
        Ok(searcher)
    }

    fn read(&mut self) -> Result<SearchItem, SearchError> {
        let broken = |reason: &str| Err(Error::Socket(reason.to_owned()).into());
        loop {
            if let Some(item) = self.session.next_item()? {
                return Ok(item);
            }
            // If the engine has closed the connection, its reason may still be readable.
            let _ = (&self.connection).write_all(&self.session.take_output());
            match (&self.connection).read(&mut self.buffer) {
                Ok(0) => return broken("the engine closed the connection before the end of the search"),
                Ok(count) => self.session.receive(&self.buffer[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    return broken("the engine is not responding; it may be paused or overloaded");
                }
                Err(error) => return Err(failed(error)),
            }
        }
    }
}

fn failed(failure: impl Into<Failure>) -> SearchError {
    failure.into().into_error().into()
}

impl Iterator for Searcher {
    type Item = Result<SearchItem, SearchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_finished {
            return None;
        }
        let mut item = self.first.take().map_or_else(|| self.read(), Ok);
        if let Ok(SearchItem::End(end)) = &mut item {
            end.warnings.extend(self.omits_others.then(|| ONE_OF_SEVERAL.to_owned()));
        }
        self.is_finished = matches!(item, Ok(SearchItem::End(_)) | Err(_));
        Some(item)
    }
}
