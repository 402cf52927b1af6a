//! Reads the PROXY header and performs the TLS handshake for an input's connection, then returns the connection to the
//! agent that accepted it.
//!
//! - **Threads**: one `tcp-inputs` for each TCP agent, on the CPUs that the data threads do not use. They start when the
//!   first input needs them, take connections in turns, and also decrypt the inputs' TLS connections.
//! - **Overload**: TLS handshakes have the same limits as on the client port. There is no timeout for a PROXY header,
//!   because only trusted proxies send one, and some of them wait for the sender's first bytes.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::JoinHandle;

use arc_swap::ArcSwap;
use eventstream_config::{Config, Input};
use eventstream_handover::connections::{Bytes, ConnectionState, PassedConnection};
use eventstream_ingest::framing::stream::{Refusal, Relayed};
use eventstream_ingest::inputs::InputEntry;
use eventstream_metrics::{CounterBlock, Counters};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::InputConnection;
use super::inbox::Ticket;
use super::proxy_header::{self, Header};
use crate::Accepted;
use crate::tls::{self, InputTls, Prepared, Refused, RelayHandle, Server, TlsStatus, Tolerance};

/// The TCP agents' handle to the handshake thread.
#[derive(Clone, Default)]
pub struct Handshakes(Arc<HandshakeState>);

#[derive(Default)]
struct HandshakeState {
    runtimes: OnceLock<Vec<Handle>>,
    started_count: AtomicUsize,
    tls_by_port: ArcSwap<HashMap<u16, Arc<InputTls>>>,
}

/// Owns the handshake thread on behalf of the control thread. Dropping it stops the handshake thread.
pub struct HandshakeThread {
    handshakes: Handshakes,
    cpus: Vec<u32>,
    counters: Arc<Mutex<Counters>>,
    threads: Vec<(oneshot::Sender<()>, JoinHandle<()>)>,
}

/// The certificates of all TLS inputs, by port. `None` keeps those that the port has.
pub struct InputCertificates(Vec<(u16, Option<Prepared>)>);

impl InputCertificates {
    /// Loads the certificate files. The error names the configuration key and the file.
    pub fn load(config: &Config) -> Result<Self, String> {
        Self::load_with(config, &|_| Some(Tolerance::Nothing))
    }

    /// Like [`load`](Self::load), with a tolerance for each input. An input that gets none keeps its certificates.
    pub fn load_with(config: &Config, tolerance: &dyn Fn(&Input) -> Option<Tolerance>) -> Result<Self, String> {
        let load = |(index, input): (usize, &Input)| {
            let (tls, section) = (input.stream.tls.as_ref()?, format!("inputs[{index}].tls"));
            let loaded =
                tolerance(input).map(|tolerance| Prepared::load_with(tls, &section, &config.places, tolerance));
            Some(loaded.transpose().map(|settings| (input.port(), settings)))
        };
        config.inputs.iter().enumerate().filter_map(load).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the reason why an input has no certificate.
    pub fn failure(&self, input: &Input) -> Option<&str> {
        self.0.iter().find(|(port, _)| input.tcp_port == Some(*port))?.1.as_ref()?.failure()
    }
}

impl HandshakeThread {
    pub fn new(handshakes: Handshakes, cpus: &[u32]) -> Self {
        Self { handshakes, cpus: cpus.to_vec(), counters: Arc::default(), threads: Vec::new() }
    }

    pub fn counters(&self) -> Arc<CounterBlock> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner).block()
    }

    /// Returns the state of each port's certificates.
    pub fn statuses(&self) -> BTreeMap<u16, TlsStatus> {
        self.handshakes.0.tls_by_port.load().iter().map(|(port, tls)| (*port, tls.status())).collect()
    }

    /// Starts the threads if an input needs them.
    pub fn start(&mut self, config: &Config) -> Result<(), String> {
        let is_needed = |input: &Input| input.stream.tls.is_some() || input.stream.proxies.is_some();
        if self.threads.is_empty() && config.inputs.iter().any(is_needed) {
            let spawn = |_| {
                let (stop, stopped) = oneshot::channel();
                let spawned = tls::spawn_thread("tcp-inputs", &self.cpus, async { _ = stopped.await });
                spawned.map(|(runtime, thread)| (runtime, (stop, thread)))
            };
            let (runtimes, threads) = (0..config.tcp.agents).map(spawn).collect::<Result<_, _>>()?;
            self.handshakes.0.runtimes.get_or_init(|| runtimes);
            self.threads = threads;
        }
        Ok(())
    }

    /// Uses these certificates for new connections.
    pub fn apply(&self, certificates: InputCertificates) {
        let current = self.handshakes.0.tls_by_port.load_full();
        let tls = |(port, settings): (u16, Option<Prepared>)| match current.get(&port) {
            Some(tls) => {
                settings.into_iter().for_each(|settings| tls.reload(settings));
                Some((port, tls.clone()))
            }
            None => Some((port, Arc::new(InputTls::new(settings?, self.counters.clone())))),
        };
        self.handshakes.0.tls_by_port.store(Arc::new(certificates.0.into_iter().filter_map(tls).collect()));
    }

    /// Closes the remaining connections and joins the thread.
    pub fn stop(&mut self) {
        for (stop, thread) in self.threads.drain(..) {
            drop(stop);
            // If the thread panicked, the panic hook has already logged it.
            let _ = thread.join();
        }
    }
}

