//! Answers the control socket while a process has no running engine, so that commands fail with the reason instead of
//! timing out.

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::control_socket::REQUEST_BYTES_MAX;
use super::reply::{self, ReplyCode};

/// Refuses every request on a listening control socket with `reason`, until the future is dropped.
pub async fn refuse_requests(socket: &OwnedFd, reason: &str) -> io::Result<()> {
    let listener = UnixListener::from_std(socket.try_clone()?.into())?;
    loop {
        tokio::spawn(refuse(listener.accept().await?.0, reason.to_owned()));
    }
}

async fn refuse(mut stream: UnixStream, reason: String) -> io::Result<()> {
    let mut line = String::new();
    BufReader::new(&mut stream).take(REQUEST_BYTES_MAX).read_line(&mut line).await?;
    let response = reply::encode(Err(ReplyCode::Unavailable.error(reason)));
    stream.write_all(response.as_bytes()).await
}
