//! Finds the address on which this node listens for the other nodes.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::mpsc;
use std::time::Duration;

use eventstream_config::Config;
use eventstream_core::runtime::threads::{self, ThreadWork};

use super::LOG_TARGET;
use crate::engine::EngineError;

/// Time allowed for DNS during a restart, when no process reads the UDP sockets.
const GAP_RESOLVE_TIMEOUT: Duration = Duration::from_millis(50);

/// Returns the configured address. If DNS is slow or fails, an `inherited` listener on the same port keeps its address.
pub(crate) fn listen_address(config: &Config, inherited: Option<SocketAddr>) -> Result<SocketAddr, EngineError> {
    let name = config.cluster.own_address().unwrap_or_default().to_owned();
    if let Some(address) = config.cluster.listen.or_else(|| name.parse().ok()) {
        return Ok(address);
    }
    let Some(inherited) = inherited.filter(|inherited| name.ends_with(&format!(":{}", inherited.port()))) else {
        return resolve(&name).ok_or_else(|| {
            EngineError(format!("{}: cannot resolve {name}; set cluster.listen", config.places.of("cluster.nodes")))
        });
    };
    let (sender, resolved) = mpsc::channel();
    // If the thread cannot start, the channel closes.
    let _ = std::thread::Builder::new().name("resolve".into()).spawn(move || {
        threads::begin(ThreadWork::Files);
        sender.send(resolve(&name))
    });
    Ok(resolved.recv_timeout(GAP_RESOLVE_TIMEOUT).ok().flatten().unwrap_or_else(|| {
        tracing::warn!(
            target: LOG_TARGET, address = %inherited,
            "cannot resolve this node's name in time; keeping the previous address. Set cluster.listen to change it"
        );
        inherited
    }))
}

fn resolve(name: &str) -> Option<SocketAddr> {
    name.to_socket_addrs().ok()?.next()
}
