//! Converts UNIX signals into requests.

use std::io;

use tokio::signal::unix::{SignalKind, signal};

/// A request delivered by a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGTERM or SIGINT: shut down gracefully.
    End,
    /// SIGHUP: reload the configuration.
    Reload,
}

/// Installed signal handlers.
pub struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    hangup: tokio::signal::unix::Signal,
    was_interrupt: bool,
}

impl Signals {
    pub fn install() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            was_interrupt: false,
        })
    }

    pub async fn next(&mut self) -> Signal {
        let signal;
        (signal, self.was_interrupt) = tokio::select! {
            _ = self.terminate.recv() => (Signal::End, false),
            _ = self.interrupt.recv() => (Signal::End, true),
            _ = self.hangup.recv() => (Signal::Reload, false),
        };
        signal
    }

    /// Returns whether the last signal was SIGINT.
    pub fn was_interrupt(&self) -> bool {
        self.was_interrupt
    }
}
