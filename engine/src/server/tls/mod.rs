//! TLS for TCP clients and those of the admin port: encrypts and decrypts beside the data threads, so that those serve every client alike.
//!
//! ```text
//!  client ══ TLS ══ [ accept ─► handshake ─► relay ] ── socket pair ── TCP agent
//! ```
//!
//! - **Threads**: one for each TCP agent, on the CPUs that the data threads leave free; for the admin port, its own. **In**: the agent's port.
//!   **Out**: one end of a socket pair for each client that has finished its handshake.
//! - **Overload**: nothing is read ahead. While the agent does not read, the relay does not either, and the client's window closes.
//! - **Invariant**: what the agent looks at besides the bytes is the client's own: keepalive, the age of its last ACK, and the end of
//!   each side of the stream.
//!
//! The kernel's TLS would need no relay, but decrypts in the thread that reads, which is the data path's.

mod accept;
mod certificates;
mod client;
mod input;
mod peers;
mod relay;
mod troubles;

use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::config::{Places, Tls};
use crate::metrics::{CounterBlock, Counters};
use crate::runtime::confine;
use crate::runtime::threads::{self, ThreadWork};
use crate::server::{Handover, RelayedPort};

pub use accept::{Port, Server};
use certificates::Settings;
pub use certificates::provider;
pub(crate) use input::{InputTls, RelayHandle};
pub use peers::load as load_peers;
pub(crate) use troubles::Refused;
use troubles::Troubles;

const LOG_TARGET: &str = "eventstream::tls";

/// How far the engine's end has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Serving,
    /// What clients have sent until now is still taken in.
    Draining,
    /// Clients get what the engine has written, until this time.
    Ending(Instant),
}

/// What all threads share.
struct Shared {
    settings: ArcSwap<Settings>,
    counters: Arc<Mutex<Counters>>,
    troubles: Troubles,
}

/// The threads. Dropped, they end at once.
pub struct TlsThreads {
    shared: Arc<Shared>,
    block: Arc<CounterBlock>,
    stage: watch::Sender<Stage>,
    threads: Vec<JoinHandle<()>>,
    local: Option<Handover>,
}

/// Settings that were read, and can be put in force.
pub struct Prepared(Settings);

impl Prepared {
    /// Reads the certificates that a section of the configuration names. The reason on failure names file and key.
    pub fn load(tls: &Tls, section: &str, places: &Places) -> Result<Self, String> {
        certificates::load(tls, section, places).map(Self)
    }
}

impl Shared {
    fn new(settings: Prepared) -> (Arc<Self>, Arc<CounterBlock>) {
        let counters = Counters::default();
        let block = counters.block();
        (Self::with_counters(settings, Arc::new(Mutex::new(counters))), block)
    }

    fn with_counters(settings: Prepared, counters: Arc<Mutex<Counters>>) -> Arc<Self> {
        settings.0.announce();
        Arc::new(Self { settings: ArcSwap::from_pointee(settings.0), counters, troubles: Troubles::default() })
    }

    fn reload(&self, settings: Prepared) {
        settings.0.announce();
        self.settings.store(Arc::new(settings.0));
    }
}

/// TLS for a port that is served by tasks of a runtime, as the admin port is.
pub struct TlsTasks {
    shared: Arc<Shared>,
    block: Arc<CounterBlock>,
    stage: watch::Sender<Stage>,
}

impl TlsTasks {
    pub fn new(settings: Prepared) -> Self {
        let (shared, block) = Shared::new(settings);
        Self { shared, block, stage: watch::channel(Stage::Serving).0 }
    }

    /// What the tasks count.
    pub fn counters(&self) -> Arc<CounterBlock> {
        self.block.clone()
    }

    /// Serves a port, on the runtime of the caller, until that ends.
    pub fn serve<S: Server + Clone>(&self, port: Port<S>) {
        tokio::spawn(accept::serve(port, self.shared.clone(), self.stage.subscribe()));
    }

    /// From now on new connections have these settings. Open ones stay as they are.
    pub fn reload(&self, settings: Prepared) {
        self.shared.reload(settings);
    }
}

impl TlsThreads {
    /// Serves these ports, on these CPUs.
    pub fn start(ports: Vec<RelayedPort>, settings: Prepared, cpus: &[u32]) -> Result<Self, String> {
        let (shared, block) = Shared::new(settings);
        let (stage, _) = watch::channel(Stage::Serving);
        let local = ports.first().map(|port| port.to.clone());
        let mut started = Self { shared, block, stage, threads: Vec::new(), local };
        for (index, RelayedPort { listener, admission, to }) in ports.into_iter().enumerate() {
            let served =
                accept::serve(Port { listener, admission, to }, started.shared.clone(), started.stage.subscribe());
            started.threads.push(spawn_thread(&format!("tls-{index}"), cpus, served)?.1);
        }
        Ok(started)
    }

    /// What the threads count.
    pub fn counters(&self) -> Arc<CounterBlock> {
        self.block.clone()
    }

    /// The way to a TCP agent for clients in this process, which need no TLS.
    pub fn local(&self) -> Option<&Handover> {
        self.local.as_ref()
    }

    /// From now on new connections have these settings. Open ones stay as they are.
    pub fn reload(&self, settings: Prepared) {
        self.shared.reload(settings);
    }

    /// Accepts no more clients, and ends their streams behind what they have sent.
    pub fn drain(&self) {
        self.stage.send_if_modified(|stage| {
            let is_serving = *stage == Stage::Serving;
            *stage = (*stage).max(Stage::Draining);
            is_serving
        });
    }

    /// Waits until clients have what the engine has written, but not for long for those that do not read.
    pub fn end(&mut self, patience: Duration) {
        self.stage.send_replace(Stage::Ending(Instant::now() + patience));
        for thread in self.threads.drain(..) {
            // The panic hook has logged a thread that panicked.
            let _ = thread.join();
        }
    }
}

/// Starts a thread on `cpus` that runs `task`, and whatever is spawned on the returned runtime, until `task` completes.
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
                "cannot keep a TLS thread off the data threads' CPUs; latency may suffer"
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

impl Shared {
    fn count(&self, counter: crate::metrics::Counter) {
        let mut counters = self.counters.lock().unwrap_or_else(PoisonError::into_inner);
        counters.add(counter, 1);
        counters.flush();
    }
}
