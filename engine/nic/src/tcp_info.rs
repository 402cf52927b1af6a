//! What the kernel knows of a TCP connection.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

/// Bytes of `struct tcp_info` up to the end of `tcpi_last_ack_recv`; every kernel fills in at least these.
const INFO_BYTES: usize = 60;
const LAST_ACK_RECV_AT: usize = 56;

/// The TCP connection of a client whose bytes come over another socket, such as a client with TLS.
#[derive(Clone)]
pub struct TcpOrigin {
    connection: Arc<dyn AsFd + Send + Sync>,
    certificate_names: Option<Arc<[String]>>,
}

impl TcpOrigin {
    pub fn new(connection: Arc<dyn AsFd + Send + Sync>) -> Self {
        Self { connection, certificate_names: None }
    }

    /// The client has shown a certificate with these names, which was verified.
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

/// How long ago the last ACK came from the other side. `None`: this is no TCP socket.
///
/// A peer that is there acknowledges data and keepalive probes, so a connection with keepalive that is silent for several of its
/// intervals has lost its peer.
pub fn since_last_ack(socket: &impl AsFd) -> Option<Duration> {
    let mut info = [0u8; INFO_BYTES];
    let mut bytes = INFO_BYTES as libc::socklen_t;
    // SAFETY: both pointers are to live locals, and `bytes` says how much the kernel may write to the first.
    let answer = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut bytes,
        )
    };
    let milliseconds = info[LAST_ACK_RECV_AT..].first_chunk().map(|field| u32::from_ne_bytes(*field))?;
    (answer == 0 && bytes as usize == INFO_BYTES).then(|| Duration::from_millis(milliseconds.into()))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn an_ack_is_as_old_as_the_last_data_that_was_taken() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        std::thread::sleep(Duration::from_millis(120));
        let before = since_last_ack(&client).unwrap();
        assert!(before >= Duration::from_millis(100), "{before:?}");
        client.write_all(b"x").unwrap();
        server.read_exact(&mut [0]).unwrap();
        // The answer carries the ACK, which might be delayed otherwise.
        server.write_all(b"y").unwrap();
        client.read_exact(&mut [0]).unwrap();
        assert!(since_last_ack(&client).unwrap() < before);
        assert_eq!(since_last_ack(&UnixStream::pair().unwrap().0), None);
    }
}
