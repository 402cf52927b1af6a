//! A veth pair with each end in a separate network namespace. The engine's end belongs to the test's thread, and the
//! sender's end to a second thread. The namespaces are anonymous, so they disappear with the threads even if the test
//! fails.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};

use rustix::net::{AddressFamily, SocketFlags, SocketType};

type Job = Box<dyn FnOnce() + Send>;

pub const ENGINE: &str = "engine";
pub const SENDER: &str = "sender";
const ENGINE_MAC: &str = "02:00:00:00:00:01";

pub struct Link {
    jobs: Sender<Job>,
}

impl Link {
    /// Makes the sender's sockets compute their checksums, without which generic XDP leaves a packet to the kernel.
    pub fn complete_checksums(&self) {
        self.at_sender(|| ethtool(&format!("-K {SENDER} tx off")));
    }

    /// Runs `work` on the thread in the sender's namespace and waits for it.
    pub fn at_sender<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (done, result) = channel();
        self.jobs
            .send(Box::new(move || done.send(work()).expect("the test is waiting for the result")))
            .expect("the sender's thread is running");
        result.recv().expect("the sender's job completes")
    }
}

/// Creates the veth pair and runs `body` in the engine's namespace. Reports a skip if the pair cannot be created.
pub fn with_link(test: &str, queues: u32, body: impl FnOnce(Link) + Send) {
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            enter_new_namespace()?;
            let (jobs, work): (Sender<Job>, Receiver<Job>) = channel();
            let (ready, sender_thread) = channel();
            scope.spawn(move || {
                let entered = enter_new_namespace().map(|()| rustix::thread::gettid().as_raw_nonzero().get());
                let _ = ready.send(entered);
                work.iter().for_each(|job| job());
            });
            let sender_thread = sender_thread.recv().map_err(|error| error.to_string())??;
            let link = Link { jobs };
            connect(&link, queues, sender_thread)?;
            body(link);
            Ok(())
        });
        match thread.join() {
            Ok(result) => result.unwrap_or_else(|reason: String| eventstream_tests::skipped(test, &reason)),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Like [`with_link`], but also brings up loopback, which an engine process needs.
pub fn with_host(test: &str, queues: u32, body: impl FnOnce(Link) + Send) {
    with_link(test, queues, |link| {
        ip("link set lo up").unwrap();
        body(link);
    });
}

fn enter_new_namespace() -> Result<(), String> {
    // SAFETY: unsharing the network namespace does not affect this thread's file descriptors or memory.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) }
        .map_err(|error| format!("cannot create a network namespace: {error}"))
}

fn connect(link: &Link, queues: u32, sender_thread: i32) -> Result<(), String> {
    let ends = format!("numrxqueues {queues} numtxqueues {queues}");
    ip(&format!("link add {ENGINE} {ends} type veth peer name {SENDER} {ends} netns {sender_thread}"))?;
    // Use static addresses and neighbor entries, and disable address generation, so that only the test's own packets
    // and addresses appear.
    ip(&format!("link set {ENGINE} address {ENGINE_MAC} addrgenmode none mtu 3000 up"))?;
    ip(&format!("addr add 198.18.0.1/24 dev {ENGINE}"))?;
    ip(&format!("addr add fd00::1/64 dev {ENGINE} nodad"))?;
    link.at_sender(|| {
        ip(&format!("link set {SENDER} addrgenmode none mtu 3000 up"))?;
        ip(&format!("addr add 198.18.0.2/24 dev {SENDER}"))?;
        ip(&format!("addr add fd00::2/64 dev {SENDER} nodad"))?;
        ip(&format!("neigh add 198.18.0.1 lladdr {ENGINE_MAC} dev {SENDER}"))?;
        ip(&format!("neigh add fd00::1 lladdr {ENGINE_MAC} dev {SENDER}"))
    })
}

/// Sends arbitrary raw Ethernet frames from an interface.
pub struct RawSender {
    socket: OwnedFd,
    to: libc::sockaddr_ll,
}

impl RawSender {
    pub fn new(interface: &str) -> io::Result<Self> {
        let family = AddressFamily::PACKET;
        let socket = rustix::net::socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        let index = rustix::net::netdevice::name_to_index(&socket, interface)?;
        let to = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: 0,
            sll_ifindex: index as i32,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        Ok(Self { socket, to })
    }

    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        // SAFETY: each pointer is passed with the length of its target, and both targets outlive the call.
        let sent = unsafe {
            libc::sendto(
                self.socket.as_raw_fd(),
                packet.as_ptr().cast(),
                packet.len(),
                0,
                std::ptr::from_ref(&self.to).cast(),
                size_of_val(&self.to) as libc::socklen_t,
            )
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

/// Runs `ethtool` in the calling thread's namespace.
pub fn ethtool(arguments: &str) {
    eventstream_support::process::capture(Command::new("ethtool").args(arguments.split_whitespace())).unwrap();
}

/// Runs `ip` in the calling thread's namespace.
pub fn ip(arguments: &str) -> Result<(), String> {
    let output =
        Command::new("ip").args(arguments.split_whitespace()).output().map_err(|error| format!("ip: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("ip {arguments}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}
