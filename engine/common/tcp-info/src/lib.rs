//! Reads the kernel's `TCP_INFO` for a connection, and limits its unsent data.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

/// Size of `struct tcp_info` up to and including `tcpi_snd_wnd`, which Linux 5.4 added.
const INFO_BYTES: usize = 232;
const PROBES_AT: usize = 3;
const UNACKED_AT: usize = 24;
const LAST_ACK_RECV_AT: usize = 56;
const BYTES_ACKED_AT: usize = 120;
const NOTSENT_BYTES_AT: usize = 144;
const SND_WND_AT: usize = 228;

/// The underlying TCP connection of a client whose data is relayed through another socket, such as a TLS client.
#[derive(Clone)]
pub struct TcpOrigin {
    connection: Arc<dyn AsFd + Send + Sync>,
    certificate_names: Option<Arc<[String]>>,
}

impl TcpOrigin {
    pub fn new(connection: Arc<dyn AsFd + Send + Sync>) -> Self {
        Self { connection, certificate_names: None }
    }

    /// Sets the names from the client's verified certificate.
    pub fn with_certificate(self, names: Option<Arc<[String]>>) -> Self {
        Self { certificate_names: names, ..self }
    }

    pub fn certificate_names(&self) -> Option<Arc<[String]>> {
        self.certificate_names.clone()
    }
}

impl AsFd for TcpOrigin {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.connection.as_fd()
    }
}

impl std::fmt::Debug for TcpOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TcpOrigin({})", self.as_fd().as_raw_fd())
    }
}

/// Returns the time since the last ACK from the peer, or `None` if the socket is not a TCP socket.
///
/// A live peer acknowledges data and keepalive probes. If keepalive is enabled and no ACK arrives for several
/// intervals, the peer is gone.
pub fn since_last_ack(socket: &impl AsFd) -> Option<Duration> {
    let milliseconds = u32::from_ne_bytes(*read_info(socket)?[LAST_ACK_RECV_AT..].first_chunk()?);
    Some(Duration::from_millis(milliseconds.into()))
}

/// The state of a connection's outgoing data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SendQueue {
    /// Total number of bytes that the peer has acknowledged.
    pub acked_bytes: u64,
    /// Number of bytes that the kernel has accepted but not yet sent.
    pub unsent_bytes: usize,
}

/// Returns the state of the send queue, or `None` if the socket is not a TCP socket.
pub fn send_queue(socket: &impl AsFd) -> Option<SendQueue> {
    let info = read_info(socket)?;
    Some(SendQueue {
        acked_bytes: u64::from_ne_bytes(*info[BYTES_ACKED_AT..].first_chunk()?),
        unsent_bytes: u32::from_ne_bytes(*info[NOTSENT_BYTES_AT..].first_chunk()?) as usize,
    })
}

/// The data and probes of a connection that the peer's host has not answered.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Unanswered {
    /// Whether transmitted data is unacknowledged.
    pub has_data: bool,
    pub is_window_open: bool,
    /// Number of keepalive or zero-window probes since the last ACK.
    pub probe_count: u8,
    pub since_last_ack: Duration,
    /// Total number of bytes that the peer has acknowledged.
    pub acked_bytes: u64,
}

/// Returns what awaits an answer, or `None` if the socket is not a TCP socket.
pub fn unanswered(socket: &impl AsFd) -> Option<Unanswered> {
    let info = read_info(socket)?;
    let number = |at: usize| info[at..].first_chunk().copied().map(u32::from_ne_bytes);
    Some(Unanswered {
        has_data: number(UNACKED_AT)? > 0,
        is_window_open: number(SND_WND_AT)? > 0,
        probe_count: info[PROBES_AT],
        since_last_ack: Duration::from_millis(number(LAST_ACK_RECV_AT)?.into()),
        acked_bytes: u64::from_ne_bytes(*info[BYTES_ACKED_AT..].first_chunk()?),
    })
}

