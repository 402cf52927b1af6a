//! A syslog receiver over TCP with newline framing (RFC 6587, section 3.4.2), which can be slow, frozen or down.

use std::io::{BufRead as _, BufReader};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::thread;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::ioctl_fionread;
use rustix::net::sockopt::set_socket_recv_buffer_size;

use super::conformance::{Condition, PAYLOAD_BYTES_MAX, Target};
use super::relay::SLOW_PAUSE;
use crate::ports;

/// The size of the receive buffer, which the kernel doubles. A fixed size keeps it from growing to megabytes.
const BUFFER_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Default, PartialEq)]
pub enum Pace {
    #[default]
    Fast,
    /// It pauses after each 8 KiB.
    Slow,
    Frozen,
    /// Whenever it has made space for more data, it pauses. If the sender closes its side meanwhile, it discards its
    /// buffer, and is fast from then on.
    Discarding,
}

#[derive(Default)]
struct State {
    pace: Pace,
    connections: Vec<Weak<TcpStream>>,
    lines: Vec<String>,
}

pub struct Siem {
    listener: Arc<TcpListener>,
    state: Arc<Mutex<State>>,
}

impl Siem {
    pub fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", ports::reserved())).unwrap();
        set_socket_recv_buffer_size(&listener, BUFFER_BYTES).unwrap();
        let siem = Self { listener: listener.into(), state: Arc::default() };
        let listener = Arc::downgrade(&siem.listener);
        let state = siem.state.clone();
        thread::spawn(move || {
            while let Some(accepted) = listener.upgrade().map(|listener| listener.accept()) {
                // This fails while the socket is not listening.
                let Ok((socket, _)) = accepted.inspect_err(|_| thread::sleep(SLOW_PAUSE)) else { continue };
                let socket = Arc::new(socket);
                state.lock().unwrap().connections.push(Arc::downgrade(&socket));
                let state = state.clone();
                thread::spawn(move || receive(&socket, &state));
            }
        });
        siem
    }

    pub fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap()
    }

    /// Returns a bridge's target, with further `keys`.
    pub fn target(&self, keys: &str) -> String {
        let address = self.address();
        format!("syslog: {{address: '{address}', transport: tcp, framing: newline, settle_ms: 100, {keys}}}")
    }

    pub fn set_pace(&self, pace: Pace) {
        self.state.lock().unwrap().pace = pace;
    }

    /// Starts or stops listening. The latter also closes the connections.
    pub fn set_listening(&self, is_listening: bool) {
        if is_listening {
            rustix::net::listen(&self.listener, 128).unwrap();
        } else {
            rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Read).unwrap();
            self.close_connections();
        }
    }

    /// Closes its side of each connection. It still reads what has arrived, so that a slow machine loses nothing.
    pub fn close_connections(&self) {
        let connections = std::mem::take(&mut self.state.lock().unwrap().connections);
        connections.iter().filter_map(Weak::upgrade).for_each(|socket| _ = socket.shutdown(Shutdown::Write));
    }

    /// Returns the complete lines of all connections.
    pub fn lines(&self) -> Vec<String> {
        self.state.lock().unwrap().lines.clone()
    }
}

fn receive(socket: &TcpStream, state: &Mutex<State>) {
    let pace = || state.lock().unwrap().pace;
    // A larger buffer would hide unread lines from the kernel, which then could not report their loss.
    let mut reader = BufReader::with_capacity(256, socket);
    let mut unread_bytes = u64::MAX;
    let mut line = String::new();
    let mut read_bytes = 0;
    while reader.read_line(&mut line).is_ok() && line.pop() == Some('\n') {
        read_bytes += line.len();
        state.lock().unwrap().lines.push(std::mem::take(&mut line));
        while pace() == Pace::Frozen || (pace() == Pace::Slow && read_bytes >= 8 << 10) {
            thread::sleep(SLOW_PAUSE);
            read_bytes = 0;
        }
        if pace() == Pace::Discarding {
            thread::sleep(SLOW_PAUSE);
            let before = std::mem::replace(&mut unread_bytes, ioctl_fionread(socket).unwrap());
            let mut closes = [PollFd::new(socket, PollFlags::RDHUP)];
            if unread_bytes > before && poll(&mut closes, Some(&Timespec { tv_sec: 2, tv_nsec: 0 })) == Ok(1) {
                state.lock().unwrap().pace = Pace::Fast;
                return;
            }
        }
    }
}

impl Target for Siem {
    fn config(&self) -> String {
        self.target(&format!("max_message_bytes: {PAYLOAD_BYTES_MAX}"))
    }

    /// Syslog has no error responses, so each failure is a refused connection.
    fn set(&mut self, condition: Condition, is_on: bool) {
        self.set_listening(!is_on || condition == Condition::SmallRequests);
    }

    fn set_slow(&mut self, is_slow: bool) {
        self.set_pace(if is_slow { Pace::Slow } else { Pace::Fast });
    }

    fn disconnect(&mut self) {
        self.close_connections();
    }

    fn stored(&mut self) -> Vec<String> {
        // The relay adds a priority to a line that starts with a digit.
        self.lines().iter().map(|line| line.trim_start_matches("<13>").to_owned()).collect()
    }
}
