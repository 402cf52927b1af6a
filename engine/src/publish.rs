//! Publishing from the process that the engine runs in: as a client of its TCP port, so that acknowledgements, back-pressure and the
//! ledger are those of every other client.
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let engine = eventstream::engine::Engine::builder().start()?;
//! use eventstream::publish::{Message, Status};
//!
//! let publisher = engine.control().publisher()?;
//! let receipt = publisher.publish(Message::new("orders/new", "7 apples"))?;
//! assert_eq!(receipt.wait()?.status, Status::Durable);
//! # Ok(())
//! # }
//! ```

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::time::Duration;

pub use eventstream_client::Error as PublishError;
pub use eventstream_client::{Acknowledgement, Message, Priority, Publisher, Receipt, Status};

use eventstream_client::Endpoint;

use crate::server::access::Token;
use crate::server::{Accepted, Handover};

/// How long it takes at most to find out that the engine has ended.
const GIVE_UP_AFTER: Duration = Duration::from_millis(500);

/// Where a port of this process is reached from within.
pub(crate) fn own_address(listening: IpAddr, port: u16) -> SocketAddr {
    let address = match listening {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        // It listens for IPv4 as well, which every host has.
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        address => address,
    };
    SocketAddr::new(address, port)
}

/// `handover`: the way to a TCP agent whose port takes TLS clients only. `token`: that of this process, where clients need an identity.
pub(crate) fn publisher(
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
            false => Err(io::Error::new(io::ErrorKind::ConnectionRefused, "the engine has ended or is overloaded")),
        }
    };
    Publisher::within_process(connect, options)
}
