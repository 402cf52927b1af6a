//! TLS termination for the TCP port and the admin port. Encryption and decryption run outside the data threads, which
//! therefore handle TLS and plaintext clients identically.
//!
//! ```text
//!  client ══ TLS ══ [ accept ─► handshake ─► relay ] ── socket pair ── TCP agent
//! ```
//!
//! - **Threads**: one per TCP agent, on the CPUs that the data threads do not use. The admin port uses its own thread.
//! - **Input**: the agent's listening port.
//! - **Output**: one end of a socket pair for each client that has finished its handshake.
//! - **Overload**: the relay does not read ahead. When the agent stops reading, so does the relay, and the client's TCP
//!   window closes.
//! - **Invariant**: the connection state that the agent observes is that of the client's real connection: keepalive,
//!   the time since the last ACK, and whether each side is closed.
//!
//! Kernel TLS would avoid the relay, but it decrypts on the reading thread, which is a data thread.

mod accept;
mod certificates;
mod client;
mod input;
mod refusals;
mod relay;

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use accept::{Port, Server};
use arc_swap::ArcSwap;
pub use certificates::{Prepared, TlsStatus, Tolerance};
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_core::runtime::{confine, lock};
use eventstream_metrics::{Counter, CounterBlock, Counters};
pub(crate) use input::{InputTls, RelayHandle};
use refusals::RefusalLog;
pub(crate) use refusals::Refused;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::{Handover, RelayedPort};

const LOG_TARGET: &str = "eventstream::tls";

/// The progress of the engine's shutdown, as seen by the TLS tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Serving,
    /// Data that clients have already sent is still relayed.
    Draining,
    /// The engine's remaining output is sent to clients until this deadline.
    Ending(Instant),
}

/// The settings, counters and refusal log that all TLS tasks share.
struct TlsContext {
    settings: ArcSwap<Prepared>,
    counters: Arc<Mutex<Counters>>,
    refusals: RefusalLog,
}

/// The TLS threads of the TCP port. Dropping this stops them immediately.
pub struct TlsThreads {
    pub tasks: TlsTasks,
    threads: Vec<JoinHandle<()>>,
    local: Option<Handover>,
}

impl TlsContext {
    fn new(settings: Prepared, counters: Arc<Mutex<Counters>>) -> Arc<Self> {
        settings.announce();
        Arc::new(Self { settings: ArcSwap::from_pointee(settings), counters, refusals: RefusalLog::default() })
    }

    fn reload(&self, settings: Prepared) {
        settings.announce();
        self.settings.store(Arc::new(settings));
    }

    fn count(&self, counter: Counter) {
        let mut counters = lock(&self.counters);
        counters.add(counter, 1);
        counters.flush();
    }
}

/// TLS termination that runs as tasks. Those of the admin port run on its existing runtime.
pub struct TlsTasks {
    shared: Arc<TlsContext>,
    stage: watch::Sender<Stage>,
}

impl TlsTasks {
    pub fn new(settings: Prepared) -> Self {
        Self { shared: TlsContext::new(settings, Arc::default()), stage: watch::channel(Stage::Serving).0 }
    }

    /// Returns the TLS counters.
    pub fn counters(&self) -> Arc<CounterBlock> {
        lock(&self.shared.counters).block()
    }

    /// Returns the state of the certificates.
    pub fn status(&self) -> TlsStatus {
        self.shared.settings.load().status.clone()
    }

    /// Spawns a task on the caller's runtime that serves `port` until the runtime shuts down.
    pub fn serve<S: Server + Clone>(&self, port: Port<S>) -> tokio::task::JoinHandle<()> {
        tokio::spawn(self.accept(port))
    }

    fn accept<S: Server + Clone>(&self, port: Port<S>) -> impl Future<Output = ()> + use<S> {
        accept::serve(port, self.shared.clone(), self.stage.subscribe())
    }

    /// Applies new settings to future connections. Open connections are not affected.
    pub fn reload(&self, settings: Prepared) {
        self.shared.reload(settings);
    }
}

impl TlsThreads {
    /// Starts one thread per port, restricted to `cpus`.
    pub fn start(ports: Vec<RelayedPort>, settings: Prepared, cpus: &[u32]) -> Result<Self, String> {
        let local = ports.first().map(|port| port.to.clone());
        let mut started = Self { tasks: TlsTasks::new(settings), threads: Vec::new(), local };
        for (index, port) in ports.into_iter().enumerate() {
            let served = started.tasks.accept(port);
            started.threads.push(spawn_thread(&format!("tls-{index}"), cpus, served)?.1);
        }
        Ok(started)
    }

    /// Returns the handle through which in-process clients reach a TCP agent without TLS.
    pub fn local(&self) -> Option<&Handover> {
        self.local.as_ref()
    }

    /// Stops accepting clients. Each inbound stream is closed once the data that its client has already sent has been
    /// relayed.
    pub fn drain(&self) {
        self.tasks.stage.send_if_modified(|stage| {
            let is_serving = *stage == Stage::Serving;
            *stage = (*stage).max(Stage::Draining);
            is_serving
        });
    }

    /// Stops the threads once clients have received the engine's remaining output, waiting at most `timeout`.
    pub fn end(&mut self, timeout: Duration) {
        self.tasks.stage.send_replace(Stage::Ending(Instant::now() + timeout));
        for thread in self.threads.drain(..) {
            // If a thread panicked, the panic hook has already logged it.
            let _ = thread.join();
        }
    }
}

/// Starts a thread on `cpus` that runs `task` to completion. Tasks spawned on the returned runtime run on the same
/// thread until then.
pub(crate) fn spawn_thread(
    name: &str,
    cpus: &[u32],
    task: impl Future<Output = ()> + Send + 'static,
) -> Result<(Handle, JoinHandle<()>), String> {
    let failed = |error: std::io::Error| format!("cannot start the thread {name}: {error}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let (handle, cpus) = (runtime.handle().clone(), cpus.to_vec());
    let run = move || {
        if let Err(error) = confine(&cpus) {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot keep a TLS thread off the data threads' CPUs; latency may increase"
            );
        }
        threads::begin(ThreadWork::Data);
        runtime.block_on(task);
    };
    Ok((handle, std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(failed)?))
}

impl Drop for TlsThreads {
    fn drop(&mut self) {
        self.end(Duration::ZERO);
    }
}
