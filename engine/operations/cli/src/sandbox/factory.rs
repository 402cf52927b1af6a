//! Calls an application's handler factory without capabilities, so that the threads that it starts inherit none.

use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, ScopedJoinHandle};
use std::{fs, io};

use eventstream_core::runtime::agent::Agent;
use eventstream_worker::{Handlers, SharedHandlers, Worker, WorkerSetup};
use rustix::thread::{CapabilitySet, Pid, capabilities, gettid};

use super::Privileges;

const LOG_TARGET: &str = "eventstream::run";
/// The usual size of a main thread's stack.
const STACK_BYTES: usize = 8 << 20;

struct Unprivileged {
    handlers: SharedHandlers,
    privileges: Arc<Privileges>,
    /// The way to the thread that attaches the handlers, and back. It starts early, because `attach` cannot fail.
    attaching: Option<(Sender<Attachment>, Receiver<Attached>)>,
}

type Attachment = (Worker, usize);
type Attached = thread::Result<Box<dyn Agent>>;

impl Unprivileged {
    fn start(&mut self, workers: &mut [WorkerSetup]) -> io::Result<Result<(), String>> {
        let builder = || thread::Builder::new().name("factory".into()).stack_size(STACK_BYTES);
        let count = workers.len();
        let make_all = || {
            self.privileges.keep_only(CapabilitySet::empty());
            self.handlers.make_all(workers)
        };
        let joined = thread::scope(|scope| builder().spawn_scoped(scope, make_all).map(ScopedJoinHandle::join))?;
        if let Err(error) = joined.unwrap_or_else(|payload| panic::resume_unwind(payload)) {
            return Ok(Err(error));
        }
        let mut handlers = self.handlers.clone();
        let privileges = self.privileges.clone();
        let (requests, received) = mpsc::channel::<Attachment>();
        let (responses, attached) = mpsc::channel();
        builder().spawn(move || {
            privileges.keep_only(CapabilitySet::empty());
            for (worker, index) in received.into_iter().take(count) {
                drop(responses.send(panic::catch_unwind(AssertUnwindSafe(|| handlers.attach(worker, index)))));
            }
        })?;
        self.attaching = Some((requests, attached));
        Ok(Ok(()))
    }
}

impl Handlers for Unprivileged {
    fn make_all(&mut self, workers: &mut [WorkerSetup]) -> Result<(), String> {
        self.start(workers).map_err(|error| format!("cannot start thread factory: {error}"))?
    }

    fn attach(&mut self, worker: Worker, index: usize) -> Box<dyn Agent> {
        let exchange = |(requests, attached): &(Sender<_>, Receiver<Attached>)| {
            requests.send((worker, index)).ok()?;
            attached.recv().ok()
        };
        let attached = self.attaching.as_ref().and_then(exchange).expect("`make_all` was given every worker");
        attached.unwrap_or_else(|payload| panic::resume_unwind(payload))
    }
}

impl Privileges {
    /// Returns handlers whose factory has no capabilities. Warns about the application's threads that have some.
    pub fn confine(self: &Arc<Self>, handlers: SharedHandlers) -> SharedHandlers {
        if self.earlier_thread_count > 0 {
            tracing::warn!(
                target: LOG_TARGET, threads = self.earlier_thread_count,
                "threads that were started before `run_cli` keep their capabilities; start them in the handler factory"
            );
        }
        if handlers.are_custom() {
            SharedHandlers::new(Unprivileged { handlers, privileges: self.clone(), attaching: None })
        } else {
            handlers
        }
    }
}

/// Returns the number of other threads that have capabilities, which only they can drop.
pub(super) fn privileged_thread_count() -> usize {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let ids = tasks.filter_map(|task| Pid::from_raw(task.file_name().to_str()?.parse().ok()?));
    ids.filter(|id| *id != gettid() && capabilities(Some(*id)).is_ok_and(|sets| !sets.permitted.is_empty())).count()
}
