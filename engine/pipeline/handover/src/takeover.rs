//! Both sides of a takeover. The [parent module](super) describes the steps. All calls block.

use std::io::{self, ErrorKind, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_config::Config;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

pub use super::channel::Offer;
use super::channel::{Channel, Message, send};
use super::{Bundle, LOG_TARGET, NewSocketHook, WantedConnections, connections};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a message after which a successor counts as hung.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum duration of each of a successor's two steps, even if it sends heartbeats.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a successor waits for an offer, because the predecessor may itself still be taking over. Also the interval
/// between its warnings while it waits for the release.
const OFFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a successor waits for a predecessor to exit, after it has closed the connection.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The control socket request that starts a takeover.
#[derive(Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub enum TakeoverRequest {
    TakeOver,
}

/// The process at the other end of a connection.
pub struct PeerProcess(OwnedFd);

impl PeerProcess {
    /// Returns `None` if the process is in another PID namespace.
    fn of(stream: &UnixStream) -> Option<Self> {
        let pid = eventstream_nic::peer_pid(stream.as_fd()).and_then(Pid::from_raw);
        let other = pid.filter(|pid| *pid != rustix::process::getpid())?;
        pidfd_open(other, PidfdFlags::empty()).ok().map(Self)
    }

    /// Waits up to `timeout` for the process to exit, and returns whether it is still running.
    pub fn is_running_after(&self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).ok();
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&self.0, PollFlags::IN)], timeout.as_ref())) == Ok(0)
    }
}

/// The predecessor's end of a takeover.
pub struct Successor {
    channel: Channel,
    peer: Option<PeerProcess>,
    /// Copies of the sockets that the successor has bound.
    new_sockets: Bundle,
    wanted: WantedConnections,
}

/// The result of releasing the descriptors to a successor.
pub enum Release {
    Running,
    /// The successor has exited. Contains the reason, and the sockets that it had bound.
    Failed(String, Bundle),
    /// The successor hangs and cannot be killed. Call [`Successor::wait`].
    Hung(Successor),
}

impl Successor {
    /// Refuses the takeover that was requested on `stream`.
    pub fn refuse(stream: &UnixStream, reason: &str) {
        // The successor may have exited.
        let _ = send(stream, &Message::Error(reason.to_owned()), None);
    }

    /// Sends the offer, and waits until the successor is ready. The caller then commits, or refuses.
    pub fn negotiate(stream: UnixStream, offer: Offer) -> Result<Self, String> {
        let mut successor = Self {
            peer: PeerProcess::of(&stream),
            channel: Channel::new(stream),
            new_sockets: Bundle::new(),
            wanted: WantedConnections::default(),
        };
        let stream = &successor.channel.stream;
        let offered = (stream.set_nonblocking(false))
            .and_then(|()| stream.set_read_timeout(Some(SILENCE_TIMEOUT)))
            .and_then(|()| stream.set_write_timeout(Some(SILENCE_TIMEOUT)))
            .and_then(|()| send(stream, &Message::Offer(offer), None));
        let reason = match offered.and_then(|()| successor.next_step()) {
            Ok(Some(Message::Ready)) => return Ok(successor),
            other => describe_failure(other),
        };
        Self::refuse(&successor.channel.stream, &format!("the takeover was cancelled, because {reason}"));
        Err(reason)
    }

    /// Returns the successor's process, unless it is in another PID namespace.
    pub fn process(&self) -> Option<PeerProcess> {
        self.peer.as_ref()?.0.try_clone().ok().map(PeerProcess)
    }

    fn kill(&self) -> io::Result<()> {
        let process = self.peer.as_ref().ok_or_else(|| io::Error::other("it is in another PID namespace"))?;
        Ok(pidfd_send_signal(&process.0, Signal::KILL)?)
    }

    /// Returns the TCP connections that the successor can continue.
    pub fn wanted_connections(&self) -> WantedConnections {
        self.wanted.clone()
    }

