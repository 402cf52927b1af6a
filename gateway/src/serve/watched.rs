//! A TCP connection that fails once its packets vanish, so that its task ends and its subscription is free.

use std::io;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use eventstream_tcp_info::send_queue;
use socket2::{SockRef, Socket};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};

use crate::liveness::Liveness;

/// Time for which a packet may be unanswered. With the probes before it and one check, the end comes within 40 s.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Time for which a slow client can still read the rest of a closed connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Limits the closed connections that are kept for slow clients. They use the reserved file descriptors.
static DRAINING: Semaphore = Semaphore::const_new(128);

pub struct Watched {
    stream: TcpStream,
    liveness: Liveness,
    checks: Interval,
}

impl Watched {
    pub fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        checks.reset();
        Ok(Self { liveness: Liveness::new(&stream, SILENCE_MAX)?, stream, checks })
    }

    /// Returns the stream unless it is dead, and has the task woken for the next check.
    fn checked(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        while self.checks.poll_tick(context).is_ready() {
            // The shutdown makes an orderly close fail at once.
            let shut_down = |_: &io::Error| drop(SockRef::from(&self.stream).shutdown(Shutdown::Both));
            self.liveness.check(&self.stream).inspect_err(shut_down)?;
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl Drop for Watched {
    /// Keeps the socket until its data has left. The kernel would soon give up on a client that has paused.
    fn drop(&mut self) {
        Liveness::end(&self.stream);
        // A dead connection has been set to close with a reset.
        if has_unsent_data(&self.stream)
            && SockRef::from(&self.stream).linger().is_ok_and(|linger| linger.is_none())
            && let (Ok(runtime), Ok(slot)) = (Handle::try_current(), DRAINING.try_acquire())
            && let Ok(socket) = SockRef::from(&self.stream).try_clone()
        {
            runtime.spawn(async move {
                let _ = timeout(DRAIN_TIMEOUT, drain(socket)).await;
                drop(slot);
            });
        }
    }
}

async fn drain(socket: Socket) {
    let _ = socket.shutdown(Shutdown::Write);
    // The address is gone once the connection has failed.
    while has_unsent_data(&socket) && socket.peer_addr().is_ok() {
        sleep(CHECK_INTERVAL).await;
    }
}

fn has_unsent_data(socket: &impl AsFd) -> bool {
    send_queue(socket).is_some_and(|queue| queue.unsent_bytes > 0)
}

impl AsyncRead for Watched {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().checked(context)?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().checked(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().checked(context)?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