impl Drop for HandshakeThread {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Handshakes {
    /// Starts the PROXY and TLS handshakes for a connection from `peer`.
    pub(super) fn start(&self, socket: OwnedFd, peer: SocketAddr, header: Vec<u8>, entry: InputEntry, ticket: Ticket) {
        // Relaxed: the count guards no data.
        let turn = self.0.started_count.fetch_add(1, Relaxed);
        let Some(runtime) = self.0.runtimes.get().map(|runtimes| &runtimes[turn % runtimes.len()]) else {
            return entry.refuse_connection(peer.into(), Refusal::TooManyConnections);
        };
        let tls = self.0.tls_by_port.load().get(&entry.input.port()).cloned();
        runtime.spawn(handshake(socket, header, Sender { entry, address: peer, proxy: None, ticket }, tls));
    }
}

async fn handshake(socket: OwnedFd, mut header_bytes: Vec<u8>, mut sender: Sender, tls: Option<Arc<InputTls>>) {
    let Ok(mut socket) = TcpStream::from_std(socket.into()) else { return sender.refuse(Refusal::TooManyConnections) };
    let input = sender.entry.input.clone();
    if input.is_proxy(sender.address.ip()) {
        let header = tokio::select! {
            header = read_proxy_header(&mut socket, &mut header_bytes) => header,
            () = sender.ticket.recalled(input.port()) => return sender.give_back(socket, header_bytes),
        };
        let Some(header) = header else { return };
        let Header::Complete(source) = header else { return sender.refuse(Refusal::InvalidProxyHeader) };
        sender.proxy = Some(sender.address);
        sender.address = source.unwrap_or(sender.address);
        if !input.allow.contains(sender.address.ip()) {
            // The proxy's health checks send no data, and do not count as refusals.
            if socket.peek(&mut [0]).await.is_ok_and(|count| count > 0) {
                sender.refuse(Refusal::NotAllowed);
            }
            return;
        }
    }
    match (&input.stream.tls, tls) {
        (Some(_), Some(tls)) => tls.serve(socket, sender.address, |relay| TlsSender { sender, relay }).await,
        // A reload has just removed the input's TLS settings.
        (Some(_), None) => sender.count_refusal(),
        (None, _) => {
            let accepted = socket.into_std().map(|socket| Accepted { socket: socket.into(), origin: None });
            if !accepted.is_ok_and(|accepted| sender.deliver(accepted, None)) {
                sender.count_refusal();
            }
        }
    }
}

/// Reads the PROXY header. Returns `None` if the connection closes without sending anything, as a health check does.
async fn read_proxy_header(socket: &mut TcpStream, bytes: &mut Vec<u8>) -> Option<Header> {
    loop {
        let header = proxy_header::parse(bytes);
        let Header::Incomplete(missing) = header else { return Some(header) };
        if (&mut *socket).take(missing as u64).read_buf(bytes).await.unwrap_or(0) == 0 {
            return (!bytes.is_empty()).then_some(header);
        }
    }
}

/// A sender's connection whose handshakes are in progress.
struct Sender {
    entry: InputEntry,
    address: SocketAddr,
    proxy: Option<SocketAddr>,
    ticket: Ticket,
}

impl Sender {
    fn refuse(&self, refusal: Refusal) {
        self.entry.refuse_connection(self.address.into(), refusal);
    }

    fn count_refusal(&self) {
        self.entry.totals.stream.connections_refused.fetch_add(1, Relaxed);
    }

    /// Leaves the rest of the PROXY header to the next run.
    fn give_back(&self, socket: TcpStream, header: Vec<u8>) {
        let Ok(socket) = socket.into_std() else { return self.count_refusal() };
        let state =
            ConnectionState::Proxy { port: self.entry.input.port(), proxy: self.address, header: Bytes(header) };
        self.ticket.give_back(PassedConnection { socket: socket.into(), state });
    }

    /// Returns the connection to its agent. Returns false if the agent has stopped.
    fn deliver(&self, accepted: Accepted, relay: Option<Box<dyn Relayed>>) -> bool {
        let Self { entry, address, proxy, ticket } = self;
        ticket.deliver(InputConnection { accepted, entry: entry.clone(), sender: *address, proxy: *proxy, relay })
    }
}

struct TlsSender {
    sender: Sender,
    relay: RelayHandle,
}

impl Server for TlsSender {
    fn take(&self, accepted: Accepted) -> bool {
        self.sender.deliver(accepted, Some(Box::new(self.relay.clone())))
    }

    fn tls_required() -> Vec<u8> {
        Vec::new()
    }

    fn note_refusal(&self, why: &Refused) -> bool {
        // Load balancers and monitors check a port by connecting and closing.
        let is_refusal = !matches!(why, Refused::NoData);
        if is_refusal {
            self.sender.count_refusal();
        }
        is_refusal
    }
}
