//! A search with a dedicated connection, which is read only as fast as the caller reads. Dropping it stops the search.

use std::time::Duration;

use eventstream_client::{Error, Search, SearchItem, SearchSession};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::Engine;
use super::connector::{Node, Stream, explained};
use crate::serve::caller::{Caller, Token};
use crate::serve::problem::Problem;

/// Timeout for each step of starting a search.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const READ_BYTES: usize = 64 << 10;

pub struct RunningSearch {
    session: SearchSession,
    stream: Box<dyn Stream>,
    buffer: Vec<u8>,
}

fn unreachable(reason: impl std::fmt::Display) -> Problem {
    Error::Socket(reason.to_string()).into()
}

impl Engine {
    /// Starts a search on the first node that responds. Returns it with its first item.
    pub async fn search(&self, caller: &Caller, search: &Search) -> Result<(RunningSearch, SearchItem), Problem> {
        self.admit(caller).await?;
        let started = self.connector.first_reachable(|node| self.search_at(node, &caller.token, search)).await;
        started.inspect_err(|problem| self.attempts.note(&caller.token, problem))
    }

    async fn search_at(
        &self,
        node: &Node,
        token: &Option<Token>,
        search: &Search,
    ) -> Result<(RunningSearch, SearchItem), Problem> {
        let session = SearchSession::new(search, token.as_ref().map(Token::as_str))?;
        let stream = timeout(START_TIMEOUT, node.connect()).await.unwrap_or_else(|late| Err(late.into()));
        let stream = stream.map_err(|error| unreachable(format_args!("{}: {error}", node.address)))?;
        let mut running = RunningSearch { session, stream, buffer: vec![0; READ_BYTES] };
        running.exchange(START_TIMEOUT).await?;
        // The token is sent only in response to the greeting.
        let _turn = self.attempts.admit(token).await?;
        let first = running.next_within(START_TIMEOUT).await?;
        Ok((running, first))
    }
}

impl RunningSearch {
    /// Waits for the next item. The search cannot be used after an error.
    pub async fn next(&mut self) -> Result<SearchItem, Problem> {
        self.next_within(SearchSession::IDLE_TIMEOUT).await
    }

    /// Returns a buffered item without waiting.
    pub fn ready(&mut self) -> Result<Option<SearchItem>, Problem> {
        Ok(self.session.next_item()?)
    }

    async fn next_within(&mut self, idle_timeout: Duration) -> Result<SearchItem, Problem> {
        loop {
            if let Some(item) = self.ready()? {
                return Ok(item);
            }
            self.exchange(idle_timeout).await?;
        }
    }

    /// Sends any pending output, then reads from the socket once.
    async fn exchange(&mut self, limit: Duration) -> Result<(), Problem> {
        let read = async {
            self.stream.write_all(&self.session.take_output()).await?;
            self.stream.flush().await?;
            self.stream.read(&mut self.buffer).await
        };
        let read = timeout(limit, read).await.map_err(|_| unreachable(format_args!("no response within {limit:?}")))?;
        match read.map_err(explained).map_err(unreachable)? {
            0 => Err(unreachable("the engine closed the connection before the end of the search")),
            count => {
                self.session.receive(&self.buffer[..count]);
                Ok(())
            }
        }
    }
}
