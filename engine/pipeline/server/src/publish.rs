//! Publishes events from the process that embeds the engine. The publisher is an ordinary TCP client, so
//! acknowledgements, backpressure and the ledger work as they do for any other client.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use eventstream_client::Endpoint;
use eventstream_client::{Error as PublishError, Publisher};

use crate::access::Token;
use crate::{Accepted, Handover};

/// How long the publisher tries to reconnect before it concludes that the engine has stopped.
const GIVE_UP_AFTER: Duration = Duration::from_millis(500);

/// Returns the address at which this process can connect to its own listener.
pub fn own_address(listening: IpAddr, port: u16) -> SocketAddr {
    let address = match listening {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        // The IPv6 wildcard also accepts IPv4, which is available on every host.
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        address => address,
    };
    SocketAddr::new(address, port)
}

/// Connects an in-process publisher. If the TCP port requires TLS, `handover` passes a socket directly to a TCP agent.
/// `token` authenticates this process if access control is enabled.
pub fn publisher(
    address: SocketAddr,
    handover: Option<&Handover>,
    token: Option<&Token>,
) -> Result<Publisher, PublishError> {
    let options = eventstream_client::Options { give_up_after: Some(GIVE_UP_AFTER), ..Default::default() };
    let Some(handover) = handover.cloned() else {
        let endpoint = Endpoint::new(address.to_string());
        let endpoint = token.into_iter().fold(endpoint, |endpoint, token| endpoint.token(token.as_str()));
        return Publisher::connect(&endpoint, options);
    };
    let connect = move || {
        let (ours, theirs) = UnixStream::pair()?;
        theirs.set_nonblocking(true)?;
        match handover.give(Accepted { socket: theirs.into(), origin: None }) {
            true => Ok(ours),
            false => Err(io::Error::new(io::ErrorKind::ConnectionRefused, "the engine has stopped or is overloaded")),
        }
    };
    Publisher::within_process(connect, options)
}
