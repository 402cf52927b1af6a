//! Reads the kernel's `TCP_INFO` for a connection.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

/// Size of `struct tcp_info` up to and including `tcpi_last_ack_recv`. Every kernel fills in at least this much.
const INFO_BYTES: usize = 60;
const LAST_ACK_RECV_AT: usize = 56;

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
    let milliseconds = info[LAST_ACK_RECV_AT..].first_chunk().map(|field| u32::from_ne_bytes(*field))?;
    (result == 0 && bytes as usize == INFO_BYTES).then(|| Duration::from_millis(milliseconds.into()))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;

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
