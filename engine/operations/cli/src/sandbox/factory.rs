//! Calls an application's handler factory without capabilities, so that the threads that it starts inherit none.

use std::sync::Arc;
use std::{fs, panic, thread};

use eventstream_core::runtime::agent::Agent;
use eventstream_worker::{Handlers, SharedHandlers, Worker, WorkerSetup};
use rustix::thread::{CapabilitySet, Pid, capabilities, gettid};

use super::Privileges;

const LOG_TARGET: &str = "eventstream::run";
/// The usual size of a main thread's stack.
const STACK_BYTES: usize = 8 << 20;

struct Unprivileged(SharedHandlers, Arc<Privileges>);

impl Unprivileged {
    fn call<R: Send>(&mut self, factory: impl FnOnce(&mut SharedHandlers) -> R + Send) -> R {
        let call = || {
            self.1.keep_only(CapabilitySet::empty());
            factory(&mut self.0)
        };
        let builder = thread::Builder::new().name("factory".into()).stack_size(STACK_BYTES);
        thread::scope(|scope| builder.spawn_scoped(scope, call).expect("cannot start the factory's thread").join())
            .unwrap_or_else(|payload| panic::resume_unwind(payload))
    }
}

impl Handlers for Unprivileged {
    fn make_all(&mut self, workers: &mut [WorkerSetup]) -> Result<(), String> {
        self.call(|handlers| handlers.make_all(workers))
    }

    fn attach(&mut self, worker: Worker<()>, index: usize) -> Box<dyn Agent> {
        self.call(|handlers| handlers.attach(worker, index))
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
        if handlers.are_custom() { SharedHandlers::new(Unprivileged(handlers, self.clone())) } else { handlers }
    }
}

/// Returns the number of other threads that have capabilities, which only they can drop.
pub(super) fn privileged_thread_count() -> usize {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let ids = tasks.filter_map(|task| Pid::from_raw(task.file_name().to_str()?.parse().ok()?));
    ids.filter(|id| *id != gettid() && capabilities(Some(*id)).is_ok_and(|sets| !sets.permitted.is_empty())).count()
}