    /// Returns the next message that completes a step.
    fn next_step(&mut self) -> io::Result<Option<Message>> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            match self.channel.receive()? {
                Some(Message::Alive) if Instant::now() < deadline => {}
                Some(Message::Alive) => return Err(ErrorKind::TimedOut.into()),
                Some(Message::Descriptor(name)) => {
                    self.new_sockets.extend(self.channel.take_descriptor().map(|socket| (name, Arc::new(socket))));
                }
                Some(Message::Connections(wanted)) => self.wanted = wanted,
                other => return Ok(other),
            }
        }
    }

    /// Sends the descriptors, which the successor does not use until they are [released](Self::release).
    pub fn send_descriptors(&self, bundle: &Bundle) {
        let stream = &self.channel.stream;
        let send_one = |(name, descriptor): &(String, Arc<OwnedFd>)| {
            send(stream, &Message::Descriptor(name.clone()), Some(descriptor.as_fd()))
        };
        let has_exited = |error: &io::Error| matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset);
        if bundle.iter().try_for_each(send_one).is_err_and(|error| !has_exited(&error)) {
            // The successor must not start with only some descriptors. `release` reports the failure.
            let _ = self.kill();
            let _ = stream.shutdown(std::net::Shutdown::Write);
        }
    }

    /// Lets the successor start, and waits until it is running. Kills it if it hangs.
    pub fn release(mut self) -> Release {
        // If the successor has exited, the read below reports that.
        let _ = send(&self.channel.stream, &Message::Released, None);
        let reason = match self.next_step() {
            Ok(Some(Message::Running)) => return Release::Running,
            Ok(None) => return Release::Failed(describe_failure(Ok(None)), self.new_sockets),
            other => describe_failure(other),
        };
        if let Err(error) = self.kill() {
            tracing::error!(
                target: LOG_TARGET, %reason, %error,
                "cannot kill the successor; no datagrams are read until it starts or exits"
            );
            return Release::Hung(self);
        }
        // Discard any confirmation that the successor sent just before it was killed.
        while self.wait_for_confirmation() {}
        Release::Failed(reason, self.new_sockets)
    }

    /// Waits without a timeout until a hung successor is running or has exited.
    pub fn wait(mut self) -> Release {
        if self.wait_for_confirmation() {
            Release::Running
        } else {
            Release::Failed(describe_failure(Ok(None)), self.new_sockets)
        }
    }

    /// Returns `false` once the successor has exited.
    fn wait_for_confirmation(&mut self) -> bool {
        loop {
            match self.next_step() {
                Ok(Some(Message::Running)) => return true,
                Ok(None) => return false,
                _ => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }
}

fn describe_failure(received: io::Result<Option<Message>>) -> String {
    match received {
        Ok(None) => "the successor exited".to_owned(),
        Ok(Some(message)) => format!("the successor sent the unexpected message {message:?}"),
        Err(error) => match error.kind() {
            ErrorKind::WouldBlock => format!("the successor was silent for {} s", SILENCE_TIMEOUT.as_secs()),
            ErrorKind::TimedOut => format!("the successor was not ready after {} s", STEP_TIMEOUT.as_secs()),
            _ => format!("the connection to the successor failed: {error}"),
        },
    }
}

/// The successor's end of a takeover.
pub struct Predecessor {
    channel: Channel,
    peer: Option<PeerProcess>,
    offer: Offer,
    writer: Writer,
    /// The heartbeat thread. A message notifies it that step 4 has started, and closing the channel stops it.
    heartbeat: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
    is_waiting: bool,
}

/// The successor's sending half, which its threads share.
#[derive(Clone)]
struct Writer(Arc<Mutex<UnixStream>>);

impl Writer {
    fn send(&self, message: &Message, descriptor: Option<BorrowedFd<'_>>) {
        // If the predecessor has exited, the main thread reads the end of the stream.
        let _ = send(&self.0.lock().unwrap_or_else(PoisonError::into_inner), message, descriptor);
    }

    /// Sends heartbeats. Exits the process if step 4 takes too long, because the predecessor may be unable to kill it.
    fn send_heartbeats(&self, released: &mpsc::Receiver<()>) {
        let mut deadline = None;
        loop {
            match released.recv_timeout(HEARTBEAT_INTERVAL) {
                Ok(()) => deadline = Some(Instant::now() + STEP_TIMEOUT),
                Err(RecvTimeoutError::Timeout) if deadline.is_some_and(|deadline| Instant::now() > deadline) => {
                    tracing::error!(target: LOG_TARGET, "the start is taking too long; exiting so that the old engine can resume");
                    std::thread::sleep(HEARTBEAT_INTERVAL);
                    if released.try_recv() == Err(mpsc::TryRecvError::Empty) {
                        std::process::exit(2);
                    }
                }
                Err(RecvTimeoutError::Timeout) => self.send(&Message::Alive, None),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }
}

impl Predecessor {
    /// Requests a takeover on the first of `paths` where an engine is listening. Returns `None` if there is none.
    pub fn connect(paths: impl IntoIterator<Item = PathBuf>) -> Result<Option<Self>, String> {
        for path in paths {
            let failed = |error| format!("cannot take over from the engine at {}: {error}", path.display());
            match UnixStream::connect(&path) {
                Ok(stream) => return Self::request(stream).map(Some).map_err(failed),
                Err(error) if Self::is_absent(&error) => {}
                Err(error) => {
                    let rule = "a successor must run as root or as the running engine's user, even after it has \
                                switched to process.user. To change the user, stop the engine and start it again";
                    return Err(failed(io::Error::other(format!("{error}; {rule}"))));
                }
            }
        }
        Ok(None)
    }

    /// Returns `false` if no engine has the control socket at `path`. Does not begin a takeover.
    pub fn may_listen_at(path: &std::path::Path) -> bool {
        !UnixStream::connect(path).is_err_and(|error| Self::is_absent(&error))
    }

    fn is_absent(error: &io::Error) -> bool {
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
    }

    fn request(mut stream: UnixStream) -> io::Result<Self> {
        stream.write_all(format!("{}\n", serde_json::to_string(&TakeoverRequest::TakeOver)?).as_bytes())?;
        stream.set_read_timeout(Some(OFFER_TIMEOUT))?;
        let writer = Writer(Arc::new(Mutex::new(stream.try_clone()?)));
        let (peer, mut channel) = (PeerProcess::of(&stream), Channel::new(stream));
        let offer = match channel.receive() {
            Ok(Some(Message::Offer(offer))) => offer,
            Ok(Some(Message::Error(error))) => return Err(io::Error::other(error)),
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            _ => return Err(io::Error::other("it did not respond; it may be shutting down")),
        };
        let (beating, (released, receiver)) = (writer.clone(), mpsc::channel());
        let thread =
            std::thread::Builder::new().name("takeover".into()).spawn(move || beating.send_heartbeats(&receiver))?;
        Ok(Self { channel, peer, offer, writer, heartbeat: Some((released, thread)), is_waiting: false })
    }

    /// Returns the path to which the predecessor's control socket is bound.
    pub fn socket_path(&self) -> Option<PathBuf> {
        Some(self.channel.stream.peer_addr().ok()?.as_pathname()?.to_owned())
    }

    /// Returns whether the predecessor has released its descriptors, and would resume if this process exited.
    pub fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Returns a function that sends a new socket to the predecessor.
    pub fn new_socket_hook(&self) -> NewSocketHook {
        let writer = self.writer.clone();
        Box::new(move |name, socket| writer.send(&Message::Descriptor(name.to_owned()), Some(socket)))
    }

    pub fn offer(&self) -> &Offer {
        &self.offer
    }

    /// Requests the TCP connections that `config` can continue, if the predecessor can pass them on.
    pub fn request_connections(&self, config: &Config) {
        if self.offer.connections_version == connections::VERSION {
            self.writer.send(&Message::Connections(WantedConnections::by(config, self.offer.names.len())), None);
        }
    }

    /// Reports that this process is ready, and waits until the predecessor has released its descriptors or exited.
    pub fn take_descriptors(&mut self) -> Result<Bundle, String> {
        let mut bundle = Bundle::new();
        self.writer.send(&Message::Ready, None);
        loop {
            let received = self.channel.receive();
            if received.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                tracing::warn!(
                    target: LOG_TARGET,
                    "the running engine has not released its sockets yet; if it hangs, kill it and this process continues"
                );
                continue;
            }
            match received.map_err(|error| format!("cannot read from the running engine: {error}"))? {
                Some(Message::Descriptor(name)) => {
                    let descriptor = self.channel.take_descriptor();
                    let missing = || format!("cannot receive the descriptor {name}; raise the open file limit");
                    bundle.push((name.clone(), Arc::new(descriptor.ok_or_else(missing)?)));
                }
                Some(Message::Released) => {
                    self.is_waiting = self.heartbeat.as_ref().is_some_and(|(released, _)| released.send(()).is_ok());
                    return Ok(bundle);
                }
                Some(Message::Error(error)) => return Err(error),
                Some(other) => return Err(format!("the running engine sent the unexpected message {other:?}")),
                None => {
                    tracing::warn!(target: LOG_TARGET, "the running engine exited during the takeover; starting anyway");
                    // If it is still running, the start that follows reports which port or directory it holds.
                    self.peer.iter().for_each(|peer| _ = peer.is_running_after(EXIT_TIMEOUT));
                    return Ok(bundle);
                }
            }
        }
    }

    /// Reports that this process has started, which lets the predecessor exit. Call this before reading any socket.
    pub fn confirm(&mut self) {
        if let Some((released, thread)) = self.heartbeat.take() {
            drop(released);
            let _ = thread.join();
            self.writer.send(&Message::Running, None);
        }
    }
}
