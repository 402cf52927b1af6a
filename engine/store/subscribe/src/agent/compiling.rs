//! Compiles the `where` filters of new subscriptions.
//!
//! - **Threads**: the delivery agent compiles short filters itself. Long ones and regular expressions go to the
//!   `filters` thread, which starts on first use and inherits the agent's CPUs and sandbox.
//! - **Overload**: a connection has one filter in the thread's queue at a time.

use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::sync::{Arc, Weak};

use eventstream_record::PayloadFilter;

use super::super::frames::Refusal;

const LOG_TARGET: &str = "eventstream::subscribe::agent::compiling";

/// Maximum length of a filter that the delivery agent compiles itself.
const INLINE_BYTES_MAX: usize = 512;
/// Priority of the thread. It must not keep the raised priority that it inherits, or it would compete with data
/// threads.
const NICENESS: i32 = 5;

type Compiled = Result<PayloadFilter, Refusal>;
/// A filter's text, which expires if the connection closes, and the channel for the result.
type Job = (Weak<str>, Sender<Compiled>);

/// A filter that is being compiled.
pub(super) struct Compiling(Receiver<Compiled>);

impl Compiling {
    pub fn poll(&self) -> Option<Compiled> {
        match self.0.try_recv() {
            Ok(compiled) => Some(compiled),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                Some(Err(Refusal::new("busy", "the engine cannot compile filters now; try again")))
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Compiler {
    jobs: Option<Sender<Job>>,
}

fn compile(text: &str) -> Compiled {
    PayloadFilter::new(text).map_err(|error| Refusal::new("bad_where", format!("where: {error}")))
}

impl Compiler {
    /// Compiles a filter, or queues it if that may take long.
    pub fn start(&mut self, text: &Arc<str>) -> Compiling {
        let (sender, result) = channel();
        if is_quick(text) {
            let _ = sender.send(compile(text));
            return Compiling(result);
        }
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
        if jobs.send((Arc::downgrade(text), sender)).is_err() {
            self.jobs = None;
        }
        Compiling(result)
    }
}

/// Returns whether a filter is short and certainly has no regular expression.
fn is_quick(text: &str) -> bool {
    text.len() <= INLINE_BYTES_MAX && !text.to_ascii_lowercase().contains("matches")
}