/// Limits the time between retransmissions, and between zero-window probes, which otherwise doubles up to two minutes.
/// The minimum is one second. Does nothing before Linux 6.15.
pub fn limit_retry_interval(socket: &impl AsFd, interval: Duration) {
    const TCP_RTO_MAX_MS: libc::c_int = 44;
    let _ = set_option(socket.as_fd(), libc::IPPROTO_TCP, TCP_RTO_MAX_MS, interval.as_millis() as u32);
}

/// Makes a TCP socket refuse writes while it has `bytes` of unsent data. `None` restores the host's default. Unlike a
/// smaller send buffer, this does not limit the data in flight, and so does not slow down a distant peer.
pub fn limit_unsent_bytes(socket: &impl AsFd, bytes: Option<u32>) -> io::Result<()> {
    set_option(socket.as_fd(), libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, bytes.unwrap_or(0))
}

/// Makes epoll report a TCP socket as readable only once it holds `bytes`, its window closes, or the peer hangs up. A
/// non-blocking read still returns fewer. Lowering the mark reports the bytes that have arrived (Linux 4.18).
pub fn set_low_water_mark(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
    set_option(socket.as_fd(), libc::SOL_SOCKET, libc::SO_RCVLOWAT, bytes)
}

/// Makes the kernel acknowledge unread data after a few milliseconds instead of 40. Does nothing before Linux 6.15.
pub fn shorten_ack_delay(socket: &impl AsFd) {
    const TCP_DELACK_MAX_US: libc::c_int = 46;
    // The minimum is two ticks, and a value is rounded up to whole ticks. These suit 1,000, 250 and 100 Hz.
    let is_accepted = |us: &u32| set_option(socket.as_fd(), libc::IPPROTO_TCP, TCP_DELACK_MAX_US, *us).is_ok();
    let _ = [2_000, 5_000, 11_000].into_iter().find(is_accepted);
}

fn set_option(socket: BorrowedFd<'_>, level: libc::c_int, name: libc::c_int, value: u32) -> io::Result<()> {
    let (pointer, length) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    // SAFETY: `pointer` refers to a live local of `length` bytes, which the kernel only reads.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, pointer, length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns the start of `struct tcp_info`. Fields that the kernel does not have are zero.
fn read_info(socket: &impl AsFd) -> Option<[u8; INFO_BYTES]> {
    let mut info = [0u8; INFO_BYTES];
    let mut bytes = INFO_BYTES as libc::socklen_t;
    // SAFETY: both pointers refer to live locals, and `bytes` limits how much the kernel writes to `info`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut bytes,
        )
    };
    (result == 0).then_some(info)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_peer_that_does_not_read_leaves_little_more_than_the_limit_unsent() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.set_nonblocking(true).unwrap();
        limit_unsent_bytes(&client, Some(32 << 10)).unwrap();
        let written: usize = std::iter::from_fn(|| client.write(&[0; 4096]).ok()).sum();
        let queue = send_queue(&client).unwrap();
        assert!((1..128 << 10).contains(&queue.unsent_bytes), "{queue:?}");
        // The SYN counts as one byte.
        assert!((1..=written + 1 - queue.unsent_bytes).contains(&(queue.acked_bytes as usize)), "{queue:?}");
    }

    #[test]
    fn time_since_last_ack_resets_when_data_is_acked() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        std::thread::sleep(Duration::from_millis(120));
        let before = since_last_ack(&client).unwrap();
        assert!(before >= Duration::from_millis(100), "{before:?}");
        client.write_all(b"x").unwrap();
        server.read_exact(&mut [0]).unwrap();
        // The reply carries the ACK, which might otherwise be delayed.
        server.write_all(b"y").unwrap();
        client.read_exact(&mut [0]).unwrap();
        assert!(since_last_ack(&client).unwrap() < before);
        assert_eq!(since_last_ack(&UnixStream::pair().unwrap().0), None);
    }
}
