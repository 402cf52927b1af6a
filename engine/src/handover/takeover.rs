//! Both sides of a takeover. The [parent module](super) describes the steps. All calls block.

use std::io::{self, ErrorKind, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use super::Bundle;
pub use super::channel::Offer;
use super::channel::{Channel, Message, send};

const LOG_TARGET: &str = "eventstream::engine::handover";

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a message after which a successor counts as hung.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum duration of each of a successor's two steps, even if it sends heartbeats.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a successor waits for an offer. The predecessor may itself still be taking over.
const OFFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a successor waits for a predecessor to exit, if there is no handover.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The control socket request that starts a takeover.
#[derive(Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub(crate) enum TakeoverRequest {
    TakeOver,
}

/// The process at the other end of a connection.
struct Peer {
    /// `None` if the process is in another PID namespace.
    process: Option<OwnedFd>,
}

impl Peer {
    fn of(stream: &UnixStream) -> Self {
        let pid = crate::nic::peer_pid(stream.as_fd()).and_then(Pid::from_raw);
        let other = pid.filter(|pid| *pid != rustix::process::getpid());
        Self { process: other.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()) }
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        let process = self.process.as_ref().ok_or_else(|| io::Error::other("it is in another PID namespace"))?;
        Ok(pidfd_send_signal(process, signal)?)
    }

    /// Waits for the process to exit, if it is visible.
    fn wait(&self) {
        let Some(process) = &self.process else { return };
        let timeout = Timespec { tv_sec: EXIT_TIMEOUT.as_secs() as i64, tv_nsec: 0 };
        // If it is still running, the start that follows reports which port or directory it holds.
        let _ = rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&timeout)));
    }
}

/// The predecessor's end of a takeover.
pub struct Successor {
    channel: Channel,
    peer: Peer,
}

impl Successor {
    /// Refuses the takeover that was requested on `stream`.
    pub fn refuse(stream: &UnixStream, reason: &str) {
        // The successor may have exited.
        let _ = send(stream, &Message::Error(reason.to_owned()), None);
    }

