//! Listeners of TCP inputs, whose connections bring lines.
//!
//! - **Thread**: the ingest agent's; control hands over listeners, and says which are to go ([`TcpChange`]).

use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::epoll;
use rustix::net::getpeername;

use super::TcpBackend;
use super::connection::Connection;
use super::listener::{Admission, Listener};
use crate::config::Input;
use crate::ingest::framing::stream::Lines;
use crate::ingest::inputs::InputEntry;
use crate::memory::Peer;

const LOG_TARGET: &str = "eventstream::ingest::tcp::line_ports";

/// What control wants of an agent's listeners.
pub enum TcpChange {
    /// Accepts connections to this one too.
    Add(LineListener),
    /// Lines of this port have another topic, priority or id from now on.
    Replace(InputEntry),
    /// Accepts no more connections to a port, and ends those that it has.
    Remove(u16),
}

/// A listener for one agent.
pub struct LineListener {
    pub(super) listener: Listener,
    pub(super) entry: InputEntry,
}

impl LineListener {
    /// Listens on an input's port, for each of the agents that share it. The reason on failure is for the operator.
    pub fn bind(input: &Input, address: IpAddr, agents: usize, admission: &Admission) -> Result<Vec<Self>, String> {
        let entry = InputEntry::unpublished(input);
        let agents = agents as u32;
        let bind = |agent| {
            let mut listener = Listener::bind(address, input.port(), agent, agents)?;
            listener.wait_for(admission.clone());
            Ok(Self { listener, entry: entry.clone() })
        };
        (0..agents).map(bind).collect()
    }

    fn is_for(&self, port: u16) -> bool {
        self.entry.input.tcp_port == Some(port)
    }
}

impl TcpBackend {
    #[cold]
    pub(super) fn change(&mut self, change: TcpChange) {
        match change {
            TcpChange::Add(_) if self.listener.is_none() => {} // the engine drains
            TcpChange::Add(new) => {
                let place = self.line_listeners.iter().position(Option::is_none).unwrap_or(self.line_listeners.len());
                let data = epoll::EventData::new_u64(super::LISTENER - 1 - place as u64);
                let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
                if let Err(error) = epoll::add(&self.epoll, new.listener.as_fd(), data, flags) {
                    let port = new.listener.port();
                    return tracing::error!(target: LOG_TARGET, port, %error, "the port of an input cannot be watched: it is not served");
                }
                if place == self.line_listeners.len() {
                    self.line_listeners.push(None);
                }
                self.line_listeners[place] = Some(new);
            }
            TcpChange::Replace(entry) => {
                let port = entry.input.port();
                for known in self.line_listeners.iter_mut().flatten().filter(|known| known.is_for(port)) {
                    known.entry = entry.clone();
                }
                self.each_of_port(port, |_, lines| lines.entry = entry.clone());
            }
            TcpChange::Remove(port) => {
                self.line_listeners.iter_mut().for_each(|known| drop(known.take_if(|known| known.is_for(port))));
                // What is in their sockets is still taken in.
                self.each_of_port(port, |socket, lines| {
                    let unread = rustix::io::ioctl_fionread(socket).unwrap_or(0);
                    lines.end_after(usize::try_from(unread).unwrap_or(0));
                });
            }
        }
    }

    fn each_of_port(&mut self, port: u16, mut change: impl FnMut(&OwnedFd, &mut Lines)) {
        for index in 0..self.connections.capacity() as u32 {
            let Some(connection) = self.connections.get_mut(index) else { continue };
            if let Some(lines) = connection.lines.as_mut().filter(|lines| lines.entry.input.tcp_port == Some(port)) {
                change(&connection.socket, lines);
                connection.readable = true;
                self.lists.push(super::lists::List::Ready, index);
            }
        }
    }
}

/// Has a new connection bring lines.
pub(super) fn bring_lines(connection: &mut Connection, entry: &InputEntry) {
    let peer =
        getpeername(&connection.socket).ok().flatten().and_then(|address| std::net::SocketAddr::try_from(address).ok());
    connection.lines = Some(Box::new(Lines::new(entry.clone(), peer.map_or(Peer::NONE, Peer::from))));
}
