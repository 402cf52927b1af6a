//! Compiles the `where` filters of new subscriptions.
//!
//! - **Threads**: the delivery agent compiles short filters itself. Long ones and regular expressions go to the
//!   `filters` thread, which starts on first use and inherits the agent's CPUs and sandbox.
//! - **Overload**: a connection has one filter in the thread's queue at a time. Its later requests wait, so that
//!   responses stay in order. Acks have no response, and do not wait.

use std::collections::{HashMap, VecDeque};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::sync::{Arc, Weak};

use eventstream_metrics::Counter;
use eventstream_record::PayloadFilter;

use super::super::client_request::ClientRequest;
use super::super::frames::Refusal;
use super::super::link::ConnectionKey;
use super::super::request::Refused;
use super::DeliveryAgent;

const LOG_TARGET: &str = "eventstream::subscribe::agent::compiling";

/// Maximum length of a filter that the delivery agent compiles itself.
const INLINE_BYTES_MAX: usize = 512;
/// Number of requests that may wait for a filter, in addition to one per allowed subscription.
const EXTRA_REQUESTS_MAX: usize = 1024;
/// Priority of the thread. It must not keep the raised priority that it inherits, or it would compete with data
/// threads.
const NICENESS: i32 = 5;

type Compiled = Result<PayloadFilter, Refusal>;
/// A filter's text, which expires if the connection closes, and the channel for the result.
type Job = (Weak<str>, Sender<Compiled>);

/// A subscription request that is waiting for its filter.
struct PendingSubscribe {
    at_byte: u64,
    request: ClientRequest,
    _text: Arc<str>,
    result: Receiver<Compiled>,
    later_requests: VecDeque<(u64, Result<ClientRequest, Refused>)>,
}

#[derive(Default)]
pub(super) struct Compiler {
    jobs: Option<Sender<Job>>,
    pending: HashMap<ConnectionKey, PendingSubscribe>,
}

fn compile(text: &str) -> Compiled {
    PayloadFilter::new(text).map_err(|error| Refusal::new("bad_where", format!("where: {error}")))
}

impl Compiler {
    pub fn is_busy(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn cancel(&mut self, connection: ConnectionKey) {
        self.pending.remove(&connection);
    }

    /// Queues a filter. If the thread cannot run, the returned channel is disconnected.
    fn submit(&mut self, text: &Arc<str>) -> Receiver<Compiled> {
        let jobs = self.jobs.get_or_insert_with(|| {
            let (jobs, queue) = channel::<Job>();
            let run = move || {
                // On Linux, this applies to the calling thread. Lowering the priority needs no privilege.
                let _ = rustix::process::setpriority_process(None, NICENESS);
                for (text, result) in queue {
                    // The connection may close at any time, and then nothing waits for the result.
                    let _ = text.upgrade().map(|text| result.send(compile(&text)).is_ok());
                }
            };
            if let Err(error) = std::thread::Builder::new().name("filters".into()).spawn(run) {
                tracing::warn!(target: LOG_TARGET, %error, "cannot start the thread that compiles filters; the client must subscribe again");
            }
            jobs
        });
        let (sender, result) = channel();
        if jobs.send((Arc::downgrade(text), sender)).is_err() {
            self.jobs = None;
        }
        result
    }
}

impl DeliveryAgent {
    /// Handles a request, or defers it until a filter has been compiled.
    pub(super) fn receive(&mut self, connection: ConnectionKey, at_byte: u64, request: Result<ClientRequest, Refused>) {
        let Some(client) = self.clients.get_mut(&connection) else { return };
        if !matches!(request, Ok(ClientRequest::Respond(..)))
            && let Some(pending) = self.compiler.pending.get_mut(&connection)
        {
            if pending.later_requests.len() < self.spec.limits.subs_per_connection + EXTRA_REQUESTS_MAX {
                pending.later_requests.push_back((at_byte, request));
            } else {
                self.counters.add(Counter::SUBSCRIBERS_DISCONNECTED, u64::from(!client.is_gone()));
                client.disconnect();
            }
            return;
        }
        let text = request.as_ref().ok().and_then(|request| request.subscription()?.payload_filter.clone());
        match (request, text) {
            (Ok(request), Some(text)) if is_quick(&text) => {
                self.answer_compiled(connection, at_byte, request, compile(&text));
            }
            (Ok(request), Some(text)) => {
                let (result, later_requests) = (self.compiler.submit(&text), VecDeque::new());
                let pending = PendingSubscribe { at_byte, request, _text: text, result, later_requests };
                self.compiler.pending.insert(connection, pending);
            }
            (request, _) => self.answer(connection, at_byte, request, None),
        }
    }

    /// Handles the requests whose filters are ready. Returns their number.
    pub(super) fn take_compiled(&mut self) -> usize {
        let poll = |(connection, pending): (&ConnectionKey, &PendingSubscribe)| match pending.result.try_recv() {
            Ok(compiled) => Some((*connection, compiled)),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                Some((*connection, Err(Refusal::new("busy", "the engine cannot compile filters now; try again"))))
            }
        };
        let ready: Vec<_> = self.compiler.pending.iter().filter_map(poll).collect();
        let count = ready.len();
        for (connection, compiled) in ready {
            let Some(pending) = self.compiler.pending.remove(&connection) else { continue };
            self.answer_compiled(connection, pending.at_byte, pending.request, compiled);
            for (at_byte, request) in pending.later_requests {
                self.receive(connection, at_byte, request);
            }
        }
        count
    }

    fn answer_compiled(&mut self, connection: ConnectionKey, at_byte: u64, request: ClientRequest, compiled: Compiled) {
        match compiled {
            Ok(filter) => self.answer(connection, at_byte, Ok(request), Some(filter)),
            Err(refusal) => self.answer(connection, at_byte, Err((Some(request.sub()), refusal)), None),
        }
    }
}

/// Returns whether a filter is short and certainly has no regular expression.
fn is_quick(text: &str) -> bool {
    text.len() <= INLINE_BYTES_MAX && !text.to_ascii_lowercase().contains("matches")
}