    /// Sends the offer, and waits until the successor is ready. Success is the commit point.
    pub fn negotiate(stream: UnixStream, offer: Offer) -> Result<Self, String> {
        let mut successor = Self { peer: Peer::of(&stream), channel: Channel::new(stream) };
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

    /// Returns the next message that is not a heartbeat.
    fn next_step(&mut self) -> io::Result<Option<Message>> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            match self.channel.receive()? {
                Some(Message::Alive) if Instant::now() < deadline => {}
                Some(Message::Alive) => return Err(ErrorKind::TimedOut.into()),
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
        if bundle.iter().try_for_each(send_one).is_err() {
            // The successor must not start with a part of them. `release` reports the failure.
            let _ = self.peer.signal(Signal::KILL);
            let _ = stream.shutdown(std::net::Shutdown::Write);
        }
    }

    /// Lets the successor start, and waits until it is running. If this fails, the successor has exited.
    pub fn release(mut self) -> Result<(), String> {
        // If the successor has exited, the read below reports that.
        let _ = send(&self.channel.stream, &Message::Released, None);
        let reason = match self.next_step() {
            Ok(Some(Message::Running)) => return Ok(()),
            Ok(None) => return Err(describe_failure(Ok(None))),
            other => describe_failure(other),
        };
        let killed = self.peer.signal(Signal::KILL);
        if let Err(error) = &killed {
            tracing::error!(
                target: LOG_TARGET, %reason, %error,
                "cannot kill the successor; no datagrams are read until it starts or you stop it"
            );
        }
        loop {
            match self.channel.receive() {
                Ok(Some(Message::Running)) if killed.is_err() => return Ok(()),
                Ok(None) => return Err(reason),
                Ok(Some(_)) => {}
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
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
    peer: Peer,
    offer: Option<Offer>,
    /// The channel to the thread that sends the messages, and heartbeats in between.
    sender: Option<(mpsc::Sender<Message>, JoinHandle<()>)>,
}

impl Predecessor {
    /// Requests a takeover from the engine on the first of `paths` that has one. Returns `None` if none has.
    pub fn connect(paths: impl IntoIterator<Item = PathBuf>) -> Result<Option<Self>, String> {
        for path in paths {
            let failed = |error| format!("cannot take over from the engine at {}: {error}", path.display());
            match UnixStream::connect(&path) {
                Ok(stream) => return Self::request(stream).map(Some).map_err(failed),
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {}
                Err(error) => {
                    let rule = "a successor must run as root or as the engine's user";
                    return Err(failed(io::Error::other(format!("{error}; {rule}"))));
                }
            }
        }
        Ok(None)
    }

    fn request(mut stream: UnixStream) -> io::Result<Self> {
        stream.write_all(format!("{}\n", serde_json::to_string(&TakeoverRequest::TakeOver)?).as_bytes())?;
        stream.set_read_timeout(Some(OFFER_TIMEOUT))?;
        let (peer, mut channel) = (Peer::of(&stream), Channel::new(stream));
        let offer = match channel.receive() {
            Ok(Some(Message::Offer(offer))) => offer,
            // A release without takeovers does not know the request.
            Ok(Some(Message::Error(error))) if error.starts_with("invalid request") => {
                return Ok(Self { channel, peer, offer: None, sender: None });
            }
            Ok(Some(Message::Error(error))) => return Err(io::Error::other(error)),
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            _ => return Err(io::Error::other("it did not respond; it may be shutting down")),
        };
        channel.stream.set_read_timeout(None)?;
        let (stream, (messages, queued)) = (channel.stream.try_clone()?, mpsc::channel());
        let run = move || {
            loop {
                let message = match queued.recv_timeout(HEARTBEAT_INTERVAL) {
                    Ok(message) => message,
                    Err(RecvTimeoutError::Timeout) => Message::Alive,
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                // If the predecessor has exited, the main thread reads the end of the stream.
                let _ = send(&stream, &message, None);
            }
        };
        let thread = std::thread::Builder::new().name("takeover".into()).spawn(run)?;
        Ok(Self { channel, peer, offer: Some(offer), sender: Some((messages, thread)) })
    }

    /// Returns the offer, or `None` if the predecessor is a release without takeovers.
    pub fn offer(&self) -> Option<&Offer> {
        self.offer.as_ref()
    }

    /// Reports that this process is ready, and waits until the predecessor has released its descriptors or exited.
    pub fn take_descriptors(&mut self) -> Result<Bundle, String> {
        let mut bundle = Bundle::new();
        let Some((messages, _)) = &self.sender else {
            tracing::warn!(
                target: LOG_TARGET,
                "the running engine is a release without takeovers; stopping it. Datagrams are lost until this one starts"
            );
            let stopped = self.peer.signal(Signal::TERM);
            stopped.map_err(|error| format!("cannot stop the running engine: {error}; stop it yourself"))?;
            self.peer.wait();
            return Ok(bundle);
        };
        let _ = messages.send(Message::Ready);
        loop {
            match self.channel.receive().map_err(|error| format!("cannot read from the running engine: {error}"))? {
                Some(Message::Descriptor(name)) => {
                    let descriptor = self.channel.take_descriptor();
                    let missing = || format!("cannot receive the descriptor {name}; raise the open file limit");
                    bundle.push((name.clone(), Arc::new(descriptor.ok_or_else(missing)?)));
                }
                Some(Message::Released) => return Ok(bundle),
                Some(Message::Error(error)) => return Err(error),
                Some(other) => return Err(format!("the running engine sent the unexpected message {other:?}")),
                None => {
                    tracing::warn!(target: LOG_TARGET, "the running engine exited during the takeover; starting anyway");
                    self.peer.wait();
                    return Ok(bundle);
                }
            }
        }
    }

    /// Reports that this process has started, which lets the predecessor exit. Call this before reading any socket.
    pub fn confirm(&mut self) {
        if let Some((messages, thread)) = self.sender.take() {
            let _ = messages.send(Message::Running);
            drop(messages);
            let _ = thread.join();
        }
    }
}
